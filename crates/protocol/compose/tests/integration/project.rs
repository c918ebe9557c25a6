//! Reads projects with several files, and with relative folders.

#![allow(clippy::unwrap_used)]

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;

use mesarch_compose::{ComposeFile, Deployer, Project};
use mesarch_proto::instructions::MountOption;
use mesarch_proto::mesos::v1::{TaskInfo, Volume, volume::Mode};
use mesarch_types::archive::{self, Kind, UNPACKED_BYTES_MAX};

/// The folder `shop` in a temporary one.
struct Folder {
    path: PathBuf,
    _temporary: tempfile::TempDir,
}

impl Folder {
    fn with(files: &[(&str, &str)]) -> Self {
        let temporary = tempfile::tempdir().unwrap();
        let folder =
            Self { path: temporary.path().canonicalize().unwrap().join("shop"), _temporary: temporary };
        std::fs::create_dir(&folder.path).unwrap();
        for (name, text) in files {
            folder.write(name, text);
        }
        folder
    }

    fn write(&self, name: &str, data: impl AsRef<[u8]>) {
        let path = self.path.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, data).unwrap();
    }

    fn paths(&self, names: &[&str]) -> Vec<PathBuf> {
        names.iter().map(|name| self.path.join(name)).collect()
    }

    fn read_as(&self, project: Project) -> Result<ComposeFile, String> {
        let deployer = Deployer { contains_token: |data| data.ends_with(b"token"), ..Deployer::default() };
        mesarch_compose::read_project(&Project { folder: self.path.clone(), ..project }, deployer).map_err(
            |errors| {
                let lines: Vec<_> = errors.iter().map(ToString::to_string).collect();
                lines.join("\n").replace(&format!("{}/", self.path.display()), "")
            },
        )
    }

    fn read(&self) -> Result<ComposeFile, String> {
        self.read_as(Project::default())
    }

    /// Reads services that have an image and these volumes, as `a`, `b` and so on.
    fn mounting(&self, volumes: &[&str]) -> Result<ComposeFile, String> {
        let services = volumes
            .iter()
            .zip('a'..)
            .map(|(items, name)| format!("  {name}: {{ image: i, volumes: [{items}] }}\n"));
        self.write("compose.yml", format!("volumes: {{ v: }}\nservices:\n{}", services.collect::<String>()));
        self.read()
    }
}

#[track_caller]
fn assert_refused(result: Result<ComposeFile, String>, expected: &str) {
    assert!(result.as_ref().is_err_and(|error| error.contains(expected)), "no {expected:?} in {result:?}");
}

#[track_caller]
fn assert_warns(file: &ComposeFile, expected: &str) {
    assert!(
        file.warnings.iter().any(|warning| warning.to_string().contains(expected)),
        "no {expected:?} in {:?}",
        file.warnings
    );
}

fn task(file: &ComposeFile, number: usize) -> &TaskInfo {
    file.definition.services[number].task.as_ref().unwrap()
}

fn variables(task: &TaskInfo) -> Vec<String> {
    let all = task.command.iter().flat_map(|command| &command.environment).flat_map(|all| &all.variables);
    all.map(|variable| match &variable.secret {
        Some(secret) => {
            format!("{}~{}", variable.name, String::from_utf8_lossy(&secret.value.as_ref().unwrap().data))
        }
        None => format!("{}={}", variable.name, variable.value()),
    })
    .collect()
}

fn mount<'a>(task: &'a TaskInfo, target: &str) -> &'a Volume {
    task.container.as_ref().unwrap().volumes.iter().find(|volume| volume.container_path == target).unwrap()
}

fn volume_name<'a>(task: &'a TaskInfo, target: &str) -> &'a str {
    &mount(task, target).source.as_ref().unwrap().docker_volume.as_ref().unwrap().name
}

fn data<'a>(task: &'a TaskInfo, target: &str) -> &'a [u8] {
    &mount(task, target).source.as_ref().unwrap().secret.as_ref().unwrap().value.as_ref().unwrap().data
}

fn entries(task: &TaskInfo, target: &str) -> Vec<archive::Entry> {
    let mut free_bytes = UNPACKED_BYTES_MAX;
    archive::unpack(data(task, target), &mut free_bytes).unwrap()
}

