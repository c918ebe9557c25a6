//! The facts about one moment that all promises read.

use std::{collections::BTreeMap, fmt};

use mesarch_state::{
    State,
    model::{
        Agent, Task,
        stack::{Location, Pause, Service, ServiceSpec, Slot, Stack, StopReason, WaitReason},
    },
};
use mesarch_types::{
    AgentId, DemandKind, FrameworkId, HoldPrecedence, Millis, Resources, Role, Scalar, TaskId, data::VolumeId,
};

use super::room::{Size, has_port};
use crate::{convert::SlotName, host::Host, scenario::Work, stacks::has_services, world::World};

pub(super) struct Snapshot<'a> {
    pub(super) world: &'a World,
    pub(super) state: &'a State,
    /// The registered agents.
    pub(super) agents: Vec<AgentFacts<'a>>,
    /// The slots of all services.
    pub(super) slots: Vec<SlotFacts<'a>>,
    pub(super) holds: Vec<Hold<'a>>,
}

pub(super) struct AgentFacts<'a> {
    pub(super) record: &'a Agent,
    pub(super) host: &'a Host,
    /// True if the agent is connected, is not slow, and the masters know that.
    pub(super) works: bool,
    /// True if it works, accepts launches, and no operator keeps tasks away.
    pub(super) is_open: bool,
    pub(super) occupants: Vec<Occupant<'a>>,
    /// The room that no regular occupant has.
    pub(super) free: Size,
    /// The part of that room that is offered to regular work.
    pub(super) offered: Size,
    /// The reserved CPUs, by role.
    reserved: Vec<(Role, i64)>,
}

/// A task, an executor, or the part of a slot's place that no task uses.
pub(super) struct Occupant<'a> {
    pub(super) role: &'a Role,
    pub(super) size: Size,
    resources: &'a Resources,
    pub(super) task: Option<&'a Task>,
    /// The slot of a service.
    pub(super) slot: Option<SlotName<'a>>,
    /// The time since the launch.
    pub(super) age: Millis,
    /// The longest time for which it runs; `None` if it outlasts the simulation.
    pub(super) run_time: Option<Millis>,
    time_limit: Option<Millis>,
}

pub(super) struct SlotFacts<'a> {
    pub(super) name: SlotName<'a>,
    pub(super) stack: &'a Stack,
    pub(super) service: &'a Service,
    pub(super) record: &'a Slot,
    /// The definition in force.
    pub(super) spec: &'a ServiceSpec,
    /// The larger one of the definitions that the next instance may have.
    pub(super) size: Size,
    port: Option<u16>,
    /// The locations of its data.
    pub(super) locations: Vec<&'a Location>,
    /// True if some of its data has no location yet. That data may have to follow the data of another
    /// service.
    pub(super) has_new_data: bool,
    /// True if the slot has had an instance that was at least as large.
    pub(super) is_owed: bool,
    /// The CPUs of its newest instance.
    granted_cpus: i64,
    /// The live tasks on registered agents.
    pub(super) tasks: Vec<&'a Task>,
}

#[derive(Clone)]
pub(super) struct Hold<'a> {
    pub(super) framework: &'a FrameworkId,
    pub(super) role: &'a Role,
    pub(super) precedence: HoldPrecedence,
    pub(super) is_for_service: bool,
    /// The agent of each task, and the size of one.
    pub(super) places: &'a [AgentId],
    pub(super) size: Size,
    /// The starts of the wait and of the hold, in cluster time.
    pub(super) waits_since: Millis,
    pub(super) since: Millis,
}

/// The longest run time of the tasks of erratic schedulers, and of the scheduled job.
const OTHER_RUN_TIME: Millis = Millis::from_secs(120);
/// Run time from which a task outlasts the simulation, in seconds.
const ENDLESS_SECONDS: u64 = 1000;

