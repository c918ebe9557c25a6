//! The notifications that masters and agents send to systemd.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use mesarch_client::{MachineRole, config::Config};
use mesarch_testkit::secure::admin_config;
use mesarch_testkit::{FaultyHost, cluster::binary, free_addresses};
use tokio::net::UnixDatagram;
use tokio::process::Command;
use tokio::time::timeout;

use super::command::{Running, WITHIN, finish, mesarch};

/// Starts a service like systemd does, and returns it with its socket as soon as it is ready.
async fn start(folder: &Path, host: &FaultyHost, arguments: &[&str]) -> Result<(Running, UnixDatagram)> {
    let path = folder.join(format!("{}.socket", arguments[0]));
    let socket = UnixDatagram::bind(&path)?;
    // The shell becomes the service, so it knows the process id.
    let mut command = Command::new("sh");
    command.args(["-c", r#"WATCHDOG_PID=$$ exec "$@""#, "sh"]).arg(binary()?);
    command.args(arguments).arg("--log=error").env("NOTIFY_SOCKET", path).env("WATCHDOG_USEC", "100000");
    command.envs(host.environment()).kill_on_drop(true);
    let service = Running::start(command)?;
    expect(&socket, "READY=1").await?;
    Ok((service, socket))
}

async fn expect(socket: &UnixDatagram, message: &str) -> Result<()> {
    let mut buffer = [0; 64];
    let length =
        timeout(WITHIN, socket.recv(&mut buffer)).await.with_context(|| format!("no {message}"))??;
    let received = String::from_utf8_lossy(&buffer[..length]);
    ensure!(received.trim() == message, "{received} instead of {message}");
    Ok(())
}

async fn notifications() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let addresses = free_addresses(3)?;
    let folder = folder.path();
    let listen = |index: usize| format!("--listen={}", addresses[index]);
    // With a slow disk, the file of a certificate exists some time before the master uses it.
    let host = FaultyHost::build(folder)?;
    host.set(200, 0)?;
    let data = folder.join("master");
    let flags = [format!("--raft-listen={}", addresses[1]), format!("--data-dir={}", data.display())];
    let master = start(folder, &host, &["master", "--bootstrap", &listen(0), &flags[0], &flags[1]]).await?;
    ensure!(admin_config(&data).exists(), "the master is ready before it has created the cluster");
    let access = Config::read(&admin_config(&data))?.access()?;
    let health = access.get(MachineRole::Master, &addresses[0].to_string(), "/health").await;
    health.context("the master is ready before it accepts clients")?;
    host.set(0, 0)?;

    let mut create = mesarch("", &["token", "create", "agent"])?;
    create.env("MESARCH_CONFIG", admin_config(&data));
    let created = finish(create).await?;
    ensure!(created.status == 0, "{created:?}");
    let join = format!("--join={}", created.out.trim());
    let work_dir = format!("--work-dir={}", folder.join("agent").display());
    let agent = start(folder, &host, &["agent", "--no-limits", &listen(2), &work_dir, &join]).await?;
    for (_, socket) in [&master, &agent, &master, &agent] {
        expect(socket, "WATCHDOG=1").await?;
    }
    Ok(())
}

#[tokio::test]
async fn masters_and_agents_report_readiness_and_then_notify_the_watchdog() {
    notifications().await.unwrap();
}