fn mount_options(file: &ComposeFile, number: usize, target: &str) -> Vec<&'static str> {
    let Some(mount) = file.definition.services[number].mount_options.get(target) else { return Vec::new() };
    mount.options().map(MountOption::name).collect()
}

const LEDGER: &str =
    "services: { db: { image: i, environment: { KEY: weak }, volumes: ['books:/d'] } }\nvolumes: { books: }";

#[test]
fn the_override_and_the_name_in_dotenv_apply() {
    let folder = Folder::with(&[
        ("compose.yml", LEDGER),
        ("compose.override.yml", "services: { db: { environment: [KEY=strong] } }"),
        (".env", "COMPOSE_PROJECT_NAME=ledger"),
    ]);
    let file = folder.read().unwrap();
    assert_eq!(variables(task(&file, 0)), ["KEY=strong"]);
    assert_eq!((volume_name(task(&file, 0), "/d"), file.has_name()), ("ledger_books", true));
    assert_eq!(file.compose_files, folder.paths(&["compose.yml", "compose.override.yml"]));
    assert!(file.locate("services.db: environment: bad").to_string().contains("compose.override.yml:1: "));

    let named =
        folder.read_as(Project { files: folder.paths(&["compose.yml"]), ..Project::default() }).unwrap();
    assert_eq!(variables(task(&named, 0)), ["KEY=weak"]);
    assert_warns(&named, "compose.override.yml: not read");

    folder.write("other.env", "COMPOSE_PROJECT_NAME=My_Books\nCOMPOSE_FILE=compose.yml");
    let other =
        folder.read_as(Project { env_files: folder.paths(&["other.env"]), ..Project::default() }).unwrap();
    assert_eq!((&*other.name, other.compose_files.len()), ("my-books", 1));
    assert_warns(&other, "the stack is named my-books");
    assert_refused(
        folder.read_as(Project { name: Some("My_Books".into()), ..Project::default() }),
        "DNS label",
    );
}

#[test]
fn merged_files_equal_one_that_has_the_result() {
    let table = "
        command: [a, b] + command: [c] => command: [c]
        user: a + user: ~ => user: a
        user: a, init: true + user: !reset ~ => init: true
        dns: 1.1.1.1 + dns: [1.1.1.2, 1.1.1.1] => dns: [1.1.1.1, 1.1.1.2]
        dns: [1.1.1.1] + dns: !override [1.1.1.2] => dns: [1.1.1.2]
        environment: [A=1, B=1, C=1] + environment: { B: 2, C: !reset ~ } => environment: [A=1, B=2]
        ports: ['80:1', 2] + ports: [{ target: 1, published: 80 }, '81:1'] => ports: ['80:1', 2, '81:1']
        volumes: ['/a:/x', '/b:/y'] + volumes: [{ type: bind, source: /c, target: /x }] => volumes: ['/c:/x', '/b:/y']
        logging: { driver: local, options: { a: 1 } } + logging: { driver: none } => logging: { driver: none }
        logging: { driver: local } + logging: { options: { a: 1 } } => logging: { driver: local, options: { a: 1 } }
        extra_hosts: { x: 1.1.1.1 } + extra_hosts: [y=1.1.1.2] => extra_hosts: [x=1.1.1.1, y=1.1.1.2]
        depends_on: [b] + depends_on: { c: { condition: service_healthy } } => depends_on: { b: {}, c: { condition: service_healthy } }";
    let with = |fields: &str| {
        format!("services: {{ a: {{ image: i, {fields} }}, b: {{ image: i }}, c: {{ image: i }} }}")
    };
    let read = |files: &[(&str, &str)]| Folder::with(files).read().unwrap().definition;
    for row in table.trim().lines() {
        let (parts, result) = row.trim().split_once(" => ").unwrap();
        let (base, later) = parts.split_once(" + ").unwrap();
        let expected = read(&[("compose.yml", &with(result))]);
        assert_eq!(
            read(&[("compose.yml", &with(base)), ("compose.override.yml", &with(later))]),
            expected,
            "{row}"
        );
        let extending = with(&format!("extends: {{ file: base.yml, service: a }}, {later}"));
        assert_eq!(read(&[("base.yml", &with(base)), ("compose.yml", &extending)]), expected, "{row}");
    }
}

