//! Reads valid, invalid and hostile Compose files.

#![allow(clippy::unwrap_used)]

use mesarch_compose::{ComposeFile, Deployer};
use mesarch_proto::mesos::v1::{TaskInfo, volume::source::DockerVolume};

/// Reads `c.yml` in a folder with further files, and with the empty folder `empty`. The errors have no
/// folder.
fn read_with(text: &str, files: &[(&str, &str)]) -> Result<ComposeFile, Vec<String>> {
    let temporary = tempfile::tempdir().unwrap();
    let folder = temporary.path().join("My_Shop");
    std::fs::create_dir_all(folder.join("empty")).unwrap();
    for (name, text) in files.iter().chain(&[("c.yml", text)]) {
        std::fs::write(folder.join(name), text).unwrap();
    }
    let environment = [("TAG", "42"), ("EMPTY", "")].map(|(name, value)| (name.to_owned(), value.to_owned()));
    let prefix = format!("{}/", folder.display());
    mesarch_compose::read(
        &folder.join("c.yml"),
        None,
        Deployer { environment: environment.into(), ..Deployer::default() },
    )
    .map_err(|errors| errors.iter().map(|error| error.to_string().replace(&prefix, "")).collect())
}

fn service(fields: &str) -> String {
    format!("services: {{ a: {{ {fields} }} }}\nconfigs: {{ c: {{ content: x }} }}\nvolumes: {{ v: {{}} }}")
}

fn task(fields: &str, files: &[(&str, &str)]) -> TaskInfo {
    read_with(&service(fields), files).unwrap().definition.services.remove(0).task.unwrap()
}

#[track_caller]
fn assert_refused(text: &str, files: &[(&str, &str)], expected: &str) {
    let errors = read_with(text, files).err().unwrap_or_default();
    assert!(matches!(&errors[..], [error] if error.contains(expected)), "{text:.200}: {errors:?}");
}

fn rows(table: &str) -> impl Iterator<Item = (&str, &str)> {
    table.trim().lines().map(|row| row.trim().split_once(" => ").unwrap())
}

const SHOP: &str = r#"
x-base: &base
  image: shop/web:${TAG}
  stop_grace_period: 1m10s
  restart: always
services:
  web:
    <<: *base
    entrypoint: tini --
    command: serve "a b"
    ports: [53/udp, { target: 3000, published: 80, mode: host }]
    volumes: ["data:/data", "/srv:/srv:ro"]
    secrets: [{ source: key, uid: 7, mode: 0440 }]
    ulimits: { nofile: { soft: 1, hard: 2 } }
    attach: false
    mem_limit: 1.5g
    x-mesarch: { check: { http: /up } }
  report:
    restart: on-failure:2
    <<: [*base]
    x-mesarch:
      schedule: "@daily"
volumes:
  data:
secrets: { key: { external: true, name: shop/key } }
"#;

#[test]
fn a_file_becomes_a_definition() {
    let file = read_with(SHOP, &[]).unwrap();
    let [report, web] = &file.definition.services[..] else { panic!("{file:?}") };
    assert_eq!((&*file.name, file.warnings.len()), ("my-shop", 1));
    assert_eq!((report.job.as_ref().unwrap().max_attempts, &web.job), (Some(3), &None));
    let task = web.task.clone().unwrap();
    assert_eq!(task.kill_policy.unwrap().grace_period.unwrap().nanoseconds, 70_000_000_000);
    assert_eq!((task.limits["mem"].value, task.health_check.unwrap().http.unwrap().port), (1536.0, 3000));
    let key = &web.file_options["/run/secrets/key"];
    assert_eq!((key.uid, key.gid, key.mode), (Some(7), None, Some(0o440)));
    assert_eq!((web.entrypoint_words, task.labels), (1, None));
    let command = task.command.unwrap();
    let container = task.container.unwrap();
    assert_eq!((command.value(), command.arguments.join("|")), ("--", "serve|a b".to_owned()));
    assert_eq!(container.volumes[0].source.clone().unwrap().docker_volume.unwrap().name, "my-shop_data");
    let docker = container.docker.unwrap();
    assert_eq!(docker.image, "shop/web:42");
    assert_eq!(
        docker.parameters.iter().map(|parameter| &*parameter.value).collect::<Vec<_>>(),
        ["nofile=1:2", "tini"]
    );
    for (error, place) in
        [("services.report: schedule: bad", ":22"), ("services.web: task: bad", ":7"), ("bad", "")]
    {
        assert!(file.locate(error).to_string().ends_with(&format!("c.yml{place}: {error}")));
    }
}

