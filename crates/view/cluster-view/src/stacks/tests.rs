//! A printed revision means the same as the file that was deployed. Only this crate knows both the reader and
//! the stored form.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use mesarch_compose::Deployer;
use mesarch_mesos_api::team;
use mesarch_proto::{
    mesos::v1::{Label, Parameter},
    stack::{Definition, Service},
};
use mesarch_services_core::{compile, decompile};
use mesarch_state::model::stack::ServiceSpec;
use mesarch_types::Role;

const SECRET: &str = "swordfish";

/// Has each field that the writer knows. All secrets are equal.
const FILE: &str = r#"
name: shop
services:
  web:
    image: shop/web:42
    pull_policy: always
    entrypoint: [tini, --]
    command: [serve, "a b", "$$HOME", ""]
    environment: { PLAIN: "yes", EMPTY: "", LINES: "a\n# $$b: 'c'", a.b: "${SECRET}", a-b: "${SECRET}" }
    ports: [9000, "80:3000", "127.0.0.1:81:3000", "[fd00::1]:82:3001", 53/udp, "54:54/udp", "127.0.0.1::5", { target: 7, published: 70, mode: host }]
    volumes: ["data:/data:nocopy", "old:/old:ro", "nfs:/nfs", "/srv:/srv:ro,z,rslave", /cache, "./folder:/folder:ro", "./db/.v1:/db"]
    configs: [{ source: page, target: /etc/page, uid: "7", mode: 0440 }]
    secrets: [key]
    depends_on: { migrate: { condition: service_completed_successfully }, cache: { condition: service_started }, http: { condition: service_healthy } }
    external_links: ["other/db:database"]
    networks: [default, back, odd]
    container_name: front
    hostname: www
    healthcheck: { test: [CMD, probe, -q], interval: 1500ms, retries: 5, start_interval: 2s }
    stop_grace_period: 90s
    labels: { traefik.http.services.web.loadbalancer.server.port: "8080", note: a=b }
    deploy:
      replicas: 3
      labels: { tier: front }
      resources:
        limits: { cpus: "1.5", memory: 1G, pids: 100 }
        reservations:
          cpus: "0.25"
          devices: [{ capabilities: [gpu], count: 2 }]
          generic_resources: [{ discrete_resource_spec: { kind: ssd, value: 1 } }]
      placement:
        constraints: [node.hostname != a, node.labels.rack == b, node.platform.os == linux]
        preferences: [{ spread: node.labels.zone }]
        max_replicas_per_node: 2
      update_config: { parallelism: 0, delay: 1s, monitor: 2s, order: stop-first, failure_action: pause }
      restart_policy: { delay: 3s }
    x-mesarch: { deadline: 1h, backoff_max: 2m, shutdown_delay: 0s, replace_after: never, replace_unhealthy_after: 5m }
  cache:
    image: cache
    entrypoint: ""
    network_mode: host
    privileged: true
    healthcheck: { disable: true }
    deploy: { mode: global }
    x-mesarch: { ephemeral: true }
    cap_add: [NET_ADMIN]
    cap_drop: [ALL]
    cgroup: host
    cpu_period: 1000
    cpu_quota: 500
    cpu_shares: 2
    cpuset: 0-1
    device_cgroup_rules: ["c 1:3 mr"]
    devices: ["/dev/a:/dev/b"]
    dns: [10.0.0.1]
    dns_opt: [use-vc]
    dns_search: [example.org]
    domainname: example.org
    extra_hosts: ["db=fd00::2"]
    group_add: [mail]
    init: true
    ipc: host
    logging: { driver: local, options: { max-size: 1m } }
    mem_swappiness: 1
    memswap_limit: -1
    oom_kill_disable: true
    oom_score_adj: 5
    pid: host
    pull_policy: never
    read_only: true
    runtime: runsc
    security_opt: [no-new-privileges]
    shm_size: 64M
    stdin_open: true
    stop_signal: SIGINT
    storage_opt: { size: 1G }
    sysctls: { net.core.somaxconn: 10 }
    tmpfs: [/run]
    ulimits: { nofile: { soft: 1, hard: 2 }, nproc: 3 }
    user: "7:7"
    userns_mode: host
    uts: host
    working_dir: /app
  migrate:
    image: shop/web:42
    entrypoint: [bin/tool]
    command: [migrate]
    deploy: { mode: replicated-job }
    x-mesarch: { timeout: 10m }
  report:
    command: echo $$MESARCH_SLOT
    configs: [page]
    deploy: { restart_policy: { max_attempts: 3 } }
    x-mesarch: { schedule: "30 2 * * *", time_zone: Europe/Berlin, overlap: replace, start_within: 2h, fetch: ["https://example.org/a"] }
  http: { command: [serve, -v], ports: [8000], x-mesarch: { check: { http: /health } } }
  tcp: { command: serve, ports: [8000], x-mesarch: { check: { tcp: true } } }
  exposed.eu: { image: a, expose: [8000, 70-79, 10000-20000/udp] }
  scraped: { image: a, ports: [9100], x-mesarch: { discovery: true } }
  routed: { image: a, expose: [8000], labels: [traefik.http.routers.routed.rule=x] }
  timings: { image: a, networks: [back], healthcheck: { interval: 2s } }
  worker: { command: work, healthcheck: { test: test -e ready }, deploy: { update_config: { order: start-first } }, restart: on-failure }