#[test]
fn a_value_keeps_the_folder_the_variables_and_the_name_of_its_file() {
    let folder = Folder::with(&[
        (
            "compose.yml",
            "include: [db/db.yml]\nservices: { web: { extends: { file: lib/base.yml, service: base } } }",
        ),
        (".env", "BOTH=outer"),
        (
            "db/db.yml",
            "services: { db: { image: i, environment: [A=$BOTH, B=$OWN], volumes: ['./rows:/d'] } }",
        ),
        ("db/.env", "BOTH=inner\nOWN=inner"),
        ("lib/base.yml", "services: { base: { extends: root }, root: { image: i, env_file: vars } }"),
        ("lib/vars", "C: ${OWN:-unset}"),
    ]);
    let file = folder.read().unwrap();
    assert_eq!(variables(task(&file, 0)), ["A~outer", "B~inner"]);
    assert_eq!(volume_name(task(&file, 0), "/d"), "shop_.db.rows");
    assert_eq!(variables(task(&file, 1)), ["C~unset"]);
    assert_eq!(
        Vec::from_iter(file.files),
        [".env", "db/.env", "db/db.yml", "lib/base.yml", "lib/vars"].map(PathBuf::from)
    );
    folder.write("lib/base.yml", "services:\n  base:\n    image: i\n    init: maybe");
    assert_refused(folder.read(), "lib/base.yml:4: services.web.init: ");
}

#[test]
fn only_active_profiles_are_deployed() {
    let text = "services: { app: { image: i, depends_on: { index: { required: false } } }, index: { image: i, profiles: [more] } }";
    let folder = Folder::with(&[("compose.yml", text)]);
    let count = |profiles: &[&str]| {
        let profiles = profiles.iter().map(|name| (*name).to_owned()).collect();
        folder.read_as(Project { profiles, ..Project::default() }).unwrap().definition.services.len()
    };
    assert_eq!([count(&[]), count(&["other"]), count(&["more"]), count(&["*"])], [1, 1, 2, 2]);
    assert_warns(&folder.read().unwrap(), "inactive profiles (index)");
    folder.write(".env", "COMPOSE_PROFILES=other,more");
    assert_eq!([count(&[]), count(&["other"])], [2, 1]);
    assert_refused(Folder::with(&[("compose.yml", &text.replace("false", "true"))]).read(), "add --profile");
}

#[test]
fn an_unset_variable_is_empty_with_one_warning() {
    let text =
        "services: { a: { image: i, environment: ['A=${NO}'], volumes: ['${NO}v:/d'] } }\nvolumes: { v: }";
    let file = Folder::with(&[("compose.yml", text)]).read().unwrap();
    assert_eq!(
        (variables(task(&file, 0)), volume_name(task(&file, 0), "/d")),
        (vec!["A~".to_owned()], "shop_v")
    );
    assert_eq!(file.warnings.len(), 1);
    assert_warns(&file, "compose.yml:1: NO: not set");
}

#[test]
fn services_and_variables_share_their_warnings() {
    let service = "{ image: i, environment: ['A=$NO$NONE', B, C], volumes: ['./data:/d'] }";
    let text = format!("services: {{ a: {service}, b: {service} }}");
    let file = Folder::with(&[("compose.yml", text.as_str())]).read().unwrap();
    assert_eq!(file.warnings.len(), 3, "{:?}", file.warnings);
    for expected in ["NO, NONE: not set", "B, C: left out", "./data becomes a named volume"] {
        assert_warns(&file, expected);
    }
}

#[test]
fn env_files_see_earlier_ones_unless_they_are_raw() {
    let text =
        "services: { a: { image: i, environment: [E=e], env_file: [one, two, { path: raw, format: raw }] } }";
    let files =
        [("compose.yml", text), ("one", "export\tA: a:1"), ("two", "B = \"$A $E\""), ("raw", "C='$A' # c")];
    let file = Folder::with(&files).read().unwrap();
    assert_eq!(variables(task(&file, 0)), ["A~a:1", "B~a:1 e", "C~'$A' # c", "E=e"]);
}

