//! `mesarch agent`: runs one agent. [`mesarch_agent::Options`] has most flags.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use mesarch_agent::{Agent, Options};
use mesarch_client::{master_discovery, orphans, route};
use mesarch_security::{SecurityMode, write_private};
use mesarch_types::address::parse_listen;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use crate::arguments::named_as_flags;
use crate::commands::{exit_with_parent, is_parent, service_logs, service_runtime, unless_repeated};
use crate::security_flags::Security;
use crate::systemd;
use mesarch_cli::admin_request::masters;
use mesarch_cli::exit_status::usage;
use mesarch_cli::process::StopSignals;

/// File beside the keys with the address that the agent has chosen.
pub(super) const ADDRESS_FILE: &str = "address";
/// Time between two checks that the machine still has the agent's address. It is lost after two failed ones.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);

const EXAMPLES: &str = "\
Examples:
  MESARCH_JOIN=TOKEN mesarch agent --work-dir /var/lib/mesarch/agent
  mesarch agent --join file:///etc/mesarch/token --master m1,m2,m3 --listen 0.0.0.0:5051 --advertise node7.example.org
  mesarch agent --insecure --resources 'cpus:4;mem:8192;ports:[31000-32000]' --attributes 'rack:b2;ssd:1'

`mesarch join-token create agent` prints a token. Tasks continue to run while the agent restarts. Restart it with the same --work-dir.
After SIGUSR1, the agent unregisters, ends its tasks and exits. After SIGHUP, it reads --tls-cert again.
ops/docs/how-to/moving-from-mesos.md translates the flags of Mesos.";

/// Runs an agent, which runs tasks on this machine
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    /// File with further flags; see `mesarch config --help`. Variables such as MESARCH_AGENT_LISTEN also set
    /// flags
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Addresses of the masters, separated by commas; the default port is 5050
    /// [default: those in the token of --join, and those that the agent has known before]
    #[arg(long, value_name = "ADDRESSES")]
    master: Option<String>,
    /// Address to listen on, for executors and tools [default: port 5051 on the route to the masters at the
    /// first start; 127.0.0.1 if insecure]
    #[arg(long, value_parser = parse_listen::<5051>, value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    security: Security,
    #[arg(long, hide = true, value_name = "PID")]
    exit_with_parent: Option<i32>,
}

/// Runs the agent until SIGTERM or SIGINT. Tasks continue to run.
pub(crate) fn run(arguments: Arguments, log: Option<&str>) -> Result<ExitCode> {
    service_logs(log)?;
    let parent = arguments.exit_with_parent;
    exit_with_parent(parent)?;
    let has_address = arguments.listen.is_some();
    let mut options = checked_options(arguments)?;
    // An agent that accepts everybody leaves loopback only on request.
    let is_address_derived = !has_address && options.security == SecurityMode::Required;
    if is_address_derived {
        let ip = own_ip(&options)?;
        options.listen.set_ip(ip);
    }
    if let Some(warning) = route::public_address_warning(options.listen.ip()) {
        tracing::warn!("{warning}");
    }
    if let Some(warning) = mesarch_security::security_warning(options.security.name()) {
        tracing::warn!("{warning}");
    }

    let work_dir = options.work_dir.clone();
    let runtime = service_runtime()?;
    let ended = runtime.block_on(serve(options, is_address_derived));
    // Threads that wait for a disk without an answer would never end.
    runtime.shutdown_background();

    if parent.is_some_and(|parent| !is_parent(parent)) {
        // The parent process of this local cluster was killed, so nothing will restart this agent. Kill its
        // tasks.
        orphans::kill_orphans(&work_dir);
    }
    ended
}

/// Returns the address on the route to the masters. The agent keeps it for as long as its machine has it,
/// because running executors know no other.
fn own_ip(options: &Options) -> Result<IpAddr> {
    if let Some(ip) = stored_ip(&address_file(options))
        && UdpSocket::bind((ip, 0)).is_ok()
    {
        return Ok(ip);
    }

    route::source_ip(&options.masters).context("cannot choose an address; set --listen")
}

fn address_file(options: &Options) -> PathBuf {
    options.work_dir.join(mesarch_agent::SECURITY_FOLDER).join(ADDRESS_FILE)
}