impl<'a> Snapshot<'a> {
    pub(super) fn take(world: &'a World) -> Self {
        let state = &world.master.state;
        let mut agents: Vec<_> = world.hosts.iter().filter_map(|host| AgentFacts::of(world, host)).collect();
        let mut slots = Vec::new();

        for stack in state.stacks() {
            for (service_name, service) in &stack.services {
                for (id, slot) in &service.slots {
                    let name =
                        SlotName { stack: &stack.name, service: service_name, number: id.shown_number() };
                    add_vacancy(&mut agents, stack, name, slot);
                    if has_services(stack) {
                        slots.extend(SlotFacts::of(world, &agents, stack, name, slot));
                    }
                }
            }
        }

        Self { world, state, agents, slots, holds: holds(state) }
    }

    pub(super) fn agent(&self, id: &AgentId) -> Option<&AgentFacts<'a>> {
        self.agents.iter().find(|agent| agent.record.id == *id)
    }

    /// The slots of each service.
    pub(super) fn services(&self) -> impl Iterator<Item = &[SlotFacts<'a>]> {
        self.slots.chunk_by(|left, right| std::ptr::eq(left.service, right.service))
    }

    pub(super) fn open_agents(&self) -> impl Iterator<Item = &AgentFacts<'a>> {
        self.agents.iter().filter(|agent| agent.is_open)
    }

    /// Returns true if no agent that the masters remember is away.
    pub(super) fn all_agents_work(&self) -> bool {
        let working = self.agents.iter().filter(|agent| agent.works).count();
        working == self.state.counts().agents && self.state.unreachable_agents().next().is_none()
    }

    /// The holds of all frameworks but one.
    pub(super) fn holds_of_others(&self, own: &FrameworkId) -> Vec<&Hold<'a>> {
        self.holds.iter().filter(|hold| hold.framework != own).collect()
    }

    /// The priority of a team; 0 if the policy ignores priorities.
    pub(super) fn priority(&self, team: &str) -> i32 {
        let mut priorities = self.state.role_priorities().filter(|_| self.state.policy() == "priority");
        priorities.find(|(role, _)| role.as_str() == team).map_or(0, |(_, priority)| priority.get())
    }

    // Room for slots.

    /// The open agents that the data of a slot, or its being global, allows.
    pub(super) fn candidates(&self, slot: &SlotFacts<'a>) -> impl Iterator<Item = &AgentFacts<'a>> {
        self.open_agents().filter(|agent| {
            let id = &agent.record.id;
            let has_data = slot.locations.iter().all(|location| match location {
                Location::Planned(own) | Location::Local(own) => own == id,
                Location::Shared(_) => true,
                Location::Restored(_) => false,
            });
            let total = agent.record.total();
            let mut cpus = total.iter().filter(|resource| &*resource.name == "cpus");
            let has_cpus = cpus.any(|cpus| cpus.is_allocatable_to(&slot.stack.role));
            has_data && has_cpus && slot.record.agent.as_ref().is_none_or(|own| own == id)
        })
    }

    /// Returns true if the next instance of a slot fits on some agent beside these holds.
    pub(super) fn has_room(&self, slot: &SlotFacts<'a>, holds: &[&Hold<'a>]) -> bool {
        self.candidates(slot).any(|agent| slot.fits(agent, agent.held(holds)))
    }

    // Quotas, which name only CPUs.

    fn occupants_of(&self, team: &str) -> impl Iterator<Item = (&AgentFacts<'a>, &Occupant<'a>)> {
        let all = self
            .agents
            .iter()
            .flat_map(|agent| agent.occupants.iter().map(move |occupant| (agent, occupant)));
        all.filter(move |(_, occupant)| !occupant.role.is_preemptible() && occupant.role.top_level() == team)
    }

    pub(super) fn reserved_cpus(&self, team: &str, counts: impl Fn(&AgentFacts<'a>) -> bool) -> i64 {
        let reserved = self.agents.iter().filter(|agent| counts(agent)).flat_map(|agent| &agent.reserved);
        reserved.filter(|(role, _)| role.top_level() == team).map(|(_, cpus)| cpus).sum()
    }

    /// The least that a team is charged under any rules: its use on working agents, with each slot once.
    pub(super) fn least_use(&self, team: &str) -> i64 {
        let mut cpus = self.reserved_cpus(team, |agent| agent.works);
        let mut slots = BTreeMap::new();
        for (agent, occupant) in self.occupants_of(team).filter(|(agent, _)| agent.works) {
            match occupant.slot {
                // A guarantee must also have room for the successor.
                Some(_) if agent.record.administration.drain.is_some() => {}
                // An update may reuse the quota of a removed slot while its instance stops.
                Some(slot) if self.slots.iter().all(|known| known.name != slot) => {}
                Some(_) if self.has_outlived_its_slot(occupant) => cpus += occupant.size.cpus,
                Some(slot) => {
                    let least = slots.entry(slot).or_insert(occupant.size.cpus);
                    *least = occupant.size.cpus.min(*least);
                }
                None => cpus += occupant.size.cpus,
            }
        }
        cpus + slots.values().sum::<i64>()
    }

    /// Returns true for an instance whose slot was removed. A new slot may have the same name.
    fn has_outlived_its_slot(&self, occupant: &Occupant<'_>) -> bool {
        let instance =
            occupant.task.and_then(|task| self.state.stack_of(&task.framework)?.instance(&task.spec.id));
        let retirement = instance.and_then(|(_, instance)| instance.retirement);
        matches!(retirement, Some((StopReason::ScaledDown | StopReason::ServiceStopped, _)))
    }

    /// The CPUs of a team's owed slots that have nothing on an agent that the masters hear.
    pub(super) fn displaced_cpus(&self, team: &str) -> i64 {
        let owed = self.slots.iter().filter(|slot| slot.granted_cpus > 0 && slot.team() == team);
        let owed = owed.filter(|slot| !slot.stack.is_removing_service(slot.name.service));
        let is_displaced = |slot: &&SlotFacts<'a>| {
            let mut heard = self.agents.iter().filter(|agent| agent.record.silence.is_none());
            !heard.any(|agent| agent.occupants.iter().any(|occupant| occupant.slot == Some(slot.name)))
        };
        owed.filter(is_displaced).map(|slot| slot.granted_cpus.min(slot.size.cpus)).sum()
    }

    /// The most that a team is charged under any rules, without holds and offers.
    pub(super) fn greatest_use(&self, team: &str) -> i64 {
        self.occupied_cpus(team) + self.kept_cpus(team)
    }

    /// The CPUs of a team's occupants and reservations.
    pub(super) fn occupied_cpus(&self, team: &str) -> i64 {
        let occupied: i64 = self.occupants_of(team).map(|(_, occupant)| occupant.size.cpus).sum();
        occupied + self.reserved_cpus(team, |_| true)
    }

    /// The most that the services of a team own beyond what they have on agents that the masters hear.
    fn kept_cpus(&self, team: &str) -> i64 {
        let mut kept = 0;
        for slots in self.services().filter(|slots| slots[0].team() == team) {
            let granted: i64 = slots.iter().map(|slot| slot.record.granted().get("cpus").0).sum();
            let spare = slots[0].service.rollout.peak_charge.get("cpus").0 - granted;

            let is_displaced = |slot: &&SlotFacts<'a>| {
                let agent = slot.record.place.as_ref().and_then(|place| self.agent(&place.agent));
                agent.is_none_or(|agent| agent.record.silence.is_some())
            };
            let displaced = slots.iter().filter(is_displaced).map(|slot| slot.record.granted().get("cpus").0);
            kept += spare.max(0) + displaced.sum::<i64>();
        }
        kept
    }

    pub(super) fn offered_cpus(&self) -> i64 {
        self.open_agents().map(|agent| agent.offered.cpus).sum()
    }

    pub(super) fn limit(&self, team: &str) -> Option<i64> {
        Some(self.state.quota(&Role::from(team))?.limits().get_exact("cpus")?.0)
    }

    /// Returns true if a team may surely add these CPUs beside the holds.
    pub(super) fn limit_allows(&self, team: &str, cpus: i64, holds: &[&Hold<'a>]) -> bool {
        let Some(limit) = self.limit(team) else { return true };
        let held: i64 =
            holds.iter().filter(|hold| hold.role.top_level() == team).map(|hold| hold.cpus()).sum();
        self.greatest_use(team) + held + cpus <= limit
    }

    /// Returns true if the unused guarantees of the other teams surely stay free beside these CPUs.
    pub(super) fn guarantees_allow(&self, team: &str, cpus: i64, holds: &[&Hold<'a>]) -> bool {
        self.has_headroom(self.unused_guarantees(|other| other != team), cpus, holds)
    }

    /// Returns true if the guarantees surely allow these CPUs for the next instance of a slot.
    pub(super) fn guarantees_allow_slot(&self, slot: &SlotFacts<'_>, cpus: i64, holds: &[&Hold<'a>]) -> bool {
        if slot.is_owed {
            self.guarantees_allow(slot.team(), cpus, holds)
        } else {
            self.guarantees_allow_task(slot.team(), cpus, holds)
        }
    }

    /// Like [`Self::guarantees_allow`] for new work, which must also leave its team's guarantee to the slots
    /// that own it.
    pub(super) fn guarantees_allow_task(&self, team: &str, cpus: i64, holds: &[&Hold<'a>]) -> bool {
        let is_leaving = |(agent, occupant): &(&AgentFacts<'a>, &Occupant<'a>)| {
            occupant.slot.is_some() && agent.record.administration.drain.is_some()
        };
        let leaving: i64 = self.occupants_of(team).filter(is_leaving).map(|(_, slot)| slot.size.cpus).sum();
        let owned = self.unused_guarantees(|other| other == team).min(self.kept_cpus(team) + leaving);
        self.has_headroom(self.unused_guarantees(|other| other != team) + owned, cpus, holds)
    }

    /// Returns true if a hold waits for work or offers that another team's guarantee replaces, although the
    /// ends of all tasks would leave enough beside the guarantees.
    pub(super) fn guarantee_takes_room_of(&self, hold: &Hold<'_>) -> bool {
        let ends = |occupant: &Occupant<'_>| occupant.remaining().is_some();
        let mut spare: i64 = self.open_agents().map(|agent| (agent.free + agent.occupied(ends)).cpus).sum();
        let mut is_in_the_way = false;

        for quota in self.state.quotas().filter(|quota| quota.role().as_str() != hold.role.top_level()) {
            let team = quota.role().as_str();
            let ending = || self.occupants_of(team).filter(|(agent, occupant)| agent.works && ends(occupant));
            let staying = self.least_use(team) - ending().map(|(_, task)| task.size.cpus).sum::<i64>();
            let lacking = (quota.guarantees().get("cpus").0 - staying).max(0);

            spare -= lacking;
            let mut offers = self.state.offers().filter(|offer| offer.role.top_level() == team);
            let has_room_of_hold = ending().any(|(agent, _)| hold.places.contains(&agent.record.id))
                || offers.any(|offer| hold.places.contains(&offer.agent));
            is_in_the_way |= lacking > 0 && has_room_of_hold;
        }
        is_in_the_way && spare >= hold.cpus()
    }

    pub(super) fn unused_guarantees(&self, counts: impl Fn(&str) -> bool) -> i64 {
        let mut unused = 0;
        for quota in self.state.quotas().filter(|quota| counts(quota.role().as_str())) {
            let guarantee = quota.guarantees().get("cpus").0;
            if guarantee > 0 {
                unused += (guarantee - self.least_use(quota.role().as_str())).max(0);
            }
        }
        unused
    }

    fn has_headroom(&self, unused: i64, cpus: i64, holds: &[&Hold<'a>]) -> bool {
        let free: i64 = self.open_agents().map(|agent| agent.free.cpus).sum();
        let held: i64 = holds.iter().map(|hold| hold.cpus()).sum();
        unused == 0 || unused + held + cpus <= free
    }
}

impl<'a> AgentFacts<'a> {
    fn of(world: &'a World, host: &'a Host) -> Option<Self> {
        let state = &world.master.state;
        let record = state.agent(host.id.as_ref()?)?;
        let works = world.connected_agent(host).is_some()
            && record.silence.is_none()
            && host.slowness.until <= world.now;
        let mut conditions = world.master.leader.iter().flat_map(|leader| leader.agent_conditions());
        // A place from a backup can have resources that the agent no longer has. A stack gives that place up
        // only when it is resumed, and has found another one.
        let is_closed = conditions.any(|(id, _)| *id == record.id)
            || record.ledger.is_overcommitted()
            || record.administration.deactivated
            || record.unavailability.is_some()
            || !state.is_whitelisted(record);

        let occupants = occupants(world, record);
        let regular = occupants.iter().filter(|occupant| !occupant.role.is_preemptible());
        let offers = record.offers.iter().filter_map(|offer| state.offer(offer));
        let regular_offers = offers.filter(|offer| !offer.role.is_preemptible());

        let total = record.total();
        let cpus = total.iter().filter(|resource| &*resource.name == "cpus");
        let reserved =
            cpus.filter_map(|cpus| Some((cpus.reserved_role()?.clone(), cpus.value.as_scalar()?.0)));

        Some(Self {
            record,
            host,
            works,
            is_open: works && !is_closed,
            free: Size::unreserved(&total) - regular.map(|occupant| occupant.size).sum(),
            offered: regular_offers.map(|offer| Size::unreserved(&offer.resources)).sum(),
            reserved: reserved.collect(),
            occupants,
        })
    }

    /// The room of the occupants that `counts` selects.
    pub(super) fn occupied(&self, counts: impl Fn(&Occupant<'a>) -> bool) -> Size {
        self.occupants.iter().filter(|occupant| counts(occupant)).map(|occupant| occupant.size).sum()
    }

    /// The whole claims of these holds on this agent.
    pub(super) fn held(&self, holds: &[&Hold<'_>]) -> Size {
        holds.iter().map(|hold| hold.claim_on(&self.record.id)).sum()
    }

    /// Returns true if the agent works, and this instance answers requests.
    pub(super) fn serves(&self, task: &TaskId) -> bool {
        self.works && self.host.processes.values().any(|process| process.serving_instance() == Some(task))
    }

    pub(super) fn tasks(&self) -> impl Iterator<Item = &'a Task> {
        self.occupants.iter().filter_map(|occupant| occupant.task)
    }
}

/// The longest run time of a framework's tasks; `None` if they outlast the simulation.
fn run_time(world: &World, framework: &FrameworkId) -> Option<Millis> {
    // A restore pauses or forgets a stack, which then enforces no time limit.
    let stack = world.master.state.stack_of(framework);
    let is_managed = stack.is_some_and(|stack| matches!(stack.pause, None | Some(Pause::User)));
    let reaches_limit =
        |work: &Work| work.timeout_seconds.is_some_and(|limit| limit < work.seconds.1.min(ENDLESS_SECONDS));

    match world.works.get(framework) {
        Some(work) if reaches_limit(work) && is_managed => {
            work.time_limit().map(|limit| limit.saturating_add(Millis::from_secs(work.stop_seconds)))
        }
        Some(work) if work.seconds.1 >= ENDLESS_SECONDS => None,
        Some(work) => Some(Millis::from_secs(work.seconds.1)),
        None if world.master.state.stack_of(framework).is_some_and(|stack| has_services(stack)) => None,
        None => Some(OTHER_RUN_TIME),
    }
}

fn occupants<'a>(world: &'a World, agent: &'a Agent) -> Vec<Occupant<'a>> {
    let state = &world.master.state;
    let occupant = |framework: &FrameworkId, role, resources, index| {
        let run_time = run_time(world, framework);
        let age = world.now.saturating_sub(world.master.entry_time(index));
        let time_limit = world.works.get(framework).and_then(Work::time_limit);
        Occupant {
            role,
            size: Size::unreserved(resources),
            resources,
            task: None,
            slot: None,
            age,
            run_time,
            time_limit,
        }
    };

    let mut occupants = Vec::new();
    for (framework, id) in &agent.tasks {
        let Some(task) = state.task(framework, id).filter(|task| !task.state.is_terminal()) else { continue };
        let is_of_service = state.stack_of(framework).is_some_and(|stack| has_services(stack));
        let slot = SlotName::of(id).filter(|_| is_of_service);
        occupants.push(Occupant {
            task: Some(task),
            slot,
            ..occupant(framework, &task.role, &task.spec.resources, task.launch.index)
        });
    }
    for executor in state.executors_on(&agent.id) {
        // An executor lasts as long as its framework has more tasks for it.
        let own = occupant(
            &executor.key.framework,
            &executor.role,
            &executor.spec.resources,
            executor.launch.index,
        );
        occupants.push(Occupant { run_time: None, ..own });
    }
    occupants
}

/// Adds the part of a slot's place that its tasks do not use.
fn add_vacancy<'a>(agents: &mut [AgentFacts<'a>], stack: &'a Stack, name: SlotName<'a>, slot: &'a Slot) {
    let Some(place) = &slot.place else { return };
    let Some(agent) = agents.iter_mut().find(|agent| agent.record.id == place.agent) else { return };

    // A task that a restored backup lacks does not use the place.
    let is_recorded = |id: &TaskId| SlotName::of(id) == Some(name) && stack.instance(id).is_some();
    let is_in_slot = |occupant: &Occupant<'a>| occupant.task.is_some_and(|task| is_recorded(&task.spec.id));
    let size = Size::unreserved(&place.resources) - agent.occupied(is_in_slot);
    let has_task = agent.occupants.iter().any(is_in_slot);
    if stack.role.is_preemptible() || (has_task && size == Size::default()) {
        return;
    }

    agent.free = agent.free - size;
    agent.occupants.push(Occupant {
        role: &stack.role,
        size,
        resources: &place.resources,
        task: None,
        slot: has_services(stack).then_some(name),
        age: Millis::ZERO,
        run_time: None,
        time_limit: None,
    });
}

impl Occupant<'_> {
    /// The time for which the masters expect regular work to go on; `None` for a service or a vacant place.
    pub(super) fn remaining(&self) -> Option<Millis> {
        let is_vacancy = self.task.is_none() && self.age == Millis::ZERO;
        if self.slot.is_some() || is_vacancy || self.role.is_preemptible() {
            return None;
        }

        Some(self.time_limit.map_or(self.age, |limit| self.age.min(Millis(limit.0.abs_diff(self.age.0)))))
    }
}

