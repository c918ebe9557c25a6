//! One task: how it is killed, and what is reported about it.

use std::{net::IpAddr, time::Duration};

use bytes::Bytes;
use mesarch_containers::{Ending, Running, data::mount_refusal, properties};
use mesarch_mesos_api::command_exit::CommandExit;
use mesarch_proto::instructions::{Instructions, TaskKind};
use mesarch_proto::mesos::v1::{
    CheckStatusInfo, ContainerId, ContainerStatus, KillPolicy, NetworkInfo, TaskInfo, TaskState, TaskStatus,
    network_info::{IpAddress, Protocol},
    task_status::Reason,
};
use mesarch_proto::report::{ChosenCheck, EndCause, InstanceReport};
use mesarch_types::data::MountRefusal;
use rustix::process::Signal;
use tokio::{sync::mpsc, task::JoinSet, time::Instant};

use super::checks::{self, CheckReport};
use crate::{
    limitation::Limitation,
    stack_check::{CheckSource, StackCheck},
    task_info::{kill_grace, millis},
};

/// A task that was launched and has not ended.
#[derive(Debug)]
pub(super) struct Task {
    pub(super) info: TaskInfo,
    pub(super) instructions: Instructions,
    /// Number of the task's group.
    pub(super) group: u64,
    /// Id of the nested container. `None` if the task runs in the container of its executor.
    pub(super) container: Option<ContainerId>,
    /// Signals for the processes of the task.
    signals: mpsc::Sender<Signal>,
    running: Running,
    kill: Option<Kill>,
    /// The end of the program is reported, but its exit status is not known yet.
    awaits_exit_status: bool,
    /// Deadline from the task's `max_completion_time`.
    ends_at: Option<Instant>,
    healthy: Option<bool>,
    /// `None` before the start, and unless the task has the health check of a stack.
    check_source: Option<CheckSource>,
    /// The last failure of the health check, if the task is killed for it.
    health_failure: Option<String>,
    check_status: Option<CheckStatusInfo>,
    /// The running checks.
    checks: JoinSet<()>,
}

#[derive(Debug)]
struct Kill {
    began: Instant,
    /// The time for SIGKILL; `None` after it was sent.
    force_at: Option<Instant>,
    /// The task is killed because it has reached its maximum completion time.
    overdue: bool,
}

impl Task {
    pub(super) fn new(
        info: TaskInfo,
        group: u64,
        container: Option<ContainerId>,
        signals: mpsc::Sender<Signal>,
    ) -> Self {
        Self {
            instructions: Instructions::received(&info),
            info,
            group,
            container,
            signals,
            running: Running::default(),
            kill: None,
            awaits_exit_status: false,
            ends_at: None,
            healthy: None,
            check_source: None,
            health_failure: None,
            check_status: None,
            checks: JoinSet::new(),
        }
    }

    /// Handles the digest of the task's image. Returns an update for an instance, because the other instances
    /// of its service wait for the digest.
    pub(super) fn resolved(&mut self, digest: String) -> Option<TaskStatus> {
        if !self.instructions.is_instance() || self.is_killed() {
            return None;
        }

        self.running.image_digest = Some(digest);
        Some(self.status(TaskState::TaskStarting, None))
    }

    /// Handles the start of the task's program.
    pub(super) fn started(&mut self, running: Running, checks: JoinSet<()>) {
        let chosen = StackCheck::choose(&self.info, &self.instructions, running.image_check.as_deref());
        self.check_source = chosen.map(|chosen| chosen.source);
        self.healthy = if self.check_source == Some(CheckSource::Nothing) { Some(true) } else { None };

        self.running = running;
        self.checks = checks;
        self.check_status = self.info.check.as_ref().map(checks::unknown);
        let longest = self.info.max_completion_time.as_ref().and_then(millis);
        self.ends_at = longest.map(|longest| Instant::now() + Duration::from_millis(longest.0));
    }

    /// Handles the end of the program, ahead of its exit status. Returns an update for an instance of a
    /// service, which must not stay ready. TASK_KILLING achieves that without a verdict on its health.
    pub(super) fn program_ended(&mut self) -> Option<TaskStatus> {
        if self.instructions.kind() != TaskKind::Service || self.is_killed() {
            return None;
        }

        // This is no kill: the last update must still report a failure or a success.
        self.awaits_exit_status = true;
        self.checks.abort_all();
        let message = "The program has ended; waiting for the container runtime".to_owned();
        Some(self.status(TaskState::TaskKilling, Some(message)))
    }

