//! `mesarch agent`: converts flags to [`mesarch_agent::Options`] and runs one agent.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result};
use mesarch_agent::{Agent, ExecutorAuth, Options};
use mesarch_client::{master_discovery, orphans};
use tokio::sync::oneshot;

use crate::arguments::named_as_flags;
use crate::commands::{StopSignals, exit_with_parent, is_parent, masters, service_logs, service_runtime};
use crate::duration::Span;
use crate::exit_status::usage;
use crate::mesos_flags;
use crate::port_flags::Port;
use crate::security_flags::{self, Security};
use crate::systemd;

const EXAMPLES: &str = "\
Examples:
  MESARCH_JOIN=TOKEN mesarch agent --work-dir /var/lib/mesarch/agent --listen 10.0.0.7:5051
  mesarch agent --join file:///etc/mesarch/token --master m1,m2,m3 --listen 0.0.0.0:5051 --advertise node7.example.org
  mesarch agent --insecure --resources 'cpus:4;mem:8192;ports:[31000-32000]' --attributes 'rack:b2;ssd:1'

`mesarch token create agent` prints a token. Tasks continue to run while the agent restarts. Restart it with the same --work-dir.
ops/docs/moving-from-mesos.md translates the flags of Mesos.";

/// Runs an agent, which offers this machine's resources and runs tasks
#[derive(clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Arguments {
    /// File with further flags; see `mesarch config --help`. Variables such as MESARCH_AGENT_LISTEN also set flags
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Addresses of the masters, separated by commas; the default port is 5050 [default: those in the token of --join, and
    /// those that the agent has known before]
    #[arg(long, value_parser = mesos_flags::text, value_name = "ADDRESSES")]
    master: Option<String>,
    /// Address to listen on, for executors and tools
    #[arg(long, default_value = "127.0.0.1:5051", value_name = "IP:PORT")]
    listen: SocketAddr,
    /// Address under which executors reach this agent, if it differs from --listen; required with --listen
    /// 0.0.0.0
    #[arg(long, value_name = "HOST[:PORT]")]
    advertise: Option<String>,
    /// Host name under which masters, frameworks and commands reach this machine [default: the advertised address]
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,
    /// Directory for checkpoints and sandboxes
    #[arg(long, default_value_os_t = Options::default().work_dir, value_name = "DIR")]
    work_dir: PathBuf,
    /// Resources to offer, as `name(role):value;…` or as a JSON list, which can also describe disks; resources that are not listed
    /// are detected on the machine
    #[arg(long, value_parser = mesos_flags::text, value_name = "TEXT|file:///PATH")]
    resources: Option<String>,
    /// Attributes of this machine that frameworks see, as `name:value;…`
    #[arg(long, value_parser = mesos_flags::text, value_name = "TEXT|file:///PATH")]
    attributes: Option<String>,
    /// Role of resources that are detected, or listed without a role
    #[arg(long, default_value_t = Options::default().default_role, value_name = "ROLE")]
    default_role: String,
    /// Region and zone of this machine; agents outside the leader's region are offered only to region-aware frameworks
    /// [default: the leader's region and zone]
    #[arg(long, value_parser = mesos_flags::domain, value_name = "REGION/ZONE")]
    domain: Option<String>,
    /// Absolute path of `mesarch-executor` of the same version, with which tasks start faster and need less memory
    /// [default: the one beside this program or in ../libexec; without one, this program]
    #[arg(long, value_name = "FILE")]
    executor_program: Option<PathBuf>,
    /// `optional` admits custom executors that do not send their token. Every process that reaches this agent can then send
    /// status updates for any task
    #[arg(long, default_value = "required", value_parser = executor_auth, value_name = "required|optional")]
    executor_auth: ExecutorAuth,
    /// Run all tasks as the user of the agent, and not as the users that their frameworks request. Only an agent that runs as
    /// root can switch users
    #[arg(long)]
    no_switch_user: bool,
    /// Do not limit the memory, the CPU time and the number of processes of tasks
    #[arg(long)]
    no_limits: bool,
    /// Size of a task's output file, in MB, at which it is rotated; one older file is kept
    #[arg(long, default_value_t = Options::default().output_mb_max, value_name = "MB", value_parser = clap::value_parser!(u64).range(1..))]
    max_output_size: u64,
    /// Socket of the Docker Engine, for tasks with Docker containers
    #[arg(long, default_value_os_t = Options::default().docker_socket, value_name = "PATH")]
    docker_socket: PathBuf,
    /// File with credentials for the registries of Docker images, in the format of ~/.docker/config.json
    #[arg(long, value_parser = mesos_flags::path, value_name = "FILE")]
    docker_config: Option<PathBuf>,
    /// URL of the registry, or directory with archives of `docker save`, for images that run without Docker [default: Docker
    /// Hub]. The name of an image can also contain its registry
    #[arg(long, value_parser = mesos_flags::url_or_path, value_name = "URL|DIR")]
    docker_registry: Option<String>,
    /// Registries that may speak plain HTTP or have a certificate that cannot be checked, for images that run without Docker.
    /// Those on this machine are always among them
    #[arg(long, value_delimiter = ',', value_name = "HOST[:PORT]")]
    insecure_registry: Vec<String>,
    /// Size of the cache for files that tasks fetch, in MB for each user; 0 turns it off
    #[arg(long, default_value_t = Options::default().fetch_cache_mb, value_parser = mesos_flags::megabytes, value_name = "MB")]
    fetcher_cache_size: u64,
    /// Kill executors whose sandbox uses more disk space than requested
    #[arg(long)]
    enforce_container_disk_quota: bool,
    /// Part of the disk that should stay free. If less is free, the sandboxes of all ended executors are deleted
    #[arg(long, default_value_t = Options::default().gc_disk_headroom, value_name = "PART")]
    gc_disk_headroom: f64,
    #[command(flatten)]
    timing: Timing,
    #[command(flatten)]
    port: Port,
    #[command(flatten)]
    security: Security,
    #[arg(long, hide = true, value_name = "PID")]
    exit_with_parent: Option<i32>,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Times, such as 500ms, 5secs or 10mins")]
struct Timing {
    /// Time for an executor to subscribe after its start, or after a restart of the agent; then it is killed
    #[arg(long, default_value_t = Span::from_ms(Options::default().executor_registration_timeout_ms), value_name = "TIME")]
    executor_registration_timeout: Span,
    /// Longest pause between two attempts of an executor to subscribe again after a restart of the agent, at most 15secs
    #[arg(long, default_value_t = Span::from_ms(Options::default().executor_reregistration_timeout_ms), value_name = "TIME")]
    executor_reregistration_timeout: Span,
    /// Time for an executor to shut down; then it is killed with SIGKILL
    #[arg(long, default_value_t = Span::from_ms(Options::default().executor_shutdown_grace_ms), value_name = "TIME")]
    executor_shutdown_grace_period: Span,
    /// Time without data from a server after which the download of a file or an image fails
    #[arg(long, default_value_t = Span::from_ms(Options::default().fetcher_stall_timeout_ms), value_name = "TIME")]
    fetcher_stall_timeout: Span,
    /// Time that executors wait for the agent to return after it has stopped
    #[arg(long, default_value_t = Span::from_ms(Options::default().recovery_timeout_ms), value_name = "TIME")]
    recovery_timeout: Span,
    /// Delay before an unacknowledged status update is sent again; grows with each retry
    #[arg(long, default_value_t = Span::from_ms(Options::default().update_repeat_ms), value_name = "TIME")]
    update_repeat: Span,
    /// Time to keep the sandbox of an ended executor; shorter if the disk fills up
    #[arg(long, default_value_t = Span::from_ms(Options::default().gc_delay_ms), value_name = "TIME")]
    gc_delay: Span,
    /// Time between two searches for sandboxes to delete
    #[arg(long, default_value_t = Span::from_ms(Options::default().disk_watch_interval_ms), value_name = "TIME")]
    disk_watch_interval: Span,
    /// Time between two measurements of the disk space that sandboxes use
    #[arg(long, default_value_t = Span::from_ms(Options::default().container_disk_watch_interval_ms), value_name = "TIME")]
    container_disk_watch_interval: Span,
}

/// Runs the agent until SIGTERM or SIGINT. Tasks continue to run.
pub(crate) fn run(arguments: Arguments, log: Option<&str>) -> Result<ExitCode> {
    service_logs(log)?;
    let parent = arguments.exit_with_parent;
    exit_with_parent(parent)?;
    let options = checked_options(arguments)?;
    if let Some(warning) = security_flags::warning(options.security.name()) {
        tracing::warn!("{warning}");
    }
    let work_dir = options.work_dir.clone();
    let runtime = service_runtime()?;
    let ended = runtime.block_on(serve(options));
    // Threads that wait for a disk without an answer would never end.
    runtime.shutdown_background();
    if parent.is_some_and(|parent| !is_parent(parent)) {
        // The parent process of this local cluster was killed, so nothing will restart this agent. Kill its tasks.
        orphans::kill_orphans(&work_dir);
    }
    ended
}

async fn serve(options: Options) -> Result<ExitCode> {
    let exporter = mesarch_telemetry::install()?;
    mesarch_telemetry::names::record_start("agent", env!("CARGO_PKG_VERSION"));
    let upkeep = exporter.run_upkeep();
    let mut signals = StopSignals::new()?;
    let agent = Agent::new(options).context("cannot start the agent")?;
    let agent = agent.with_metrics(Arc::new(move || exporter.render()));
    systemd::report_ready();
    let (stop, stopped) = oneshot::channel::<()>();
    let stopping = tokio::spawn(async move {
        let signal = signals.next().await;
        tracing::info!(?signal, "received a signal; stopping, tasks continue to run");
        drop(stop);
        signals.unless_repeated(std::future::pending::<()>()).await;
    });
    let ended = agent.run(async { drop(stopped.await) }).await;
    stopping.abort();
    upkeep.abort();
    ended.context("the agent failed")?;
    Ok(ExitCode::SUCCESS)
}

fn executor_auth(text: &str) -> Result<ExecutorAuth, &'static str> {
    match text {
        "required" => Ok(ExecutorAuth::Required),
        "optional" => Ok(ExecutorAuth::Optional),
        _ => Err("expected required or optional"),
    }
}

