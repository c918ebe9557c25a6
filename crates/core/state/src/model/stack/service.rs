//! The records of one service or job: its slots, instances, rollout and runs.

use std::{collections::BTreeMap, fmt, sync::Arc};

use mesarch_types::{AgentId, Millis, Quantities, Resources, TaskId, WallMillis, cbor, data::MountRefusal};
use minicbor::{Decode, Encode};
use serde::Serialize;

use super::{Fingerprint, Location, Outage, RunRequest, RunTasks, ServiceSpec, Stalls};
use crate::level_1::SlotStalls;

/// A service or job. The record outlasts its definition until its instances have ended.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
pub struct Service {
    /// The revision whose definition is in force; `None` before the first rollout.
    #[n(0)]
    pub revision: Option<u32>,
    /// The revision whose rollout waits to begin.
    #[n(1)]
    pub next: Option<u32>,
    /// The last revision whose rollout has completed; `None` if a return to it would put data at risk, or
    /// repeat a script. The next rollout then counts as a first start.
    #[n(2)]
    pub completed: Option<u32>,
    /// Number of slots of the service, or of tasks in each run, unless the service is global.
    #[n(3)]
    pub replicas: u32,
    /// The newest rollout.
    #[n(4)]
    pub rollout: Rollout,
    /// The slots of the service, or of the active tasks of its runs.
    #[cbor(n(5), with = "cbor")]
    pub slots: BTreeMap<SlotId, Arc<Slot>>,
    /// The instances that have not ended, also unreachable ones.
    #[cbor(n(6), with = "cbor")]
    pub instances: BTreeMap<TaskId, Arc<Instance>>,
    /// The active runs and the newest ended ones, oldest first.
    #[n(7)]
    pub runs: Vec<Run>,
    /// Scheduled times up to this one have been handled.
    #[n(8)]
    pub last_scheduled: WallMillis,
    /// The number of replicas to which a failure of the present rollout returns.
    #[n(9)]
    pub earlier_replicas: Option<u32>,
    /// The newest templates with which a run has succeeded. The last one needs no further run.
    #[n(10)]
    pub succeeded: Vec<Fingerprint>,
    /// The agent that has refused to start the first slot, in order to protect data. A start of that slot or
    /// an assignment clears it.
    #[n(11)]
    pub refused_by: Option<AgentId>,
    /// True after `service stop`. The service then has no slots.
    #[cbor(n(12), default, skip_if = "cbor::is_default")]
    pub is_stopped: bool,
    /// The definition of a job that runs one command of `service run`. No revision has such a job.
    #[cbor(n(13), with = "cbor")]
    pub one_off: Option<Arc<ServiceSpec>>,
    /// The newest copy of the first slot's anonymous volumes, as long as they do not bind it to an agent.
    #[n(14)]
    pub unbound_copy: Option<Location>,
    /// The container paths of the anonymous volumes that the service keeps, as last reported.
    #[cbor(n(15), default, skip_if = "cbor::is_default")]
    pub anonymous_paths: Vec<String>,
    /// The image with which the last instance of a job has started.
    #[n(16)]
    pub last_image: Option<LastImage>,
    /// True if an instance of the service is ready, or was at some time.
    #[cbor(n(17), default, skip_if = "cbor::is_default")]
    pub has_been_ready: bool,
    /// Replaced by [`Service::outage`] at feature level 2. Cluster time since which no instance is ready.
    #[n(18)]
    pub outage_since_of_level_1: Option<Millis>,
    /// True if a later revision than `completed` may have started with writable data.
    #[cbor(n(22), default, skip_if = "cbor::is_default")]
    pub may_have_migrated: bool,
    /// True if the service has had several replicas since feature level 1, which had no
    /// [declaration](ServiceSpec::replicas_share_data) for that.
    #[cbor(n(23), default, skip_if = "cbor::is_default")]
    pub has_replicas_of_level_1: bool,
    /// The evidence for and against the newest templates, the newest first.
    #[cbor(n(24), default, skip_if = "cbor::is_default")]
    pub stalls: Vec<Stalls>,
    /// The last outage of a service that should run, and has been ready. It may have ended.
    #[cbor(n(25), default, skip_if = "cbor::is_default")]
    pub outage: Option<Outage>,
}

