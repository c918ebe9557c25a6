//! Converts Marathon's apps, and reads the results with the Compose reader.

#![allow(clippy::unwrap_used)]

use mesarch_compose::marathon::{Conversion, convert};
use mesarch_proto::stack::Service;
use serde_json::{Value, json};

fn services(conversion: &Conversion) -> Vec<Service> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("c.yml");
    std::fs::write(&path, &conversion.compose).unwrap();
    let file = mesarch_compose::read(&path, None, mesarch_compose::Deployer::default());
    let file = file.unwrap_or_else(|errors| panic!("{errors:?}\n{}", conversion.compose));
    assert_eq!(file.warnings, []);
    file.definition.services
}

/// An app with further fields, which override its own.
fn app(fields: &str) -> String {
    let bridge = r#""networks": [{"mode": "container/bridge"}]"#;
    let fields = fields.replace("ON_BRIDGE", bridge).replace("IMAGE", r#""docker": {"image": "i"}"#);
    format!(r#"{{"id": "/a", "cmd": "run", {fields}}}"#)
}

fn rows(table: &str) -> impl Iterator<Item = (&str, &str)> {
    table.trim().lines().map(|row| row.trim().split_once(" => ").unwrap())
}

fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

const SHOP: &str = r#"{"id": "/shop", "groups": [
  {"id": "data", "apps": [{
    "id": "db", "mem": 1024, "unreachableStrategy": "disabled",
    "env": {"PASSWORD": {"secret": "password"}}, "secrets": {"password": {"source": "/shop/db"}},
    "container": {"type": "DOCKER", "docker": {"image": "postgres:17", "network": "BRIDGE"}, "volumes": [
      {"containerPath": "pg", "mode": "RW", "persistent": {"size": 100}},
      {"containerPath": "/var/lib/pg", "hostPath": "pg", "mode": "RW"}]}}]},
  {"id": "front", "dependencies": ["../data"], "apps": [{
    "id": "web", "cmd": "serve --public $HOST:${PORT_HTTP}", "cpus": 0.5, "instances": 4,
    "networks": [{"mode": "container/bridge"}],
    "container": {"docker": {"image": "shop/web:42", "parameters": [{"key": "ulimit", "value": "nofile=1:2"}]},
      "portMappings": [{"containerPort": 3000, "name": "http"}]},
    "healthChecks": [{"protocol": "MESOS_HTTP", "path": "/up", "intervalSeconds": 5}],
    "constraints": [["hostname", "UNIQUE"]], "labels": {"tier": "1"},
    "upgradeStrategy": {"minimumHealthCapacity": 0.5, "maximumOverCapacity": 0}}]}]}"#;

const SHOP_COMPOSE: &str = r#"name: shop
services:
  data-db:
    image: postgres:17
    volumes:
      - data-db-pg:/var/lib/pg
    deploy:
      replicas: 1
      resources:
        limits:
          memory: 1024M
        reservations:
          cpus: 1.0
    restart: always
    x-mesarch:
      replace_after: never
      secret_env:
        PASSWORD: shop/db
  front-web:
    image: shop/web:42
    entrypoint: /bin/sh -c
    command:
      - export HOST=$$MESARCH_HOST; export PORT_HTTP=$$PORT0; serve --public $$HOST:$${PORT_HTTP}
    ports:
      - 3000
    depends_on:
      data-db:
        condition: service_healthy
    healthcheck:
      interval: 5s
      timeout: 20s
      retries: 3
      start_period: 300s
    deploy:
      replicas: 4
      resources:
        limits:
          memory: 128M
        reservations:
          cpus: 0.5
      placement:
        max_replicas_per_node: 1
      update_config:
        order: stop-first
        parallelism: 2
      labels:
        tier: "1"
    restart: always
    ulimits:
      nofile:
        soft: 1
        hard: 2
    x-mesarch:
      check:
        http: /up
      discovery: true
volumes:
  data-db-pg:
    driver: local
"#;

#[test]
fn a_group_becomes_a_stack() {
    let conversion = convert(SHOP).unwrap();
    assert_eq!(conversion.compose, SHOP_COMPOSE);
    assert_eq!(services(&conversion).len(), 2);
}

