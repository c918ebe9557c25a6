//! Invalid definitions and changes, limits, the tasks of instances, and plans.

use mesarch_proto::stack::{Condition, Job, Port, Service, Update};
use mesarch_services_core::{compile, framework_spec, is_stack_name, plan};
use mesarch_state::{
    Command, Outcome,
    command::{SecurityChange, StackChange},
    model::{
        User,
        stack::{Location, Pause, Revision},
    },
};
use serde_json::json;

use crate::cluster::*;

#[test]
fn each_error_names_its_field() {
    let good = || web("v1");
    let depends = |name: &str, condition: Condition| Service {
        depends_on: [(name.to_owned(), condition as i32)].into(),
        ..good()
    };
    let with_job = |job| Service { job: Some(job), ..good() };
    let schedule = |text: &str| with_job(Job { schedule: text.into(), ..Job::default() });
    let with_task = |field: &str, value| {
        let mut task =
            json!({"name": "", "task_id": {"value": ""}, "agent_id": {"value": ""}, "command": {}});
        task[field] = value;
        Service { task: serde_json::from_value(task).unwrap(), ..good() }
    };
    for (service, expected) in [
        (service("a..b", "v1", 1), "services.a..b: name: must"),
        (service("db.2", "v1", 1), "name: also means slot 2 of db"),
        (service("db", "v1", 1), "name: is used twice"),
        (service("web", "v1", 1_000_000), "services.web: deploy.replicas: 1000000 exceed the limit of 1000"),
        (Service { is_global: true, ..good() }, "deploy.replicas: is not possible"),
        (depends("web", Condition::Started), "have a cycle"),
        (depends("cache", Condition::Started), "cache does not exist"),
        (depends("db", Condition::Completed), "db never completes"),
        (Service { backoff_max_ms: Some(0), ..good() }, "backoff_max: must be from 1s"),
        (Service { shutdown_delay_ms: Some(u64::MAX), ..good() }, "shutdown_delay: must"),
        (
            Service { update: Some(Update { deadline_ms: Some(10_000), ..Update::default() }), ..good() },
            "deadline: must be longer",
        ),
        (Service { ports: vec![Port { host: 80, ..Port::default() }; 2], ..good() }, "80 is published twice"),
        (Service { ports: vec![Port { address: "lo".into(), ..Port::default() }], ..good() }, "lo is no IP address"),
        (Service { ports: vec![Port { target: 65_536, ..Port::default() }], ..good() }, "ports: must be"),
        (Service { ports: vec![Port::default(); 513], ..good() }, "513 exceed the limit of 512; with `network_mode: host`"),
        (Service { is_discoverable: true, ..good() }, "discovery: needs an item of `ports`"),
        (Service { exposed_ports: vec![Default::default()], ..good() }, "expose: must be ports"),
        (Service { aliases: vec!["a..b".into()], ..good() }, "aliases: a..b is no host name"),
        (Service { aliases: vec!["a".into(); 33], ..good() }, "aliases: 33 exceed"),
        (Service { networks: vec!["a/b".into()], ..good() }, "networks: a/b is no name"),
        (Service { networks: vec!["a".into(); 9], ..good() }, "networks: 9 exceed"),
        (Service { constraints: vec![Default::default()], ..good() }, "placement.constraints:"),
        (Service { constraints: serde_json::from_value(json!([{"selector": {"attribute_name": "a"}, "predicate": {"text_matches": {"regex": "(?i)a"}}}])).unwrap(), ..good() }, "no flags"),
        (Service { constraints: serde_json::from_value(json!([{"selector": {"attribute_name": "a"}, "predicate": {"text_matches": {"regex": r"(\Q\E?i)a"}}}])).unwrap(), ..good() }, "no flags"),
(Service { spread: vec![String::new(); 9], ..good() }, "preferences: 9 exceed"),
        (
            in_docker(good(), json!([{"mode": "RW", "container_path": "/a", "host_path": "/srv/{{.Task.Slot}}"}])),
            "one service for each volume",
        ),
        (schedule("* * * * * *"), "five cron fields"),
        (schedule("0 0 29 2 +2"), "no date matches"),
        (schedule("0 0 30 2 *"), "no date matches"),
        (
            with_job(Job { schedule: "* 2 * 3 0L".into(), time_zone: "Europe/Berlin".into(), ..Job::default() }),
            "no date matches",
        ),
        (
            with_job(Job { schedule: "@daily".into(), time_zone: "Berlin".into(), ..Job::default() }),
            "time_zone: Berlin",
        ),
        (with_job(Job { max_attempts: Some(0), ..Job::default() }), "max_attempts"),
        (Service { task: None, ..good() }, "must have a command"),
        (with_task("executor", json!({"executor_id": {"value": "e"}})), "no executor"),
        (with_task("name", json!("n".repeat(1025))), "1024 bytes"),
        (
            with_task(
                "resources",
                json!([{"name": "cpus", "type": "SCALAR", "scalar": {"value": 1}, "role": "a"}]),
            ),
            "plain amounts",
        ),
        (with_task("health_check", json!({"type": "TCP", "tcp": {"port": 22}})), "22 is not among"),
        (
            with_task("health_check", json!({"type": "COMMAND", "interval_seconds": 0})),
            "healthcheck.interval",
        ),
        (with_task("health_check", json!({"interval_seconds": 5})), "has no type"),
        (Service { replace_unhealthy_after_ms: Some(1 << 60), ..good() }, "replace_unhealthy_after"),
        (web(&"x".repeat(1 << 20)), "exceed the limit of 1048576"),
    ] {
        let errors = compile(&[crate::cluster::service("db", "v1", 1), service], |_, _| Ok(()))
            .err()
            .unwrap_or_default();
        assert!(errors.len() == 1 && errors[0].contains(expected), "{expected}: {errors:?}");
    }
    assert!(compile(&[], |_, _| Ok(())).is_err());
    assert_eq!(
        compile(&[service("a", "", 1001), service("b", "", 1)], |_, _| Err("wrong".into()))
            .unwrap_err()
            .len(),
        3
    );
    assert!(
        is_stack_name("shop-2")
            && !["", "Shop", "a_b", "a.b", "-a", "a-", &"a".repeat(64)].into_iter().any(is_stack_name)
    );
}

