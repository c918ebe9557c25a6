//! Tests that every metric of a Mesos master is either served or documented as missing.

use mesarch_proto::admin::{Quantity, RoleQuota, SetQuotaRequest};

use crate::{
    agent::FakeAgent,
    client::{Scheduler, framework_info, get},
    cluster::Cluster,
};

/// All metric names of Mesos, with variable parts in `<>`, and the process that serves them.
const MESOS: &str = include_str!("../../../../../tests/conformance/metrics_of_mesos.tsv");
/// Documentation of the missing and the additional metrics.
const NOT_HERE: &str = include_str!("../../../../../ops/docs/reference/metrics-of-mesos.md");

/// Returns true if the name matches the pattern, in which `<…>` stands for any text.
fn is_of(name: &str, form: &str) -> bool {
    let Some((before, rest)) = form.split_once('<') else { return name == form };
    let after = rest.split_once('>').map_or("", |(_, after)| after);
    let Some(mut rest) = name.strip_prefix(before) else { return false };
    while let Some(next) = rest.chars().next() {
        rest = &rest[next.len_utf8()..];
        if is_of(rest, after) {
            return true;
        }
    }
    false
}

/// Returns the documented metric names and the process that they belong to.
fn documented() -> Vec<(&'static str, &'static str)> {
    let rows = NOT_HERE.lines().filter_map(|line| line.strip_prefix("| `"));
    rows.map(|row| {
        let (name, rest) = row.split_once("` | ").expect("a row");
        (name, rest.split(" | ").next().expect("a process"))
    })
    .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn master_metrics_match_mesos_and_the_documentation() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(cluster.leader().await);
    let mut agent = FakeAgent::register(address).await;
    let mut scheduler = Scheduler::subscribe(address, framework_info("measured"), &[]).await;
    let offer = scheduler.offer().await;
    scheduler.launch(&offer, "t1").await;
    agent.run_task().await;
    scheduler.launch(&offer, "of a used offer").await;
    assert_eq!(scheduler.update().await["state"], "TASK_DROPPED");
    let mut operator = crate::allocation_test::admin(address).await;
    let amounts = vec![Quantity { name: "cpus".into(), thousandths: 1000 }];
    let quota = RoleQuota {
        role: "eng".into(),
        guarantees: amounts.clone(),
        limits: amounts,
        ..RoleQuota::default()
    };
    operator.set_quota(SetQuotaRequest { quotas: vec![quota], force: true }).await.expect("set");

    let snapshot = get(address, "/metrics/snapshot").await.json();
    for (name, expect) in [
        ("slave_registrations", 1.0),
        ("slave_removals", 0.0),
        ("tasks_failed", 0.0),
        ("tasks_lost", 0.0),
        ("tasks_dropped", 1.0),
        ("task_dropped/source_master/reason_invalid_offers", 1.0),
    ] {
        assert_eq!(snapshot[format!("master/{name}")], expect, "{name}");
    }
    let served: Vec<&String> = snapshot.as_object().expect("an object").keys().collect();
    let documented = documented();
    let of_master = |process: &&str| matches!(*process, "master" | "both");
    let mut wrong = Vec::new();
    for row in MESOS.lines().skip(1) {
        let (form, process) = row.split_once('\t').expect("two columns");
        let is_served = served.iter().any(|name| is_of(name, form));
        let is_documented = documented.contains(&(form, process));
        if of_master(&process) && is_served == is_documented {
            wrong.push(format!("{form}: served {is_served}, documented {is_documented}"));
        }
    }
    let of_mesos: Vec<&str> = MESOS.lines().skip(1).filter_map(|row| row.split('\t').next()).collect();
    for name in served {
        let is_documented = documented.iter().any(|(form, _)| name == form);
        if !is_documented && !of_mesos.iter().any(|form| is_of(name, form)) {
            wrong.push(format!("{name}: neither Mesos' nor documented"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn metric_names_match_patterns_with_placeholders() {
    for (name, form, expect) in [
        ("a/b", "a/b", true),
        ("a/b/c", "a/<x>/c", true),
        ("a/b/d/c", "a/<x>/c", true),
        ("a//c", "a/<x>/c", false),
        ("a/b", "a/<x>/c", false),
        ("f/n/id/tasks/active/task_running", "f/<n>/<i>/tasks/active/<s>", true),
    ] {
        assert_eq!(is_of(name, form), expect, "{name} {form}");
    }
}
