//! `mesarch master`: runs one master. [`mesarch_master::Options`] has most flags.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use mesarch_allocator::Policy;
use mesarch_master::{Master, Options};

use crate::arguments::named_as_flags;
use crate::commands::{exit_with_parent, service_logs, service_runtime, unless_repeated};
use crate::security_flags::Security;
use crate::systemd;
use mesarch_cli::exit_status::usage;
use mesarch_cli::process::StopSignals;

const EXAMPLES: &str = "\
Examples:
  The first master creates the cluster, its CA, and /var/lib/mesarch/master/security/admin.toml for MESARCH_CONFIG:
    mesarch master --bootstrap
  Each further master needs a token from `mesarch join-token create master`. The cluster assigns its node id:
    mesarch master --join file:///etc/mesarch/token
  Remove --bootstrap after the first start: with a lost disk, it creates a second cluster if the other masters are down.
  Without security, masters can also start together, each with its own --node-id and addresses:
    mesarch master --insecure --node-id 1 --listen 10.0.0.1:5050 \\
      --initial-masters '1=10.0.0.1:5052/5050,2=10.0.0.2:5052/5050,3=10.0.0.3:5052/5050'

ops/docs/how-to/moving-from-mesos.md translates the flags of Mesos.";

/// Runs a master, which stores the state and assigns resources
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    /// File with further flags; see `mesarch config --help`. Variables such as MESARCH_MASTER_LISTEN also set
    /// flags
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    security: Security,
    #[arg(long, hide = true, value_name = "PID")]
    exit_with_parent: Option<i32>,
}

/// Runs the master until SIGTERM or SIGINT, and then transfers its leadership.
pub(crate) fn run(arguments: Arguments, log: Option<&str>) -> anyhow::Result<ExitCode> {
    service_logs(log)?;
    exit_with_parent(arguments.exit_with_parent)?;
    let options = checked_options(arguments)?;
    if let Some(warning) = warning_of_even(options.initial_masters.len()) {
        tracing::warn!("{warning}");
    }
    if let Some(warning) = mesarch_security::security_warning(options.security.name()) {
        tracing::warn!("{warning}");
    }

    let runtime = service_runtime()?;
    let ended = runtime.block_on(serve(options));
    // A read from a file system that hangs must not prevent the exit.
    runtime.shutdown_timeout(std::time::Duration::from_secs(5));
    ended
}

async fn serve(options: Options) -> anyhow::Result<ExitCode> {
    let exporter = mesarch_telemetry::install()?;
    mesarch_telemetry::names::record_start("master", env!("CARGO_PKG_VERSION"));
    let upkeep = exporter.run_upkeep();

    let mut signals = StopSignals::new()?;
    let _hangups = super::survive_hangups()?;
    // A script that retires agents by the name of the program must not kill a master.
    let _retire = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::user_defined1())?;

    let mut master = tokio::select! {
        started = Master::start(options, exporter) => started.context("cannot start the master")?,
        signal = signals.next() => {
            tracing::info!(signal = signal.as_raw(), "received a signal during startup; stopping");
            return Ok(ExitCode::SUCCESS);
        }
    };
    let ready = master.ready();
    tokio::spawn(async {
        ready.await;
        systemd::report_ready();
    });

    tokio::select! {
        ended = master.wait() => ended.context("the master failed")?,
        signal = signals.next() => {
            tracing::info!(signal = signal.as_raw(), "received a signal; stopping");
            unless_repeated(&mut signals, master.shutdown()).await;
        }
    }
    upkeep.abort();
    Ok(ExitCode::SUCCESS)
}

pub(super) fn checked_options(Arguments { options, security, .. }: Arguments) -> anyhow::Result<Options> {
    Policy::built_in(&options.allocator).map_err(|error| usage(format!("--allocator: {error}")))?;
    let options = Options {
        join: security.token(&options.data_dir.join(mesarch_storage::SECURITY_FOLDER))?,
        security: security.mode(),
        port: security.apply_to(options.port),
        ..options
    };
    options.validate().map_err(|error| usage(named_as_flags::<Arguments>(&error.to_string())))?;
    Ok(options)
}

/// Returns a warning if the number of first masters is even. Four masters need a majority of three, so they
/// tolerate one failure, as three masters do.
fn warning_of_even(masters: usize) -> Option<String> {
    let is_even = masters > 0 && masters.is_multiple_of(2);
    if !is_even {
        return None;
    }

    let fewer = masters - 1;
    Some(format!(
        "--initial-masters: {masters} masters tolerate no more failures than {fewer}; use an odd number"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn library_errors_name_the_flags() {
        let message = |change: fn(&mut Options)| {
            let mut options = Options::default();
            change(&mut options);
            named_as_flags::<Arguments>(&options.validate().unwrap_err().to_string())
        };
        assert_eq!(message(|it| it.node_id = Some(0)), "--node-id must be above zero");
        assert_eq!(
            message(|it| it.port.idle_timeout_ms = 0),
            "--idle-timeout must be from 1000 to 86400000 ms"
        );
        assert_eq!(message(|it| it.agent_ping_timeout_ms = 0), "--agent-ping-timeout must be above zero");
        let elections = message(|it| it.heartbeat_ms = 0);
        assert!(
            elections.starts_with("--heartbeat, --election-min and --election-max must be"),
            "{elections}"
        );
    }

    #[test]
    fn an_even_number_of_initial_masters_causes_a_warning() {
        for masters in [0, 1, 3, 5] {
            assert_eq!(warning_of_even(masters), None);
        }
        for (masters, message) in [(2, "2 masters tolerate no more failures than 1"), (4, "4 masters")] {
            assert!(warning_of_even(masters).unwrap().contains(message));
        }
    }
}
