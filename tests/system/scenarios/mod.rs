//! Clusters in network namespaces. The scenarios are the scripts in this folder.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use mesarch_testkit::cluster::binary;
use tokio::process::Command;

use crate::support::script::installed;

/// Number of lines of a failed scenario's output that are shown.
const LINES_SHOWN: usize = 200;
/// Time limit of a scenario. The soak test has this time for its start and its end.
pub(crate) const MINUTES_MAX: u32 = 10;

/// Runs a script with the folder of the programs and these further arguments.
async fn run(script: &str, arguments: &[PathBuf]) -> Result<()> {
    run_within(MINUTES_MAX, &format!("scenarios/{script}"), &programs()?, arguments).await
}

/// The folder with the programs of this build.
pub(crate) fn programs() -> Result<PathBuf> {
    Ok(binary()?.parent().context("the folder of the programs")?.to_owned())
}

/// Runs a script with a time limit. The path `script` is relative to `tests/system`.
pub(crate) async fn run_within(
    minutes: u32,
    script: &str,
    programs: &Path,
    arguments: &[PathBuf],
) -> Result<()> {
    let log = tempfile::NamedTempFile::new()?;
    let mut command = Command::new("timeout");
    command
        .arg(format!("{minutes}m"))
        .arg("bash")
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("system").join(script));
    command.arg(programs).args(arguments).stdin(Stdio::null());
    command.stdout(log.as_file().try_clone()?).stderr(log.as_file().try_clone()?);
    let status = command.status().await?;
    let output = String::from_utf8_lossy(&std::fs::read(&log)?).into_owned();
    let last: Vec<_> = output.lines().skip(output.lines().count().saturating_sub(LINES_SHOWN)).collect();
    ensure!(status.success(), "{status}:\n{}", last.join("\n"));
    Ok(())
}

#[tokio::test]
#[ignore = "system: needs root, Docker and micromamba"]
async fn a_shop_with_its_database_loses_no_order_on_three_docker_engines() {
    let traefik = installed("traefik", "3").await.unwrap();
    let postgres = installed("postgres", "2").await.unwrap();
    run("services.sh", &["with_docker".into(), traefik, postgres]).await.unwrap();
}

#[tokio::test]
#[ignore = "system: needs root and Docker"]
async fn postgres_keeps_its_rows_with_each_kind_of_local_data() {
    run("data.sh", &[installed("postgres", "2").await.unwrap()]).await.unwrap();
}

#[tokio::test]
#[ignore = "system: needs root and Docker"]
async fn a_member_of_a_team_deploys_the_shop_and_does_not_become_root() {
    run("teams.sh", &[installed("postgres", "2").await.unwrap()]).await.unwrap();
}

#[tokio::test]
#[ignore = "system: needs root and Docker"]
async fn an_application_for_docker_compose_runs_at_the_first_attempt() {
    run("compose.sh", &[installed("postgres", "2").await.unwrap()]).await.unwrap();
}

#[tokio::test]
#[ignore = "system: needs root and Docker"]
async fn an_instance_that_hangs_loses_its_traffic_and_is_replaced_later() {
    run("health.sh", &[]).await.unwrap();
}

#[tokio::test]
#[ignore = "system: needs root and Docker"]
async fn instances_avoid_a_docker_engine_that_hangs_is_stopped_or_has_lost_its_rules() {
    run("conditions.sh", &[]).await.unwrap();
}

#[tokio::test]
#[ignore = "system: needs root and Docker"]
async fn strangers_and_other_teams_reach_only_published_ports() {
    run("isolation.sh", &[]).await.unwrap();
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn no_connection_hangs_when_a_worker_loses_power() {
    run("services.sh", &["power_loss".into()]).await.unwrap();
}

#[tokio::test]
#[ignore = "system: needs root"]
async fn a_killed_frozen_or_outdated_forwarder_is_replaced() {
    run("services.sh", &["lost_forwarder".into()]).await.unwrap();
}

mod long {
    use super::*;

    #[tokio::test]
    #[ignore = "long"]
    async fn containers_see_the_same_with_docker_compose() {
        let postgres = installed("postgres", "2").await.unwrap();
        run("compose.sh", &[postgres, installed("compose", "1").await.unwrap()]).await.unwrap();
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn an_agent_closes_its_published_ports_only_if_others_have_a_leader() {
        run("services.sh", &["cut_agent".into()]).await.unwrap();
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn an_upgrade_of_an_agent_replaces_nothing_and_a_shutdown_of_its_machine_does() {
        run("services.sh", &["stopped_agent".into()]).await.unwrap();
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn a_workstation_works_through_one_proxy_before_and_after_the_masters_move() {
        run("proxy.sh", &[installed("web-ui", "1").await.unwrap()]).await.unwrap();
    }

    #[tokio::test]
    #[ignore = "long"]
    async fn no_request_fails_behind_the_forwarder_haproxy_and_traefik() {
        run("services.sh", &["without_docker".into(), installed("traefik", "3").await.unwrap()])
            .await
            .unwrap();
    }
}
