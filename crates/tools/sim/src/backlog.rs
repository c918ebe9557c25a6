//! The decisions of a framework with [`Work`]. `scheduler.rs` subscribes and acknowledges for it.

use std::{collections::BTreeSet, sync::Arc};

use mesarch_state::{
    Command,
    command::{
        AcceptOffers, DeclineOffers, FrameworkRoles, FrameworkSpec, Launch, Operation, Refuse, ValidatedTask,
    },
};
use mesarch_types::{
    Conversion, FrameworkCapability, FrameworkId, Millis, OfferId, Resources, Role, Scalar, TaskId,
    TaskState, UpdateUuid, Value,
};

use crate::{
    convert,
    event::{Call, Event, News},
    scenario::{OfferAnswer, Work},
    scheduler,
    world::World,
};

/// The default filter of Mesos.
const REFUSE: Refuse = Refuse { duration: Millis::from_secs(5) };

/// The progress of a framework, as far as its scheduler knows.
pub(crate) struct Backlog {
    pub(crate) work: Work,
    active: BTreeSet<TaskId>,
    launched: u64,
    finished: usize,
    is_suppressed: bool,
}

impl Backlog {
    pub(crate) fn new(work: Work) -> Self {
        Self { work, active: BTreeSet::new(), launched: 0, finished: 0, is_suppressed: false }
    }

    pub(crate) fn spec(&self) -> FrameworkSpec {
        use FrameworkCapability::{GpuResources, MultiRole, PartitionAware};

        let mut spec = scheduler::spec(self.work.role, true, true);
        spec.name = self.work.name.into();
        if self.work.gpus > 0 {
            spec.capabilities = [GpuResources, MultiRole, PartitionAware].into_iter().collect();
        }
        if self.work.declares_size {
            let rules = Arc::make_mut(&mut spec.rules);
            rules.min_allocatable.insert(Role::from(self.work.role), vec![self.work.size()]);
        }
        spec
    }

    pub(crate) fn wants_offers(&self) -> bool {
        self.active.len() + self.finished < self.work.tasks as usize
    }

    /// Creates as many of the missing tasks as fit, and takes their resources out of `room`.
    fn launch(&mut self, room: &mut Resources) -> Vec<Launch> {
        let executor = self.work.executor();
        *room = room.saturating_sub(&self.work.executor_resources());

        let mut launches = Vec::new();
        while self.wants_offers() {
            let Some(used) = task_resources(&self.work, room) else { break };
            let id = TaskId::from(format!("{}-{}", self.work.name, self.launched));
            let spec = convert::task_spec(&id, &used, self.work.role, executor.clone(), self.launched);
            let Some(rest) = room.checked_sub(&spec.resources.without_allocation()) else { break };

            *room = rest;
            self.launched += 1;
            self.active.insert(id);
            launches.push(Launch { agent: None, group: None, task: ValidatedTask::Valid(spec) });
        }
        launches
    }
}

/// Chooses the resources of a task, with reserved CPUs first. Returns `None` if a port is missing.
fn task_resources(work: &Work, room: &Resources) -> Option<String> {
    let cpus = Scalar::from_units(work.cpus.into());
    let reserved = room.reserved_to(&Role::from(work.role)).size_of("cpus").min(cpus);
    let mut parts =
        vec![format!("cpus:{};mem:{};gpus:{}", cpus.saturating_sub(reserved), work.mem, work.gpus)];
    if !reserved.is_zero() {
        parts.push(format!("cpus({},op):{reserved}", work.role));
    }

    if work.has_port {
        let ports = room.iter().find(|resource| &*resource.name == "ports")?;
        let Value::Ranges(ranges) = &ports.value else { return None };
        let port = ranges.iter().next_back()?.end;
        parts.push(format!("ports:[{port}-{port}]"));
    }
    Some(parts.join(";"))
}

pub(crate) fn reserve_cpu(role: &str) -> Conversion {
    Conversion::Reserve(convert::resources(&format!("cpus({role},op):1")))
}

