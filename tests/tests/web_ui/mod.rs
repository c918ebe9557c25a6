//! The web UI of real clusters. The scenarios for Chromium are in `clients/web-ui`.

mod browser;
mod permissions;
mod screenshots;
mod workload;

use anyhow::Result;
use mesarch_testkit::Cluster;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::clients::script::{Script, folder, installed};

/// Returns flags with which a leader keeps its term while a browser takes the processors. A killed leader is still
/// replaced at once.
fn patient_masters() -> Vec<String> {
    ["--election-min=3s", "--election-max=4s"].map(str::to_owned).into()
}

/// Returns false, and reports the test as skipped, if this machine has no Chromium.
fn has_chromium() -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let has = |program: &str| std::env::split_paths(&path).any(|directory| directory.join(program).exists());
    let is_complete = has("chromium") && has("npm");
    if !is_complete {
        mesarch_testkit::skip("the browser tests need the programs chromium and npm");
    }
    is_complete
}

/// Starts a scenario. It gets `settings` with the addresses and process ids of the masters.
async fn in_chromium(scenario: &str, cluster: &Cluster, mut settings: Value) -> Result<Script> {
    let modules = installed("web-ui", "1").await?;
    let master =
        |node: &mesarch_testkit::Node| json!({"address": node.address.to_string(), "pid": node.pid()});
    settings["masters"] = cluster.masters.iter().map(master).collect();
    let mut command = Command::new("node");
    command.arg(folder("web-ui").join(scenario)).arg(modules).arg(settings.to_string());
    Script::start(&mut command)
}
