//! Stacks: frameworks whose scheduler is built into the leader.
//!
//! Three parties change a stack. Users change its definition with `ChangeStack`. The scheduler
//! (`mesarch-services-core`) decides with `StepStack`. Every other command records what it does to the
//! stack's tasks, and acknowledges their updates. Only the first two raise [`Stack::version`], so a stream of
//! updates cannot keep the scheduler's steps from applying. The exception is an agent's one report for
//! [`SinceBackup`], which no step may overlook.

mod consent;
mod definition;
mod history;
mod migration;
mod outage;
mod removed;
mod run_request;
mod run_tasks;
mod service;
mod since_backup;
mod stalls;
mod volume;
mod writers;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesarch_types::{
    AgentId, Epoch, FrameworkId, Millis, Resources, Role, TaskId, WallMillis, cbor, data::VolumeId,
    text::split_instance_id,
};
use minicbor::{Decode, Encode};
use serde::Serialize;

pub(crate) use consent::Risks;
pub use consent::{Consent, volumes_of_task};
pub use definition::{
    Condition, Fingerprint, JobSpec, Mount, Overlap, Placement, Port, PortRange, RestartPolicy, Revision,
    ServiceLink, ServiceSpec, Template, UpdatePolicy, VolumeUse,
};
pub use outage::Outage;
pub(crate) use removed::RemovedStack;
pub use run_request::RunRequest;
pub use run_tasks::{RunTasks, TaskResult, TaskUse};
pub use service::{
    Instance, InstanceEnd, LastImage, Phase, Place, Rollout, Run, RunState, Service, Slot, SlotId,
    StopReason, WaitReason,
};
pub use since_backup::SinceBackup;
pub use stalls::Stalls;
pub use volume::{Location, Volume};
pub use writers::AbandonedWriter;

use crate::{
    machine::State,
    model::{Agent, Framework, Task},
};

/// Maximum number of stacks. A team, or a user who is no administrator, may have a quarter of them.
pub const STACKS_MAX: usize = 1000;
/// Maximum size of all stacks in bytes; see [`Stack::bytes`]. It has the same shares.
pub const STACKS_BYTES_MAX: usize = 64 << 20;
/// Maximum number of stacks of `mesarch run --detach`. It has the same shares. These stacks count for no
/// other limit, so a full queue keeps nobody from deploying.
pub const DETACHED_RUNS_MAX: usize = 8000;
/// Maximum size of those stacks in bytes.
pub const DETACHED_RUNS_BYTES_MAX: usize = 256 << 20;
/// Maximum number of tasks in a run of a replicated job.
pub const RUN_TASKS_MAX: u32 = 10_000;
/// Maximum number of tasks in a gang. One step launches them all.
pub const GANG_TASKS_MAX: u32 = 100;
/// Maximum number of replicas of a service, and of the tasks of a run that are active at once.
pub const REPLICAS_MAX: u32 = 1000;
/// Maximum number of active runs of a job.
pub const ACTIVE_RUNS_MAX: usize = 10;
/// Beginning of the principal of a stack's framework. The name of the stack follows. No user has a name with
/// a colon.
pub const PRINCIPAL_PREFIX: &str = "stack:";