/// An image that a job can run while its registry is down.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct LastImage {
    /// The [`image_key`](super::Template::image_key) of the instance.
    #[n(0)]
    pub key: Fingerprint,
    /// The digest that the instance has reported.
    #[n(1)]
    pub digest: String,
    /// The agent that has the image.
    #[n(2)]
    pub agent: AgentId,
}

impl Service {
    /// Number of slots that should have an instance.
    pub fn desired(&self) -> usize {
        self.slots.values().filter(|slot| !slot.is_complete).count()
    }

    /// Number of ready instances.
    pub fn ready(&self) -> usize {
        self.instances.values().filter(|instance| instance.is_ready()).count()
    }

    /// Returns true if a program of the service has been started.
    pub(super) fn has_started(&self) -> bool {
        let mut ends = self.slots.values().filter_map(|slot| slot.last_end.as_ref());
        self.completed.is_some()
            || self.instances.values().any(|instance| instance.has_run)
            || ends.any(|end| end.has_run)
    }

    /// The newest run that was neither skipped nor missed.
    pub fn last_run_with_tasks(&self) -> Option<&Run> {
        self.runs.iter().rfind(|run| run.tasks.total > 0)
    }

    /// The runs that have not ended.
    pub fn active_runs(&self) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(|run| run.state == RunState::Running)
    }

    /// The active run with this number, if it is a gang.
    pub fn gang(&self, number: u32) -> Option<&Run> {
        self.active_runs().find(|run| run.number == number && run.tasks.is_gang)
    }

    /// The revisions that the service still needs, with repetitions.
    pub fn revisions_in_use(&self) -> impl Iterator<Item = u32> {
        let of_slots = self.slots.values().map(|slot| slot.revision);
        let of_instances = self.instances.values().map(|instance| Some(instance.revision));
        let own = [self.revision, self.next, self.completed].into_iter();
        own.chain(of_slots).chain(of_instances).flatten().chain(self.active_runs().map(|run| run.revision))
    }
}

/// Identifies a slot within its service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize)]
pub struct SlotId {
    /// Number of the run; 0 in a service.
    #[n(0)]
    pub run: u32,
    /// Number of the slot, from 1.
    #[n(1)]
    pub number: u32,
}

impl SlotId {
    /// The slot of a task of a run.
    pub fn of_task(run: u32, index: u32) -> Self {
        Self { run, number: index.saturating_add(1) }
    }

    /// The index of the slot's task in its run, from 0.
    pub fn index(self) -> u32 {
        self.number.saturating_sub(1)
    }

    /// The number that users see, also in the ids of tasks. In a job, it is the index.
    pub fn shown_number(self) -> u32 {
        if self.run == 0 { self.number } else { self.index() }
    }
}

/// A position that an instance should fill.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
pub struct Slot {
    /// The agent of a global service's slot.
    #[n(0)]
    pub agent: Option<AgentId>,
    /// The last revision that was stable here. Repairs use it until a rollout reaches the slot. `None` if a
    /// return to it would put data at risk.
    #[n(1)]
    pub revision: Option<u32>,
    /// True if the rollout has reached the slot, and has not completed it.
    #[n(2)]
    pub is_updating: bool,
    /// True if an instance has succeeded, and no further one starts.
    #[n(3)]
    pub is_complete: bool,
    /// Number of instances that have failed in a row. It determines the restart delay.
    #[n(4)]
    pub failures: u32,
    /// Number of instances that an agent has accepted, and that have failed. `u32::MAX` forfeits all further
    /// attempts.
    #[n(5)]
    pub attempts: u32,
    /// The last instance that has failed or succeeded. At feature level 1, it may also be a writer of data
    /// whose agent was removed.
    #[n(6)]
    pub last_end: Option<InstanceEnd>,
    /// The reason why the slot cannot proceed, and the cluster time since which it applies.
    #[n(7)]
    pub wait: Option<(WaitReason, Millis)>,
    /// The place of the newest instance, or of the next one. `None` before the first one, and in a complete
    /// slot.
    #[n(8)]
    pub place: Option<Place>,
    /// Replaced by [`Service::stalls`] at feature level 2.
    #[n(9)]
    pub stalls_of_level_1: Option<SlotStalls>,
    /// The part of `failures` that the template in force has caused, and not an agent or a user.
    #[n(10)]
    pub own_failures: u32,
    /// True if the slot kept failing when the newest rollout began.
    #[n(11)]
    pub was_broken: bool,
    /// The size of the last place, while a slot of a service has none.
    #[cbor(n(12), default, skip_if = "cbor::is_default")]
    pub lost_size: Quantities,
}