fn user() -> User {
    User {
        is_admin: false,
        credentials: Vec::new(),
        teams: [].into(),
        read_access: None,
        sign_outs: 0,
        sign_in: None,
    }
}

fn denial(outcome: Outcome) -> String {
    let Outcome::Denied(denial) = outcome else { return String::new() };
    denial.to_string()
}

#[test]
fn an_impossible_change_changes_nothing() {
    let mut cluster = Cluster::with(&[
        sharing(with_volume(web("v1"))),
        global(service("log", "v1", 1)),
        job("report", "exit", Job::default()),
    ]);
    let (before, scale) =
        (cluster.stack().clone(), |name: &str, replicas| StackChange::Scale(name.into(), replicas));
    let many: Vec<_> = (0..11).map(|number| service(&format!("s{number}"), "v1", 1000)).collect();
    for (change, expected) in [
        (scale("web", 1_000_000), "exceed the limit of 1000"),
        (scale("log", 2), "is global"),
        (scale("other", 2), "no service"),
        (StackChange::RunJob("web".into()), "no job"),
        (StackChange::StopRuns("report".into(), Some(1)), "no active run"),
        (StackChange::AssignVolume("other".into(), Location::Local(cluster.agents[0].clone())), "no volume"),
        (StackChange::AssignVolume("data".into(), Location::Local("S9".into())), "unknown or unreachable"),
        (cluster.deployment(&[global(web("v1"))], false), "cannot change from replicated to global"),
        (cluster.deployment(&many, false), "11000 replicas in the stack"),
        (cluster.deployment(&[service("web", &"x".repeat(300_000), 1000)], false), "files of all instances"),
    ] {
        let text = denial(cluster.try_change(change));
        assert!(text.contains(expected) && *cluster.stack() == before, "{expected}: {text}");
    }
    assert!(
        denial(cluster.change(StackChange::Pause(Pause::User)).try_change(scale("web", 1)))
            .contains("paused")
    );
    assert!(
        denial(cluster.change(StackChange::Remove).try_change(StackChange::Resume)).contains("being removed")
    );
}

/// Creates stacks until one is denied, and returns their number and the reason.
fn fill(
    cluster: &mut Cluster,
    author: &str,
    service: Service,
    is_detached_run: bool,
    count: usize,
) -> (usize, String) {
    let revision = Revision {
        services: compile(&[service], |_, _| Ok(())).unwrap(),
        author: author.into(),
        ..Revision::default()
    };
    for number in 0..count {
        let name = format!("{author}{number}");
        let create = StackChange::Create {
            framework: framework_spec(&name, &SHOP.into(), ""),
            revision: revision.clone(),
            is_detached_run,
        };
        let text = denial(cluster.apply(Command::ChangeStack(cluster.command(&name, create))));
        if !text.is_empty() {
            return (number, text);
        }
        while is_detached_run && (cluster.simulation.step(&name).1 || cluster.simulation.run_programs(&name))
        {
        }
    }
    (count, String::new())
}