impl World {
    /// Forgets the launches that were lost with a leader. Each such loss is followed by a subscription.
    pub(crate) fn reconcile_backlog(&mut self, number: usize) {
        let scheduler = &mut self.schedulers[number];
        let (Some(framework), Some(backlog)) = (&scheduler.id, &mut scheduler.backlog) else { return };
        self.works.insert(framework.clone(), backlog.work);
        backlog.active.retain(|task| self.master.state.task(framework, task).is_some());

        // The last SUPPRESS or REVIVE may be lost too.
        self.send_demand(number);
    }

    /// Handles an event of the stream, if the scheduler has a backlog.
    pub(crate) fn follow_backlog(&mut self, number: usize, news: &News) {
        let Some(backlog) = &mut self.schedulers[number].backlog else { return };
        match news {
            News::Offer(offer) => {
                // A late REVIVE may have ended the suppression.
                backlog.is_suppressed = false;
                self.use_offer(number, offer);
            }
            News::Update { task, state, .. } | News::Status { task, state } if state.is_terminal() => {
                let was_active = backlog.active.remove(task);
                backlog.finished += usize::from(was_active && *state == TaskState::Finished);
            }
            _ => return,
        }

        let backlog = self.schedulers[number].backlog.as_ref();
        if backlog.is_some_and(|backlog| backlog.is_suppressed == backlog.wants_offers()) {
            self.send_demand(number);
        }
    }

    /// Sends REVIVE if tasks are missing, and otherwise SUPPRESS.
    fn send_demand(&mut self, number: usize) {
        let scheduler = &mut self.schedulers[number];
        let (Some(framework), Some(backlog)) = (&scheduler.id, &mut scheduler.backlog) else { return };
        backlog.is_suppressed = !backlog.wants_offers();

        let roles = all_roles(framework);
        let command = if backlog.is_suppressed { Command::Suppress(roles) } else { Command::Revive(roles) };
        self.submit_call(command);
    }

    fn use_offer(&mut self, number: usize, id: &OfferId) {
        let Some(backlog) = &mut self.schedulers[number].backlog else { return };
        let Some(offer) = self.master.state.offer(id) else { return };
        let Work { role, answer, .. } = backlog.work;
        let framework = offer.framework.clone();
        let offers = vec![id.clone()];
        let mut room = offer.resources.without_allocation();

        let launches = match answer {
            OfferAnswer::Keep => return,
            OfferAnswer::DeclineAndRevive => {
                self.call_after(number, 1, Command::Revive(all_roles(&framework)));
                Vec::new()
            }
            OfferAnswer::Launch | OfferAnswer::LaunchAfter(_) | OfferAnswer::LaunchAndReserve => {
                backlog.launch(&mut room)
            }
        };
        if launches.is_empty() {
            return self.submit_call(Command::DeclineOffers(DeclineOffers {
                framework,
                offers,
                refuse: REFUSE,
            }));
        }

        let mut operations = Vec::new();
        if answer == OfferAnswer::LaunchAndReserve && room.contains(&convert::resources("cpus:1")) {
            operations.push(Operation {
                before: 0,
                id: None,
                uuid: UpdateUuid(u128::from(self.fresh()).to_le_bytes()),
                info: Default::default(),
                validated: Ok(reserve_cpu(role)),
            });
        }

        let accept =
            Command::AcceptOffers(AcceptOffers { framework, offers, launches, operations, refuse: REFUSE });
        match answer {
            OfferAnswer::LaunchAfter(seconds) => self.call_after(number, seconds, accept),
            _ => self.submit_call(accept),
        }
    }

    fn call_after(&mut self, scheduler: usize, seconds: u64, command: Command) {
        let at = self.now.saturating_add(Millis::from_secs(seconds));
        self.at(at, Event::Call { scheduler, call: Call::Command(command) });
    }
}

fn all_roles(framework: &FrameworkId) -> FrameworkRoles {
    FrameworkRoles { framework: framework.clone(), roles: BTreeSet::new() }
}