pub(super) fn checked_options(arguments: Arguments) -> Result<Options> {
    let options = options(arguments)?;
    options.validate().map_err(|error| usage(named_as_flags::<Arguments>(&error.to_string())))?;
    Ok(options)
}

fn options(arguments: Arguments) -> Result<Options> {
    let work_dir =
        std::path::absolute(&arguments.work_dir).map_err(|error| usage(format!("--work-dir: {error}")))?;
    let timing = arguments.timing;
    let join = arguments.security.token(&work_dir.join(mesarch_agent::SECURITY_FOLDER))?;
    let stored = mesarch_agent::stored_masters(&work_dir);
    let has_variable = std::env::var_os(master_discovery::MASTERS_VARIABLE).is_some();
    let masters = match (&arguments.master, &join) {
        (Some(flag), _) => {
            master_discovery::parse(flag, "--master").map_err(|error| usage(error.to_string()))?
        }
        (None, Some(token)) if !has_variable => token.masters.clone(),
        (None, None) if !has_variable && !stored.is_empty() => stored,
        (None, _) => masters(None)?.addresses,
    };
    Ok(Options {
        masters,
        listen: arguments.listen,
        security: arguments.security.mode(),
        join,
        advertise: arguments.advertise,
        hostname: arguments.hostname,
        work_dir,
        resources: arguments.resources,
        attributes: arguments.attributes,
        default_role: arguments.default_role,
        domain: arguments.domain,
        switch_user: !arguments.no_switch_user,
        limits: !arguments.no_limits,
        docker_socket: arguments.docker_socket,
        docker_config: arguments.docker_config,
        docker_registry: arguments.docker_registry,
        insecure_registries: arguments.insecure_registry,
        fetch_cache_mb: arguments.fetcher_cache_size,
        output_mb_max: arguments.max_output_size,
        executor_program: arguments.executor_program,
        executor_auth: arguments.executor_auth,
        executor_registration_timeout_ms: timing.executor_registration_timeout.as_ms(),
        executor_reregistration_timeout_ms: timing.executor_reregistration_timeout.as_ms(),
        executor_shutdown_grace_ms: timing.executor_shutdown_grace_period.as_ms(),
        fetcher_stall_timeout_ms: timing.fetcher_stall_timeout.as_ms(),
        recovery_timeout_ms: timing.recovery_timeout.as_ms(),
        update_repeat_ms: timing.update_repeat.as_ms(),
        gc_delay_ms: timing.gc_delay.as_ms(),
        gc_disk_headroom: arguments.gc_disk_headroom,
        disk_watch_interval_ms: timing.disk_watch_interval.as_ms(),
        enforce_container_disk_quota: arguments.enforce_container_disk_quota,
        container_disk_watch_interval_ms: timing.container_disk_watch_interval.as_ms(),
        port: arguments.security.apply_to(arguments.port.or(&Options::default().port)),
    })
}