#[test]
fn no_reference_reaches_a_private_file() {
    let plain = "services: { a: { image: i } }";
    for (name, text) in [
        ("compose.yml", "include: [PATH]"),
        ("compose.yml", "include: [{ path: [own.yml, PATH] }]"),
        ("compose.yml", "include: [{ path: own.yml, env_file: PATH }]"),
        ("compose.yml", "services: { a: { extends: { file: PATH, service: a } } }"),
        (".env", "COMPOSE_FILE=PATH"),
        (".env", "COMPOSE_FILE=own.yml:PATH"),
    ] {
        for (path, expected) in [
            ("../private.yml", "is outside"),
            ("link.yml", "is outside"),
            ("admin.yml", "contains the token"),
        ] {
            let text = text.replace("PATH", path);
            let folder = Folder::with(&[
                ("own.yml", plain),
                ("../private.yml", plain),
                ("admin.yml", "# token"),
                (name, &text),
            ]);
            symlink("../private.yml", folder.path.join("link.yml")).unwrap();
            assert_refused(folder.read(), expected);
        }
    }
    let text = "include: [{ path: own.yml, project_directory: .. }]";
    assert_refused(
        Folder::with(&[("compose.yml", text), ("own.yml", plain), ("../.env", "A=1")]).read(),
        "is outside",
    );
    let folder = Folder::with(&[("compose.yml", plain), ("../private.yml", plain)]);
    folder
        .read_as(Project { files: folder.paths(&["compose.yml", "../private.yml"]), ..Project::default() })
        .unwrap();
    symlink("../private.yml", folder.path.join("compose.override.yml")).unwrap();
    assert_refused(folder.read(), "is outside");
}

#[test]
fn cycles_and_long_chains_of_references_are_refused() {
    for (text, expected) in [
        ("include: [compose.yml]", "includes itself"),
        ("include: ['oci://host/app']", "only local files"),
        ("services: { a: { extends: b }, b: { extends: a } }", "in a cycle"),
        ("services: { a: { extends: { file: compose.yml, service: a } } }", "in a cycle"),
        ("services: { a: { extends: b } }", "has no service \"b\""),
    ] {
        assert_refused(Folder::with(&[("compose.yml", text)]).read(), expected);
    }
    for (length, width, expected) in [(20, 1, "16 levels"), (10, 10, "16 MiB")] {
        let folder = Folder::with(&[("compose.yml", "include: [0.yml]"), (&format!("{length}.yml"), "{}")]);
        let padding = "x".repeat(50_000);
        for number in 0..length {
            let items = format!("{}.yml,", number + 1).repeat(width);
            folder.write(&format!("{number}.yml"), format!("include: [{items}]\n# {padding}"));
        }
        assert_refused(folder.read(), expected);
    }
}

#[test]
fn a_folder_that_nobody_writes_is_copied() {
    let folder = Folder::with(&[("site/sub/run", "true"), ("site/page", "one")]);
    std::fs::set_permissions(folder.path.join("site/sub/run"), std::fs::Permissions::from_mode(0o700))
        .unwrap();
    let file = folder.mounting(&["'./site:/www/:ro', './absent:/none:ro'"]).unwrap();
    let found: Vec<_> =
        entries(task(&file, 0), "/www").into_iter().map(|entry| (entry.path, entry.kind)).collect();
    let expected =
        [("", Kind::Folder), ("page", Kind::File), ("sub", Kind::Folder), ("sub/run", Kind::Program)];
    assert_eq!(found, expected.map(|(path, kind)| (path.to_owned(), kind)));
    assert_eq!(entries(task(&file, 0), "/none").len(), 1);
    for target in ["/none", "/www"] {
        let options = &file.definition.services[0].file_options[target];
        assert!(options.is_archive && options.seed_of.is_none());
    }
    assert_eq!(Vec::from_iter(&file.files), [&PathBuf::from("site")]);
    folder.write("site/page", "two");
    assert_ne!(folder.read().unwrap().definition, file.definition);
}