impl Slot {
    /// Number of `own_failures` from which a template counts as broken.
    const OWN_FAILURES_MAX: u32 = 3;

    /// The size that the slot was granted. Empty before its first place.
    pub fn granted(&self) -> Quantities {
        self.place.as_ref().map_or_else(|| self.lost_size.clone(), |place| place.resources.quantities())
    }

    /// Returns true if the slot has had a place, and still needs one.
    pub fn is_owed(&self) -> bool {
        !self.is_complete && (self.place.is_some() || self.is_displaced())
    }

    /// Returns true if the slot owns quota, and has lost its place.
    pub fn is_displaced(&self) -> bool {
        !self.lost_size.is_empty()
    }

    /// Returns true if the slot is new or being updated, and so waits for a stable instance.
    pub fn is_unproven(&self) -> bool {
        self.is_updating || self.revision.is_none()
    }

    /// Returns true if the template in force has failed here so often that it counts as broken.
    pub fn keeps_failing(&self) -> bool {
        self.own_failures >= Self::OWN_FAILURES_MAX && !self.seeks_path()
    }

    /// The last of the instances that have failed in a row.
    pub fn last_failure(&self) -> Option<&InstanceEnd> {
        if self.failures > 0 { self.last_end.as_ref() } else { None }
    }

    /// The agents that the slot has tried in vain, the latest last; see [`InstanceEnd::tried_agents`].
    pub fn tried_agents(&self) -> &[AgentId] {
        match self.last_failure() {
            Some(end) => &end.tried_agents,
            None => &[],
        }
    }

    /// Returns true while the slot tries one agent after another for a path that it mounts. The search fails
    /// no rollout and no run, and ends when an agent is tried again.
    pub fn seeks_path(&self) -> bool {
        self.last_failure().is_some_and(|end| end.seeks_path)
    }

    /// Number of attempts that the ended instances have used. Unlike `attempts`, it includes a success, and
    /// omits the attempts that were forfeited.
    pub fn used_attempts(&self) -> u32 {
        self.attempts.min(self.failures).saturating_add(u32::from(self.is_complete))
    }

    pub(crate) fn reset_failures(&mut self) {
        self.failures = 0;
        self.own_failures = 0;
    }
}

/// The resources that a slot holds on an agent, with or without an instance. The tasks of the slot on that
/// agent use them.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct Place {
    /// The agent.
    #[n(0)]
    pub agent: AgentId,
    /// The resources, allocated to the role of the stack.
    #[n(1)]
    pub resources: Resources,
}

/// The end of an instance.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct InstanceEnd {
    /// Id of the instance.
    #[n(0)]
    pub task: TaskId,
    /// Agent of the instance.
    #[n(1)]
    pub agent: AgentId,
    /// Cluster time of the end.
    #[n(2)]
    pub at: Millis,
    /// True if the instance was stopped because of its health check.
    #[n(3)]
    pub was_unhealthy: bool,
    /// Explanation for people.
    #[n(4)]
    pub message: String,
    /// False if the agent has not started the program.
    #[n(5)]
    pub has_run: bool,
    /// The agents of the slot's consecutive failed starts up to this one, the latest last. From feature level
    /// 2, a job also counts the attempts whose program has run.
    #[n(6)]
    pub tried_agents: Vec<AgentId>,
    /// True if the agent lacks a path of the instance, and was tried for the first time.
    #[n(7)]
    pub seeks_path: bool,
    /// The reason why the agent has refused a mount, if it has.
    #[n(8)]
    pub refusal: Option<MountRefusal>,
    /// Container of the instance, if the agent has reported one.
    #[n(12)]
    pub container: Option<String>,
    /// True if the instance was given up on an unreachable agent.
    #[cbor(n(13), default, skip_if = "cbor::is_default")]
    pub is_given_up: bool,
    /// The use of a job's instance whose program has run, from feature level 2.
    #[n(14)]
    pub usage: Option<super::TaskUse>,
}

