//! Launches all tasks of a gang in one step, or asks for offers for all of them.
//!
//! Each try works on a copy of the supply, so a gang that does not fit takes nothing. Unlike other instances,
//! the tasks do not wait until the first one has resolved their image: that task could not run alone.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_fault_injection::{Fault, on};
use mesarch_state::{
    command::{SlotDemand, StepStack},
    model::{
        Agent,
        stack::{Run, WaitReason},
    },
};
use mesarch_types::{AgentId, Demand};

use crate::{
    agents::{
        filter,
        resources::{Allocation, Held, free_resources, lacking_port},
    },
    context::ServiceView,
    gang,
    orders::{LAUNCHES_MAX, Orders, Request},
    placement::{
        charge::Charge,
        choice::{
            Choice, Chosen, best_fit, candidates, check_other_writers, launch, record_choice,
            takes_any_offer, task_bytes,
        },
        demand::{AGENTS_MAX, duration, held_agents},
        supply::Supply,
    },
    task::Rendezvous,
};

/// Upper estimate of what each host adds to the variables of a task, in bytes.
const HOST_BYTES: usize = 256;

/// A gang all of whose slots are open.
struct OpenGang<'a> {
    /// The request that stands for all. After a failure it is that of the cause, whose slot knows the agents
    /// to avoid.
    request: Request<'a>,
    demand: Demand,
    /// The charge of each task.
    charge: Charge,
    /// The agents that could take a task.
    agents: Vec<&'a Agent>,
}

/// Takes the requests of gangs out of `requests`, and carries them out or records why they wait.
pub(super) fn place<'a>(
    view: &ServiceView<'a>,
    requests: &mut Vec<Request<'a>>,
    orders: &mut Orders<'a>,
    supply: &mut Supply<'a>,
    step: &mut StepStack,
) {
    if on(Fault::PartialGang) {
        return;
    }

    // Overlapping runs start one after the other.
    let mut is_first = true;
    for run in view.service.active_runs().filter(|run| run.tasks.is_gang) {
        let ranks: Vec<_> =
            requests.iter().copied().filter(|rank| rank.target.id.run == run.number).collect();
        requests.retain(|request| request.target.id.run != run.number);

        let is_open = !ranks.is_empty() && ranks.len() == run.tasks.total as usize;
        let result = if is_open && is_first {
            is_first = false;
            start(view, run, &ranks, supply, step)
        } else {
            Err(WaitReason::OtherSlots)
        };
        if let Err(reason) = result {
            orders.waits.extend(ranks.iter().map(|rank| (rank.target.id, reason)));
        }
    }
}

fn start<'a>(
    view: &ServiceView<'a>,
    run: &Run,
    ranks: &[Request<'a>],
    supply: &mut Supply<'a>,
    step: &mut StepStack,
) -> Result<(), WaitReason> {
    let gang = OpenGang::new(view, run, ranks, supply)?;
    let bytes = ranks.len() * (task_bytes(gang.request.target.spec) + ranks.len() * HOST_BYTES);
    let free_task_bytes = supply.free_task_bytes.checked_sub(bytes).ok_or(WaitReason::TeamShare)?;

    let mut rest = supply.clone();
    if step.launches.len() + ranks.len() <= LAUNCHES_MAX
        && let Some(places) = gang.take_offers(view, &mut rest)
    {
        *supply = rest;
        supply.free_task_bytes = free_task_bytes;
        launch_all(view, ranks, places, supply, step);
        return Ok(());
    }

    let mut rest = supply.clone();
    match gang.choose_agents(view, ranks, &mut rest) {
        Ok(best) => {
            *supply = rest;
            gang.ask(view, &best, supply);
            Err(WaitReason::Offer)
        }
        Err(reason) => {
            gang.ask(view, &[], supply);
            Err(reason)
        }
    }
}