#[test]
fn messages_tell_a_name_with_dots_from_its_fields() {
    let text = "services:\n  web: { image: i }\n  web.api: { image: i, ports: [80], attach: false }";
    let file = read_with(text, &[]).unwrap();
    assert!(file.warnings[0].to_string().contains(": attach: ignored"), "{file:?}");
    for (error, line) in [("services.web: ports: bad", 2), ("services.web.api: ports: bad", 3)] {
        assert!(file.locate(error).to_string().ends_with(&format!("c.yml:{line}: {error}")));
    }
}

#[test]
fn plain_commands_use_the_shell_and_the_sandbox() {
    let plain = task("command: echo $$PORT0, configs: [c]", &[]);
    let command = plain.command.unwrap();
    assert_eq!((command.shell(), command.value()), (true, "echo $PORT0"));
    assert_eq!(plain.container.unwrap().volumes[0].container_path, "configs/c");
    let list = task("command: [sleep, 1]", &[]);
    assert_eq!((list.command.unwrap().arguments.join(" "), list.container), ("sleep 1".to_owned(), None));
}

#[test]
fn the_order_of_keys_has_no_effect() {
    assert_eq!(
        task("image: i, user: u, init: true, environment: [B=2, A=1], labels: { x: 1, y: 2 }", &[]),
        task("labels: [y=2, x=1], environment: { A: 1, B: '2' }, init: true, user: u, image: i", &[])
    );
}

#[test]
fn variables_are_substituted_and_sealed() {
    let fields = "image: i, env_file: [e, { path: absent, required: false }], environment: \
        ['A=$$x $(y) $1', 'B=${EMPTY:-${DOT}}${EMPTY-x}${TAG:+!}${NO+$NO}', TAG, NO]";
    let files =
        [(".env", "TAG=1\nDOT=dot"), ("e", "# c\r\nA=0\nexport C=a b # c\nD='$C\n'\nE=\"$C\\t\\\"\\$\"")];
    let variables = task(fields, &files).command.unwrap().environment.unwrap().variables;
    let texts = variables.iter().map(|variable| match variable.secret.clone() {
        Some(secret) => format!("{}~{}", variable.name, str::from_utf8(&secret.value.unwrap().data).unwrap()),
        None => format!("{}={}", variable.name, variable.value()),
    });
    assert_eq!(
        texts.collect::<Vec<_>>(),
        ["A=$x $(y) $1", "B~dot!", "C~a b", "D~$C\n", "E~a b\t\"$", "TAG~42"]
    );
    for (text, expected) in rows(
        "A B=1 => NAME=VALUE\nA='x => quote is missing\nA='x'y => comment\nA=${NO?} => .env:1: the variable NO",
    ) {
        assert_refused(&service("image: i"), &[(".env", text)], expected);
    }
}

#[test]
fn all_errors_come_at_once() {
    let text = "services:\n  b:\n    image: i\n    prots: 1\n    depends_on: [a]\n  a:\n    depends_on: [b]";
    assert_eq!(
        read_with(text, &[]).unwrap_err(),
        [
            "c.yml:4: services.b.prots: unknown field; did you mean `ports`?",
            "c.yml:5: services.b.depends_on: the dependencies form a cycle: b -> a -> b",
            "c.yml:6: services.a: needs `image` or `command`",
            "c.yml:7: services.a.depends_on: the dependencies form a cycle: a -> b -> a",
        ]
    );
}