/// A stack with its definitions and records.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub struct Stack {
    /// Name of the stack and of its framework.
    #[cbor(n(0), with = "cbor")]
    pub name: Arc<str>,
    /// The framework of its tasks.
    #[n(1)]
    pub framework: FrameworkId,
    /// The only role of that framework.
    #[n(2)]
    pub role: Role,
    /// The user for whose share the stack counts.
    #[n(3)]
    pub creator: String,
    /// True if `mesarch run --detach` has created the stack.
    #[n(4)]
    pub is_detached_run: bool,
    /// Log position of the last change or step.
    #[n(5)]
    pub version: Epoch,
    /// The newest revisions and those in use, by number.
    #[cbor(n(6), with = "cbor")]
    pub revisions: BTreeMap<u32, Arc<Revision>>,
    /// Services and jobs by name.
    #[cbor(n(7), with = "cbor")]
    pub services: BTreeMap<String, Arc<Service>>,
    /// While it is set, no instance starts, and only requests of users and the deadline of a drain stop
    /// instances.
    #[n(8)]
    pub pause: Option<Pause>,
    /// Cluster time of the end of the last pause. No deadline starts earlier.
    #[n(9)]
    pub resumed_at: Millis,
    /// True if the stack is removed when its instances have ended.
    #[n(10)]
    pub is_removing: bool,
    /// The key of the last request for offers; `None` while offers are suppressed.
    #[n(11)]
    pub demand: Option<u64>,
    /// The newest events, oldest first.
    #[cbor(n(12), with = "cbor")]
    pub events: Vec<Arc<Event>>,
    /// Idempotency keys and results of the newest changes, oldest first.
    #[cbor(n(13), with = "cbor")]
    pub receipts: Vec<Arc<(String, Receipt)>>,
    /// Size of the revisions, and a fixed amount for each slot and result.
    #[n(14)]
    pub bytes: u64,
    /// The data whose loss requests have allowed since the last restore. Tasks without a record may stop
    /// although they use it.
    #[cbor(n(15), default, skip_if = "cbor::is_default")]
    pub released: BTreeSet<VolumeId>,
    /// The digest that the first instance has reported, by [`Template::image_key`]. Local images have none.
    #[n(16)]
    pub digests: BTreeMap<Fingerprint, Option<String>>,
    /// The volumes for which the agents were asked without a clear result, each with the agents that have a
    /// copy: none or several.
    #[n(17)]
    pub unlocated: BTreeMap<VolumeId, Vec<AgentId>>,
    /// The volumes whose survey has no result yet, each with an agent that could not look.
    #[cbor(n(18), default, skip_if = "cbor::is_default")]
    pub unanswered: BTreeMap<VolumeId, AgentId>,
    /// `None` before the first restore, and for a detached run that is newer than the last one.
    #[n(19)]
    pub since_backup: Option<SinceBackup>,
    /// The data of the removed stack with this name. It exists before any instance of this stack has run.
    #[cbor(n(20), default, skip_if = "cbor::is_default")]
    pub inherited: BTreeSet<VolumeId>,
    /// The runs in [`Revision::after`] that have not succeeded yet. No task starts while there are any.
    #[cbor(n(21), default, skip_if = "cbor::is_default")]
    pub awaited: BTreeSet<String>,
    /// The detached runs that await this one. A later stack with this name therefore ends no wait.
    #[cbor(n(22), default, skip_if = "cbor::is_default")]
    pub successors: BTreeSet<String>,
}

/// Identifies a slot in the cluster: the names of its stack and of its service, and its id.
pub(crate) type SlotKey = (Arc<str>, String, SlotId);

/// The part of a slot's place that no task uses. The agent's ledger counts it as used.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Vacancy {
    pub(crate) agent: AgentId,
    pub(crate) holder: super::Holder,
    pub(crate) resources: Resources,
}

/// Reason why a stack is paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode, Serialize, thiserror::Error)]
#[cbor(index_only)]
#[expect(missing_docs, reason = "the text says it")]
pub enum Pause {
    #[error("paused by a user")]
    #[n(0)]
    User,
    #[error("paused because the cluster was restored from a backup")]
    #[n(1)]
    Restore,
    #[error("paused after a fault in the scheduler; the leader's log has details")]
    #[n(2)]
    Panic,
    #[error("paused because the masters have lost changes that agents had carried out")]
    #[n(3)]
    LostHistory,
}

/// The result of a change by a user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Receipt {
    /// The newest revision after the change.
    #[n(0)]
    pub revision: u32,
    /// The run that the change has started, or 0.
    #[n(1)]
    pub run: u32,
    /// Number of the first event after the change.
    #[n(2)]
    pub first_event: u64,
    /// See [`ChangeStack::request_hash`](crate::command::ChangeStack::request_hash).
    #[cbor(n(3), default, skip_if = "cbor::is_default")]
    pub request_hash: u64,
}

/// Something that has happened to a stack.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Event {
    /// Counts the events of the stack.
    #[n(0)]
    pub number: u64,
    /// Time of the event.
    #[n(1)]
    pub at: WallMillis,
    /// The kind of event.
    #[n(2)]
    pub kind: EventKind,
    /// Empty for an event of the whole stack.
    #[n(3)]
    pub service: String,
    /// The instance that the event is about.
    #[n(4)]
    pub task: Option<TaskId>,
    /// Text for people.
    #[n(5)]
    pub message: String,
}

/// The kind of an [`Event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum EventKind {
    /// The stack, a rollout or a run has changed.
    #[n(0)]
    Progress,
    /// An instance was launched.
    #[n(1)]
    Started,
    /// An instance has become ready.
    #[n(2)]
    Ready,
    /// An instance was retired.
    #[n(3)]
    Stopping,
    /// An instance has ended as intended.
    #[n(4)]
    Ended,
    /// An instance has failed.
    #[n(5)]
    Failed,
}