/// The task in a slot.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct Instance {
    /// The slot, which may have been removed.
    #[n(0)]
    pub slot: SlotId,
    /// The revision with its template.
    #[n(1)]
    pub revision: u32,
    /// Hash of the template.
    #[n(2)]
    pub fingerprint: Fingerprint,
    /// Agent of the task.
    #[n(3)]
    pub agent: AgentId,
    /// The ports on the agent, one for each of the template's `agent_ports`.
    #[n(4)]
    pub ports: Vec<u16>,
    /// False while the agent is silent or unreachable.
    #[n(5)]
    pub is_reachable: bool,
    /// The result of the check; `None` before the first one. True without a check.
    #[n(6)]
    pub is_healthy: Option<bool>,
    /// Cluster time since which the task has run and been healthy.
    #[n(7)]
    pub ready_since: Option<Millis>,
    /// The decision to stop the instance, and the cluster time from which it may be killed.
    #[n(8)]
    pub retirement: Option<(StopReason, Millis)>,
    /// Cluster time of the launch.
    #[n(9)]
    pub launched_at: Millis,
    /// True if its anonymous volumes outlast it. It becomes false when the instance reports that it has none.
    #[n(10)]
    pub keeps_anonymous_volumes: bool,
    /// True if the agent has reported TASK_RUNNING.
    #[n(11)]
    pub has_run: bool,
    /// Cluster time since which a check that somebody wrote has called the instance unhealthy. The check of
    /// ports never sets it.
    #[n(12)]
    pub unhealthy_since: Option<Millis>,
    /// Cluster time of the first TASK_RUNNING. The pull of an image can delay it for minutes.
    #[n(13)]
    pub started_at: Option<Millis>,
    /// True if the instance was counted in the [`Stalls`] of its template.
    #[n(14)]
    pub has_stalled: bool,
    /// True if the instance is ready, or was at some time.
    #[n(15)]
    pub has_been_ready: bool,
    /// The digest to which the instance has resolved its tag, while it starts. The stack keeps a digest only
    /// from TASK_RUNNING on, so that a push can still replace an image that cannot start.
    #[n(16)]
    pub starting_digest: Option<String>,
}

impl Instance {
    /// Returns true if the instance no longer counts for its run, although it may still run.
    pub fn is_given_up(&self) -> bool {
        matches!(self.retirement, Some((StopReason::GivenUp, _)))
    }

    /// Returns true if the instance may get requests.
    pub fn is_ready(&self) -> bool {
        self.ready_since.is_some() && self.retirement.is_none()
    }
}

/// Progress of a service towards the revision in force.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
pub struct Rollout {
    /// The present phase.
    #[n(0)]
    pub phase: Phase,
    /// Start of the phase, for display.
    #[n(1)]
    pub since: WallMillis,
    /// Cluster time of the last progress. The deadline starts here.
    #[n(2)]
    pub progress_at: Millis,
    /// Cluster time at which the update of a slot last ended. The delay starts here.
    #[n(3)]
    pub slot_completed_at: Option<Millis>,
    /// Number of times since then that the loss of a new instance has restarted the deadline.
    #[n(4)]
    pub interruptions: u32,
    /// The revision that has failed, and the reason.
    #[n(5)]
    pub failure: Option<(u32, String)>,
    /// In a job, the runs from this number on decide the rollout.
    #[n(6)]
    pub first_run: u32,
    /// Cluster time since which the rollout waits only for faulty agents. The deadline does not run then.
    #[n(7)]
    pub blocked_since: Option<Millis>,
    /// The most that the slots were charged together during the rollout, if their team has a quota.
    #[cbor(n(8), default, skip_if = "cbor::is_default")]
    pub peak_charge: Quantities,
}

/// Phase of a rollout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize)]
#[cbor(index_only)]
pub enum Phase {
    /// All slots have had a stable instance of the revision.
    #[default]
    #[n(0)]
    Done,
    /// Slots are being filled or updated.
    #[n(1)]
    Updating,
    /// The update has failed, and the last completed revision is in force again.
    #[n(2)]
    RollingBack,
    /// All slots have returned to that revision.
    #[n(3)]
    RolledBack,
    /// The rollout reaches no further slots. Repairs continue.
    #[n(4)]
    Failed,
}