#[test]
fn lists_and_responses_are_accepted() {
    let app = app(r#""version": "1", "tasks": [{}], "disk": 0.0, "storeUrls": [], "backoffFactor": 1.15"#);
    let expected = convert(&app).unwrap();
    let summary = expected.notes.last().unwrap();
    assert!(summary.ends_with(": backoffFactor, disk, storeUrls, tasks, version"), "{summary}");
    assert_eq!(expected.notes.len(), 3);
    for input in [format!("[{app}]"), format!(r#"{{"app": {app}}}"#), format!(r#"{{"apps": [{app}]}}"#)] {
        assert_eq!(convert(&input).unwrap().compose, expected.compose);
    }
}

#[test]
fn fields_are_converted() {
    let table = r#"
        "cmd": "x $PORT $MARATHON_APP_ID" => command: export PORT=$$PORT0; x $$PORT $$MARATHON_APP_ID ports: - 8000 environment: MARATHON_APP_ID: /a
        "cmd": "x $PORT", "env": {"PORT": 80} => command: x $$PORT ports
        "cmd": null, "args": ["x", "-v", ""] => command: - x - -v - ""
        "portDefinitions": [] => command: run deploy:
        "ports": [0, 0] => - 8000 - 8001 healthcheck: disable: true
        "ports": [0, 0], "healthChecks": [{"protocol": "TCP", "portIndex": 1}] => check: port: 8001 tcp: true
        "portDefinitions": [{"port": 53, "protocol": "udp"}], "requirePorts": true => - target: 53 published: 53 protocol: udp mode: host
        "container": {IMAGE} => network_mode: host
        "container": {"type": "MESOS", IMAGE} => network_mode: host
        ON_BRIDGE, "container": {IMAGE, "portMappings": [{"containerPort": 53, "protocol": "udp,tcp"}, {}]} => - 53 - 0 - "53/udp"
        ON_BRIDGE, "container": {IMAGE}, "healthChecks": [{"port": 81}] => check: http: / port: 81
        "healthChecks": [{"protocol": "COMMAND", "command": {"value": "ping $HOST"}}] => test: export HOST=$$MESARCH_HOST; ping $$HOST
        "healthChecks": [{"maxConsecutiveFailures": 0}] => replace_unhealthy_after: never
        "healthChecks": [{"gracePeriodSeconds": 900}] => deadline: 1500s
        "portDefinitions": [{"name": "p"}], "readinessChecks": [{"portName": "p", "path": "/r"}] => http: /r
        "constraints": [["rack", "UNLIKE", "(a|b\\.c)"], ["hostname", "LIKE", "n1"]] => - node.labels.rack != a - node.labels.rack != b.c - node.hostname == n1
        "constraints": [["os", "IS", "x"], ["rack", "GROUP_BY"], ["hostname", "MAX_PER", "2"]] => - node.labels.os == x max_replicas_per_node: 2 preferences: - spread: node.labels.rack
        "instances": 10, "upgradeStrategy": {"maximumOverCapacity": 0.2} => order: start-first parallelism: 2
        "backoffSeconds": 5, "maxLaunchDelaySeconds": 90, "taskKillGracePeriodSeconds": 7 => delay: 5s restart: always stop_grace_period: 7s x-mesarch: backoff_max: 90s
        "uris": ["http://h/a"], "fetch": [{"uri": "http://h/a"}, {"uri": "http://h/b"}] => fetch: - http://h/a - http://h/b
        "gpus": 2, "resourceLimits": {"cpus": 2, "mem": "unlimited"} => limits: cpus: 2.0 reservations: cpus: 1.0 devices: - capabilities: - gpu count: 2 memory: 128M
        "unreachableStrategy": {"inactiveAfterSeconds": 300, "expungeAfterSeconds": 600} => replace_after: 300s
        "container": {"type": "MESOS", IMAGE, "volumes": [{"containerPath": "d", "persistent": {"size": 1}}]} => - a-d:/mnt/mesos/sandbox/d
        "user": "www", "role": "web" => x-mesarch: user: www
        "container": {IMAGE, "volumes": [{"containerPath": "/c", "hostPath": "/h", "mode": "RO"}]} => - /h:/c:ro
        "container": {IMAGE, "volumes": [{"containerPath": "/c", "external": {"name": "v", "options": {"dvdi/driver": "d"}}}]} => name: v driver: d external: true
        "container": {"volumes": [{"containerPath": "f", "secret": "s"}]}, "secrets": {"s": {"source": "t/s"}} => - source: a-s target: f
    "#;
    for (fields, expected) in rows(table) {
        let conversion = convert(&app(fields)).unwrap();
        assert!(one_line(&conversion.compose).contains(expected), "{fields}\n{}", conversion.compose);
        services(&conversion);
    }
}

#[test]
fn marathon_lb_becomes_published_ports_and_traefik() {
    let mapping =
        r#"ON_BRIDGE, "container": {IMAGE, "portMappings": [{"containerPort": 3000, "servicePort": 80}]}"#;
    let table = r#"
        "labels": {} => ports: - "80:3000" healthcheck
        "version": "1" => ports: - 3000 healthcheck
        "version": "1", "labels": {"HAPROXY_0_PORT": "81"} => ports: - "81:3000" healthcheck
        "labels": {"HAPROXY_0_PORT": "31000"} => ports: - 3000 healthcheck
        "labels": {"HAPROXY_0_ENABLED": "false"} => ports: - 3000 healthcheck
        "labels": {"HAPROXY_0_VHOST": "x.org,y.org"} => traefik.enable: "true" traefik.http.routers.a.rule: Host(`x.org`) || Host(`y.org`) traefik.http.routers.a.service: a traefik.http.services.a.loadbalancer.server.port: "3000"
        "labels": {"HAPROXY_0_VHOST": "x.org", "HAPROXY_0_PATH": "-i /p"} => rule: "(Host(`x.org`)) && (PathPrefix(`/p`))"
    "#;
    for (fields, expected) in rows(table) {
        let compose = convert(&app(&format!("{mapping}, {fields}"))).unwrap().compose;
        assert!(one_line(&compose).contains(expected), "{fields}\n{compose}");
    }
}

#[test]
fn only_a_true_parameter_makes_a_container_privileged() {
    for (value, expected) in [("True", true), ("1", true), ("False", false), ("0", false), ("no", false)] {
        let parameters = format!(r#""parameters": [{{"key": "privileged", "value": "{value}"}}]"#);
        let fields = format!(r#""container": {{"docker": {{"image": "i", {parameters}}}}}"#);
        assert_eq!(convert(&app(&fields)).unwrap().compose.contains("privileged: true"), expected, "{value}");
    }
}

#[test]
fn special_characters_survive() {
    let mut texts = Vec::from(
        ["", "null", "No", "1e3", "0x1f", "12:30", "a: b", "a #b", "${A:-b}", "$$", "---", "--- a", "'\"\\"]
            .map(str::to_owned),
    );
    for letter in ('\u{1}'..='\u{a0}').chain("é\u{2028}\u{202e}\u{feff}\u{ffff}😀".chars()) {
        texts.extend([
            format!("{letter}"),
            format!("{letter} a"),
            format!("a{letter}"),
            format!("a {letter} b"),
        ]);
    }
    let labels: Value = texts.iter().map(|text| (text.clone(), text.clone())).collect();
    let input = json!({ "id": "a", "args": ([&["x".to_owned()], &texts[..]].concat()), "labels": labels });
    let service = services(&convert(&input.to_string()).unwrap()).remove(0);
    assert_eq!(service.task.unwrap().command.unwrap().arguments[1..], texts);
    assert_eq!(json!(service.labels), labels);
}

#[test]
fn losses_are_named() {
    let table = r#"
        "colour": 1 => /a: colour: dropped
        "container": {"type": "MESOS", IMAGE} => /a: container.type: the service runs in Docker
        "container": {"type": "MESOS", IMAGE} => /a: container: gets `network_mode: host`
        "container": {"type": "DOCKER", IMAGE} => needs the permission run_privileged_containers
        "labels": {"mesarch.x": "1"} => /a: labels.mesarch.x: dropped
        "container": {"docker": {"image": "i", "colour": 1}} => /a: container.docker.colour: dropped
        "healthChecks": [{"colour": 1}] => /a: healthChecks[0].colour: dropped
        "healthChecks": [{}, {}] => /a: healthChecks[1]: dropped
        "healthChecks": [{"port": 81}] => /a: healthChecks[0]: dropped
        "healthChecks": [{"protocol": "HTTPS"}] => HTTPS becomes a TCP check
        "uris": ["hdfs://h/a"] => /a: uris[0]: dropped
        "disk": 10 => /a: disk: dropped
        "role": "web" => /a: role: dropped
        "cmd": "x $MESOS_TASK_ID" => /a: cmd: $MESOS_TASK_ID is not set
        "env": {"DB": "db.marathon.mesos"} => /a: env.DB: names of Mesos-DNS
        "fetch": [{"uri": "http://h/a", "executable": true}] => /a: fetch[0].executable: dropped
        "constraints": [["rack", "LIKE", "r[1-3]"]] => /a: constraints[0]: dropped
        "labels": {"traefik.frontend.rule": "x"} => /a: labels.traefik.frontend.rule: dropped
        "dependencies": ["/b"] => /a: dependencies[0]: dropped: /b is not in the input
        "container": {"volumes": [{"containerPath": "d", "persistent": {"size": 1}}]} => named volumes need an image
        "instances": 1001 => edit the result before you deploy it: line 10: services.a.deploy.replicas
    "#;
    for (fields, expected) in rows(table) {
        let notes = convert(&app(fields)).unwrap().notes;
        assert!(notes.iter().any(|note| note.contains(expected)), "{fields}: {notes:#?}");
    }
}

#[test]
fn invalid_input_is_refused() {
    let table = r#"
        { => invalid JSON
        7 => expected an app
        {"apps": []} => the input has no apps
        {"cmd": "x"} => id: this field is required
        {"id": "/", "cmd": "x"} => id: expected a path
        {"id": "a"} => /a: needs `cmd`
        {"id": "a", "cmd": "x", "args": ["y"]} => /a: args: conflicts with `cmd`
        {"id": "a", "cmd": "x", "mem": -1} => /a: mem: expected a number
        {"id": "a", "cmd": "x", "ports": [65536]} => /a: ports[0]: expected a whole number
        {"id": "a", "cmd": "x", "env": {"A": {"secret": "s"}}} => /a: env.A.secret: expected a key of `secrets`
        {"id": "a", "cmd": "x", "constraints": [["a", "NEAR"]]} => /a: constraints[0]: expected the operator
        [{"id": "a.b", "cmd": "x"}, {"id": "a-b", "cmd": "x"}] => /a-b: id: another app
        {"id": "p", "containers": [{}]} => pods cannot be converted
        {"id": "g", "pods": [{}]} => /g: pods[0]: pods cannot be converted
    "#;
    for (input, expected) in rows(table) {
        let errors = convert(input).unwrap_err();
        assert!(matches!(&errors[..], [error] if error.contains(expected)), "{input}: {errors:?}");
    }
    assert!(convert(&"[".repeat(100_000)).is_err());
}

fn pointers(value: &Value, prefix: &str) -> Vec<String> {
    let keys: Vec<String> = match value {
        Value::Object(entries) => entries.keys().cloned().collect(),
        Value::Array(items) => (0..items.len()).map(|index| index.to_string()).collect(),
        _ => Vec::new(),
    };
    let children = keys
        .iter()
        .flat_map(|key| pointers(value.pointer(&format!("/{key}")).unwrap(), &format!("{prefix}/{key}")));
    children.chain([prefix.to_owned()]).collect()
}

#[test]
fn no_value_causes_a_panic() {
    let shop: Value = serde_json::from_str(SHOP).unwrap();
    let values = json!([null, "", "..", "é", 0, -1, 1e300, true, [], [[]], {}, [{}]]);
    for pointer in pointers(&shop, "") {
        for value in values.as_array().unwrap() {
            let mut input = shop.clone();
            *input.pointer_mut(&pointer).unwrap() = value.clone();
            drop(convert(&input.to_string()));
        }
    }
}
