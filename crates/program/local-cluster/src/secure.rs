//! Starts a cluster with TLS and credentials, in the way that an operator does.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use mesarch_client::config::{CONFIG_VARIABLE, Config};
use mesarch_client::operator::Operator;
use mesarch_client::{Access, master_discovery::parse};

use crate::node::Node;
use crate::wait::wait_for;

/// Returns the client configuration of the administrator, in the data directory of the first master.
pub fn admin_config(first_data_dir: &Path) -> PathBuf {
    first_data_dir.join("security/admin.toml")
}

/// Starts masters and agents without the flags `--bootstrap` and `--join`, and returns the administrator's
/// access. If the cluster is new, the first master creates it and the others join it. `config` is the path
/// from [`admin_config`].
pub async fn start(
    program: &Path,
    masters: &mut [Node],
    agents: &mut [Node],
    config: &Path,
) -> Result<Access> {
    if config.exists() {
        for node in masters.iter_mut().chain(agents) {
            node.start()?;
        }
        return Ok(Config::read(config)?.access()?);
    }

    let (first, others) = masters.split_first_mut().context("a cluster needs a master")?;
    let operator = bootstrap(first, config).await?;

    let voters = others.len() + 1;
    for (role, nodes) in [("master", others), ("agent", agents)] {
        if nodes.is_empty() {
            continue;
        }
        let token = create_token(program, config, role, nodes.len())?;
        for node in nodes.iter_mut() {
            node.add_environment([("MESARCH_JOIN".to_owned(), token.clone())]);
        }
        for node in nodes {
            node.start()?;
        }
    }

    wait_for("all masters to become voters", async || {
        let report = operator.get_json("/v1/members").await.ok()?;
        let members = report["members"].as_array()?;
        let is_done = members.iter().filter(|member| member["role"] != "learner").count() == voters;
        is_done.then_some(())
    })
    .await?;
    Ok(operator.access().clone())
}

/// Starts the first master of a new cluster, and waits until it answers its administrator.
async fn bootstrap(first: &mut Node, config: &Path) -> Result<Operator> {
    first.add_flag("--bootstrap");
    first.start()?;

    // `None` continues the wait, and `Some(None)` ends it without an operator.
    let operator = wait_for("the first master to create its CA", async || {
        if first.ended().is_some() {
            return Some(None);
        }

        let config = Config::read(config).ok()?;
        let masters = parse(config.master.as_ref()?, "master").ok()?;
        let operator = Operator::new(masters).with_access(config.access().ok()?);
        operator.state().await.ok()?;
        Some(Some(operator))
    });
    let Some(operator) = operator.await? else { bail!("the first master has ended: {}", first.log_tail()) };
    Ok(operator)
}

/// Returns a token with which `uses` machines of a role can join.
pub fn create_token(program: &Path, config: &Path, role: &str, uses: usize) -> Result<String> {
    let mut command = Command::new(program);
    command.args(["join-token", "create", role, &format!("--uses={uses}")]);

    // The user's variables may name another cluster and its credential. They would override `config`.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("MESARCH_") {
            command.env_remove(name);
        }
    }
    command.env(CONFIG_VARIABLE, config);
    // Ctrl-C is meant for the caller, which would report the end of this command as a failure.
    command.process_group(0);

    let output = command.output().context("cannot run mesarch join-token create")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