#[test]
fn a_written_folder_is_one_volume_for_all_its_users() {
    let folder = Folder::with(&[("notes/first", "hello")]);
    let file = folder.mounting(&["'./notes:/in:ro'", "'./notes/:/out'"]).unwrap();
    for (number, target, mode) in [(0, "/in", Mode::Ro), (1, "/out", Mode::Rw)] {
        let task = task(&file, number);
        assert_eq!((volume_name(task, target), mount(task, target).mode()), ("shop_.notes", mode));
        assert_eq!(entries(task, "/.seed/shop_.notes")[1].data, b"hello");
        let seed = &file.definition.services[number].file_options["/.seed/shop_.notes"];
        assert_eq!((seed.is_archive, seed.seed_of()), (true, target));
        assert_eq!(mount_options(&file, number, target), ["nocopy"]);
    }
    assert_warns(&file, "later changes are not copied");
    symlink("notes", folder.path.join("link")).unwrap();
    for other in ["'./notes/sub:/d'", "'./notes/first:/d:ro'", "'./link:/d:ro'"] {
        assert_warns(&folder.mounting(&["'./notes:/d'", other]).unwrap(), "and ./notes overlap");
    }
    assert_warns(
        &folder.mounting(&["'./notes:/d:ro'", "'./notes/sub:/d'"]).unwrap(),
        "./notes and ./notes/sub overlap",
    );
}

#[test]
fn a_folder_with_private_or_too_many_files_is_refused() {
    type Change = fn(&Folder);
    let cases: [(Change, &str); 8] = [
        (|folder| symlink("../../private", folder.path.join("data/link")).unwrap(), "is outside"),
        (|folder| symlink("../..", folder.path.join("data/link")).unwrap(), "is outside"),
        (|folder| symlink(".", folder.path.join("data/link")).unwrap(), "levels deep"),
        (|folder| symlink("/dev/zero", folder.path.join("data/link")).unwrap(), "not a regular file"),
        (|folder| folder.write("data/.git/config", ""), "belongs to Git"),
        (|folder| folder.write("data/admin.toml", "token"), "contains the token"),
        (|folder| folder.write("data/rows", vec![0u8; UNPACKED_BYTES_MAX]), "more than 8 MiB"),
        (|folder| folder.write("data/rows", noise(600_000)), "the limit is 524288"),
    ];
    for (change, expected) in cases {
        let folder = Folder::with(&[("data/own", ""), ("../private", "")]);
        change(&folder);
        assert_refused(folder.mounting(&["'./data:/d'"]), expected);
        assert_refused(folder.read(), "copy data to one agent");
    }
}

/// Bytes that cannot be compressed.
fn noise(length: usize) -> Vec<u8> {
    let states = std::iter::successors(Some(1u64), |state| {
        Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1))
    });
    states.take(length).map(|state| (state >> 56) as u8).collect()
}

#[test]
fn the_files_of_a_service_count_together_and_compressed() {
    let folder = Folder::with(&[("log", &"line\n".repeat(1_000_000))]);
    folder.write("noise", noise(300_000));
    let file = folder.mounting(&["'./log:/a:ro', './noise:/b:ro'"]).unwrap();
    assert_eq!(entries(task(&file, 0), "/a")[0].data.len(), 5_000_000);
    assert_refused(folder.mounting(&["'./noise:/a:ro', './noise:/b:ro'"]), "the compressed files");
    assert_refused(folder.mounting(&["'./log:/a:ro', './log:/b:ro'"]), "the unpacked files");
}