impl<'a> SlotFacts<'a> {
    fn of(
        world: &'a World,
        agents: &[AgentFacts<'a>],
        stack: &'a Stack,
        name: SlotName<'a>,
        record: &'a Slot,
    ) -> Option<Self> {
        let service = &stack.services[name.service];
        let spec = &**stack.spec(name.service, service.revision?)?;
        let for_repairs = record.revision.and_then(|revision| stack.spec(name.service, revision));
        let templates = [&spec.template, for_repairs.map_or(&spec.template, |spec| &spec.template)];

        let port = templates.iter().find_map(|template| template.ports.first()?.host);
        let [in_force, earlier] = templates.map(|template| Size::of(&template.resources));
        let size = Size { ports: if port.is_some() { 1000 } else { 0 }, ..in_force.max(earlier) };

        let sources = templates.iter().flat_map(|template| template.mounts.values());
        let mut volumes: Vec<_> =
            sources.map(|mount| VolumeId::of_source(name.stack, &mount.source)).collect();
        if spec.template.may_keep_anonymous_volumes {
            volumes.push(stack.slot_volume(name.service));
        }

        let occupants = agents.iter().flat_map(|agent| &agent.occupants);
        Some(Self {
            name,
            stack,
            service,
            record,
            spec,
            size,
            port,
            locations: volumes
                .iter()
                .filter_map(|id| Some(&world.master.state.volume(id)?.location))
                .collect(),
            has_new_data: volumes.iter().any(|id| world.master.state.volume(id).is_none()),
            granted_cpus: world.promises.launches.granted_cpus(name),
            is_owed: world.promises.launches.granted_cpus(name) >= size.cpus,
            tasks: occupants
                .filter(|occupant| occupant.slot == Some(name))
                .filter_map(|occupant| occupant.task)
                .collect(),
        })
    }

    pub(super) fn team(&self) -> &'a str {
        self.stack.role.top_level()
    }

