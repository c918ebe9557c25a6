//! Takes the screenshots of the documentation. `ops/screenshots.sh` runs this test.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use mesarch_testkit::{Cluster, Settings};
use serde_json::json;

use super::workload::{Job, Workload, wait_for_tasks};
use super::{has_chromium, in_chromium, patient_masters};
use crate::binary::command::{finish, mesarch};

/// Environment variable with the directory for the images. Without it, they are deleted with the cluster.
const DIRECTORY_VARIABLE: &str = "MESARCH_SCREENSHOTS";
const AGENTS: usize = 60;
const IMPORT: &str = "for part in 1 2 3 4 5 6; do echo \"INFO  imported part $part of 9, $((part * 41210)) rows\"; done; \
                      echo 'ERROR part 7: column \"currency\" is missing' >&2; sleep 1; exit 1";

/// Returns the host name of the agent with this index. The masters read files only from the first agent.
fn host(index: usize) -> String {
    if index == 0 { "127.0.0.1".to_owned() } else { format!("node-{index:02}") }
}

async fn take() -> Result<()> {
    let flags = |index: usize| {
        let domain = format!("--domain=eu-west/{}", ["a", "b", "c"][index % 3]);
        [domain, format!("--hostname={}", host(index))].map(|flag| (format!("agent-{}", index + 1), flag))
    };
    let settings = Settings {
        master_flags: [patient_masters(), vec!["--domain=eu-west/a".into()]].concat(),
        agent_flags: vec!["--resources=cpus:16;mem:65536;disk:512000".into()],
        node_flags: (0..AGENTS).flat_map(flags).collect(),
        ..Settings::default()
    };
    let mut cluster = Cluster::start(3, AGENTS, settings).await?;
    // The first master serves the pages.
    cluster.masters[0].terminate().await?;
    cluster.masters[0].forget_flag("--cluster");
    cluster.masters[0].add_flag("--cluster=prod-eu");
    cluster.masters[0].start()?;
    cluster.wait_until_complete().await?;
    let service = |name: &str, index: usize| Job {
        cpus: (3 + index * 5 % 13) as f64,
        mem_mb: 2048.0 * (3 + index * 5 % 13) as f64,
        host: host(index),
        ..Job::new(&format!("{name}-{index:02}"), "sleep 3600")
    };
    let services =
        |name, range: std::ops::Range<usize>| range.map(|index| service(name, index)).collect::<Vec<_>>();
    let _shop = Workload::start(&cluster, "marathon", "web", services("shop", 1..40)).await?;
    let imports = (4..=7).map(|day| Job::new(&format!("import-orders-{day}"), IMPORT)).collect();
    let _imports = Workload::start(&cluster, "airflow", "batch", imports).await?;
    let _training = Workload::start(&cluster, "ml-serve", "ml", services("ranker", 40..54)).await?;
    wait_for_tasks(&cluster, 53, 4).await?;
    let limit = ["quota", "set", "ml", "--limit", "cpus:64;mem:131072", "--force"];
    let quota = finish(mesarch(&cluster.addresses().join(","), &limit)?).await?;
    ensure!(quota.status == 0, "{quota:?}");
    let _waiting = Workload::start(&cluster, "ml-train", "ml", services("trainer", 55..56)).await?;
    cluster.agents[4].kill()?;
    let directory = std::env::var_os(DIRECTORY_VARIABLE).map_or(cluster.dir().to_owned(), PathBuf::from);
    in_chromium("screenshots.mjs", &cluster, json!({"directory": directory})).await?.finish(&[]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn screenshots_are_taken() {
    if has_chromium() {
        take().await.unwrap();
    }
}