impl<'a> OpenGang<'a> {
    /// Fails if offers would not help the gang.
    fn new(
        view: &ServiceView<'a>,
        run: &Run,
        ranks: &[Request<'a>],
        supply: &Supply<'a>,
    ) -> Result<Self, WaitReason> {
        let role = &view.context.stack.role;
        if view.context.state.security().forbids_borrowing(role) {
            return Err(WaitReason::NoPermission);
        }

        let request = ranks[run.tasks.stopped_by.unwrap_or_default() as usize];
        let target = request.target;
        check_other_writers(view, request)?;

        let charge = Charge::of_new_work(view, request);
        let demand =
            Demand { kind: charge.kind, duration: duration(target), ..gang::demand(view, run, target) };
        let eligible = filter::eligible(view, target, &supply.planned)?;
        let mut eligible = gang::narrow_to_new_volume(view, target, &demand, eligible);
        eligible.retain(|&agent| gang::capacity(view, &demand, &[agent]) > 0);
        if gang::capacity(view, &demand, &eligible) < demand.tasks
            || gang::exceeded(&demand.total(), &gang::limits(view)).is_some()
        {
            return Err(WaitReason::GangTooLarge);
        }

        // The allocator knows neither fixed ports nor the instances of other runs.
        let mut chosen = Chosen::new(view, ranks);
        let allowed = candidates(view, request, &mut chosen, supply)?.usable;
        let allowed: BTreeSet<&AgentId> = allowed.into_iter().map(|agent| &agent.id).collect();
        let agents = filter::narrow(eligible, WaitReason::Ports, |agent| {
            allowed.contains(&agent.id)
                && lacking_port(view, target, agent, &free_resources(agent, role)).is_none()
        })?;
        Ok(Self { request, demand, charge, agents })
    }

    /// Takes the resources of all tasks from the offers. The tasks on one agent get consecutive ranks.
    fn take_offers(
        &self,
        view: &ServiceView<'a>,
        supply: &mut Supply<'a>,
    ) -> Option<Vec<(&'a Agent, Allocation)>> {
        let target = self.request.target;
        let offered: Vec<_> = self.agents.iter().copied().filter(|agent| supply.has_offer(agent)).collect();

        let mut places = Vec::new();
        for agent in offered {
            for _ in 0..filter::free_positions(view, target, &agent.id, false) {
                let Some(allocation) =
                    supply.take(agent, &target.spec.template, &Held::default(), &self.charge)
                else {
                    break;
                };
                places.push((agent, allocation));
                if places.len() == self.demand.tasks as usize {
                    return Some(places);
                }
            }
        }
        None
    }

    /// Returns the best agent for each task among the free resources.
    fn choose_agents(
        &self,
        view: &ServiceView<'a>,
        ranks: &[Request<'a>],
        supply: &mut Supply<'a>,
    ) -> Result<Vec<&'a Agent>, WaitReason> {
        let mut agents = self.agents.clone();
        agents.retain(|&agent| gang::room(view, &self.demand, &[agent]) > 0);
        if gang::room(view, &self.demand, &agents) < self.demand.tasks {
            return Err(WaitReason::Resources);
        }

        let mut spread = Chosen::new(view, ranks).spread;
        let mut counts = BTreeMap::<&AgentId, usize>::new();
        let mut best = Vec::new();
        for rank in ranks {
            let fit = best_fit(view, self.request, &self.charge, &spread, supply, &mut agents, false)?;
            let agent = fit.agent;
            supply.expect(agent, fit.lacking, &self.charge);
            spread.add(rank.target.id, agent);
            best.push(agent);

            let count = counts.entry(&agent.id).or_default();
            *count += 1;
            if *count >= filter::free_positions(view, rank.target, &agent.id, false) {
                agents.retain(|other| other.id != agent.id);
            }
        }
        Ok(best)
    }

    /// Asks for offers, at first only of the `best` agents. A gang without room has none.
    fn ask(self, view: &ServiceView<'a>, best: &[&'a Agent], supply: &mut Supply<'a>) {
        let Self { request, mut demand, mut agents, .. } = self;
        let has_room = !best.is_empty();

        // A demand names only some agents of a large cluster. Those of the hold must stay among them.
        let mut needed = held_agents(view);
        needed.extend(best.iter().map(|agent| &agent.id));
        agents.sort_by_key(|&agent| (!needed.contains(&agent.id), &agent.id));
        agents.truncate(AGENTS_MAX);
        demand.agents = Some(agents.iter().map(|agent| agent.id.clone()).collect());

        let takes_any = !has_room || takes_any_offer(view, request);
        let asked = if takes_any { agents.as_slice() } else { best };
        supply.ask(view.name, request.target, demand.size.clone(), asked, has_room);
        let declared = SlotDemand { service: view.name.to_owned(), slot: request.target.id, demand };
        supply.demands.consider_gang(declared, has_room);
    }
}

fn launch_all<'a>(
    view: &ServiceView<'a>,
    ranks: &[Request<'a>],
    places: Vec<(&'a Agent, Allocation)>,
    supply: &mut Supply<'a>,
    step: &mut StepStack,
) {
    let (_, first) = &places[0];
    let rendezvous = Rendezvous {
        hosts: places.iter().map(|&(agent, _)| agent.spec.host()).collect(),
        port: first.ports.last().copied().unwrap_or_default(),
    };

    let mut chosen = Chosen::new(view, ranks);
    for (&rank, (agent, allocation)) in ranks.iter().zip(places) {
        record_choice(view, rank, &Choice { agent, allocation: None }, &mut chosen, supply);
        step.launches.push(launch(view, rank, agent, allocation, step.launches.len(), Some(&rendezvous)));
    }
}