    pub(super) fn wait(&self) -> Option<WaitReason> {
        self.record.wait.map(|(reason, _)| reason)
    }

    /// Returns true unless its user has paused or removed the stack or the service.
    pub(super) fn is_managed(&self) -> bool {
        self.stack.pause.is_none() && !self.stack.is_removing_service(self.name.service)
    }

    pub(super) fn has_data(&self) -> bool {
        !self.locations.is_empty()
            || self.spec.template.writes_data
            || self.spec.template.may_keep_anonymous_volumes
    }

    /// Returns true if the next instance may use the resources of this occupant.
    fn inherits(&self, occupant: &Occupant<'_>) -> bool {
        let stops_first = self.spec.update.stop_first || self.spec.template.writes_data;
        occupant.slot == Some(self.name) && (occupant.task.is_none() || stops_first)
    }

    /// Returns true if the amounts of the next instance fit on an agent beside `taken`.
    pub(super) fn has_amounts(&self, agent: &AgentFacts<'a>, taken: Size) -> bool {
        let room = agent.free - taken + agent.occupied(|occupant| self.inherits(occupant));
        room.contains(Size { ports: 0, ..self.size })
    }

    pub(super) fn needs_port_of(&self, occupant: &Occupant<'_>) -> bool {
        !self.inherits(occupant) && self.port.is_some_and(|port| has_port(occupant.resources, port))
    }

