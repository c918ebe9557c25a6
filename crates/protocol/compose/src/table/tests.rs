//! Checks that each row of the tables has its effect, and that the reference page agrees with them.

use std::collections::{BTreeMap, BTreeSet};

use super::{Row, Rule};
use crate::{ComposeFile, Deployer, dependencies, network, ports, resources, service};

const PAGE: &str = include_str!("../../../../../ops/docs/reference/compose.md");
/// Lines `PATH: VALUE => PARAMETER => PART OF DOCKER'S REQUEST`. The crate `containers` checks the second
/// step.
const DOCKER_CASES: &str = include_str!("../../tests/docker_fields.txt");
/// Lines `PATH: VALUE => PART OF THE DEFINITION`. After ` in `, a line may have the fields of the service,
/// with `@` for this one.
const CASES: &str = "
    image: other => image: other
    command: serve x => value: serve, arguments: [x]
    configs: [c] => container_path: /c
    container_name: Old_Name => aliases: [old_name]
    cpus: 2 => limits: {cpus: Scalar { value: 2.0
    depends_on: [b] => depends_on: {b: Started}
    depends_on.condition: service_healthy in depends_on: { b: { @ } } => depends_on: {b: Healthy}
    depends_on.required: false in depends_on: { absent: { @ } } => depends_on: {}
    env_file: variables => name: OF_FILE
    environment: [A=1] => name: A
    expose: [7, 7/tcp] => exposed_ports: [PortRange { first: 7, last: 7, is_udp: false }]
    expose: [10000-20000/udp] => first: 10000, last: 20000, is_udp: true
    expose: [53/udp, 7] in x-mesarch: { check: { tcp: true } }, @ => port: 7
    external_links: ['x/db:old'] => links: {old: x/db}
    gpus: all => name: gpus
    gpus.count: 2 in gpus: [{ @ }] => value: 2.0
    gpus.device_ids: [4, 5, 6] in gpus: [{ @ }] => value: 3.0
    gpus.capabilities: [tpu] in gpus: [{ @ }] => expected [gpu]
    gpus.driver: other in gpus: [{ @ }] => expected nvidia
    healthcheck.disable: true => disable_check: true
    healthcheck.interval: 7s => interval_seconds: 7.0
    healthcheck.retries: 7 => consecutive_failures: 7
    healthcheck.start_interval: 7s => start_interval_ms: 7000
    healthcheck.start_period: 7s => grace_period_seconds: 7.0
    healthcheck.test: [CMD, probe, x] => value: probe, arguments: [x]
    healthcheck.test: [CMD-SHELL, a | b] => shell: true, value: a | b
    healthcheck.test: [NONE] => disable_check: true
    healthcheck.timeout: 7s => timeout_seconds: 7.0
    hostname: mail.example.org => aliases: [mail.example.org]
    label_file: variables => key: label, value: OF_FILE=1
    labels: [traefik.x=1] => labels: {traefik.x: 1}
    links: ['b:store'] => aliases: [store]
    links: [b] => depends_on: {b: Started}
    mem_limit: 1g => limits: {mem: Scalar { value: 1024.0
    mem_reservation: 1g => name: mem
    network_mode: host => network: Host
    network_mode: none => network: None
    networks: { front: { aliases: [y, x, a, x] } } => aliases: [x, y]
    networks.aliases: [x] in networks: { front: { @ } } => aliases: [x]
    platform: linux/arm64/v8 => value: aarch64
    ports: ['80:3000'] => target: 3000, host: 0, is_udp: false, published: 80
    ports.host_ip: 127.0.0.1 in ports: [{ target: 1, published: 2, @ }] => address: 127.0.0.1
    ports.mode: host in ports: [{ target: 1, published: 2, @ }] => host: 2,
    ports.protocol: udp in ports: [{ target: 1, @ }] => is_udp: true
    ports.published: 2 in ports: [{ target: 1, @ }] => published: 2
    ports.target: 7 in ports: [{ @ }] => target: 7
    privileged: true => privileged: true
    pull_policy: always => force_pull_image: true
    pull_policy: every_12h => force_pull_image: true
    pull_policy: never => key: pull, value: never
    restart: always => restart_only_on_failure: false
    scale: 3 => replicas: 3
    secrets: [s] => container_path: /run/secrets/s
    stop_grace_period: 7s => nanoseconds: 7000000000
    volumes: ['/srv:/data'] => host_path: /srv
    deploy.labels: { tier: front } => labels: {tier: front}
    deploy.mode: global => is_global: true
    deploy.mode: replicated-job => job: Job
    deploy.placement.constraints: [node.labels.disk != slow] => TextNotEquals { value: slow
    deploy.placement.constraints: [node.hostname == n1] => PseudoattributeType(
    deploy.placement.constraints: [node.id == S1] => AttributeName(node.id
    deploy.placement.constraints: [node.platform.os == linux] => AttributeName(node.platform.os
    deploy.placement.constraints: [node.Labels.Disk == ssd] => AttributeName(Disk
    deploy.placement.constraints: [Node.Role == manager, Node.Hostname == n1] => PseudoattributeType(
    deploy.placement.preferences: [{ spread: node.ID }, { spread: Engine.Labels.Rack }] => spread: [Rack]
    deploy.placement.max_replicas_per_node: 2 => max_replicas_per_node: 2
    deploy.placement.preferences: [{ spread: node.id }, { spread: node.labels.rack }] => spread: [rack]
    deploy.replicas: 3 => replicas: 3
    deploy.resources.limits.cpus: 2 => limits: {cpus: Scalar { value: 2.0
    deploy.resources.limits.memory: 1g => limits: {mem: Scalar { value: 1024.0
    deploy.resources.reservations.cpus: 2 => name: cpus
    deploy.resources.reservations.devices: [{ capabilities: [gpu], count: 1 }] => name: gpus
    deploy.resources.reservations.generic_resources: [{ discrete_resource_spec: { kind: fpga, value: 1 } }] => name: fpga
    deploy.resources.reservations.memory: 1g => name: mem
    deploy.restart_policy.condition: any in restart: 'no', deploy: { restart_policy: { @ } } => restart_only_on_failure: false
    deploy.restart_policy.delay: 7s => restart_delay_ms: 7000
    deploy.restart_policy.max_attempts: 7 in deploy: { mode: global-job, restart_policy: { @ } } => max_attempts: 7
    deploy.update_config.delay: 7s => delay_ms: 7000
    deploy.update_config.failure_action: pause => pause_on_failure: true
    deploy.update_config.failure_action: rollback => roll_back_on_failure: true
    deploy.update_config.monitor: 7s => monitor_ms: 7000
    deploy.update_config.order: stop-first => stop_first: true
    deploy.update_config.order: start-first => stop_first: false
    deploy.update_config.parallelism: 7 => parallelism: 7
    x-mesarch.backoff_max: 7s => backoff_max_ms: 7000
    x-mesarch.check.http: /up in ports: [1], x-mesarch: { check: { @ } } => path: /up
    x-mesarch.check.port: 7 in ports: [1], x-mesarch: { check: { tcp: true, @ } } => port: 7
    x-mesarch.check.tcp: true in ports: [1], x-mesarch: { check: { @ } } => tcp: TcpCheckInfo
    x-mesarch.deadline: 7s => deadline_ms: 7000
    x-mesarch.discovery: true => is_discoverable: true
    x-mesarch.ephemeral: true => is_ephemeral: true
    x-mesarch.fetch: ['http://h/a'] => value: http://h/a
    x-mesarch.gang: true in x-mesarch: { schedule: s, @ } => gang: true
    x-mesarch.max_concurrent: 7 in x-mesarch: { schedule: s, @ } => max_concurrent: 7
    x-mesarch.output: out-%a in image: null, command: x, x-mesarch: { @ } => key: mesarch.output, value: out-%a
    x-mesarch.overlap: allow in x-mesarch: { schedule: s, @ } => overlap: Allow
    x-mesarch.replicas_share_data: true => replicas_share_data: true
    x-mesarch.replace_after: 7s => replace_after_ms: 7000
    x-mesarch.replace_unhealthy_after: 7s => replace_unhealthy_after_ms: 7000
    x-mesarch.retry_unreachable: false in x-mesarch: { schedule: s, @ } => retry_unreachable: false
    x-mesarch.schedule: nightly => schedule: nightly
    x-mesarch.secret_env: { A: stored } => name: stored
    x-mesarch.shutdown_delay: 7s => shutdown_delay_ms: 7000
    x-mesarch.start_within: 7s in x-mesarch: { schedule: s, @ } => start_within_ms: 7000
    x-mesarch.time_zone: Asia/Tokyo in x-mesarch: { schedule: s, @ } => time_zone: Asia/Tokyo
    x-mesarch.timeout: 7s in x-mesarch: { schedule: s, @ } => timeout_ms: 7000";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Treatment {
    Effect,
    Ignored,
    Refused,
}

fn list<T>(prefix: &str, table: &[Row<T>], all: &mut BTreeMap<String, Treatment>) {
    for row in table {
        let path = format!("{prefix}{}", row.key);
        let treatment = match row.rule {
            Rule::Section(table) => {
                list(&format!("{path}."), table, all);
                continue;
            }
            Rule::Read(_) | Rule::Text(_) | Rule::Elsewhere => Treatment::Effect,
            Rule::Ignored(_) => Treatment::Ignored,
            Rule::Refused(_) => Treatment::Refused,
        };
        all.insert(path, treatment);
    }
}

/// The paths of the fields of a service that have this treatment.
fn paths(treatment: Treatment) -> BTreeSet<String> {
    let mut all = BTreeMap::new();
    list("", service::SERVICE, &mut all);
    list("depends_on.", dependencies::DEPENDENCY, &mut all);
    list("gpus.", resources::DEVICE, &mut all);
    list("networks.", network::ATTACHMENT, &mut all);
    list("ports.", ports::PORT, &mut all);
    all.into_iter().filter(|(_, other)| *other == treatment).map(|(path, _)| path).collect()
}

/// Reads a file whose service `a` has these fields.
fn read(fields: &str) -> Result<ComposeFile, String> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("c.yml");
    let text = format!(
        "name: shop\nservices: {{ a: {{ <<: {{ image: i }}, {fields} }}, b: {{ image: j }} }}\n\
         configs: {{ c: {{ content: x }} }}\nsecrets: {{ s: {{ external: true }} }}"
    );
    std::fs::write(&path, text).unwrap();
    std::fs::write(folder.path().join("variables"), "OF_FILE=1").unwrap();
    crate::read(&path, None, Deployer::default()).map_err(|errors| format!("{errors:?}"))
}

/// The definition or the errors, without the punctuation of options and texts.
fn outcome(fields: &str) -> String {
    let text = read(fields).map_or_else(|errors| errors, |file| format!("{:?}", file.definition));
    text.replace("Some(", "").replace([')', '"'], "")
}

/// Returns the fields of a service, with `@` in the place of the field at this path, and the key of that
/// field.
fn template(path: &str) -> (String, &str) {
    let mut keys = path.rsplit('.');
    let key = keys.next().unwrap();
    (keys.fold("@".to_owned(), |inner, key| format!("{key}: {{ {inner} }}")), key)
}

#[test]
fn each_field_that_takes_effect_changes_the_definition() {
    let split = |line: &'static str| line.trim().split_once(" => ").unwrap();
    let of_docker = DOCKER_CASES.lines().map(split).map(|(input, rest)| {
        let (key, value) = split(rest).0.split_once('=').unwrap();
        (input, format!("key: {key}, value: {value} }}"))
    });
    let cases = CASES.trim().lines().map(split).map(|(input, expected)| (input, expected.to_owned()));
    let mut covered = BTreeSet::new();
    let mut failures = Vec::new();
    for (input, expected) in cases.chain(of_docker) {
        let (path, rest) = input.split_once(": ").unwrap();
        let (nested, key) = template(path);
        let (value, fields) = rest.split_once(" in ").unwrap_or((rest, &nested));
        let with = outcome(&fields.replace('@', &format!("{key}: {value}")));
        if !with.contains(&expected) || outcome(&fields.replace('@', "")).contains(&expected) {
            failures.push(format!("{input} => {expected}\n{with}"));
        }
        covered.insert(path.to_owned());
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    assert_eq!(covered, paths(Treatment::Effect));
}

#[test]
fn the_other_fields_cause_a_warning_or_an_error() {
    let fields = |path: &str| match path.split_once('.') {
        Some(("depends_on", key)) => format!("depends_on: {{ b: {{ {key}: 1 }} }}"),
        Some(("networks", key)) => format!("networks: {{ n: {{ {key}: 1 }} }}"),
        Some(("ports", key)) => format!("ports: [{{ target: 1, {key}: 1 }}]"),
        Some(("gpus", key)) => format!("gpus: [{{ count: 1, {key}: 1 }}]"),
        _ => {
            let (nested, key) = template(path);
            nested.replace('@', &format!("{key}: 1"))
        }
    };
    for path in paths(Treatment::Ignored) {
        let warnings = read(&fields(&path)).unwrap().warnings;
        let expected = format!("{}: ignored, because", template(&path).1);
        assert!(matches!(&warnings[..], [warning] if warning.message.contains(&expected)), "{warnings:?}");
    }
    for path in paths(Treatment::Refused) {
        let errors = read(&fields(&path)).unwrap_err();
        assert!(errors.contains(&format!("services.a.{path}: ")) && !errors.contains("unknown"), "{errors}");
    }
}

/// The code spans of a text.
fn spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

#[test]
fn the_reference_page_agrees_with_the_tables() {
    let (_, rest) = PAGE.split_once("\n## Program\n").unwrap();
    let (effective, rest) = rest.split_once("\n## Ignored fields\n").unwrap();
    let (ignored, rest) = rest.split_once("\n## Refused fields\n").unwrap();
    let (refused, _) = rest.split_once("\n## ").unwrap();
    for (section, treatment) in [(ignored, Treatment::Ignored), (refused, Treatment::Refused)] {
        let first_cells = section.lines().filter_map(|line| line.split('|').nth(1));
        assert_eq!(first_cells.flat_map(spans).map(str::to_owned).collect::<BTreeSet<_>>(), paths(treatment));
    }
    let words: BTreeSet<_> = spans(effective).flat_map(|span| span.split(['.', ':', ' '])).collect();
    let mut missing = paths(Treatment::Effect);
    missing.retain(|path| !words.contains(template(path).1));
    assert_eq!(missing, BTreeSet::new());
}
