//! Reads the fields whose meaning depends on other fields or services. `src/table/tests.rs` has a case for
//! each single field.

#![allow(clippy::unwrap_used)]

use mesarch_compose::{ComposeFile, Deployer};

/// Reads a file with these services, and with these lines at the top level.
fn read(services: &str, top: &str) -> ComposeFile {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("c.yml");
    std::fs::write(&path, format!("name: shop\nservices: {{ {services} }}\n{top}")).unwrap();
    mesarch_compose::read(&path, None, Deployer::default()).unwrap()
}

/// The warnings without their files.
fn warnings(file: &ComposeFile) -> Vec<String> {
    file.warnings.iter().map(|warning| warning.to_string().split_once(": ").unwrap().1.to_owned()).collect()
}

fn rows(table: &str) -> impl Iterator<Item = (&str, &str)> {
    table.trim().lines().map(|row| row.trim().split_once(" => ").unwrap())
}

#[test]
fn only_a_declared_or_awaited_service_is_a_job() {
    let table = "
        init: true; service_started => on-failure
        deploy: { replicas: 1 }; service_started => on-failure
        deploy: { restart_policy: { delay: 1s } }; service_started => always
        deploy: { replicas: 1 }; service_completed_successfully => job of 5
        ports: [80]; service_completed_successfully => job of 5
        restart: on-failure:1; service_completed_successfully => job of 2
        restart: always; service_started => always
        restart: always; service_completed_successfully => always
        restart: ''; service_started => on-failure
        restart: on-failure; service_started => on-failure
        restart: on-failure:3; service_started => on-failure with a warning
        restart: 'no', deploy: { restart_policy: { condition: any } }; nobody => always
        restart: 'no'; nobody => on-failure with a warning
        restart: 'no', deploy: { mode: replicated-job }; nobody => job of 1
        restart: 'no'; service_completed_successfully => job of 1
        restart: 'no'; service_healthy => on-failure with a warning
        restart: 'no', ports: [5432]; nobody => on-failure with a warning";
    for (input, expected) in rows(table) {
        let (fields, condition) = input.split_once("; ").unwrap();
        let dependency =
            if condition == "nobody" { String::new() } else { format!("a: {{ condition: {condition} }}") };
        let file = read(
            &format!("a: {{ image: i, {fields} }}, b: {{ image: i, depends_on: {{ {dependency} }} }}"),
            "",
        );
        let service = &file.definition.services[0];
        let kind = match &service.job {
            Some(job) => format!("job of {}", job.max_attempts.unwrap_or(1)),
            None if service.restart_only_on_failure => "on-failure".to_owned(),
            None => "always".to_owned(),
        };
        let remark = if file.warnings.is_empty() { "" } else { " with a warning" };
        assert_eq!(format!("{kind}{remark}"), expected, "{input}");
    }
}

#[test]
fn ports_are_published_on_every_agent_or_on_their_own() {
    // Each port is ADDRESS|ON EVERY AGENT|ON ITS OWN AGENT|TARGET.
    let table = "
        ports: ['70-71:80-81'] => |70|0|80 |71|0|81
        ports: [80-81] => |0|0|80 |0|0|81
        ports: ['70-79:80'] => |70|0|80
        ports: [':70:80'] => |70|0|80
        ports: ['5353:53/udp', '5353:53'] => 0.0.0.0|0|5353|53/udp |5353|0|53
        ports: ['127.0.0.1:70-71:80-81/UDP'] => 127.0.0.1|0|70|80/udp 127.0.0.1|0|71|81/udp
        ports: [53/udp] => |0|0|53/udp
        ports: ['0.0.0.0:70:80', '[::]:70:80'] => 0.0.0.0|70|0|80
        ports: [{ target: 80, published: '' }] => |0|0|80
        ports: ['80:80'], network_mode: host => 0.0.0.0|0|80|80";
    for (fields, expected) in rows(table) {
        let file = read(&format!("a: {{ image: i, {fields} }}"), "");
        let ports = file.definition.services[0].ports.iter().map(|port| {
            let protocol = if port.is_udp { "/udp" } else { "" };
            format!("{}|{}|{}|{}{protocol}", port.address, port.published, port.host, port.target)
        });
        assert_eq!(ports.collect::<Vec<_>>().join(" "), expected, "{fields}");
    }
}

#[test]
fn a_service_gets_all_its_names_except_templates() {
    let services = "cache: { image: i, container_name: one, hostname: two, networks: { default: { aliases: [three] } } }, \
                    client: { image: i, hostname: 'client-{{.Task.Slot}}', links: ['cache:four'] }";
    let file = read(services, "");
    assert_eq!(file.definition.services[0].aliases, ["four", "one", "three", "two"]);
    assert!(file.definition.services[1].aliases.is_empty(), "{file:?}");
    assert!(matches!(&warnings(&file)[..], [warning] if warning.contains("cannot resolve")), "{file:?}");
}

