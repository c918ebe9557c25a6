//! `mesarch agent`: runs one agent. [`mesarch_agent::Options`] has most flags.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result};
use mesarch_agent::{Agent, Options};
use mesarch_client::{master_discovery, orphans};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

use crate::arguments::named_as_flags;
use crate::commands::{exit_with_parent, is_parent, service_logs, service_runtime, unless_repeated};
use crate::security_flags::Security;
use crate::systemd;
use mesarch_cli::admin_request::masters;
use mesarch_cli::exit_status::usage;
use mesarch_cli::process::StopSignals;

const EXAMPLES: &str = "\
Examples:
  MESARCH_JOIN=TOKEN mesarch agent --work-dir /var/lib/mesarch/agent --listen 10.0.0.7:5051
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
    let options = checked_options(arguments)?;
    if let Some(warning) = mesarch_security::security_warning(options.security.name()) {
        tracing::warn!("{warning}");
    }

    let work_dir = options.work_dir.clone();
    let runtime = service_runtime()?;
    let ended = runtime.block_on(serve(options));
    // Threads that wait for a disk without an answer would never end.
    runtime.shutdown_background();

    if parent.is_some_and(|parent| !is_parent(parent)) {
        // The parent process of this local cluster was killed, so nothing will restart this agent. Kill its
        // tasks.
        orphans::kill_orphans(&work_dir);
    }
    ended
}

async fn serve(options: Options) -> Result<ExitCode> {
    let exporter = mesarch_telemetry::install()?;
    mesarch_telemetry::names::record_start("agent", env!("CARGO_PKG_VERSION"));
    let upkeep = exporter.run_upkeep();

    let mut signals = StopSignals::new()?;
    let mut retire = signal(SignalKind::user_defined1()).context("cannot listen for SIGUSR1")?;
    let _hangups = super::survive_hangups()?;

    let agent = Agent::new(options).context("cannot start the agent")?;
    let agent = agent.with_metrics(Arc::new(move || exporter.render()));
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

    let ended = agent.run(async { drop(stopped.await) }).await;
    stopping.abort();
    upkeep.abort();
    ended.context("the agent failed")?;
    Ok(ExitCode::SUCCESS)
}

pub(super) fn checked_options(Arguments { master, options, security, .. }: Arguments) -> Result<Options> {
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
    let options = Options { masters, security: security.mode(), join, work_dir, port, ..options };
    options.validate().map_err(|error| usage(named_as_flags::<Arguments>(&error.to_string())))?;
    Ok(options)
}
