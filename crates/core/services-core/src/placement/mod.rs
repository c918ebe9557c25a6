//! Chooses the agents of new instances.
//!
//! The scheduler sees all agents, but like any framework it may use only what the allocator offers. It therefore picks the best
//! agent first, and asks for offers of only that host. One restart thus costs one offer, and not one of every agent. If the offer
//! does not come in time, any suitable one is taken.

mod agents;
mod cluster;

use std::collections::{BTreeMap, BTreeSet};

use mesarch_state::{
    command::InstanceLaunch,
    model::{
        Agent,
        stack::{ServiceSpec, Slot, SlotId, WaitReason},
    },
};
use mesarch_types::{AgentId, AttributeValue, Millis, TaskState};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub(crate) use cluster::{Cluster, Release, Room};

use crate::{reconciler::Reconciler, task};

/// Maximum number of launches in one step.
const LAUNCHES_MAX: usize = 100;
/// Maximum number of a service's slots for which one step chooses an agent: its launches, and those of the next step.
const CHOICES_MAX: usize = 2 * LAUNCHES_MAX;
/// Time for which a slot waits for an offer of its best agent.
const BEST_AGENT_WAIT: Millis = Millis::from_secs(2);
/// Upper estimate of what a task counts in its team's share besides its template, in bytes.
const TASK_OVERHEAD_BYTES: usize = 16 * 1024;

/// A slot that should get an instance of a revision now.
pub(crate) struct Opening<'a> {
    pub(crate) id: SlotId,
    pub(crate) slot: &'a Slot,
    pub(crate) revision: u32,
}

/// The numbers of a service's instances, including those that this step has placed.
struct Spread<'a> {
    attributes: &'a [String],
    by_value: BTreeMap<(&'a str, Option<&'a AttributeValue>), u32>,
    by_agent: BTreeMap<&'a AgentId, u32>,
}

impl<'a> Spread<'a> {
    fn values(
        &self,
        agent: &'a Agent,
    ) -> impl Iterator<Item = (&'a str, Option<&'a AttributeValue>)> + use<'a> {
        let value = move |name: &str| {
            agent.spec.attributes.iter().find(|attribute| *attribute.name == *name).map(|found| &found.value)
        };
        self.attributes.iter().map(move |name| (name.as_str(), value(name)))
    }

    fn add(&mut self, agent: &'a Agent) {
        self.values(agent).for_each(|value| *self.by_value.entry(value).or_default() += 1);
        *self.by_agent.entry(&agent.id).or_default() += 1;
    }

    /// The numbers of instances that share each attribute with an agent, and of those on it.
    fn crowding(&self, agent: &'a Agent) -> (Vec<u32>, u32) {
        let by_value = self.values(agent).map(|value| self.by_value.get(&value).copied().unwrap_or_default());
        (by_value.collect(), self.by_agent.get(&agent.id).copied().unwrap_or_default())
    }
}