impl Stack {
    /// Number of the newest revision.
    pub fn revision(&self) -> u32 {
        self.revisions.keys().next_back().copied().unwrap_or_default()
    }

    /// The definition of a service in a revision. A one-off command has the same one in all revisions.
    pub fn spec(&self, service: &str, revision: u32) -> Option<&Arc<ServiceSpec>> {
        let deployed = self.revisions.get(&revision)?.services.get(service);
        deployed.or_else(|| self.services.get(service)?.one_off.as_ref())
    }

    /// The definition in force, or else the newest one.
    pub fn current_spec(&self, service: &str) -> Option<&Arc<ServiceSpec>> {
        self.spec(service, self.services.get(service)?.revision.unwrap_or_else(|| self.revision()))
    }

    /// The definition that applies to the instances of a revision. It is the one in force if that would not
    /// replace them.
    pub fn effective_spec(&self, service: &str, revision: u32) -> Option<&Arc<ServiceSpec>> {
        let current = self.current_spec(service);
        let is_replaced = |own: &&Arc<ServiceSpec>| {
            current.is_none_or(|current| current.template.fingerprint != own.template.fingerprint)
        };
        self.spec(service, revision).filter(is_replaced).or(current)
    }

    /// Returns true if a retired instance gets no new connections, and may stop when its open ones end.
    /// Without a ready successor, it remains the last resort of its clients for the whole shutdown delay.
    pub fn is_closing(&self, service: &str, instance: &Instance) -> bool {
        if instance.retirement.is_none() || !instance.is_reachable {
            return false;
        }

        // Its own definition has opened its ports, and the one in force has set its delay.
        let specs = [self.effective_spec(service, instance.revision), self.current_spec(service)];
        let mut others = self.services.get(service).into_iter().flat_map(|record| record.instances.values());
        specs.into_iter().all(|spec| spec.is_some_and(|spec| spec.may_stop_early))
            && others.any(|other| other.slot == instance.slot && other.is_ready())
    }

    /// Returns true if a report of this agent can shorten the shutdown delay of a task.
    pub fn may_end_shutdown_delay(&self, task: &TaskId, agent: &AgentId, now: Millis) -> bool {
        let Some((service, instance)) = self.instance(task) else { return false };
        let is_in_delay = instance.retirement.is_some_and(|(_, kill_at)| kill_at > now);
        is_in_delay && instance.agent == *agent && self.is_closing(service, instance)
    }

    /// The digest that the first instance with the image of this template has reported.
    pub fn digest(&self, template: &Template) -> Option<&str> {
        self.digests.get(&template.image_key)?.as_deref()
    }

    /// The digest for a new instance: that of the stack, or else that of an instance that is starting. It is
    /// `None` while the tag is not resolved, and `Some(None)` for an image without a digest.
    pub fn launch_digest(&self, service: &str, template: &Template) -> Option<Option<&str>> {
        if let Some(digest) = self.digests.get(&template.image_key) {
            return Some(digest.as_deref());
        }

        let instances = self.services.get(service)?.instances.values();
        let mut alike = instances.filter(|instance| instance.fingerprint == template.fingerprint);
        alike.find_map(|instance| instance.starting_digest.as_deref()).map(Some)
    }

    /// The image of a job's last instance, unless the template asks for another one.
    pub fn last_image(&self, job: &str, template: &Template) -> Option<&LastImage> {
        self.services.get(job)?.last_image.as_ref().filter(|image| image.key == template.image_key)
    }