#[test]
fn a_user_gets_a_quarter_of_the_stacks_and_of_their_bytes() {
    for (replicas, of_user, of_others, unit) in [(1, 250, 750, " stacks "), (1000, 32, 98, " bytes ")] {
        let mut cluster = Cluster::new(0);
        cluster.apply(Command::Secure(SecurityChange::AddUsers(vec![("alice".into(), user())])));
        for (author, expected) in [("alice", of_user), ("admin", of_others)] {
            let (count, text) = fill(&mut cluster, author, service("web", "v1", replicas), false, 1001);
            assert!(count == expected && text.contains(unit), "{count}: {text}");
        }
    }
}

#[test]
fn a_full_queue_keeps_no_team_from_deploying() {
    let mut cluster = Cluster::new(0);
    cluster.apply(Command::Secure(SecurityChange::AddTeam { name: SHOP.into(), unix_user: None }));
    let array = Service { replicas: Some(10_000), ..job("job", "exit", Job::default()) };
    let (count, text) = fill(&mut cluster, "run", array, true, 20);
    assert!(count == 11 && text.contains("bytes in the detached runs of one team"), "{count}: {text}");
    cluster.deploy(&[web("v1")]);
}

#[test]
#[ignore = "slow"]
fn a_team_queues_a_thousand_jobs_which_rarely_poll() {
    let mut cluster = Cluster::new(0);
    cluster.apply(Command::Secure(SecurityChange::AddTeam { name: SHOP.into(), unix_user: None }));
    let (count, text) = fill(&mut cluster, "run", job("job", "exit", Job::default()), true, 1000);
    assert_eq!(count, 1000, "{text}");
    cluster.deploy(&[web("v1")]);

    let waiting = cluster.simulation.decide(cluster.state().stack("run0").unwrap());
    assert!(waiting.step.is_none() && waiting.wake().unwrap().0 >= 20_000, "{waiting:?}");
}

#[test]
#[ignore = "slow"]
fn old_runs_revisions_and_events_are_dropped() {
    let mut cluster = Cluster::with(&[web("v1")]);
    fill(&mut cluster, "run", job("job", "exit", Job::default()), true, 1005);
    assert!(cluster.state().stack("run3").is_none() && cluster.state().stack("run4").is_some());
    for number in 0..25 {
        cluster.deploy(&[Service { backoff_max_ms: Some(1000 + number), ..web("crash") }]).run(10);
    }
    assert!(cluster.stack().revisions.keys().copied().eq([1].into_iter().chain(17..=26)));
    assert_eq!(cluster.stack().events.len(), 200);
}

#[test]
fn an_instance_gets_its_ports_and_its_check_connects_to_the_right_one() {
    let ports = vec![
        Port { target: 3000, ..Port::default() },
        Port { host: 31009, target: 53, is_udp: true, ..Port::default() },
    ];
    let mut plain = Service { ports, is_discoverable: true, ..service("web", "v1", 1) };
    let check = json!({"type": "TCP", "tcp": {"port": 3000}});
    plain.task.as_mut().unwrap().health_check = serde_json::from_value(check).unwrap();
    for (service, is_mapped) in [(plain.clone(), false), (in_docker(plain, json!([])), true)] {
        let (mut cluster, mut seen) = (Cluster::with(&[service]), std::collections::BTreeSet::new());
        for _ in 0..16 {
            let task = info(&cluster.task("web"));
            let variables = task.command.unwrap().environment.unwrap().variables;
            let value = |name| {
                variables
                    .iter()
                    .find(|variable| variable.name == name)
                    .unwrap()
                    .value()
                    .parse::<u32>()
                    .unwrap()
            };
            assert_eq!(["PORT1", "MESARCH_SLOT", "MESARCH_REVISION"].map(value), [31009, 1, 1]);
            assert_eq!(
                task.health_check.unwrap().tcp.unwrap().port,
                if is_mapped { 3000 } else { value("PORT0") }
            );
            let mappings = task
                .container
                .iter()
                .flat_map(|container| &container.docker)
                .flat_map(|docker| &docker.port_mappings);
            let mappings = mappings.map(|port| (port.host_port, port.container_port, port.protocol()));
            assert_eq!(mappings.eq([(value("PORT0"), 3000, "tcp"), (31009, 53, "udp")]), is_mapped);
            seen.insert(value("PORT0"));
            cluster.crash("web").run(60);
        }
        assert!(seen.len() > 2 && seen.iter().all(|port| (31004..31009).contains(port)), "{seen:?}");
    }
}