    pub(super) fn has_port(&self, agent: &AgentFacts<'a>) -> bool {
        !agent.occupants.iter().any(|occupant| self.needs_port_of(occupant))
    }

    /// Returns true if the next instance fits on an agent beside `taken`, which may have any port.
    pub(super) fn fits(&self, agent: &AgentFacts<'a>, taken: Size) -> bool {
        self.has_amounts(agent, taken) && self.has_port(agent) && (self.port.is_none() || taken.ports == 0)
    }
}

impl Hold<'_> {
    pub(super) fn cpus(&self) -> i64 {
        self.size.cpus * self.places.len() as i64
    }

    pub(super) fn claim_on(&self, agent: &AgentId) -> Size {
        self.size * self.places.iter().filter(|place| *place == agent).count() as i64
    }
}

fn holds(state: &State) -> Vec<Hold<'_>> {
    let mut holds = Vec::new();
    for framework in state.frameworks() {
        for wait in &framework.waits {
            holds.extend(wait.hold.as_ref().map(|hold| Hold {
                framework: &framework.id,
                role: &wait.role,
                precedence: hold.precedence,
                is_for_service: wait.claim.kind != DemandKind::Job,
                places: &hold.places,
                size: Size::of(&wait.size),
                waits_since: wait.since,
                since: hold.since,
            }));
        }
    }
    holds
}