    /// The named volumes and host paths of a definition.
    pub fn mounted_volumes<'a>(
        &'a self,
        spec: &'a ServiceSpec,
    ) -> impl Iterator<Item = (VolumeId, VolumeUse)> + 'a {
        spec.template.volumes.iter().map(|(source, usage)| (VolumeId::of_source(&self.name, source), *usage))
    }

    /// The id of a service's anonymous volumes.
    pub fn slot_volume(&self, service: &str) -> VolumeId {
        Self::slot_volume_of(&self.name, &self.role, service)
    }

    /// Like [`Self::slot_volume`], for a stack that need not exist.
    pub fn slot_volume_of(stack: &str, role: &Role, service: &str) -> VolumeId {
        let team = xxhash_rust::xxh3::xxh3_64(role.top_level().as_bytes());
        VolumeId::of_slot(stack, service, team as u32)
    }

    /// The volumes that a definition of a service may use. The image decides whether it has anonymous ones.
    pub fn volumes_of<'a>(
        &'a self,
        service: &str,
        spec: &'a ServiceSpec,
    ) -> impl Iterator<Item = VolumeId> + 'a {
        let anonymous = spec.template.may_keep_anonymous_volumes.then(|| self.slot_volume(service));
        self.mounted_volumes(spec).map(|(id, _)| id).chain(anonymous)
    }

    /// The definitions that the stack has, or would have after a rollout or a rollback.
    pub fn claiming_specs(&self) -> impl Iterator<Item = &Arc<ServiceSpec>> {
        self.services.iter().flat_map(move |(name, service)| {
            let planned = [Some(self.revision()), service.next, service.completed].into_iter().flatten();
            let in_use = service.revisions_in_use().collect::<BTreeSet<_>>().into_iter();
            planned
                .filter_map(move |revision| self.spec(name, revision))
                .chain(in_use.filter_map(move |revision| self.effective_spec(name, revision)))
        })
    }

    /// The ports on every agent of the [`claiming_specs`](Self::claiming_specs).
    pub fn claimed_ports(&self) -> BTreeSet<u16> {
        self.claiming_specs().flat_map(|spec| spec.published.keys().copied()).collect()
    }

    /// Returns true if the service's instances are being stopped for good.
    pub fn is_removing_service(&self, service: &str) -> bool {
        self.is_removing || self.spec(service, self.revision()).is_none()
    }

    /// Returns true if the stack has only jobs without a schedule, and all of them have ended.
    pub fn has_ended(&self) -> bool {
        self.services.iter().all(|(name, service)| {
            let is_one_off =
                self.current_spec(name).is_some_and(|spec| spec.job.is_some() && spec.schedule().is_none());
            // The start of a rollout and that of its run are two steps.
            let rollout = &service.rollout;
            let awaits_run = rollout.phase.is_active()
                && service.runs.last().is_none_or(|run| run.number < rollout.first_run);
            is_one_off
                && service.next.is_none()
                && !awaits_run
                && service.instances.values().all(|instance| instance.is_given_up())
                && service.active_runs().next().is_none()
        })
    }

    /// Returns true if the stack is only the history of a `mesarch run --detach`.
    pub fn is_ended_run(&self) -> bool {
        self.is_detached_run && self.has_ended()
    }

    /// The result of the recent change with this idempotency key.
    pub fn receipt(&self, key: &str) -> Option<Receipt> {
        self.receipts
            .iter()
            .map(|entry| &**entry)
            .find(|(known, _)| known == key)
            .map(|(_, receipt)| *receipt)
    }

    /// Number of the next event.
    pub fn next_event(&self) -> u64 {
        self.events.last().map_or(0, |event| event.number + 1)
    }

    /// The id of the task with this position among the launches of the next step. No id is used twice.
    pub fn task_id(&self, service: &str, slot: SlotId, fingerprint: Fingerprint, position: u8) -> TaskId {
        let prefix = self.task_id_prefix(service, slot);
        format!("{prefix}{:x}{position:02x}-{:08x}", self.version.0, fingerprint.0).into()
    }

    pub(crate) fn task_id_prefix(&self, service: &str, slot: SlotId) -> String {
        format!("{}_{service}.{}.", self.name, slot.shown_number())
    }

    /// Returns the service, the shown number of the slot and the fingerprint in the id of a task.
    pub fn parse_task_id<'a>(&self, id: &'a TaskId) -> Option<(&'a str, u32, Fingerprint)> {
        let (service, slot, suffix) =
            split_instance_id(id.as_str().strip_prefix(&*self.name)?.strip_prefix('_')?)?;
        let (_, digits) = suffix.split_once('-')?;
        let fingerprint = u32::from_str_radix(digits, 16).ok()?;
        Some((service, slot, Fingerprint(fingerprint)))
    }

    /// The name of a task's service, and its record.
    pub fn instance<'a>(&self, id: &'a TaskId) -> Option<(&'a str, &Arc<Instance>)> {
        let (service, ..) = self.parse_task_id(id)?;
        Some((service, self.services.get(service)?.instances.get(id)?))
    }
}

impl State {
    /// The stack with this name.
    pub fn stack(&self, name: &str) -> Option<&Arc<Stack>> {
        self.stacks.get(name)
    }

    /// All stacks, by name.
    pub fn stacks(&self) -> impl Iterator<Item = &Arc<Stack>> {
        self.stacks.values()
    }

    /// Number of stacks.
    pub fn stack_count(&self) -> usize {
        self.stacks.len()
    }

    /// The stack to which a framework belongs.
    pub fn stack_of(&self, framework: &FrameworkId) -> Option<&Arc<Stack>> {
        if self.stacks.is_empty() {
            return None;
        }
        self.stack(&self.framework(framework).filter(|framework| framework.is_built_in())?.spec.name)
    }