#[test]
fn the_containers_of_a_gang_use_the_network_of_the_agent() {
    let file = read("a: { image: i, deploy: { mode: replicated-job }, x-mesarch: { gang: true } }", "");
    let task = file.definition.services[0].task.clone().unwrap();
    assert_eq!(task.container.unwrap().docker.unwrap().network().as_str_name(), "HOST");
}

#[test]
fn only_attempts_that_the_file_asks_for_may_overlap_an_unreachable_one() {
    for (fields, expected) in [("", Some(false)), ("restart: 'on-failure:2'", None)] {
        let dependent = "b: { image: i, depends_on: { a: { condition: service_completed_successfully } } }";
        let file = read(&format!("a: {{ image: i, {fields} }}, {dependent}"), "");
        assert_eq!(file.definition.services[0].job.as_ref().unwrap().retry_unreachable, expected);
    }
}

#[test]
fn a_service_joins_the_external_networks_that_it_names_or_else_the_default_one() {
    let top = "networks: { default: { external: true, name: all }, key: { external: true }, \
               old: { external: { name: early } }, own: { name: private } }";
    let table = "
        init: true => [all]
        network_mode: host => []
        networks: [own] => []
        networks: [old, key, own] => [early key]
        networks: { key: null, default: { aliases: [b] } } => [all key]";
    for (fields, expected) in rows(table) {
        let file = read(&format!("a: {{ image: i, {fields} }}"), top);
        assert_eq!(format!("[{}]", file.definition.services[0].networks.join(" ")), expected, "{fields}");
    }
}

#[test]
fn a_limit_reserves_nothing_and_zero_is_no_limit() {
    let file = read(
        "a: { image: i, cpus: 0, mem_limit: 6g, deploy: { resources: { limits: { memory: 6G } } } }",
        "",
    );
    let task = file.definition.services[0].task.as_ref().unwrap();
    assert!(task.resources.is_empty());
    assert_eq!(task.limits.keys().map(String::as_str).collect::<Vec<_>>(), ["mem"]);
}

#[test]
fn harmless_fields_of_all_services_share_one_warning() {
    let services =
        "a: { image: i, attach: false }, b: { image: i, attach: true, ports: [{ target: 1, name: n }] }";
    assert_eq!(
        warnings(&read(services, "networks: { back: { driver: bridge, external: false } }")),
        ["attach, ports.name: ignored, because they cannot matter in a cluster"]
    );
}

#[test]
fn the_name_of_a_config_with_its_own_content_is_ignored() {
    let file =
        read("a: { image: i, configs: [motto] }", "configs: { motto: { name: motto-v2, content: hello } }");
    assert!(matches!(&warnings(&file)[..], [warning] if warning.contains("motto.name: ignored")), "{file:?}");
}

#[test]
fn a_difference_from_compose_causes_a_warning() {
    let of_service = "
        tty: true, stdin_open: true => is no terminal
        volumes: ['/var/run/docker.sock:/var/run/docker.sock:ro'] => /v1/discovery/traefik
        platform: wasi/wasm => its own processor
        cpu_count: 2 => use `cpus`
        annotations: { a: b } => can read `labels`
        networks: { default: { interface_name: lan } } => one interface
        volumes: [{ type: volume, target: /a, volume: { labels: [backup] } }] => backup tool
        x-mesarch: { schedule: s, replace_unhealthy_after: 1s } => stops nothing
        pids_limit: -1 => 10000 processes
        pull_policy: build => means `missing`
        pull_policy: daily => means `always`
        gpus: all => one GPU
        gpus: [{ device_ids: [0] }] => only their number
        gpus: [{ count: 1, capabilities: [gpu, video] }] => NVIDIA_DRIVER_CAPABILITIES
        ports: ['70-79:80'] => only its first port
        expose: [80], network_mode: host => only on Docker's bridge
        ports: ['70:80'], network_mode: host => $PORT0
        deploy: { update_config: { failure_action: continue } } => means `pause`
        deploy: { placement: { constraints: [node.role == manager] } } => node.role is ignored";
    let of_networks = "
        a: {}, b: {} => reach each other
        a: { name: b } => `external: true`
        a: { external: true, name: host } => `network_mode: host`
        a: { internal: true } => reaches the outside
        a: { driver_opts: { encrypted: 'true' } } => encryption
        a: { attachable: true } => cannot join
        a: { driver: macvlan } => on a bridge
        a: { ipam: { driver: default } } => choose the addresses";
    let services =
        rows(of_service).map(|(fields, text)| (read(&format!("a: {{ image: i, {fields} }}"), ""), text));
    let networks = rows(of_networks)
        .map(|(entries, text)| (read("a: { image: i }", &format!("networks: {{ {entries} }}")), text));
    for (file, expected) in services.chain(networks) {
        assert!(
            matches!(&warnings(&file)[..], [warning] if warning.contains(expected)),
            "{expected}: {file:?}"
        );
    }
}