impl fmt::Display for Snapshot<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "  at {} ms:", self.world.now.0)?;
        for agent in &self.agents {
            let AgentFacts { record, is_open, free, offered, .. } = agent;
            let tasks: Vec<_> = agent.tasks().map(|task| task.spec.id.as_str()).collect();
            let state = if *is_open { "open" } else { "closed" };
            write!(
                f,
                "\n  {} is {state}, with {free} free and {offered} offered: {tasks:?}",
                record.spec.hostname
            )?;
        }

        for offer in self.state.offers() {
            let name = self.state.framework(&offer.framework).map_or("", |framework| &framework.spec.name);
            write!(f, "\n  {name} has an offer of {}", self.state.host_of(&offer.agent))?;
        }

        for quota in self.state.quotas() {
            let team = quota.role().as_str();
            let used = Scalar(self.greatest_use(team));
            write!(
                f,
                "\n  {team} uses up to {used} CPUs; guarantee {}, limit {}",
                quota.guarantees(),
                quota.limits()
            )?;
        }

        for Hold { framework, places, size, since, .. } in &self.holds {
            let hosts: Vec<_> = places.iter().map(|agent| self.state.host_of(agent)).collect();
            write!(
                f,
                "\n  {framework} holds {size} on {hosts:?} since {} ms",
                self.world.master.true_time(*since).0
            )?;
        }

        for stack in self.state.stacks() {
            for (name, service) in &stack.services {
                let waits: Vec<_> =
                    service.slots.values().take(4).map(|slot| slot.wait.map(|(why, _)| why)).collect();
                write!(
                    f,
                    "\n  {}/{name} is {:?}, and its slots wait for {waits:?}",
                    stack.name, service.rollout.phase
                )?;
            }
        }
        Ok(())
    }
}