networks:
  back: { external: true, name: shop.back }
  odd: { external: true, name: default }
volumes:
  data: {}
  old: { external: true }
  nfs: { driver_opts: { type: nfs, o: addr=10.0.0.2, device: ":/a" } }
configs:
  page: { content: "${SECRET}" }
secrets:
  key: { file: key }
"#;

type Specs = BTreeMap<String, Arc<ServiceSpec>>;

/// Reads a file in which each required variable stands for the secret, or for the copied folder.
fn read(folder: &Path, text: &str) -> Result<Vec<Service>, String> {
    let required = text.split("${").skip(1).filter_map(|rest| rest.split([':', '}']).next());
    let value = |name: &str| if name.ends_with("_FOLDER") { "./folder" } else { SECRET };
    let environment = required.map(|name| (name.to_owned(), value(name).to_owned())).collect();
    let path = folder.join("compose.yml");
    for inner in ["", "folder", "db/.v1"] {
        std::fs::create_dir_all(folder.join(inner)).unwrap();
        std::fs::write(folder.join(inner).join("key"), SECRET).unwrap();
    }
    std::fs::write(&path, text).unwrap();
    let file = mesarch_compose::read(&path, None, Deployer { environment, ..Deployer::default() });
    file.map(|file| file.definition.services).map_err(|errors| format!("{errors:#?}\n{text}"))
}

/// Compiles services as the masters do for the team `sales`.
fn deploy(mut services: Vec<Service>) -> Specs {
    for service in &mut services {
        team::prefix_volumes(service.task.as_mut().unwrap(), "sales", &service.external_volumes);
    }
    let compiled = compile(&services, |_, task| {
        team::mark(task.command.as_mut().unwrap(), "sales");
        Ok(())
    });
    compiled.unwrap()
}

fn print(specs: &Specs) -> String {
    let services = specs.iter().map(|(name, spec)| decompile(name, spec, &Role::from("sales"))).collect();
    mesarch_compose::write("shop", Definition { services, ..Definition::default() })
}

#[test]
fn a_printed_revision_deploys_the_same_services_and_has_no_secret() {
    let folder = tempfile::tempdir().unwrap();
    let deployed = deploy(read(folder.path(), FILE).unwrap());
    let text = print(&deployed);
    assert!(!text.contains(SECRET), "{text}");
    let again = deploy(read(folder.path(), &text).unwrap());
    assert!(again.keys().eq(deployed.keys()), "{text}");
    for (name, spec) in &deployed {
        let [old, new] = [spec, &again[name]].map(|spec| decompile(name, spec, &Role::from("sales")));
        assert_eq!(old, new, "{text}");
        assert_eq!(spec, &again[name], "{text}");
    }
}

#[test]
fn defaults_are_not_printed_except_for_the_reservations() {
    let folder = tempfile::tempdir().unwrap();
    let services =
        read(folder.path(), "{ name: shop, services: { web: { image: web, ports: [80] } } }").unwrap();
    assert_eq!(
        print(&deploy(services)).split_whitespace().collect::<Vec<_>>().join(" "),
        "name: shop services: web: image: web ports: - 80 deploy: resources: reservations: cpus: 0.1 memory: 128M restart: always"
    );
}

#[test]
fn settings_that_compose_lacks_are_listed_and_keep_the_file_from_being_deployed() {
    let folder = tempfile::tempdir().unwrap();
    let edits: [fn(&mut mesarch_proto::mesos::v1::TaskInfo); 6] = [
        |task| task.name = "marker".into(),
        |task| task.command.as_mut().unwrap().user = Some("marker".into()),
        |task| task.container.as_mut().unwrap().hostname = Some("marker".into()),
        |task| task.labels.get_or_insert_default().labels.push(Label { key: "marker".into(), value: None }),
        |task| task.health_check.as_mut().unwrap().http.as_mut().unwrap().scheme = Some("marker".into()),
        |task| {
            let docker = task.container.as_mut().unwrap().docker.as_mut().unwrap();
            docker.parameters.push(Parameter { key: "marker".into(), value: String::new() });
        },
    ];
    for edit in edits {
        let file = "{ name: shop, services: { web: { image: web, ports: [80], x-mesarch: { check: { http: / } } } } }";
        let mut services = read(folder.path(), file).unwrap();
        edit(services[0].task.as_mut().unwrap());
        let text = print(&deploy(services));
        assert!(text.contains("untranslated:") && text.contains("marker"), "{text}");
        assert!(read(folder.path(), &text).is_err(), "{text}");
    }
}