    /// A stack's framework that runs tasks, but has no stack. Agents report it if it is newer than a restored
    /// backup.
    pub fn orphaned_stack(&self, name: &str) -> Option<&Framework> {
        let principal = format!("{PRINCIPAL_PREFIX}{name}");
        self.frameworks().find(|known| {
            !known.is_built_in()
                && known.spec.principal.as_deref() == Some(&principal)
                && known.tasks.len() + known.unreachable.len() > 0
        })
    }

    /// The running tasks of a stack that have no record: they are newer than a restored backup, or their
    /// service was removed while their agent was unreachable.
    pub fn unknown_instances<'a>(&'a self, stack: &'a Stack) -> impl Iterator<Item = &'a Task> {
        let tasks = self.tasks_of(&stack.framework);
        tasks.filter(|task| !task.state.is_terminal() && stack.instance(&task.spec.id).is_none())
    }

    /// The tasks without a record whose agents have become unreachable after a restore. They may still run.
    pub fn unreachable_unknown_instances(&self, stack: &Stack) -> Vec<&Task> {
        if self.meta.restored_at.is_none() {
            return Vec::new();
        }

        let ids = self.framework(&stack.framework).into_iter().flat_map(|known| known.unreachable.keys());
        let unknown = ids.filter(|id| stack.instance(id).is_none());
        unknown.filter_map(|id| self.unreachable_task(&(stack.framework.clone(), id.clone()))).collect()
    }

    /// The sum of the [vacant resources](Self::vacant_resources) of all regular slots on an agent.
    pub fn regular_vacancies_on(&self, agent: &AgentId) -> Resources {
        let keys = self.agent(agent).into_iter().flat_map(|agent| &agent.vacancies);
        let vacancies = keys.filter_map(|key| self.vacancies.get(key));
        let regular = vacancies.filter(|vacancy| !vacancy.holder.1.is_preemptible());
        Resources::sum(regular.map(|vacancy| &vacancy.resources))
    }

    /// The resources that a slot holds on an agent, and that none of its tasks uses.
    pub fn vacant_resources(
        &self,
        stack: &Stack,
        service: &str,
        slot: SlotId,
        agent: &Agent,
    ) -> Option<&Resources> {
        if agent.vacancies.is_empty() {
            return None;
        }
        let vacancy = self.vacancies.get(&(stack.name.clone(), service.to_owned(), slot))?;
        (vacancy.agent == agent.id).then_some(&vacancy.resources)
    }

    /// Returns a fixed port of `template` that a slot cannot have on an agent, because the agent listens on
    /// it or the instance of another slot has it. `stack` replaces its older form in the state. With
    /// `counts_places`, the slots that are between two instances keep their ports too.
    pub fn taken_port(
        &self,
        stack: &Stack,
        (service, slot): (&str, SlotId),
        template: &Template,
        agent: &Agent,
        counts_places: bool,
    ) -> Option<u16> {
        let wanted: BTreeSet<_> = template.ports.iter().filter_map(Port::fixed).collect();
        if wanted.is_empty() {
            return None;
        }
        let mut taken = vec![(agent.spec.port, false), (agent.spec.forwarder_port, false)];
        let mut add = |spec: Option<&Arc<ServiceSpec>>| {
            taken.extend(spec.into_iter().flat_map(|spec| &spec.template.ports).filter_map(Port::fixed));
        };
        for (framework, task) in &agent.tasks {
            let is_own = *framework == stack.framework;
            let owner = if is_own { Some(stack) } else { self.stack_of(framework).map(|other| &**other) };
            if let Some(owner) = owner
                && let Some((name, instance)) = owner.instance(task)
                && !(is_own && name == service && instance.slot == slot)
            {
                add(owner.effective_spec(name, instance.revision));
            }
        }
        if counts_places {
            for (owner, name, id) in &agent.vacancies {
                if let Some(owner) = self.stack(owner)
                    && let Some(revision) =
                        owner.services.get(name).and_then(|record| record.slots.get(id)?.revision)
                {
                    add(owner.effective_spec(name, revision));
                }
            }
        }
        taken.into_iter().find(|port| wanted.contains(port)).map(|(number, _)| number)
    }

    /// The host name of an agent, or its id if the agent was removed.
    pub fn host_of<'a>(&'a self, agent: &'a AgentId) -> &'a str {
        self.remembered_agent(agent).map_or(agent.as_str(), |agent| &agent.spec.hostname)
    }
}
