//! Clusters with TLS and credentials: who gets in, and what each caller may do.

mod backups;
mod bootstrap;
mod client_files;
mod credentials;
mod joining;
mod machines;
mod matrix;
mod permissions;
mod relay;
mod repetition;
mod revocation;
mod secrets;
mod strangers;
mod teams;
mod users;

use anyhow::{Context, Result, ensure};
use mesarch_client::config::Config;
use mesarch_client::{Access, MachineRole};
use mesarch_testkit::{Cluster, Node, RawHttp, Settings};
use serde_json::Value;

use crate::support::command::{Ended, finish, mesarch};

pub(crate) fn secure() -> Settings {
    Settings { secure: true, ..Settings::default() }
}

/// Runs `mesarch` as the administrator, or as the user of `token`.
pub(crate) async fn run_as(cluster: &Cluster, token: Option<&str>, arguments: &[&str]) -> Result<Ended> {
    let mut command = mesarch(&cluster.addresses().join(","), arguments)?;
    command.env("MESARCH_CONFIG", cluster.admin_config()).envs(token.map(|token| ("MESARCH_TOKEN", token)));
    finish(command).await
}

/// Runs `mesarch` as the administrator, and returns its output. The command must succeed.
pub(crate) async fn administer(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let ended = run_as(cluster, None, arguments).await?;
    ensure!(ended.status == 0, "{arguments:?}: {ended:?}");
    Ok(ended.out.trim().to_owned())
}

/// Same as [`administer`], with a file of this content as the last argument.
pub(crate) async fn administer_with(cluster: &Cluster, arguments: &[&str], content: &str) -> Result<String> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, content)?;
    administer(cluster, &[arguments, &[file.path().to_str().context("a path in UTF-8")?]].concat()).await
}

/// Returns an access that trusts the cluster's CA and has this token, or none.
fn access_with(cluster: &Cluster, token: Option<&str>) -> Result<Access> {
    let token = token.map(|token| token.to_owned().into());
    Ok(Config { token, ..Config::read(&cluster.admin_config())? }.access()?)
}

async fn connect(cluster: &Cluster, node: &Node) -> Result<RawHttp> {
    let is_agent = cluster.agents.iter().any(|agent| agent.address == node.address);
    let role = if is_agent { MachineRole::Agent } else { MachineRole::Master };
    RawHttp::connect_with(&cluster.access().connector(role), &node.address.to_string()).await
}

/// Sends a call of the operator API as the administrator. The call must succeed.
async fn operate(cluster: &Cluster, call: &Value) -> Result<()> {
    let leader = cluster.operator().leader().await?;
    let reply = cluster.access().call(MachineRole::Master, &leader, call).await?;
    ensure!(reply.status == 200, "{call}: {reply:?}");
    Ok(())
}

/// Returns the id of the agent at `index`.
pub(crate) async fn agent_id(cluster: &Cluster, index: usize) -> Result<String> {
    let agents = cluster.operator().get_json("/slaves").await?;
    let mut agents = agents["slaves"].as_array().into_iter().flatten();
    let agent = agents.find(|agent| agent["port"] == cluster.agents[index].address.port());
    Ok(agent.and_then(|agent| agent["id"].as_str()).context("the agent is registered")?.to_owned())
}
