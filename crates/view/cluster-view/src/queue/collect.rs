//! Finds the work that waits, and the cause of each wait.

use std::collections::{BTreeSet, HashMap, HashSet};

use mesarch_allocator::smallest_offer;
use mesarch_proto::cluster::{
    QueueEntry,
    queue_entry::{Cause, Type},
};
use mesarch_state::{
    State,
    model::{
        Framework,
        stack::{Run, Stack, WaitReason},
    },
};
use mesarch_types::{
    AgentId, Demand, FrameworkId, Millis, Quantities, Role, Wait, WallMillis, is_allocatable,
};

use super::RankedEntry;
use crate::{
    AllocationHealth,
    format::shortened,
    headroom::Headroom,
    held_room::HeldRoom,
    messages::{quantities, seconds},
    stacks::runs,
};

/// Work that more agents can take competes everywhere: a demand names only some agents of a large cluster.
const COMPARED_AGENTS_MAX: usize = 100;

/// A run, a service, or a framework in one role.
struct WaitingWork<'a> {
    framework: &'a Framework,
    role: &'a Role,
    kind: Type,
    name: String,
    since: WallMillis,
    tasks: Option<u32>,
    /// True if the tasks start only together.
    is_gang: bool,
    /// True if the slots own their quota.
    is_owed: bool,
    size: Quantities,
    /// The part of `size` that a growing slot is charged already.
    granted: Quantities,
    /// The agents that the stack's demand names for this work.
    agents: Option<&'a BTreeSet<AgentId>>,
    /// The most severe reason of a stack's slots.
    reason: Option<WaitReason>,
    /// The service or job, if one of its slots has found free room and waits for the offer.
    awaiting_offer: Option<&'a str>,
    /// The leader's record of a long wait or a hold.
    record: Option<&'a Wait>,
}

/// Returns the entries in any order.
pub(super) fn entries(
    state: &State,
    allocation: &AllocationHealth,
    headroom: &Headroom,
    held_room: &HeldRoom,
) -> Vec<RankedEntry> {
    let mut fitting_sizes = HashMap::new();
    let mut entries = Vec::new();
    for work in waiting_work(state, allocation) {
        let fits_an_agent = *fitting_sizes.entry(work.size.clone()).or_insert_with(|| {
            state.agents().any(|agent| is_allocatable(&agent.spec.total, std::slice::from_ref(&work.size)))
        });
        let (cause, reason) = match obstacle(state, &work, fits_an_agent) {
            Some(obstacle) => (Cause::Blocked, obstacle),
            None => shortage(state, &work, headroom, held_room),
        };

        let id = work.framework.id.as_str();
        let reported = allocation.waits_of(id).find(|wait| wait.role == work.role.as_str());
        let rank = if cause == Cause::Blocked { None } else { reported.map(|wait| wait.rank) };
        let entry = QueueEntry {
            r#type: work.kind.into(),
            name: work.name,
            framework_id: id.to_owned(),
            role: work.role.to_string(),
            since: seconds(work.since),
            tasks: work.tasks,
            resources: quantities(&work.size),
            cause: cause.into(),
            reason,
            ..QueueEntry::default()
        };
        let agents = work.agents.filter(|agents| agents.len() <= COMPARED_AGENTS_MAX).cloned();
        entries.push(RankedEntry { rank, role: work.role.clone(), agents, entry });
    }
    entries
}

fn waiting_work<'a>(state: &'a State, allocation: &AllocationHealth) -> Vec<WaitingWork<'a>> {
    let mut found = Vec::new();
    // A job that waits for other jobs asks for no resources yet.
    for stack in state.stacks().filter(|stack| stack.awaited.is_empty()) {
        for (name, service) in stack.services.iter().filter(|(name, _)| !stack.is_removing_service(name)) {
            found.extend(of_slots(state, stack, name, None));
            found.extend(service.active_runs().filter_map(|run| of_slots(state, stack, name, Some(run))));
        }
    }

    let declining: HashSet<FrameworkId> = state.filters().map(|filter| filter.framework).collect();
    for framework in state.frameworks().filter(|framework| !framework.is_built_in()) {
        // A framework that leaves resources unused has no work for them. Its hold still delays others.
        let is_idle = declining.contains(&framework.id) || !framework.offers.is_empty();
        let roles = framework.spec.roles.iter().filter(|role| framework.wants(role));
        let waits = roles.filter_map(|role| of_framework(state, allocation, framework, role));
        found.extend(waits.filter(|work| !is_idle || work.has_hold()));
    }
    found
}

