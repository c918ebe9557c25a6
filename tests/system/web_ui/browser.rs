//! Every page and every action in Chromium.

use anyhow::Result;
use mesarch_testkit::{Cluster, Settings, cluster::binary};
use serde_json::json;

use super::in_chromium;
use super::workload::{Job, Workload, wait_for_tasks};
use crate::support::command::{finish, mesarch};

/// Writes a line every 200 ms, and files that the scenario opens.
const TALKING: &str = "mkdir logs; echo '<script>document.title = 1</script>' > 'logs/a b.html'; seq 100000 > numbers; \
                       i=0; while true; do i=$((i + 1)); echo \"line $i <b>ü</b>\"; sleep 0.2; done";

const LONG_HOST: &str = "worker-01.fra1.prod.example.com";
const LONG_TASK: &str = "etl.947beaf6-e367-4c8d-8eeb-203d77758816";

async fn browse() -> Result<()> {
    let flag = |node: &str, flag: &str| (node.to_owned(), flag.to_owned());
    let settings = Settings {
        master_flags: vec!["--ui-color=#7a1f2b".into()],
        agent_flags: vec!["--resources=cpus:4;mem:4096;disk:10240".into()],
        node_flags: vec![
            flag("agent-2", "--hostname=spare-1"),
            flag("agent-3", "--hostname=spare-2"),
            flag("agent-4", &format!("--hostname={LONG_HOST}")),
        ],
        ..Settings::default()
    };
    let mut cluster = Cluster::start(3, 4, settings).await?;
    let quota = finish(mesarch(
        &cluster.addresses().join(","),
        &["quota", "set", "batch", "--limit", "cpus:0;mem:0"],
    )?)
    .await?;
    assert_eq!(quota.status, 0, "{quota:?}");
    let jobs = vec![
        Job::new("talking", TALKING),
        Job::new("broken", "echo 'no such table' >&2; exit 3"),
        Job { host: Some("spare-1"), ..Job::new("sleeping", "sleep 3600") },
        Job { host: Some(LONG_HOST), ..Job::new(LONG_TASK, "sleep 1234") },
    ];
    let _web = Workload::start(&cluster, "web-shop", "web", jobs).await?;
    let _batch = Workload::start(&cluster, "reports", "batch", vec![Job::new("never", "true")]).await?;
    wait_for_tasks(&cluster, 3, 1).await?;
    let spare = cluster.add_master(&[])?;
    let settings =
        json!({"newMember": cluster.member(spare), "mesarch": binary()?, "directory": cluster.dir()});
    let script = in_chromium("operate.mjs", &cluster, settings).await?;
    script
        .finish(&[
            "OBJECTS",
            "PAGES",
            "CONFIRMATIONS",
            "LISTS",
            "OUTPUT",
            "LIVE",
            "ACTIONS",
            "STACKS",
            "MEMBERS",
            "FAILOVER",
        ])
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "system: needs Chromium and npm"]
async fn an_operator_uses_every_page_and_action_in_chromium() {
    browse().await.unwrap();
}