#[test]
fn invalid_fields_of_containers_are_refused() {
    let table = r#"
        user: '${EMPTY:?why}' => is required: why
        user: '${TAG' => has no `}`
        user: '${TAG/a}' => expected ${NAME}
        user: '${}' => expected ${NAME}
        dns: [''] => must not be empty
        user: "\0" => null character
        user: [a] => single value
        dns: [~] => item is empty
        init: maybe => true or false
        deploy: 1 => expected a mapping
        deploy: { x-mesarch: 1 } => unknown field
        command: "a 'b" => closing quote
        pull_policy: often => expected always
        network_mode: other => host or none
        network_mode: 'service:b' => cannot share a namespace
        pid: 'container:b' => cannot share a namespace
        network_mode: none, ports: [1] => conflicts
        security_opt: ['seccomp:profile.json'] => set the profile
        extra_hosts: [a] => HOST=ADDRESS
        ulimits: { nofile: { soft: 1 } } => hard: this field is required
        ulimits: { nofile: -2 } => or -1
        environment: ['=1'] => name of a variable
        environment: [A=1], x-mesarch: { secret_env: { A: s } } => also in
        x-mesarch: { secret_env: { A: ~ } } => stored secret
        env_file: absent => No such file
        env_file: /dev/zero => not a regular file
        stop_grace_period: 10 => a duration
        stop_grace_period: 367d => 366 days
        ports: ['1-2:1-3'] => same length
        ports: [{ published: 1 }] => target: this field is required
        ports: ['2:3', { target: 1, published: 2, mode: host }] => twice
        ports: [5-1] => a port
        ports: [1/sctp] => a port
        ports: [1-65535] => the limit is
        ports: [65536] => a port
        ports: ['127.0.0.1:2:1', '2:1'] => twice
        external_links: [x] => STACK/SERVICE
        external_links: [a/db, b/db] => two links
        healthcheck: { test: [curl] } => [CMD, program
        healthcheck: { test: x, interval: 0s } => at least 1ms
        healthcheck: { test: x, retries: 0 } => from 1
        healthcheck: { interval: 1s }, x-mesarch: { schedule: x } => a job does not use
        healthcheck: { test: x }, x-mesarch: { check: { tcp: true } } => conflicts
        healthcheck: { test: [NONE] }, x-mesarch: { check: { tcp: true } } => disabled
        x-mesarch: { check: { tcp: true } } => needs `port`
        x-mesarch: { check: { port: 1 } } => either
        x-mesarch: { check: { port: 1, http: up } } => begins with /
        x-mesarch.discovery: true => write `x-mesarch: { discovery: … }`
        x-mesarch.check.tcp: true => write `x-mesarch: { check: { tcp: … } }`
        deploy: { x-mesarch.deadline: 1s } => nested keys
        x-mesarch: { time_zone: UTC } => needs `schedule`
        x-mesarch: { timeout: 1s } => only a job
        x-mesarch: { schedule: x, start_within: 8d } => 7 days
        x-mesarch: { schedule: x }, restart: always => a job ends
        x-mesarch: { runtime: runc } => needs the permission run_privileged_containers
        x-mesarch: { replace_after: false } => never, or a duration
        x-mesarch: { replace_after: 367d } => 366 days
        restart: often => expected no
        depends_on: [b] => no such service
        links: [b] => no such service
        scale: 1, deploy: { replicas: 2 } => conflicts
        depends_on: [a] => a -> a
        deploy: { replicas: 1001 } => 0 to 1000
        deploy: { mode: global, replicas: 1 } => every agent
        deploy: { update_config: { failure_action: stop } } => rollback or pause
        deploy: { placement: { constraints: [node.ip == 1] } } => node.hostname
        deploy: { placement: { preferences: [spread: x] } } => node.labels.NAME
        cpus: nan => cores
        mem_limit: 512 => add a unit
        mem_limit: -1g => a size
        cpus: 1, deploy: { resources: { limits: { cpus: 2 } } } => conflicts
        cpus: 1, deploy: { resources: { reservations: { cpus: 2 } } } => above the limit
        deploy: { resources: { reservations: { devices: [{ count: 1, capabilities: [tpu] }] } } } => [gpu]
        volumes: ['v:/a:ro:b'] => SOURCE:TARGET
        volumes: [':/a'] => SOURCE:TARGET
        volumes: [data] => absolute
        volumes: [/c, 'v:/c'] => used twice
        volumes: [{ type: bind, target: /w }] => source: this field is required
        volumes: [{ target: /w, read_only: true }] => source: this field is required
        volumes: ['~bob/data:/w'] => home folder
        volumes: ['./c.yml/x:/x'] => Not a directory
        volumes: ['w:/w'] => not declared
        volumes: [{ source: v }] => target: this field is required
        volumes: [{ type: tmpfs, source: v, target: /t }] => has no source
        volumes: [{ target: /t, tmpfs: { size: 1m } }] => needs `type: tmpfs`
        volumes: ['v:w'] => absolute
        volumes: ['v:/../w'] => without `..`
        volumes: ['v:/c'], configs: [c] => used twice
        secrets: [c] => not declared in `secrets`
        configs: [{ source: c, mode: 4755 }] => octal"#;
    for (fields, expected) in rows(table) {
        assert_refused(&service(&format!("image: i, {fields}")), &[], expected);
    }
}

#[test]
fn plain_commands_refuse_the_fields_of_containers() {
    for fields in [
        "user: u",
        "privileged: true",
        "entrypoint: e",
        "build: .",
        "pull_policy: always",
        "volumes: ['v:v']",
        "volumes: [/data]",
        "volumes: [{ type: tmpfs, target: /t }]",
        "volumes: ['/srv:/srv:rslave']",
        "volumes: ['./data:data']",
        "configs: [{ source: c, target: /c }]",
    ] {
        assert_refused(&service(&format!("command: c, {fields}")), &[], "`image`");
    }
}

#[test]
fn invalid_files_are_refused() {
    let table = "
        name: _ => DNS label
        include: [x] => No such file
        services: 1 => already in line 1
        x-mesarch: { role: shop } => use --team
        volumes: { v: { name: /etc } } => name of a volume
        volumes: { v: { external: true, driver_opts: { type: nfs } } } => keeps the options
        configs: { c: {} } => `file` or `content`
        secrets: { s: {} } => `external: true`
        secrets: { s: { file: f, external: true } } => exactly one source
        x-a: [ => invalid YAML
        x-a: !other 1 => tag !other
        x-a: &a [*a] => anchor
        [a]: 1 => a key must
        <<: 1 => only mappings
        --- 1 => one YAML document";
    for (line, expected) in rows(table) {
        assert_refused(&format!("services: {{ a: {{ image: i }} }}\n{line}"), &[], expected);
    }
    for (text, expected) in [
        ("", "empty"),
        ("\0", "UTF-8"),
        ("services:", "at least one"),
        (
            "services: { a: { image: i } }\n\
             networks: { n: { driver_opts: { com.docker.network.bridge.host_binding_ipv4: 127.0.0.1 } } }",
            "write the address in `ports`",
        ),
        ("services: { a+b: { image: i } }", "a name has at most"),
    ] {
        assert_refused(text, &[], expected);
    }
}

#[test]
fn sizes_are_bounded() {
    let lines = |count, line: fn(usize) -> String| (0..count).map(line).collect::<String>();
    let placement = |key, item: &str, count| {
        service(&format!("image: i, deploy: {{ placement: {{ {key}: [{}] }} }}", item.repeat(count)))
    };
    let large = "x".repeat(600_000);
    let doubling = format!("A=x\n{}", "A=$A$A\n".repeat(99));
    for (text, expected) in [
        (
            format!("a0: &a0 x\n{}", lines(30, |n| format!("a{0}: &a{0} [*a{n}, *a{n}]\n", n + 1))),
            "200000 values",
        ),
        (format!("a0: &a0 x\n{}", lines(99, |n| format!("a{0}: &a{0} [*a{n}]\n", n + 1))), "nested"),
        ("- ".repeat(100_000), "nested"),
        ("[".repeat(100_000), "c.yml:1"),
        (large.repeat(2), "larger than 1 MiB"),
        (service(&format!("image: '{}{}'", "${A:-".repeat(999), "}".repeat(999))), "nested"),
        (service(&format!("image: &i {large}, dns: [{}]", "*i, ".repeat(9999))), "16 MiB"),
        (service("image: i, env_file: doubling"), "16 MiB"),
        (service(&format!("image: &i {large}, user: *i ")), "limit is 1048576"),
        (service(&format!("image: i, volumes: ['.{}:/d']", "/folder".repeat(40))), "too long"),
        (service(&format!("image: i, ports: [{}]", "1,".repeat(513))), "limit is 512"),
        (placement("constraints", "node.hostname != a,", 33), "limit is 32"),
        (placement("preferences", "spread: node.labels.a,", 9), "limit is 8"),
        (format!("services:\n{}", lines(101, |n| format!(" s{n}: {{ image: i }}\n"))), "limit is 100"),
    ] {
        assert_refused(&text, &[("doubling", &doubling)], expected);
    }
}

#[test]
fn damaged_files_cause_no_panic() {
    for position in (0..SHOP.len()).step_by(5) {
        for damage in ["", "$界", "\n"] {
            drop(read_with(&format!("{}{damage}{}", &SHOP[..position], &SHOP[position + 1..]), &[]));
        }
    }
}

#[test]
fn services_that_can_never_start_are_refused() {
    let table = "
        image: i, configs: [{ source: c, target: /proc/x }] => cannot be in /proc
        command: c, configs: [{ source: c, target: a/b }, { source: c, target: a.b }, { source: c, target: a }] => another file
        image: a b => name of an image
        command: [''] => must not be empty
        command: [] => must not be empty
        image: i, ulimits: { foo: 1 } => nofile";
    let is_accepted = |(fields, expected): &(&str, &str)| {
        !read_with(&service(fields), &[]).is_err_and(|errors| errors[0].contains(expected))
    };
    assert_eq!(rows(table).filter(is_accepted).collect::<Vec<_>>(), []);
    task(
        "image: 'Host:1/a_b/c-d.e:V1@sha256:0', volumes: ['/dev/x:/dev/x', 'v:/c/d'], entrypoint: e, command: ['']",
        &[],
    );
}

#[test]
fn a_start_period_beyond_the_deadline_causes_a_warning() {
    for (deadline, warnings) in [("", 1), ("deadline: 12m", 0)] {
        let fields =
            format!("image: i, healthcheck: {{ test: x, start_period: 11m }}, x-mesarch: {{ {deadline} }}");
        assert_eq!(read_with(&service(&fields), &[]).unwrap().warnings.len(), warnings);
    }
}

#[test]
fn a_grace_period_that_a_reboot_would_cut_causes_a_warning() {
    for (fields, warnings) in [
        ("image: i, stop_grace_period: 80s", 0),
        ("image: i, stop_grace_period: 81s", 1),
        ("command: c, stop_grace_period: 81s", 0),
    ] {
        assert_eq!(read_with(&service(fields), &[]).unwrap().warnings.len(), warnings, "{fields}");
    }
}

#[test]
fn the_default_timings_depend_on_the_kind_of_check() {
    let timing = |fields: &str| {
        let check = task(&format!("image: i, ports: [80], {fields}"), &[]).health_check.unwrap();
        let retries = check.consecutive_failures.map(f64::from);
        [check.interval_seconds, check.timeout_seconds, retries, check.grace_period_seconds]
    };
    let of_compose = [30.0, 30.0, 3.0, 0.0].map(Some);
    assert_eq!(timing("healthcheck: { test: x }"), of_compose);
    assert_eq!(timing("x-mesarch: { check: { http: / }, schedule: x }"), of_compose);
    assert_eq!(timing("x-mesarch: { check: { http: / } }"), [2.0, 4.0, 2.0, 60.0].map(Some));
    assert_eq!(
        timing("x-mesarch: { check: { http: / } }, healthcheck: { timeout: 9s }"),
        [2.0, 9.0, 2.0, 60.0].map(Some)
    );
    assert_eq!(timing("healthcheck: { timeout: 9s }"), [None, Some(9.0), None, None]);
}

#[test]
fn timings_alone_need_an_image_or_a_port() {
    assert_eq!(task("image: i, healthcheck: { retries: 1 }", &[]).health_check.unwrap().r#type, None);
    assert_refused(&service("command: x, healthcheck: { retries: 1 }"), &[], "an image or a TCP port");
}

#[test]
fn a_command_has_no_comments() {
    let command = task(r##"image: i, command: 'notify #ops "#a" \#b -n'"##, &[]).command.unwrap();
    assert_eq!(command.arguments, ["#ops", "#a", "#b", "-n"]);
}

#[test]
fn a_port_keeps_its_address() {
    let fields = "image: x, ports: [1, '127.0.0.1:80:2', '[::1]:81:3', '127.0.0.1::4', { target: 5, mode: host }, \
                  { target: 6, published: 82, host_ip: 10.0.0.1, mode: host }]";
    let service = read_with(&service(fields), &[]).unwrap().definition.services.remove(0);
    let ports: Vec<_> =
        service.ports.iter().map(|port| (port.address.as_str(), port.published, port.host)).collect();
    assert_eq!(
        ports,
        [
            ("", 0, 0),
            ("127.0.0.1", 80, 0),
            ("::1", 81, 0),
            ("127.0.0.1", 0, 0),
            ("0.0.0.0", 0, 0),
            ("10.0.0.1", 0, 82)
        ]
    );
}

#[test]
fn a_service_has_published_ports_links_and_labels_for_traefik() {
    let fields = "image: x, ports: ['80:3000', { target: 1, published: 2 }], external_links: [a/db, 'b/db:other'], \
                  labels: [traefik.a=1, traefik.b=2, own=3], deploy: { labels: [traefik.b=4] }";
    let mut service = read_with(&service(fields), &[]).unwrap().definition.services.remove(0);
    let ports: Vec<_> = service.ports.iter().map(|port| (port.published, port.host, port.target)).collect();
    assert_eq!(ports, [(80, 0, 3000), (2, 0, 1)]);
    assert_eq!(format!("{:?}", service.links), r#"{"db": "a/db", "other": "b/db"}"#);
    assert_eq!(format!("{:?}", service.labels), r#"{"traefik.a": "1", "traefik.b": "4"}"#);
    let parameters = service.task.take().unwrap().container.unwrap().docker.unwrap().parameters;
    assert_eq!(
        parameters.iter().map(|parameter| &*parameter.value).collect::<Vec<_>>(),
        ["own=3", "traefik.a=1", "traefik.b=2"]
    );
}

fn named_volumes(task: &TaskInfo) -> Vec<&DockerVolume> {
    let volumes = task.container.iter().flat_map(|container| &container.volumes);
    volumes.filter_map(|volume| volume.source.as_ref()?.docker_volume.as_ref()).collect()
}

#[test]
fn anonymous_volumes_are_no_volumes_of_the_task() {
    let text = service("image: i, volumes: [/b, { type: volume, target: /a }, { target: /c }]");
    let read = read_with(&text, &[]).unwrap().definition.services.remove(0);
    assert_eq!(read.anonymous_volumes, ["/a", "/b", "/c"]);
    assert!(read.task.unwrap().container.unwrap().volumes.is_empty());
}

#[test]
fn a_missing_or_empty_folder_becomes_a_named_volume() {
    let table = "
        ./data => my-shop_.data
        ./data/ => my-shop_.data
        ./x/.././/data => my-shop_.data
        ./empty => my-shop_.empty
        ./db_1-a => my-shop_.db_1-a
        ./a/b => my-shop_.a.b
        ./a.b => my-shop_.a..2eb
        ./a b => my-shop_.a..20b
        ../data => my-shop_...2e..2e.data";
    for (source, name) in rows(table) {
        let file = read_with(&service(&format!("image: i, volumes: ['{source}:/d']")), &[]).unwrap();
        assert_eq!(named_volumes(file.definition.services[0].task.as_ref().unwrap())[0].name, name);
        let [warning] = &file.warnings[..] else { panic!("{file:?}") };
        assert!(
            warning.to_string().contains(&format!("{source} becomes a named volume on an agent")),
            "{warning}"
        );
    }
}

#[test]
fn driver_options_are_passed_on() {
    let nfs = "driver_opts: { type: nfs, o: 'addr=nas,rw', device: ':/export' }";
    let file = format!("services: {{ a: {{ image: i, volumes: ['v:/v'] }} }}\nvolumes: {{ v: {{ {nfs} }} }}");
    let task = read_with(&file, &[]).unwrap().definition.services.remove(0).task.unwrap();
    let options = &named_volumes(&task)[0].driver_options.as_ref().unwrap().parameter;
    let options: Vec<_> = options.iter().map(|option| format!("{}={}", option.key, option.value)).collect();
    assert_eq!(options, ["device=:/export", "o=addr=nas,rw", "type=nfs"]);
}

#[test]
fn a_service_lists_the_external_volumes_that_it_mounts() {
    let text = "services: { a: { image: i, volumes: ['own:/a', 'x:/b', 'x:/c', 'y:/d:ro'] } }\n\
        volumes: { own: {}, x: { external: true }, y: { external: true, name: old }, unused: { external: true } }";
    assert_eq!(read_with(text, &[]).unwrap().definition.services[0].external_volumes, ["old", "x"]);
}

#[test]
fn ephemeral_and_replace_after_are_read() {
    for (fields, is_ephemeral, replace_after_ms) in [
        ("", false, None),
        ("ephemeral: true, replace_after: 0s", true, Some(0)),
        ("replace_after: 1m30s", false, Some(90_000)),
        ("replace_after: never", false, Some(u64::MAX)),
    ] {
        let file = read_with(&service(&format!("image: i, x-mesarch: {{ {fields} }}")), &[]).unwrap();
        let service = &file.definition.services[0];
        assert_eq!((service.is_ephemeral, service.replace_after_ms), (is_ephemeral, replace_after_ms));
    }
}

#[test]
fn a_copy_of_the_whole_project_is_listed_with_its_path() {
    let file = read_with(&service("image: i, volumes: ['.:/app:ro']"), &[]).unwrap();
    assert!(file.files.iter().any(|path| path.ends_with("My_Shop")), "{:?}", file.files);
}