/// Returns the wait of a run, or without `run` that of a service.
fn of_slots<'a>(
    state: &'a State,
    stack: &'a Stack,
    name: &'a str,
    run: Option<&Run>,
) -> Option<WaitingWork<'a>> {
    let service = stack.services.get(name)?;
    let number = run.map_or(0, |run| run.number);
    let slots = service.slots.iter().filter(|(id, _)| id.run == number);
    let mut waits: Vec<(WaitReason, Millis)> = slots.filter_map(|(_, slot)| slot.wait).collect();
    // A run that has launched nothing is in the queue for any reason, other work only for lack of a place.
    if !run.is_some_and(Run::is_queued) {
        waits.retain(|(reason, _)| *reason == WaitReason::Offer || reason.is_unplaceable());
    }

    let framework = state.framework(&stack.framework)?;
    let declared = framework.demands().find(|demand| demand.service == name && demand.slot.run == number);
    let records = framework.waits_of(name).filter(|_| declared.is_some());
    let record = records.min_by_key(|wait| (wait.hold.is_none(), wait.since));
    let since = match run {
        Some(run) if run.is_queued() => run.start_time,
        _ => {
            // The time of a slot restarts with each new reason.
            let of_slots = waits.iter().map(|(_, since)| *since).min()?;
            state.wall_time(record.map_or(of_slots, |wait| wait.since.min(of_slots)))
        }
    };

    let (kind, spec, tasks) = match run {
        Some(run) => (Type::Job, stack.spec(name, run.revision)?, runs::counts(service, run).queued),
        None => (Type::Service, stack.current_spec(name)?, waits.len() as u32),
    };
    Some(WaitingWork {
        framework,
        role: &stack.role,
        kind,
        name: if stack.is_detached_run { stack.name.to_string() } else { format!("{}/{name}", stack.name) },
        since,
        tasks: Some(tasks),
        is_gang: run.is_some_and(|run| run.tasks.is_gang),
        is_owed: declared.is_some_and(|declared| declared.demand.kind.is_owed()),
        size: spec.template.resources.clone(),
        granted: declared.map(|declared| declared.demand.granted.clone()).unwrap_or_default(),
        agents: declared.and_then(|declared| declared.demand.agents.as_ref()),
        reason: waits.iter().map(|(reason, _)| *reason).max_by_key(|reason| reason.severity()),
        awaiting_offer: waits.iter().any(|(reason, _)| *reason == WaitReason::Offer).then_some(name),
        record,
    })
}

fn of_framework<'a>(
    state: &State,
    allocation: &AllocationHealth,
    framework: &'a Framework,
    role: &'a Role,
) -> Option<WaitingWork<'a>> {
    // Until a new leader reports, the records of its predecessor apply.
    let record = framework.waits.iter().find(|wait| wait.role == *role);
    let since = if allocation.order.is_some() {
        Millis(allocation.waits_of(framework.id.as_str()).find(|wait| wait.role == role.as_str())?.since_ms)
    } else {
        record?.since
    };

    let spec = &framework.spec;
    let size = spec.rules.min_allocatable.get(role).and_then(|sizes| smallest_offer(sizes));
    Some(WaitingWork {
        framework,
        role,
        kind: Type::Framework,
        name: shortened(if spec.name.trim().is_empty() { framework.id.as_str() } else { &spec.name }),
        since: state.wall_time(since),
        tasks: None,
        is_gang: false,
        is_owed: false,
        size: size.cloned().unwrap_or_default(),
        granted: Quantities::default(),
        agents: None,
        reason: None,
        awaiting_offer: None,
        record,
    })
}

impl WaitingWork<'_> {
    fn has_hold(&self) -> bool {
        self.record.is_some_and(|wait| wait.hold.is_some())
    }

    fn size_of_next_start(&self) -> Quantities {
        let tasks = if self.is_gang { self.tasks.unwrap_or(1) } else { 1 };
        Demand { tasks, ..Demand::one_task(self.size.clone()) }.total()
    }

    /// Returns true if the quota limit has no room for one task beside `consumed`. A task of an unknown size
    /// needs some CPUs and memory.
    fn exceeds_limit(&self, state: &State, consumed: &Quantities) -> bool {
        if self.role.is_preemptible() {
            return false;
        }

        let Some(quota) = state.quota(&Role::from(self.role.top_level())) else { return false };
        quota.limits().iter().any(|(name, limit)| {
            let left = limit.saturating_sub(consumed.get(name));
            self.size.get(name) > left || (left.is_zero() && matches!(&**name, "cpus" | "mem"))
        })
    }
}

/// Says why the work would not start even if other tasks ended.
fn obstacle(state: &State, work: &WaitingWork<'_>, fits_an_agent: bool) -> Option<String> {
    use WaitReason::{LimitPerAgent, Ports, Quota, Resources};

    if let Some(pause) = state.stack_of(&work.framework.id).and_then(|stack| stack.pause) {
        return Some(format!("the stack is {pause}"));
    }
    if let Some(reason) = work.reason
        && !reason.is_routine()
        && !matches!(reason, Resources | Ports | Quota | LimitPerAgent)
    {
        return Some(reason.to_string());
    }

    // A stack declares a demand only if an agent that matches its placement is large enough. A gang has a
    // reason of its own for that.
    let lacks_demand =
        !work.is_gang && work.reason == Some(Resources) && work.framework.demands().next().is_none();
    if !fits_an_agent || lacks_demand {
        return Some("no matching agent is large enough".to_owned());
    }
    if !work.is_owed && work.exceeds_limit(state, &Quantities::default()) {
        return Some("one task exceeds the quota limit of the role".to_owned());
    }
    None
}

/// Says what the work lacks at present.
fn shortage(
    state: &State,
    work: &WaitingWork<'_>,
    headroom: &Headroom,
    held_room: &HeldRoom,
) -> (Cause, String) {
    if work.has_hold() {
        return (Cause::Hold, "room is held for it until enough tasks have ended".to_owned());
    }

    let consumed = state.consumed(work.role.top_level()).map(|all| all.saturating_sub(&work.granted));
    let is_at_limit = !work.is_owed && consumed.is_some_and(|consumed| work.exceeds_limit(state, &consumed));
    if is_at_limit || work.reason == Some(WaitReason::Quota) {
        return (Cause::Quota, WaitReason::Quota.to_string());
    }

    let guarantees = headroom.shortage(work.role, &work.size_of_next_start());
    let hold = work.awaiting_offer.and_then(|service| held_room.delay(work.framework, service));
    let reason = match (work.reason.unwrap_or(WaitReason::Offer), guarantees.or(hold)) {
        (WaitReason::Offer | WaitReason::Resources, Some(text)) => text,
        (WaitReason::Resources, None) if work.is_gang => {
            "the gang starts when all its tasks have room".to_owned()
        }
        (reason, _) => reason.to_string(),
    };
    (Cause::Room, reason)
}
