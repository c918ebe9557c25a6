//! The public entry point of the agent: created from [`Options`], runs until shutdown.

mod errors;
mod settings;

use std::{
    net::{SocketAddr, TcpListener},
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::{BoxFuture, FutureExt};
use mesarch_agent_core::{self as core, Record};
use mesarch_containers::{
    Settings,
    cgroup::RunGroups,
    files::{delete_tree, fetch_caches},
    inherited, oom_score, users,
};
use mesarch_http_server::Admission;
use mesarch_mesos_api::convert::resources_from_v1;
use mesarch_security::{Identity, MachineRole, SecurityMode};
use mesarch_types::AgentCapability;
use tokio::{
    process::Command,
    sync::{mpsc, watch},
};
use tokio_util::sync::CancellationToken;

pub use self::errors::{RunError, StartError};
use crate::{
    agent_info::AgentIdentity,
    agent_loop::{AgentLoop, LoopEnd, waiting_launches::WaitingLaunches},
    api::{
        authenticator::Authenticator,
        context::{HandlerContext, PortSettings, RenderMetrics},
    },
    background_tasks::Tasks,
    clock::Clock,
    executors::{
        containerizer::{Containerizer, TaskSettings, socket},
        engine_probes::EngineProbes,
        executor_address,
        executor_tokens::ExecutorTokens,
        forwarder::{self, Supervisor},
        gpus::Gpus,
        name_overlap::NameOverlap,
        obsolete_images::ObsoleteImages,
        packet_rules::{self, PacketRules, RuleSettings},
        program::ExecutorProgram,
        resource_use::DiskUse,
        sandbox_cleanup::{clean_up, clean_up_images},
        sessions::Sessions,
        streams::Streams,
    },
    link::{
        enrollment::Enrollment,
        leader_connection::{LeaderConnector, Refusal},
        link_codec::{LinkEncoder, Process},
        routes::RouteWatch,
    },
    model::{
        executor_call_counts::Calls, history::History, loop_progress::LoopProgress, requests::REQUESTS_MAX,
        secrets::TaskSecrets, snapshot::StartupInfo, task_status::StatusBuilder,
    },
    options::Options,
    transport::{libprocess::Drivers, server::serve},
    work_dir::{
        checkpoint::Checkpoint,
        disk_thread::without_files,
        origin::{self, WorkDirOrigin},
        stored_routes, volumes,
    },
};

/// Maximum time for which an agent that stops tries to announce its restart.
const ANNOUNCE_WITHIN: Duration = Duration::from_secs(1);
/// Maximum time for the answer of systemd.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(2);

/// An agent that has locked its work directory and bound its address, but does not run yet.
pub struct Agent {
    retire: CancellationToken,
    options: Options,
    program: ExecutorProgram,
    settings: Settings,
    listener: TcpListener,
    identity: AgentIdentity,
    /// `None` if security is off.
    enrollment: Option<Enrollment>,
    admission: Admission,
    tokens: ExecutorTokens,
    /// `None` if the agent has never run with security.
    executor_socket: Option<std::os::unix::net::UnixListener>,
    checkpoint: Checkpoint,
    records: Vec<Record>,
    metrics: Option<RenderMetrics>,
    attachment: watch::Sender<bool>,
}

impl Agent {
    /// Validates the options, locks and reads the work directory, and binds the address.
    ///
    /// # Errors
    /// Returns an error if any of these steps fails. The work directory and the address are free again then.
    pub fn new(options: Options) -> Result<Self, StartError> {
        options.validate()?;
        let program =
            ExecutorProgram::find(options.executor_program.as_deref()).map_err(StartError::Program)?;

        // Tasks get the limit with which the agent was started.
        let open_files = inherited::open_files();
        // Each task needs several files, and its user must be able to enter the agent's new directories.
        mesarch_http_server::raise_open_files();
        inherited::set_umask();

        let (checkpoint, records) = Checkpoint::open(&options.work_dir)?;

        let failed = |source| StartError::Listen { address: options.listen, source };
        let listener = TcpListener::bind(options.listen).map_err(failed)?;
        listener.set_nonblocking(true).map_err(failed)?;
        let listening = listener.local_addr().map_err(failed)?;

        let identity = AgentIdentity::new(&options, listening)?;
        let settings = settings::containers(&options, &program, &identity, open_files);
        let address = identity.address;
        let lost = executor_address::unreachable(&options.work_dir, identity.address, listening);
        if let Some(earlier) = lost.first() {
            if crate::agent_info::is_local(earlier.ip()) {
                return Err(StartError::Moved { earlier: *earlier, address, executors: lost.len() });
            }
            // No other start of the agent would serve these executors better.
            tracing::warn!(%earlier, "executors that reconnect over HTTP know only a lost address, and will end");
        }
        check_total(&identity, &records)?;

        let enrollment = enrollment(&options, &identity, checkpoint.nonce())?;
        let tokens =
            ExecutorTokens::new(checkpoint.nonce(), options.executor_auth).with_own_key(&options.work_dir)?;
        let executor_socket = tokens.has_own_key().then(|| socket::listen(&options.work_dir)).transpose()?;
        let admission = Admission::new(
            options.security,
            enrollment.as_ref().map(|it| it.identity.clone()),
            &options.port,
        )?;

        Ok(Self {
            retire: CancellationToken::new(),
            options,
            program,
            settings,
            listener,
            identity,
            enrollment,
            admission,
            tokens,
            executor_socket,
            checkpoint,
            records,
            metrics: None,
            attachment: watch::Sender::new(false),
        })
    }

    /// Serves the text that `render` returns at `/metrics`.
    pub fn with_metrics(mut self, render: RenderMetrics) -> Self {
        self.metrics = Some(render);
        self
    }

    /// Address of the API: the advertised address, or the bound one. If port 0 was requested, it contains the
    /// port that the kernel chose.
    pub fn address(&self) -> SocketAddr {
        self.identity.address
    }

    /// Returns a value that is true while the agent is attached to a leader.
    pub fn attachment(&self) -> watch::Receiver<bool> {
        self.attachment.subscribe()
    }

    /// Returns a token that retires the agent: it unregisters and ends all tasks, and [`Agent::run`] returns.
    pub fn retirement(&self) -> CancellationToken {
        self.retire.clone()
    }

    /// Runs until `shutdown` completes or an error ends the agent. Executors continue to run after
    /// `shutdown`.
    ///
    /// # Errors
    /// See [`RunError`]. A failed checkpoint and masters of another cluster are permanent errors.
    pub fn run(
        self,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> BoxFuture<'static, Result<(), RunError>> {
        self.run_until(shutdown.boxed())
    }

    /// Separate function so that this large future is compiled in this crate, and not again in every program
    /// that runs an agent.
    #[inline(never)]
    fn run_until(self, shutdown: BoxFuture<'static, ()>) -> BoxFuture<'static, Result<(), RunError>> {
        self.serve_until(shutdown).boxed()
    }

    async fn serve_until(self, shutdown: BoxFuture<'static, ()>) -> Result<(), RunError> {
        let (sender, requests) = mpsc::channel(REQUESTS_MAX);
        let listener = tokio::net::TcpListener::from_std(self.listener).map_err(RunError::Http)?;
        let tasks = Tasks::default();

        let retire = self.retire.clone();
        let requests_of_signal = sender.clone();
        tasks.spawn("retirement", async move {
            retire.cancelled().await;
            // The second request ends the wait for a leader. Sending fails only if the main loop has ended.
            for pause in [Duration::ZERO, crate::agent_loop::UNREGISTER_WITHIN] {
                tokio::time::sleep(pause).await;
                let _ = requests_of_signal.send(crate::model::requests::Request::Retire).await;
            }
        });

        let clock = Clock::start();
        let work_dir = self.options.work_dir.clone();
        let flags = self.options.flags();
        let secrets = TaskSecrets::new(self.checkpoint.nonce());
        let startup_info =
            Arc::new(StartupInfo::new(work_dir.clone(), flags, secrets.clone(), clock.now().wall));
        let rules = settings::launch_validator(&self.options, &self.program.shown, secrets);
        let conditions = rules.conditions.clone();

        protect_from_oom_killer();
        let rules_unavailable = packet_rules::unavailable(self.options.no_packet_rules);
        let groups = (!self.options.no_limits).then(|| groups(&work_dir)).flatten();
        let packet_rules = if let Some(reason) = rules_unavailable {
            tracing::info!(reason, "the agent does not isolate the network of stacks and teams");
            PacketRules::disabled(reason, settings::expects_packet_rules(&self.options))
        } else {
            PacketRules::new(groups.clone())
        };

        let name_overlap = watch::Sender::new(None);
        let probes = EngineProbes::new(
            self.settings.docker_socket.clone(),
            work_dir.clone(),
            conditions.clone(),
            packet_rules.clone(),
            NameOverlap { range: self.options.name_network, fault: name_overlap.clone() },
        );
        tasks.spawn("probes of the Docker Engine", probes.run());

        let progress = LoopProgress::default();
        let own_keys = self.enrollment.as_ref().map(|enrollment| enrollment.identity.clone());
        let connector = LeaderConnector::new(
            &self.options.masters,
            self.enrollment.clone(),
            sender.clone(),
            rules,
            &tasks,
            progress.clone(),
        );

        let addresses = self.settings.addresses;
        let forwarder_settings = settings::forwarder(
            &self.options,
            &self.identity,
            self.checkpoint.nonce(),
            addresses,
            rules_unavailable.is_none(),
        );
        let table = watch::Sender::new(stored_routes::load(&work_dir));
        let rule_settings = RuleSettings {
            owner: forwarder_settings.owner,
            addresses,
            cluster_networks: self.options.cluster_networks.clone(),
            allows_cloud_metadata: self.options.allow_cloud_metadata,
        };
        let keep_rules = packet_rules.clone().keep(rule_settings, table.subscribe());
        tasks.spawn("storing the routes", stored_routes::keep(work_dir.clone(), table.subscribe()));

        let has_leader = watch::Sender::default();
        let faults = watch::Sender::default();
        let live_tasks = watch::Sender::default();
        let supervisor = Supervisor {
            work_dir: work_dir.clone(),
            program: self.program.path.clone(),
            settings: forwarder_settings.clone(),
            identity: own_keys.clone(),
            table: table.subscribe(),
            has_leader: has_leader.subscribe(),
            live_tasks: live_tasks.subscribe(),
            faults,
            idle: watch::Sender::default(),
        };
        let routes = RouteWatch {
            table,
            has_leader,
            faults: supervisor.faults.subscribe(),
            idle: supervisor.idle.subscribe(),
            name_overlap: name_overlap.subscribe(),
            nonce: self.checkpoint.nonce(),
            rules_unavailable,
        };
        tasks.spawn("forwarder", supervisor.run());

        let tokens = self.tokens;
        if let Some(listener) = self.executor_socket {
            let listener = tokio::net::UnixListener::from_std(listener).map_err(RunError::Http)?;
            tasks.spawn("socket for executors", socket::accept(listener, tokens.clone(), sender.clone()));
        }
        let authenticator = Authenticator::new(
            self.options.security,
            own_keys,
            tokens.clone(),
            connector.watched(),
            tasks.clone(),
        );
        let common = settings::executor_defaults(&self.options, &self.identity, tokens.clone());

        let masters = self.options.masters.join(",");
        tracing::info!(address = %self.identity.address, work_dir = %work_dir.display(), %masters, "the agent is ready");
        let own = format!("{}, port {}", self.identity.info.hostname, self.identity.address.port());
        let refused = {
            let work_dir = work_dir.clone();
            |refusal| match refusal {
                Refusal::OtherCluster => RunError::OtherCluster { work_dir, masters },
                Refusal::NotAdmitted(refused) => RunError::NotAdmitted(refused),
                Refusal::Copied(leader) => RunError::Copied { work_dir, own, leader },
            }
        };

        // Cached files can be out of date.
        if let Err(error) = delete_tree(&fetch_caches(&work_dir)) {
            tracing::warn!(%error, "cannot delete the cache of fetched files");
        }

        let origin = WorkDirOrigin::new(&work_dir, origin::origin(&work_dir));
        let directory = work_dir.clone();
        let resources = self.identity.info.resources.clone();
        // A disk may not answer.
        tokio::task::spawn_blocking(move || {
            without_files(|| Ok(volumes::undeleted(&directory, &resources))).map(volumes::delete)
        });

        let settings = TaskSettings {
            groups,
            switch_user: !self.options.no_switch_user && can_switch_user(&work_dir),
            containers: Arc::new(self.settings),
            packet_rules,
        };
        let leader_channel = watch::Sender::new(None);
        let obsolete_images = ObsoleteImages {
            leader: leader_channel.subscribe(),
            nonce: self.checkpoint.nonce(),
            settings: settings.containers.clone(),
        };
        let has_limits = settings.groups.is_some();
        let containerizer = Containerizer::new(common, settings, sender.clone(), tasks.clone());

        let context = {
            let sessions = Sessions::new(containerizer.clone(), tasks.clone());
            let bodies = self.options.port.body_limits();
            let progress = progress.clone();
            let port = PortSettings { bodies, tokens, authenticator };
            HandlerContext::new(
                sender.clone(),
                self.metrics,
                startup_info.clone(),
                tasks.clone(),
                sessions,
                port,
                progress,
            )
        };

        let disk_use = DiskUse::default();
        let interval = Duration::from_millis(self.options.container_disk_watch_interval_ms);
        let enforce = self.options.enforce_container_disk_quota;
        tasks.spawn("disk use of sandboxes", disk_use.clone().measure(interval, enforce, sender.clone()));

        let history = History::of(&self.records);
        let (core, outputs) = core::Agent::recover(
            settings::agent_core(&self.options, &self.identity),
            clock.now(),
            self.records,
        );
        startup_info.set_id(core.id().cloned());

        let renderer = StatusBuilder { agent: core.id().cloned(), ip: self.identity.address.ip() };
        let gpus = Gpus::load(&self.options.work_dir, &self.identity.info.resources);
        let process = Process::new(origin.has_moved());
        let mut identity = self.identity;
        identity.capabilities.extend(has_limits.then_some(AgentCapability::TaskResourceLimits));
        let nonce = self.checkpoint.nonce();
        let enrollment = self.enrollment.clone();
        let encoder = LinkEncoder { identity, enrollment, nonce, process, renderer };

        let mut runner = AgentLoop {
            core,
            waiting_launches: WaitingLaunches::default(),
            calls: Calls::default(),
            request_sender: sender.clone(),
            tasks: tasks.clone(),
            checkpoint: Some(self.checkpoint),
            clock,
            requests,
            streams: Streams::new(sender, tasks.clone()),
            containerizer,
            encoder,
            history,
            startup_info,
            disk_use,
            link: None,
            pending: Vec::new(),
            detached: Some(Instant::now()),
            origin,
            has_cleaned: false,
            retirement: Default::default(),
            attachment: self.attachment,
            limits_due: Default::default(),
            live_tasks,
            gpus,
            conditions,
            launch_failures: 0,
            progress,
        };
        runner.add_outputs(outputs);

        // Running executors must be known before sandboxes are deleted.
        runner.adopt();
        if rules_unavailable.is_none() {
            tasks.spawn("packet rules", keep_rules);
        }
        let drivers = Drivers::recover(
            context.clone(),
            runner.containerizer.clone(),
            runner.encoder.identity.address,
            self.options.native_executors,
        );

        tasks.spawn(
            "deletion of images",
            clean_up_images(settings::cleanup(&self.options), obsolete_images.clone()),
        );
        tasks.spawn(
            "deletion of sandboxes",
            clean_up(
                self.options.work_dir.clone(),
                settings::cleanup(&self.options),
                runner.containerizer.clone(),
                obsolete_images,
                runner.request_sender.clone(),
            ),
        );

        let stop = CancellationToken::new();
        let serving = serve(
            listener,
            context,
            drivers,
            self.options.port.clone(),
            self.admission,
            self.options.host_names(),
            stop.clone(),
        );
        tokio::pin!(serving);

        let requests_of_shutdown = runner.request_sender.clone();
        // The runner ends by itself after this request, unless the leader or the disk does not answer.
        let shutdown = async {
            shutdown.await;
            // The tasks end with the machine, so the masters should not wait for this agent.
            if is_machine_stopping().await {
                return;
            }
            let request = requests_of_shutdown.send(crate::model::requests::Request::Stop);
            let _ =
                tokio::time::timeout(ANNOUNCE_WITHIN, request.then(|_| std::future::pending::<()>())).await;
        };

        // The connector keeps following the leader during the report.
        let leader = leader_channel.subscribe();
        let run_and_report = async move {
            let Err(end) = runner.run().await;
            if let Some(report) = runner.shutdown_report() {
                crate::link::shutdown_report::send(&leader, report).await;
            }
            end.into_result()
        };

        let ended = tokio::select! {
            ended = run_and_report => ended,
            refusal = connector.run(routes, leader_channel) => Err(refused(refusal)),
            () = serving.as_mut() => Err(RunError::Broken),
            () = shutdown => Ok(()),
        };

        // The event streams of executors have ended with the runner. The server gets a moment to finish other
        // responses.
        if !matches!(ended, Err(RunError::Broken)) {
            stop.cancel();
            serving.await;
        }
        tasks.end().await;

        if self.retire.is_cancelled() || matches!(ended, Err(RunError::Gone(_) | RunError::ShutDown(_))) {
            stored_routes::delete(&work_dir);
            forwarder::stop(&work_dir, forwarder_settings).await;
        }
        ended
    }
}

impl LoopEnd {
    fn into_result(self) -> Result<(), RunError> {
        Err(match self {
            Self::Retired | Self::Stopped => return Ok(()),
            Self::Checkpoint(error) => RunError::Checkpoint(error),
            Self::ShutDown(shutdown) if shutdown.is_gone => RunError::Gone(shutdown.reason),
            Self::ShutDown(shutdown) => RunError::ShutDown(shutdown.reason),
            Self::Broken => RunError::Broken,
        })
    }
}

/// Returns an error if the agent now offers fewer resources than its reservations and volumes need. Otherwise
/// these would disappear silently.
fn check_total(identity: &AgentIdentity, records: &[Record]) -> Result<(), StartError> {
    let stored = records.iter().rev().find_map(|record| match record {
        Record::Resources(facts) => Some(facts),
        _ => None,
    });
    let Some(stored) = stored else { return Ok(()) };
    let brought = resources_from_v1(&identity.info.resources).unwrap_or_default();
    if !brought.contains(&stored.taken) {
        return Err(StartError::Shrunk { brought, taken: stored.taken.clone() });
    }
    Ok(())
}

/// Reads or creates the agent's key. Returns `None` if security is off.
fn enrollment(
    options: &Options,
    agent: &AgentIdentity,
    nonce: [u8; 16],
) -> Result<Option<Enrollment>, StartError> {
    let mode = options.security;
    let dir = options.work_dir.join(crate::SECURITY_FOLDER);
    if mode == SecurityMode::Off {
        return Ok(None);
    }
    if mode == SecurityMode::Required && options.join.is_none() && !Identity::exists(&dir) {
        return Err(StartError::NoToken);
    }
    let mut names = vec![agent.info.hostname.clone(), agent.address.ip().to_string()];
    names.extend(options.host_names().into_iter().chain(options.port.allowed_hosts.iter().cloned()));
    let mut seen = std::collections::BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    let identity = Identity::open(&dir, MachineRole::Agent)?;
    let work_dir = options.work_dir.clone();
    let token = options.join.clone();
    Ok(Some(Enrollment { identity, mode, work_dir, token, nonce, names, address: agent.address }))
}

fn protect_from_oom_killer() {
    if let Err(error) = oom_score::protect() {
        tracing::info!(
            %error,
            "the agent is not protected from the kernel's OOM killer; this needs CAP_SYS_RESOURCE, or \
             OOMScoreAdjust= in its systemd unit"
        );
    }
}

/// Returns the control groups for runs, or `None` if this process cannot create groups.
fn groups(work_dir: &Path) -> Option<RunGroups> {
    let groups = RunGroups::new(work_dir);
    if let Err(error) = &groups {
        tracing::warn!(
            %error,
            "cannot create control groups: the memory and CPU use of tasks is not limited, and processes that leave the \
             session of their task can survive it; this needs root and write access to the control groups"
        );
    }
    groups.ok()
}

/// Returns false and logs a warning if this process cannot run tasks as other users. Also warns if these
/// users cannot reach their sandboxes.
fn can_switch_user(work_dir: &Path) -> bool {
    if !users::can_switch() {
        tracing::warn!(
            "all tasks run as the user of this agent, and not as the users that their frameworks request; this needs root"
        );
        return false;
    }
    match users::open_path(work_dir) {
        Ok(closed) if closed.is_empty() => {}
        Ok(closed) => tracing::warn!(
            closed = closed.iter().map(|path| path.to_string_lossy()).collect::<Vec<_>>().join(", "),
            "tasks of other users cannot reach their sandboxes: these directories need the permission o+x"
        ),
        Err(error) => tracing::warn!(
            %error,
            "tasks of other users may not reach their sandboxes: cannot give the work directory the permission o+x"
        ),
    }
    true
}

/// Returns true if systemd is shutting down or rebooting this machine.
async fn is_machine_stopping() -> bool {
    let answer = Command::new("systemctl").arg("is-system-running").kill_on_drop(true).output();
    let answer = tokio::time::timeout(SYSTEMD_TIMEOUT, answer).await;
    matches!(answer, Ok(Ok(output)) if output.stdout.trim_ascii() == b"stopping")
}
