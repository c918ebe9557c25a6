//! Reads Compose files that take files and variables of their deployer.

#![allow(clippy::unwrap_used)]

use std::os::unix::fs::symlink;
use std::path::PathBuf;

use mesarch_compose::{ComposeFile, Deployer};

/// A home folder with the file `private`, and with a project in `shop`.
struct Home {
    path: PathBuf,
    _temporary: tempfile::TempDir,
}

impl Home {
    fn new() -> Self {
        let temporary = tempfile::tempdir().unwrap();
        let home = Self { path: temporary.path().canonicalize().unwrap(), _temporary: temporary };
        home.write("private", "A=1");
        home.write("shop/conf/own", "A=1");
        symlink("../private", home.path.join("shop/link")).unwrap();
        symlink("..", home.path.join("shop/up")).unwrap();
        home
    }

    fn write(&self, name: &str, text: &str) {
        let path = self.path.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }

    fn deployer(&self) -> Deployer {
        let environment = [("TAG", "42"), ("UNUSED", "1"), ("MESARCH_TOKEN", "password"), ("CI", "a token")];
        Deployer {
            environment: environment.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            home: self.path.clone(),
            contains_token: |data| data.ends_with(b"token"),
            ..Deployer::default()
        }
    }

    fn allowing(&self, name: &str) -> Deployer {
        Deployer { allowed_files: [self.path.join(name)].into(), ..self.deployer() }
    }

    /// Reads a file with one service, which has these fields, and these lines at the top level.
    fn read(&self, name: &str, fields: &str, top: &str, deployer: Deployer) -> Result<ComposeFile, String> {
        self.write(name, &format!("name: shop\nservices: {{ a: {{ image: i, {fields} }} }}\n{top}"));
        mesarch_compose::read(&self.path.join(name), None, deployer).map_err(|errors| format!("{errors:?}"))
    }
}

#[track_caller]
fn assert_refused(result: Result<ComposeFile, String>, expected: &str) {
    assert!(result.as_ref().is_err_and(|error| error.contains(expected)), "no {expected:?} in {result:?}");
}

#[test]
fn a_file_outside_of_the_project_needs_a_flag_by_every_field_and_link() {
    let home = Home::new();
    let private = home.path.join("private").display().to_string();
    let flag = format!("--allow file:{private}");
    for path in ["../private", "./link", "./up/private", "./conf/../../private"] {
        for (fields, top) in [
            (format!("env_file: {path}"), String::new()),
            (format!("env_file: [{{ path: {path}, required: false }}]"), String::new()),
            (format!("volumes: ['{path}:/f:ro']"), String::new()),
            (format!("volumes: [{{ type: bind, source: {path}, target: /f }}]"), String::new()),
            ("configs: [c]".to_owned(), format!("configs: {{ c: {{ file: {path} }} }}")),
            ("secrets: [s]".to_owned(), format!("secrets: {{ s: {{ file: {path} }} }}")),
        ] {
            let read = |deployer| home.read("shop/c.yml", &fields, &top, deployer);
            assert_refused(read(home.deployer()), &flag);
            assert_refused(read(home.allowing("priv")), &flag);
            assert_eq!(
                Vec::from_iter(read(home.allowing("private")).unwrap().files),
                [home.path.join("private")]
            );
        }
    }
    for path in [private.as_str(), "/proc/self/environ"] {
        let top = format!("configs: {{ c: {{ file: {path} }} }}");
        assert_refused(home.read("shop/c.yml", "configs: [c]", &top, home.deployer()), "is outside");
    }
    for name in [".env", "other.yml"] {
        let home = Home::new();
        symlink("../private", home.path.join("shop").join(name)).unwrap();
        let file = if name == ".env" { "shop/c.yml" } else { "shop/other.yml" };
        assert_refused(home.read(file, "init: true", "", home.deployer()), "is outside");
    }
}

#[test]
fn a_path_in_the_home_folder_is_like_a_relative_one() {
    let home = Home::new();
    let read =
        |source: &str, deployer| home.read("shop/c.yml", &format!("volumes: ['{source}:/d']"), "", deployer);
    let file = read("~/missing", home.deployer()).unwrap();
    assert!(format!("{:?}", file.definition).contains("\"shop_...7e.missing\""), "{file:?}");
    for source in ["~", "~/private"] {
        assert_refused(read(source, home.deployer()), "is outside");
    }
    let file = read("~/private", home.allowing("private")).unwrap();
    assert_eq!(Vec::from_iter(file.files), [home.path.join("private")]);
}

#[test]
fn the_folder_of_a_project_can_have_private_files() {
    let home = Home::new();
    for (file, name, text, refusal) in [
        ("shop/c.yml", "shop/conf/own", "A=1", None),
        ("shop/c.yml", "shop/.docker/env", "A=1", None),
        ("shop/c.yml", "shop/.git/config", "A=1", Some("belongs to Git")),
        ("shop/c.yml", "shop/admin.toml", "secret=token", Some("contains the token")),
        ("c.yml", "site.conf", "A=1", None),
        ("c.yml", ".netrc", "A=1", Some("home folder")),
        ("c.yml", "shop/conf/own", "A=1", Some("home folder")),
        ("c.yml", ".env", "A=1", None),
    ] {
        home.write(name, text);
        let fields = format!("env_file: {}", name.strip_prefix(file.trim_end_matches("c.yml")).unwrap());
        let result = home.read(file, &fields, "", home.deployer());
        match refusal {
            Some(refusal) => assert_refused(result, refusal),
            None => assert!(result.is_ok(), "{name}: {result:?}"),
        }
        home.read(file, &fields, "", home.allowing(name)).unwrap();
    }
    assert_refused(
        home.read("shop/c.yml", "env_file: admin.toml", "", home.allowing("shop")),
        "contains the token",
    );
    home.read("shop/c.yml", "env_file: .git/config", "", home.allowing("shop/.git")).unwrap();
}

#[test]
fn a_variable_with_a_credential_needs_a_flag_by_every_field() {
    let home = Home::new();
    for name in ["MESARCH_TOKEN", "CI"] {
        home.write("shop/bare", name);
        home.write("shop/value", &format!("A=${name}"));
        for fields in [
            format!("command: echo ${name}"),
            format!("user: '${{NO:-${name}}}'"),
            format!("environment: [{name}]"),
            format!("environment: {{ {name}: ~ }}"),
            "env_file: bare".to_owned(),
            "env_file: value".to_owned(),
        ] {
            assert_refused(
                home.read("shop/c.yml", &fields, "", home.deployer()),
                &format!("--allow variable:{name}"),
            );
            let deployer = Deployer { allowed_variables: [name.to_owned()].into(), ..home.deployer() };
            assert_eq!(
                Vec::from_iter(home.read("shop/c.yml", &fields, "", deployer).unwrap().variables),
                [name]
            );
        }
    }
}

#[test]
fn the_files_and_the_variables_of_the_deployer_are_listed() {
    let home = Home::new();
    home.write("shop/.env", "DOT=$TAG");
    let file =
        home.read("shop/c.yml", "user: $DOT, env_file: up/shop/conf/own", "", home.deployer()).unwrap();
    assert_eq!(Vec::from_iter(file.files), [".env", "conf/own"].map(PathBuf::from));
    assert_eq!(Vec::from_iter(file.variables), ["TAG"]);
}