#[test]
fn a_plan_predicts_the_rollout_and_hides_secrets() {
    let with_secret = |program, data: &str| {
        let (mut service, secret) = (web(program), json!({"type": "VALUE", "value": {"data": data}}));
        let environment = json!({"variables": [{"name": "KEY", "type": "SECRET", "secret": secret}]});
        service.task.as_mut().unwrap().command.as_mut().unwrap().environment =
            serde_json::from_value(environment).unwrap();
        service
    };
    let mut cluster = Cluster::with(&[with_secret("v1", "YQ=="), service("db", "v1", 1)]);
    let before = cluster.stack().clone();
    cluster.deploy(&[with_secret("v2", "Yg=="), service("db", "v1", 1)]);
    let plan = plan(Some(&before), cluster.simulation.clone(), SHOP);
    let [web] = &plan.services[..] else { panic!("{plan:?}") };
    assert_eq!(web.differences, ["command `v1` -> `v2`", "variable KEY changed"]);
    assert_eq!(web.notes, ["3 replaced one by one, start first; at least 3 stay ready"]);
    assert_eq!((plan.is_complete, plan.steps.len()), (true, cluster.run(60).len()));
}

#[test]
fn a_plan_names_what_would_not_fit() {
    let mut cluster = Cluster::with(&[service("web", "v1", 10)]);
    let before = cluster.stack().clone();
    let obstacles = |cluster: &Cluster| {
        plan(Some(&before), cluster.simulation.clone(), SHOP).services.remove(0).obstacles
    };
    cluster.lose(&cluster.task("web").agent);
    assert_eq!(
        obstacles(&cluster),
        [
            "2 of 10 slots: cpus: needs 1, the most free is 0 (2 agents); reserve less in `deploy.resources`, or make room"
        ]
    );
    cluster.deploy(&[service("web", "v2", 10)]);
    assert!(
        obstacles(&cluster)[0]
            .starts_with("would fail if nothing else changes: no new stable instance for 10m (cpus: needs 1")
    );
}

#[test]
fn a_task_keeps_its_files_only_until_its_agent_has_them() {
    let source = json!({"type": "SECRET", "secret": {"type": "VALUE", "value": {"data": "YQ=="}}});
    for (program, has_content) in [("mute", true), ("v1", false)] {
        let web = in_docker(web(program), json!([{"mode": "RO", "container_path": "/a", "source": source}]));
        let file = info(&Cluster::with(&[web]).task("web")).container.unwrap().volumes.remove(0);
        assert_eq!(file.source.unwrap().secret.unwrap().value.is_some(), has_content);
    }
}

#[test]
fn a_team_gets_a_quarter_and_the_last_quarter_is_for_administrators() {
    let mut cluster = Cluster::new(0);
    let users = ["a", "b", "c", "d"];
    cluster.apply(Command::Secure(SecurityChange::AddUsers(users.map(|name| (name.into(), user())).into())));
    let mut with_team = cluster.clone();
    with_team.apply(Command::Secure(SecurityChange::AddTeam { name: SHOP.into(), unix_user: None }));
    let count =
        |cluster: &mut Cluster, author| fill(cluster, author, service("web", "v1", 1000), false, 1001).0;
    assert_eq!(users.map(|author| count(&mut with_team, author)), [32, 0, 0, 0]);
    assert_eq!(users.map(|author| count(&mut cluster, author)), [32, 32, 32, 1]);
    assert_eq!(count(&mut cluster, "root"), 33);
}

#[test]
fn a_team_is_removed_with_its_ended_runs_but_not_with_a_stack() {
    let mut cluster = Cluster::with(&[web("v1")]);
    let remove = || Command::Secure(SecurityChange::RemoveTeam(SHOP.into()));
    cluster.apply(Command::Secure(SecurityChange::AddTeam { name: SHOP.into(), unix_user: None }));
    fill(&mut cluster, "run", job("job", "exit", Job::default()), true, 2);
    assert!(denial(cluster.apply(remove())).contains("mesarch stack rm shop"));
    cluster.change(StackChange::Remove).run(0);
    assert_eq!((cluster.apply(remove()), cluster.state().stacks().count()), (Outcome::Done, 0));
}