#[test]
fn each_option_of_a_mount_takes_effect_or_is_reported() {
    let folder = Folder::with(&[("file", "")]);
    for (item, mode, option) in [
        ("'v:/d'", Mode::Rw, None),
        ("'v:/d:ro'", Mode::Ro, None),
        ("{ type: volume, source: v, target: /d, read_only: true }", Mode::Ro, None),
        ("{ type: volume, source: v, target: /d, volume: { nocopy: true } }", Mode::Rw, Some("nocopy")),
        ("'/:/d:ro,rslave'", Mode::Ro, Some("rslave")),
        (
            "{ type: bind, source: /s, target: /d, read_only: true, bind: { selinux: Z } }",
            Mode::Ro,
            Some("Z"),
        ),
        ("{ type: bind, source: /s, target: /d, bind: { propagation: shared } }", Mode::Rw, Some("shared")),
    ] {
        let file = folder.mounting(&[item]).unwrap();
        assert_eq!((mount(task(&file, 0), "/d").mode(), file.warnings.len()), (mode, 0), "{item}");
        assert_eq!(mount_options(&file, 0, "/d"), option.as_slice());
    }
    let file = folder
        .mounting(&["{ type: tmpfs, target: /d, read_only: true, tmpfs: { size: 1000, mode: 01770 } }"])
        .unwrap();
    let docker = task(&file, 0).container.as_ref().unwrap().docker.as_ref().unwrap();
    assert!(
        docker.parameters.iter().any(|parameter| parameter.value == "/d:mode=1770,size=1000,ro"),
        "{docker:?}"
    );
    for (item, expected) in [
        ("'v:/d:z'", "option z is ignored"),
        ("'./file:/d:ro,Z'", "option Z is ignored"),
        ("'/s:/d:cached'", "macOS"),
        ("'v:/d:roz'", "unknown option roz"),
        ("'./file:/d'", "a read-only copy"),
    ] {
        assert_warns(&folder.mounting(&[item]).unwrap(), expected);
    }
    for (item, expected) in [
        ("{ source: v, target: /d, volume: { subpath: x } }", "only a whole volume"),
        ("{ target: /d, volume: { nocopy: true } }", "needs a named volume"),
        ("{ type: bind, source: ./absent, target: /d, bind: { create_host_path: false } }", "does not exist"),
        (
            "{ type: bind, source: /s, target: /d, bind: { create_host_path: false } }",
            "remove `create_host_path`",
        ),
        ("'./app.conf:/etc/app.conf'", "create this file"),
    ] {
        assert_refused(folder.mounting(&[item]), expected);
    }
    folder.write(".env", format!("HERE={}", folder.path.display()));
    assert_warns(&folder.mounting(&["'$HERE/file:/d'"]).unwrap(), "write ./file");
}

#[test]
fn a_secret_needs_its_source_only_if_a_service_uses_it() {
    let top = "secrets: { set: { environment: KEY }, unset: { environment: NO }, absent: { file: absent } }";
    let read = |secret: &str| {
        let text = format!("services: {{ a: {{ image: i, secrets: [{secret}] }} }}\n{top}");
        Folder::with(&[("compose.yml", &text), (".env", "KEY=swordfish")]).read()
    };
    assert_eq!(data(task(&read("set").unwrap(), 0), "/run/secrets/set"), b"swordfish");
    assert_refused(read("unset"), "needs the variable NO");
    assert_refused(read("absent"), "No such file");
}

#[test]
fn the_place_of_the_checkout_does_not_name_a_volume() {
    let folder = Folder::with(&[("db/db.yml", "services: { db: { image: i, volumes: ['./rows:/d'] } }")]);
    folder.write("compose.yml", format!("include: ['{}/db/db.yml']", folder.path.display()));
    let file = folder.read_as(Project { files: folder.paths(&["db/../compose.yml"]), ..Project::default() });
    assert_eq!(volume_name(task(&file.unwrap(), 0), "/d"), "shop_.db.rows");
}

#[test]
fn a_file_in_a_folder_of_all_users_is_read_only_if_it_is_named() {
    let folder = Folder::with(&[("compose.yml", "services: { web: { image: web } }"), ("below/notes", "")]);
    let from_below = || {
        let project = Project { folder: folder.path.join("below"), ..Project::default() };
        mesarch_compose::read_project(&project, Deployer::default()).is_ok()
    };
    assert!(from_below());

    std::fs::set_permissions(&folder.path, std::fs::Permissions::from_mode(0o1777)).unwrap();
    assert!(!from_below());
    let refusal = folder.read_as(Project::default()).unwrap_err();
    assert!(refusal.contains("compose.yml") && refusal.contains("name it with -f"), "{refusal}");

    let named = || Project { files: folder.paths(&["compose.yml"]), ..Project::default() };
    assert!(folder.read_as(named()).is_ok());

    folder.write(".env", "COMPOSE_PROJECT_NAME=other");
    assert!(folder.read_as(named()).unwrap_err().contains("name it with --env-file"));
    assert_eq!(
        folder.read_as(Project { env_files: folder.paths(&[".env"]), ..named() }).unwrap().name,
        "other"
    );
}