impl Phase {
    /// Returns true until the rollout has succeeded or failed.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Updating | Self::RollingBack)
    }
}

/// One execution of a job, or a scheduled time without one.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct Run {
    /// Number of the run, from 1.
    #[n(0)]
    pub number: u32,
    /// The revision of all its instances.
    #[n(1)]
    pub revision: u32,
    /// The present state.
    #[n(2)]
    pub state: RunState,
    /// Explanation of the state; may be empty.
    #[n(3)]
    pub reason: String,
    /// The scheduled time, unless a user or a rollout has started the run.
    #[n(4)]
    pub scheduled: Option<WallMillis>,
    /// Cluster time of the start.
    #[n(5)]
    pub started: Millis,
    /// Time of the start, for display.
    #[n(6)]
    pub start_time: WallMillis,
    /// Time of the end, for display.
    #[n(7)]
    pub end_time: Option<WallMillis>,
    /// The instance that has failed the run, or else the one that has ended last.
    #[n(8)]
    pub last_task: Option<TaskId>,
    /// The run's own command or variables, while it is active or a rerun may need them.
    #[n(9)]
    pub request: Option<RunRequest>,
    /// The progress and the results.
    #[n(10)]
    pub tasks: RunTasks,
    /// True if the deploy of a stack with a service has started the run.
    /// The run then has deadlines. Later deploys do not change this.
    #[n(11)]
    pub delays_deploy: bool,
}

impl Run {
    /// Returns true if the run is active, and has launched nothing yet.
    pub fn is_queued(&self) -> bool {
        self.state == RunState::Running && !self.tasks.has_launched
    }
}

/// State of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
#[cbor(index_only)]
pub enum RunState {
    /// The run has not ended.
    #[n(0)]
    Running,
    /// All tasks have succeeded.
    #[n(1)]
    Succeeded,
    /// A task has used up its attempts, or the time is over.
    #[n(2)]
    Failed,
    /// A user or a newer run has ended the run.
    #[n(3)]
    Stopped,
    /// Another run was active at the scheduled time.
    #[n(4)]
    Skipped,
    /// The scheduled time was too long ago.
    #[n(5)]
    Missed,
}

impl fmt::Display for RunState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// Reason why an instance is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, Serialize, thiserror::Error)]
#[cbor(index_only)]
#[expect(missing_docs, reason = "the text says it")]
pub enum StopReason {
    #[error("another revision replaces it")]
    #[n(0)]
    Outdated,
    #[error("its slot has another instance")]
    #[n(1)]
    Surplus,
    #[error("its health check fails")]
    #[n(2)]
    Unhealthy,
    #[error("its agent no longer matches the placement or the volume")]
    #[n(3)]
    Misplaced,
    #[error("its agent is being drained")]
    #[n(4)]
    Drain,
    #[error("the deadline of the drain has passed")]
    #[n(5)]
    DrainDeadline,
    #[error("its machine goes down for maintenance")]
    #[n(6)]
    Maintenance,
    #[error("the service was scaled down")]
    #[n(7)]
    ScaledDown,
    #[error("its run has ended")]
    #[n(8)]
    RunEnded,
    #[error("the service was removed")]
    #[n(9)]
    Removed,
    #[error("its program has not started within the deadline; a download or the pull of its image may hang")]
    #[n(10)]
    StartDeadline,
    #[error("it is newer than the restored backup, or its service was removed")]
    #[n(11)]
    Unknown,
    #[error("it has not started, and the Docker Engine of its agent is stopped or hangs")]
    #[n(12)]
    Stranded,
    #[error("Docker's packet rules on its agent were deleted")]
    #[n(13)]
    PacketRules,
    #[error("the service was stopped")]
    #[n(20)]
    ServiceStopped,
    #[error("it was given up on an unreachable agent (result unknown; killed if the agent returns)")]
    #[n(30)]
    GivenUp,
    #[error("it has exceeded its timeout")]
    #[n(31)]
    TimeLimit,
    #[error("another task of its gang has failed or was preempted")]
    #[n(50)]
    GangStopped,
}

impl StopReason {
    /// Returns true if the agent is only worse than others. The instance stays until a better agent has room.
    pub fn is_drawback(self) -> bool {
        matches!(self, Self::Maintenance | Self::PacketRules)
    }
}

