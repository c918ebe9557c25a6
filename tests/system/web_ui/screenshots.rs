//! Takes the screenshots of the documentation. `ops/screenshots.sh` runs this test.

use std::path::PathBuf;

use anyhow::Result;
use mesarch_testkit::{Cluster, Settings};
use serde_json::json;

use super::in_chromium;
use super::workload::{Job, Workload, wait_for_tasks};
use crate::e2e::security::{administer, secure};
use crate::support::script::folder;

/// Environment variable with the directory for the images. Without it, they are deleted with the cluster.
const DIRECTORY_VARIABLE: &str = "MESARCH_SCREENSHOTS";
const AGENTS: usize = 36;
const IMPORT: &str = "for part in 1 2 3 4 5 6; do echo \"INFO  imported part $part of 9, $((part * 41210)) rows\"; done; \
                      echo 'ERROR part 7: column \"currency\" is missing' >&2; sleep 1; exit 1";
const IMPORT_IDS: [&str; 3] = [
    "import-orders.947beaf6-e367-4c8d-8eeb-203d77758816",
    "import-refunds.0c1f52d9-7b3e-4a60-9d14-6e8a35f0b2c7",
    "import-invoices.e58d03b1-24c9-4f7a-b6e2-91d7c4a8f350",
];

fn host(index: usize) -> String {
    format!("worker-{:02}.fra1.prod.example.com", index + 1)
}

async fn start_cluster() -> Result<Cluster> {
    let flags = |index: usize| {
        let domain = format!("--domain=fra1/{}", ["a", "b", "c"][index % 3]);
        [domain, format!("--hostname={}", host(index))].map(|flag| (format!("agent-{}", index + 1), flag))
    };
    let settings = Settings {
        master_flags: vec!["--domain=fra1/a".into()],
        agent_flags: vec!["--resources=cpus:16;mem:65536;disk:512000".into(), "--no-switch-user".into()],
        node_flags: (0..AGENTS).flat_map(flags).collect(),
        ..secure()
    };
    let mut cluster = Cluster::start(3, AGENTS, settings).await?;
    // The first master serves the pages.
    cluster.masters[0].terminate().await?;
    cluster.masters[0].forget_flag("--cluster");
    cluster.masters[0].add_flag("--cluster=demo");
    cluster.masters[0].start()?;
    cluster.wait_until_complete().await?;
    Ok(cluster)
}

async fn take() -> Result<()> {
    let cluster = start_cluster().await?;
    let imports = IMPORT_IDS.map(|id| Job { host: None, ..Job::new(id, IMPORT) });
    let _imports = Workload::start(&cluster, "imports", "batch", imports.into()).await?;
    wait_for_tasks(&cluster, 0, IMPORT_IDS.len()).await?;
    for (stack, role) in [("shop", "web"), ("search", "search")] {
        let file = folder("system/web_ui").join(format!("stacks/{stack}.yml"));
        administer(&cluster, &["stack", "deploy", "--detach", "--role", role, &file.to_string_lossy()])
            .await?;
    }
    administer(&cluster, &["quota", "set", "ml", "--limit", "cpus:0;mem:0"]).await?;
    let _waiting = Workload::start(&cluster, "training", "ml", vec![Job::new("trainer", "true")]).await?;
    let directory = std::env::var_os(DIRECTORY_VARIABLE).map_or(cluster.dir().to_owned(), PathBuf::from);
    let token = administer(&cluster, &["user", "add", "ann", "--admin"]).await?;
    let settings =
        json!({"directory": directory, "token": token, "failingAgentPid": cluster.agents[4].pid()});
    in_chromium("screenshots.mjs", &cluster, settings).await?.finish(&[]).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "long"]
    async fn screenshots_are_taken() {
        take().await.unwrap();
    }
}