impl<'a> Reconciler<'a, '_> {
    /// Launches an instance in each opening, or records why that is not possible yet.
    pub(crate) fn place(&mut self, mut openings: Vec<Opening<'a>>) {
        if openings.is_empty() {
            return;
        }
        let mut spread = Spread {
            attributes: &self.spec.placement.spread,
            by_value: BTreeMap::new(),
            by_agent: BTreeMap::new(),
        };
        let replaced: BTreeSet<_> = openings.iter().map(|opening| opening.id).collect();
        let staying = self
            .reachable()
            .filter(|(_, instance)| instance.retirement.is_none() && !replaced.contains(&instance.slot));
        staying
            .filter_map(|(_, instance)| self.context.state.agent(&instance.agent))
            .for_each(|agent| spread.add(agent));

        openings.sort_by_key(|opening| {
            (!self.context.cluster.has_claim(self.name, opening.id), opening.slot.claim.is_none())
        });
        // A reason that holds for all further slots of a revision.
        let mut blocked = self.revisions_resolving_image();
        let mut choices = 0;
        for opening in openings {
            let limit = (choices >= CHOICES_MAX).then_some(WaitReason::OtherSlots);
            if let Some(reason) = blocked.get(&opening.revision).copied().or(limit) {
                self.wait(opening.id, reason);
                continue;
            }
            let claim = self.context.cluster.unclaim(self.name, opening.id);
            match self.place_one(&opening, &spread) {
                Ok(agent) => {
                    spread.add(agent);
                    choices += 1;
                    // A slot whose offer is overdue must not keep the others from resolving the image.
                    let is_first =
                        self.lacks_digest(self.spec_in(opening.revision)) && !self.is_stuck(&opening);
                    blocked.extend(is_first.then_some((opening.revision, WaitReason::Digest)));
                }
                Err(reason) => {
                    self.wait(opening.id, reason);
                    // Each slot with room of its own may be able to start although this one is not.
                    if let Some(room) = claim {
                        self.context.cluster.claim(self.name, opening.id, room);
                        choices += 1;
                    } else if !self.spec.is_global {
                        blocked.insert(opening.revision, reason);
                    }
                }
            }
        }
    }

    /// Returns true if a removed service still writes to a volume. This service may be the same one under a new name.
    fn is_removed_service_writing(&self, spec: &ServiceSpec) -> bool {
        let stack = self.context.stack;
        stack.services.iter().filter(|(name, _)| stack.is_removing_service(name)).any(|(name, removed)| {
            // Host paths are not compared, so any instance that will end soon counts.
            let ends_soon = removed.instances.values().any(|instance| instance.is_reachable);
            stack.current_spec(name).is_some_and(|old| {
                (old.template.writes_outside && ends_soon)
                    || !old.template.volumes.is_disjoint(&spec.template.volumes)
            })
        })
    }

    fn lacks_digest(&self, spec: &ServiceSpec) -> bool {
        !self.context.stack.digests.contains_key(&spec.template.image_key) && spec.template.image().is_some()
    }

    /// The revisions whose first instance is about to report the digest of its image.
    fn revisions_resolving_image(&self) -> BTreeMap<u32, WaitReason> {
        let (state, stack) = (self.context.state, self.context.stack);
        let starting = self.reachable().filter(|(id, instance)| {
            let has_run = state
                .task(&stack.framework, id)
                .is_some_and(|task| task.statuses.iter().any(|status| status.state == TaskState::Running));
            !has_run
                && instance.retirement.is_none()
                && state.agent(&instance.agent).is_some_and(Agent::is_present)
        });
        let revisions = starting
            .filter_map(|(_, instance)| instance.revision)
            .filter(|revision| self.lacks_digest(self.spec_in(*revision)));
        revisions.map(|revision| (revision, WaitReason::Digest)).collect()
    }

    /// Returns true if the slot has waited long enough for its best agent.
    fn takes_any_offer(&mut self, slot: &Slot) -> bool {
        matches!(slot.wait, Some((WaitReason::Offer, since)) if self.context.is_due(since.saturating_add(BEST_AGENT_WAIT)))
    }

    fn is_stuck(&mut self, opening: &Opening<'_>) -> bool {
        let last = self.context.step.launches.last();
        let is_launched = last.is_some_and(|launch| launch.service == self.name && launch.slot == opening.id);
        self.spec.is_global && !is_launched && self.takes_any_offer(opening.slot)
    }

    /// Launches an instance, or asks for an offer. Returns the chosen agent.
    fn place_one(&mut self, opening: &Opening<'a>, spread: &Spread<'a>) -> Result<&'a Agent, WaitReason> {
        let spec = self.spec_in(opening.revision);
        let (template, name) = (&spec.template, self.name);
        if template.writes_outside && self.is_removed_service_writing(spec) {
            return Err(WaitReason::Predecessor);
        }
        let mut agents = self.spare_agents(opening.slot, spec)?;
        if !self.context.cluster.reserve_task_bytes(template.task.len() + TASK_OVERHEAD_BYTES) {
            return Err(WaitReason::TeamShare);
        }
        self.rank(&mut agents, opening.slot, spread);
        let (takes_any, may_launch) =
            (self.takes_any_offer(opening.slot), self.context.step.launches.len() < LAUNCHES_MAX);
        let staying = agents.partition_point(|agent| !self.is_going_down(agent));
        let cluster = &mut self.context.cluster;
        // The stack asks for offers even if nothing is free, so that it gets its share of what becomes free.
        let room = cluster
            .first_room(&agents, template, &Release::default())
            .inspect_err(|_| cluster.ask(name, opening.id, template, &agents, false))?;
        if opening.slot.claim.is_none() && spec.job.is_none() && cluster.takes_kept_quota(&room) {
            return Err(WaitReason::QuotaKept);
        }
        let best = room.agent;
        // Machines that go down soon are only the last resort.
        if agents[..staying].iter().any(|agent| agent.id == best.id) {
            agents.truncate(staying);
        }
        let acceptable = if takes_any { &agents[..] } else { std::slice::from_ref(&best) };
        let offered = acceptable
            .iter()
            .filter(|_| may_launch)
            .find_map(|agent| Some((*agent, cluster.take_offered(agent, template)?)));
        let Some((agent, allocation)) = offered else {
            cluster.ask(name, opening.id, template, acceptable, true);
            cluster.expect(room);
            self.occupy(best, spec);
            self.wait(opening.id, WaitReason::Offer);
            return Ok(best);
        };
        self.occupy(agent, spec);
        let mut launch = InstanceLaunch {
            service: name.to_owned(),
            slot: opening.id,
            revision: opening.revision,
            agent: agent.id.clone(),
            resources: allocation.resources.allocated_to(&self.context.stack.role),
            ports: allocation.ports,
            overlay: Default::default(),
        };
        launch.overlay = task::overlay(self.context, spec, &launch).into();
        self.context.step.launches.push(launch);
        Ok(agent)
    }

    /// Sorts agents, the best first. One failure only breaks ties, because nothing restores the spread later.
    fn rank(&self, agents: &mut [&'a Agent], slot: &Slot, spread: &Spread<'a>) {
        let failed_on = slot.last_end.as_ref().filter(|_| slot.failures > 0).map(|end| &end.agent);
        // Different services prefer different agents, so that they do not wait for the same offer.
        let seed = xxh3_64_with_seed(self.name.as_bytes(), xxh3_64(self.context.stack.name.as_bytes()));
        // Agents that cannot run the service are the emptiest ones, so every second retry may go anywhere.
        let ignores_spread = slot.failures > 0 && slot.failures.is_multiple_of(2);
        agents.sort_by_cached_key(|agent| {
            let has_failed = failed_on == Some(&agent.id);
            let shuffled = ignores_spread
                .then(|| xxh3_64_with_seed(agent.id.as_str().as_bytes(), seed ^ u64::from(slot.failures)));
            let quality = (has_failed && slot.failures > 1, shuffled, spread.crowding(agent), has_failed);
            // An instance stays on its reservation, but does not take the one that is meant for another service.
            let has_reservation = slot.claim.as_ref() == Some(&agent.id)
                && agent.total().iter().any(|resource| {
                    resource.reserved_role().is_some() && resource.is_allocatable_to(&self.context.stack.role)
                });
            let is_scarce = agent.spec.total.size_of("gpus").0 > 0;
            let load = (is_scarce, agent.tasks.len().checked_ilog2(), !agent.offers.is_empty());
            (
                self.is_going_down(agent),
                quality,
                !has_reservation,
                !self.context.cluster.has_offer(agent),
                load,
                xxh3_64_with_seed(agent.id.as_str().as_bytes(), seed),
            )
        });
    }
}