    /// Returns false if the task is ending. A queued result would report it as running again.
    pub(super) fn accepts_checks(&self) -> bool {
        !self.is_killed() && !self.awaits_exit_status
    }

    /// Handles a new result of a check. Returns its update.
    pub(super) fn checked(&mut self, report: CheckReport) -> TaskStatus {
        let (reason, message) = match report {
            CheckReport::Health { failure, kill } => {
                self.healthy = Some(failure.is_none());
                self.health_failure = if kill { failure.clone() } else { None };
                let message = failure.map(|failure| format!("Health check failed: {failure}"));
                (Reason::TaskHealthCheckStatusUpdated, message)
            }
            CheckReport::Check(status) => {
                self.check_status = Some(status);
                (Reason::TaskCheckStatusUpdated, None)
            }
        };
        TaskStatus { reason: Some(reason as i32), ..self.status(TaskState::TaskRunning, message) }
    }

    /// The next deadline of the task, if it has one.
    pub(super) fn due(&self) -> Option<Instant> {
        match &self.kill {
            Some(kill) => kill.force_at,
            None => self.ends_at,
        }
    }

    pub(super) fn is_killed(&self) -> bool {
        self.kill.is_some()
    }

    /// Returns true if the task has reached its maximum completion time.
    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        self.kill.is_none() && self.ends_at.is_some_and(|at| at <= now)
    }

    /// Sends SIGTERM now, and SIGKILL after the grace period. Returns true for the first kill.
    ///
    /// The grace period comes from `policy`, from the task's own policy, or is `default`. A second kill can
    /// only shorten it.
    pub(super) fn kill(&mut self, policy: Option<&KillPolicy>, default: Duration) -> bool {
        let own = kill_grace(self.info.kill_policy.as_ref());
        let grace = kill_grace(policy).or(own).map_or(default, |grace| Duration::from_millis(grace.0));

        if let Some(kill) = &mut self.kill {
            kill.force_at = kill.force_at.map(|at| at.min(kill.began + grace));
            return false;
        }

        let began = Instant::now();
        self.kill = Some(Kill { began, force_at: Some(began + grace), overdue: false });
        self.checks.abort_all();
        self.signal(Signal::TERM);
        true
    }

    /// Kills the task at once, because it has reached its maximum completion time.
    pub(super) fn kill_overdue(&mut self) {
        self.kill = Some(Kill { began: Instant::now(), force_at: None, overdue: true });
        self.checks.abort_all();
        self.signal(Signal::KILL);
    }

    /// Sends SIGKILL if the grace period is over.
    pub(super) fn force(&mut self, now: Instant) {
        if let Some(kill) = &mut self.kill
            && kill.force_at.is_some_and(|at| at <= now)
        {
            kill.force_at = None;
            self.signal(Signal::KILL);
        }
    }

    /// Sends a signal to all processes of the task.
    pub(super) fn signal(&self, signal: Signal) {
        // Fails only if the task has already ended. At most three signals are sent, and the queue has room
        // for them.
        let _ = self.signals.try_send(signal);
    }

    /// Creates the last update of the task.
    pub(super) fn ended(&self, ending: std::io::Result<Ending>) -> TaskStatus {
        let exit = ending.as_ref().ok().and_then(|ending| ending.exit);
        let exceeded = ending.as_ref().ok().and_then(|ending| ending.exceeded_memory_mb);
        let exceeded = exceeded.map(|(limit, used)| Limitation::Memory { limit, used });

        let mut message = match &ending {
            Ok(ending) => match (exit, ending.circumstances) {
                (Some(exit), None) => exit.to_string(),
                (Some(exit), Some(circumstances)) => format!("{exit} {circumstances}"),
                (None, Some(circumstances)) => format!("Command ended {circumstances}"),
                (None, None) => "Command ended in an unknown way".to_owned(),
            },
            Err(error) => format!("The command cannot be started: {error}"),
        };
        message = message.replacen("Command", properties(self.info.container.as_ref()).noun, 1);
        if let Some(health_failure) = &self.health_failure {
            message = format!("{message}; killed because its health check failed: {health_failure}");
        }

        let mut limitation = None;
        let (state, reason) = match &self.kill {
            Some(kill) if kill.overdue => (TaskState::TaskFailed, Some(Reason::MaxCompletionTimeReached)),
            Some(_) => (TaskState::TaskKilled, None),
            // Mesos ends a task as soon as one of its processes needs too much memory.
            None if exit == Some(CommandExit::Exited(0)) && exceeded.is_none() => {
                (TaskState::TaskFinished, None)
            }
            None if ending.is_err() => (TaskState::TaskFailed, Some(Reason::ContainerLaunchFailed)),
            None => match exceeded {
                Some(exceeded) => {
                    message = format!("{exceeded}; {message}");
                    limitation = Some(exceeded.resource());
                    (TaskState::TaskFailed, Some(Reason::ContainerLimitationMemory))
                }
                None => (TaskState::TaskFailed, None),
            },
        };

        let reason = reason.map(|reason| reason as i32);
        let data = self.data(state, Some(&ending));
        TaskStatus { reason, limitation, data, ..self.status(state, Some(message)) }
    }

    /// The `data` of an update, which only the scheduler of the task reads.
    fn data(&self, state: TaskState, ending: Option<&std::io::Result<Ending>>) -> Option<Bytes> {
        if !self.instructions.is_instance() {
            return if state == TaskState::TaskRunning { self.running.details.clone() } else { None };
        }

        let check = match self.check_source {
            Some(CheckSource::Image) => ChosenCheck::Image,
            Some(CheckSource::Ports(_)) => ChosenCheck::Ports,
            Some(CheckSource::Task | CheckSource::Nothing) | None => ChosenCheck::Unspecified,
        };
        let total_use = ending.and_then(|ending| ending.as_ref().ok()).copied().unwrap_or_default().total_use;
        let report = InstanceReport {
            image_digest: self.running.image_digest.clone(),
            pull_failure: self.running.pull_failure.clone(),
            anonymous_volumes: self.running.anonymous_volumes.clone(),
            engine_remaps_users: self.running.user_namespace.is_some(),
            check: check as i32,
            end_cause: ending.map_or(EndCause::Unspecified, end_cause) as i32,
            cpu_time_ms: total_use.cpu_time.as_millis() as u64,
            peak_memory_bytes: total_use.peak_memory_bytes,
        };
        Some(report.into_data())
    }

    /// Creates an update.
    pub(super) fn status(&self, state: TaskState, message: Option<String>) -> TaskStatus {
        let is_running = state == TaskState::TaskRunning;
        TaskStatus {
            task_id: self.info.task_id.clone(),
            state: state as i32,
            message,
            uuid: Some(Bytes::copy_from_slice(uuid::Uuid::new_v4().as_bytes())),
            container_status: self.container_status(),
            data: self.data(state, None),
            // In the last updates, only a failed health check that has ended the task counts.
            healthy: if is_running || self.health_failure.is_some() { self.healthy } else { None },
            check_status: match &self.info.check {
                Some(check) if !is_running && self.check_status.is_some() => Some(checks::unknown(check)),
                _ => self.check_status,
            },
            ..Default::default()
        }
    }

    fn container_status(&self) -> Option<ContainerStatus> {
        let Running { pid, addresses, .. } = &self.running;
        // The agent completes the status of tasks in the executor's own container.
        if self.container.is_none() && addresses.is_empty() {
            return None;
        }

        // Frameworks launch the next task on the network that they find here.
        let requested = self.info.container.as_ref().and_then(|container| container.network_infos.first());
        let ip_addresses = addresses.iter().map(to_ip_address).collect();
        let network = NetworkInfo { ip_addresses, ..requested.cloned().unwrap_or_default() };

        Some(ContainerStatus {
            container_id: self.container.clone(),
            executor_pid: pid.and_then(|pid| u32::try_from(pid).ok()),
            network_infos: if addresses.is_empty() { Vec::new() } else { vec![network] },
            ..Default::default()
        })
    }
}

fn end_cause(ending: &std::io::Result<Ending>) -> EndCause {
    match ending {
        Ok(ending) if ending.circumstances.is_some() => EndCause::Interrupted,
        Ok(_) => EndCause::Unspecified,
        Err(error) => match mount_refusal(error) {
            Some(MountRefusal::NotOnAgent) => EndCause::MountNotOnAgent,
            Some(MountRefusal::LostFolder) => EndCause::LostFolder,
            Some(MountRefusal::Mismatch) => EndCause::DataMismatch,
            None => EndCause::Unspecified,
        },
    }
}

fn to_ip_address(ip: &IpAddr) -> IpAddress {
    let protocol = if ip.is_ipv6() { Protocol::IPv6 } else { Protocol::IPv4 };
    IpAddress { protocol: Some(protocol as i32), ip_address: Some(ip.to_string()) }
}