/// Reason why a slot gets no new instance, or keeps an old one. It has no numbers, because each change is a
/// log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, Serialize, thiserror::Error)]
#[cbor(index_only)]
#[expect(missing_docs, reason = "the text says it")]
pub enum WaitReason {
    #[error("waits for an offer")]
    #[n(0)]
    Offer,
    #[error("waits for other slots")]
    #[n(1)]
    OtherSlots,
    #[error("waits for the restart delay")]
    #[n(2)]
    RestartDelay,
    #[error("waits until an earlier instance has ended")]
    #[n(3)]
    Predecessor,
    #[error("waits until the first instance has resolved the image")]
    #[n(4)]
    Digest,
    #[error("waits until its agent has pulled the image")]
    #[n(25)]
    Pull,
    #[error("waits for its agent, which does not answer; `mesarch gone` gives up the agent")]
    #[n(5)]
    Unreachable,
    #[error("too few instances would stay ready")]
    #[n(6)]
    Availability,
    #[error("stops after the other tasks of its draining agent")]
    #[n(7)]
    DrainOrder,
    #[error("waits until the agents have looked for its data")]
    #[n(8)]
    Survey,
    #[error("no agent is active, or the whitelist or reservations exclude the active ones")]
    #[n(9)]
    NoAgent,
    #[error("no active agent matches the placement")]
    #[n(10)]
    Constraints,
    #[error("the agent with its data is not active, or does not match the placement")]
    #[n(11)]
    Volume,
    #[error("no matching agent has a Docker Engine; install one, or check the agents' --docker-socket")]
    #[n(21)]
    NoEngine,
    #[error("its agents refuse launches; `mesarch status` names them and the cause")]
    #[n(12)]
    Full,
    #[error("the Docker Engine of its agents is stopped or hangs; `mesarch status` names them")]
    #[n(22)]
    EngineDown,
    #[error("the disk of the Docker Engine of its agents is full; `mesarch status` names them")]
    #[n(23)]
    EngineDiskFull,
    #[error(
        "a team needs user namespaces for `volumes` and `user`, and no matching agent has them; an administrator sets \"userns-remap\": \"default\" in /etc/docker/daemon.json, as in the installation guide"
    )]
    #[n(24)]
    NoUserNamespace,
    #[error("no agent has its data")]
    #[n(13)]
    VolumeMissing,
    #[error("several agents have its data; `mesarch stack volume assign` chooses one")]
    #[n(14)]
    VolumeCopies,
    #[error("its volumes are on different agents; move the data, and use `mesarch stack volume assign`")]
    #[n(15)]
    VolumesApart,
    #[error("every matching agent has as many instances as `max_replicas_per_node` or a host port allows")]
    #[n(16)]
    LimitPerAgent,
    #[error("no matching agent has enough free resources")]
    #[n(17)]
    Resources,
    #[error("no matching agent has its host ports free")]
    #[n(18)]
    Ports,
    #[error("the quota of the role is used up")]
    #[n(19)]
    Quota,
    #[error("the descriptions of the team's tasks have reached their size limit")]
    #[n(20)]
    TeamShare,
    #[error("the team may not borrow; an administrator allows it with `mesarch team add TEAM --preemptible`")]
    #[n(40)]
    NoPermission,
    #[error("the gang is larger than all matching agents together, or than the quota")]
    #[n(50)]
    GangTooLarge,
    #[error("waits for a trial, because machines fell silent within a minute of starting its program")]
    #[n(26)]
    Stalls,
    #[error("the stack has used other data since the backup; deploy the newest file")]
    #[n(27)]
    Consent,
    #[error(
        "its revision writes data that replicas may not share, so only the first slot runs it; deploy a file \
         with `x-mesarch.replicas_share_data`, or scale to 1"
    )]
    #[n(60)]
    SingleWriter,
    #[error(
        "an instance on a removed agent may still write its data; once that machine is off, \
         `mesarch stack resume` with `--allow data:NAME` ends the wait"
    )]
    #[n(61)]
    AbandonedWriter,
}

