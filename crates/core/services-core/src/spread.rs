//! Measures how well an agent would spread a service: over the attributes of its preferences, then over
//! zones, and then over agents. The agents without a zone count as one zone.
//!
//! Scaling down removes the highest slots. The lowest slots must therefore be spread among themselves too.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use mesarch_state::model::{
    Agent, Zone,
    stack::{Slot, SlotId},
};
use mesarch_types::{AgentId, AttributeValue};

use crate::{context::ServiceView, rollout};

/// The numbers of other slots that would fail together with an agent, in the order of their weight. The
/// lowest value spreads best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Crowding {
    by_attribute: Vec<u32>,
    /// Leaves out the slots that a rollout will place again. A rollout thus alternates between the zones,
    /// instead of moving all low slots into an empty one.
    staying_in_zone: u32,
    in_zone: u32,
    on_agent: u32,
    /// Prefers the zone that scaling down would empty first.
    lowest_in_zone: Option<Reverse<SlotId>>,
}

/// The slots in one zone.
#[derive(Clone, Copy, Default)]
struct ZoneSlots {
    all: u32,
    staying: u32,
    lowest: Option<SlotId>,
}

/// The distribution of a service's slots.
pub(crate) struct Spread<'a> {
    attributes: &'a [String],
    by_value: BTreeMap<(&'a str, Option<&'a AttributeValue>), u32>,
    by_zone: BTreeMap<Option<Zone<'a>>, ZoneSlots>,
    by_agent: BTreeMap<&'a AgentId, u32>,
}

impl<'a> Spread<'a> {
    /// Counts all slots except those whose agents the caller is about to choose.
    pub(crate) fn without(view: &ServiceView<'a>, undecided: &BTreeSet<SlotId>) -> Self {
        let mut spread = Self {
            attributes: &view.spec.placement.spread,
            by_value: BTreeMap::new(),
            by_zone: BTreeMap::new(),
            by_agent: BTreeMap::new(),
        };

        for (id, slot) in view.service.slots.iter().filter(|(id, _)| !undecided.contains(id)) {
            let Some(agent) = agent_of(view, *id, slot) else { continue };
            let may_move = view.service.rollout.phase.is_active() && rollout::awaits_update(view, slot);
            spread.count(*id, agent, !may_move);
        }
        spread
    }

    /// Counts a slot on the agent that was chosen for it.
    pub(crate) fn add(&mut self, slot: SlotId, agent: &'a Agent) {
        self.count(slot, agent, true);
    }

    pub(crate) fn crowding(&self, agent: &'a Agent) -> Crowding {
        let by_attribute =
            self.values(agent).map(|value| self.by_value.get(&value).copied().unwrap_or_default());
        let zone = self.by_zone.get(&agent.zone()).copied().unwrap_or_default();
        Crowding {
            by_attribute: by_attribute.collect(),
            staying_in_zone: zone.staying,
            in_zone: zone.all,
            on_agent: self.by_agent.get(&agent.id).copied().unwrap_or_default(),
            lowest_in_zone: zone.lowest.map(Reverse),
        }
    }

    fn count(&mut self, slot: SlotId, agent: &'a Agent, stays: bool) {
        for value in self.values(agent) {
            *self.by_value.entry(value).or_default() += 1;
        }
        *self.by_agent.entry(&agent.id).or_default() += 1;

        let zone = self.by_zone.entry(agent.zone()).or_default();
        zone.all += 1;
        zone.staying += u32::from(stays);
        zone.lowest = Some(zone.lowest.map_or(slot, |lowest| lowest.min(slot)));
    }

    fn values(
        &self,
        agent: &'a Agent,
    ) -> impl Iterator<Item = (&'a str, Option<&'a AttributeValue>)> + use<'a> {
        let value = move |name: &str| {
            agent.spec.attributes.iter().find(|attribute| *attribute.name == *name).map(|found| &found.value)
        };
        self.attributes.iter().map(move |name| (name.as_str(), value(name)))
    }
}

/// The agent of a slot's only instance, or else of its place. The place follows a returned instance only one
/// step later.
fn agent_of<'a>(view: &ServiceView<'a>, id: SlotId, slot: &Slot) -> Option<&'a Agent> {
    let instances = view.members(id).map(|member| member.instance);
    let mut in_service = instances.filter(|instance| instance.is_reachable && instance.retirement.is_none());
    let agent = match (in_service.next(), in_service.next()) {
        (Some(only), None) => &only.agent,
        _ => &slot.place.as_ref()?.agent,
    };
    view.context.state.agent(agent)
}