pub(super) fn stored_ip(file: &Path) -> Option<IpAddr> {
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// Returns the new address when the machine has lost `ip`, and reaches the masters from another one.
///
/// The agent would attach from there and look healthy, although its API and its published ports are gone. A
/// machine without any address is no reason to stop, because the old one may return.
async fn address_change(ip: IpAddr, masters: Vec<String>) -> IpAddr {
    let is_lost = || UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable);
    let mut was_lost = false;
    loop {
        tokio::time::sleep(ADDRESS_CHECK_INTERVAL).await;
        let was_lost_before = std::mem::replace(&mut was_lost, is_lost());
        if !was_lost_before || !was_lost {
            continue;
        }

        let masters = masters.clone();
        if let Ok(Ok(new_ip)) = tokio::task::spawn_blocking(move || route::source_ip(&masters)).await
            && new_ip != ip
        {
            return new_ip;
        }
    }
}

async fn serve(options: Options, is_address_derived: bool) -> Result<ExitCode> {
    let exporter = mesarch_telemetry::install()?;
    mesarch_telemetry::names::record_start("agent", env!("CARGO_PKG_VERSION"));
    let upkeep = exporter.run_upkeep();

    let mut signals = StopSignals::new()?;
    let mut retire = signal(SignalKind::user_defined1()).context("cannot listen for SIGUSR1")?;
    let _hangups = super::survive_hangups()?;

    let file = address_file(&options);
    let ip = options.listen.ip();
    let masters = options.masters.clone();
    let agent = Agent::new(options).context("cannot start the agent")?;
    // The agent has created and locked its work directory by now.
    if is_address_derived && stored_ip(&file) != Some(ip) {
        write_private(&file, &ip.to_string())?;
    }

    let agent = agent.with_metrics(Arc::new(move || exporter.render()));
    let reporting = tokio::spawn(systemd::report_attachment(agent.attachment()));
    systemd::report_ready();

    let (stop, stopped) = oneshot::channel::<()>();
    let retirement = agent.retirement();
    let stopping = tokio::spawn(async move {
        tokio::select! {
            biased;
            _ = retire.recv() => {
                tracing::info!("received SIGUSR1; unregistering and ending all tasks");
                retirement.cancel();
                // Scripts stop the service next, and the tasks must still end.
                signals.next().await;
            }
            signal = signals.next() => {
                tracing::info!(signal = signal.as_raw(), "received a signal; stopping, tasks continue to run");
                drop(stop);
            }
        }
        unless_repeated(&mut signals, std::future::pending::<()>()).await;
    });

    let (moved, mut new_ip) = tokio::sync::oneshot::channel();
    let until_stopped = async move {
        tokio::select! {
            _ = stopped => {}
            replacement = address_change(ip, masters) => {
                let _ = moved.send(replacement);
            }
        }
    };
    let ended = agent.run(until_stopped).await;
    stopping.abort();
    reporting.abort();
    upkeep.abort();
    ended.context("the agent failed")?;

    if let Ok(new_ip) = new_ip.try_recv() {
        let remedy = if is_address_derived { "the next start uses it" } else { "correct --listen" };
        bail!(
            "this machine has lost the address {ip}, so nothing can reach the agent; it now has {new_ip}, and {remedy}"
        );
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) fn checked_options(
    Arguments { master, listen, options, security, .. }: Arguments,
) -> Result<Options> {
    let work_dir =
        std::path::absolute(&options.work_dir).map_err(|error| usage(format!("--work-dir: {error}")))?;
    let join = security.token(&work_dir.join(mesarch_agent::SECURITY_FOLDER))?;

    let stored = mesarch_agent::stored_masters(&work_dir);
    let has_variable = std::env::var_os(master_discovery::MASTERS_VARIABLE).is_some();
    let masters = match (&master, &join) {
        (Some(flag), _) => {
            master_discovery::parse_setting(flag, "--master").map_err(|error| usage(error.to_string()))?
        }
        (None, Some(token)) if !has_variable => token.masters.clone(),
        (None, None) if !has_variable && !stored.is_empty() => stored,
        (None, _) => masters(None)?.addresses,
    };

    let port = security.apply_to(options.port);
    let listen = listen.unwrap_or(options.listen);
    let options = Options { masters, listen, security: security.mode(), join, work_dir, port, ..options };
    options.validate().map_err(|error| usage(named_as_flags::<Arguments>(&error.to_string())))?;
    Ok(options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_keeps_its_address_while_its_machine_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { work_dir: dir.path().to_owned(), ..Options::default() };
        assert_eq!(own_ip(&options).unwrap().to_string(), "127.0.0.1");

        for (stored, expected) in [("127.0.0.2", "127.0.0.2"), ("203.0.113.9", "127.0.0.1")] {
            write_private(&address_file(&options), stored).unwrap();
            assert_eq!(own_ip(&options).unwrap().to_string(), expected);
        }
    }
}