impl WaitReason {
    /// Returns true if the wait is a normal part of a start.
    pub fn is_routine(self) -> bool {
        match self {
            Self::Offer
            | Self::OtherSlots
            | Self::RestartDelay
            | Self::Predecessor
            | Self::Digest
            | Self::Pull => true,
            Self::Unreachable
            | Self::AbandonedWriter
            | Self::SingleWriter
            | Self::Stalls
            | Self::Availability
            | Self::DrainOrder
            | Self::Survey
            | Self::NoAgent
            | Self::Constraints
            | Self::Volume
            | Self::NoEngine
            | Self::Full
            | Self::EngineDown
            | Self::EngineDiskFull
            | Self::NoUserNamespace
            | Self::VolumeMissing
            | Self::VolumeCopies
            | Self::VolumesApart
            | Self::Consent
            | Self::LimitPerAgent
            | Self::Resources
            | Self::Ports
            | Self::Quota
            | Self::NoPermission
            | Self::GangTooLarge
            | Self::TeamShare => false,
        }
    }

    /// Returns true if no agent can take the slot's next instance.
    pub fn is_unplaceable(self) -> bool {
        match self {
            Self::Offer
            | Self::OtherSlots
            | Self::RestartDelay
            | Self::Predecessor
            | Self::Digest
            | Self::Pull
            | Self::Unreachable
            | Self::AbandonedWriter
            | Self::SingleWriter
            | Self::Stalls
            | Self::Availability
            | Self::DrainOrder
            | Self::Survey => false,
            Self::NoAgent
            | Self::Constraints
            | Self::Volume
            | Self::NoEngine
            | Self::Full
            | Self::EngineDown
            | Self::EngineDiskFull
            | Self::NoUserNamespace
            | Self::VolumeMissing
            | Self::VolumeCopies
            | Self::VolumesApart
            | Self::Consent
            | Self::LimitPerAgent
            | Self::Resources
            | Self::Ports
            | Self::Quota
            | Self::NoPermission
            | Self::GangTooLarge
            | Self::TeamShare => true,
        }
    }

    /// Returns true if none of the agents that are known to reach the slot's data can take its next instance.
    pub fn rules_out_agents_with_data(self) -> bool {
        match self {
            Self::Offer
            | Self::OtherSlots
            | Self::RestartDelay
            | Self::Predecessor
            | Self::Digest
            | Self::Pull
            | Self::Unreachable
            | Self::AbandonedWriter
            | Self::SingleWriter
            | Self::Stalls
            | Self::Availability
            | Self::DrainOrder
            | Self::Survey
            | Self::NoAgent
            | Self::Constraints => false,
            Self::Volume
            | Self::NoEngine
            | Self::Full
            | Self::EngineDown
            | Self::EngineDiskFull
            | Self::NoUserNamespace
            | Self::VolumeMissing
            | Self::VolumeCopies
            | Self::VolumesApart
            | Self::Consent
            | Self::LimitPerAgent
            | Self::Resources
            | Self::Ports
            | Self::Quota
            | Self::NoPermission
            | Self::GangTooLarge
            | Self::TeamShare => true,
        }
    }

    /// Ranks the reasons for reports: the highest one explains best why a service makes no progress. No two
    /// reasons have the same rank.
    pub fn severity(self) -> u8 {
        match self {
            Self::Offer => 0,
            Self::OtherSlots => 1,
            Self::RestartDelay => 2,
            Self::Predecessor => 3,
            Self::Digest => 4,
            Self::Pull => 5,
            Self::Unreachable => 6,
            Self::Availability => 7,
            Self::DrainOrder => 8,
            Self::Survey => 9,
            Self::NoAgent => 10,
            Self::Constraints => 11,
            Self::Volume => 12,
            Self::NoEngine => 13,
            Self::Full => 14,
            Self::EngineDown => 15,
            Self::EngineDiskFull => 16,
            Self::NoUserNamespace => 17,
            Self::VolumeMissing => 18,
            Self::VolumeCopies => 19,
            Self::VolumesApart => 20,
            Self::LimitPerAgent => 21,
            Self::Resources => 22,
            Self::Ports => 23,
            Self::Quota => 24,
            Self::TeamShare => 25,
            Self::Stalls => 26,
            Self::Consent => 27,
            Self::NoPermission => 28,
            Self::GangTooLarge => 29,
            Self::SingleWriter => 30,
            Self::AbandonedWriter => 31,
        }
    }
}
