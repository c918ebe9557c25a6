//! Tells work for whom the free room is held, and until when.

use std::collections::HashMap;

use mesarch_state::{State, model::Framework};
use mesarch_types::{AgentId, Millis};

use crate::{View, format::duration};

/// The owner of the oldest hold on each agent that has one.
#[derive(Debug, Default)]
pub(crate) struct HeldRoom(HashMap<AgentId, Holder>);

#[derive(Clone, Debug)]
struct Holder {
    since: Millis,
    /// The name that the user may know.
    name: String,
    /// Time until the expected start, in milliseconds; `None` if it is unknown or has passed.
    starts_in_ms: Option<u64>,
}

impl HeldRoom {
    fn of(state: &State, view: &View) -> Self {
        let mut holders = HashMap::<AgentId, Holder>::new();
        for framework in state.frameworks() {
            for hold in framework.waits.iter().filter_map(|wait| wait.hold.as_ref()) {
                let id = framework.id.as_str();
                let start = view.expected_starts.get(id).map(|start| view.wall_time(Millis(*start)));
                let holder = Holder {
                    since: hold.since,
                    name: view.framework(id).map_or("another team", |row| &row.name).to_owned(),
                    starts_in_ms: start.and_then(|start| start.0.checked_sub(view.built.0)),
                };

                for agent in &hold.places {
                    if holders.get(agent).is_none_or(|other| holder.since < other.since) {
                        holders.insert(agent.clone(), holder.clone());
                    }
                }
            }
        }
        Self(holders)
    }

    /// Explains the wait of a service or job without a hold that has asked for an agent with one. Owed slots
    /// pass holds.
    pub(crate) fn delay(&self, framework: &Framework, service: &str) -> Option<String> {
        if self.0.is_empty() || framework.waits_of(service).any(|wait| wait.hold.is_some()) {
            return None;
        }

        let declared = framework.demands().filter(|slot| slot.service == service);
        let new_work = declared.map(|slot| &slot.demand).filter(|demand| !demand.kind.is_owed());
        let holders =
            new_work.flat_map(|demand| &demand.agents).flatten().filter_map(|agent| self.0.get(agent));
        let first = holders.min_by_key(|holder| (holder.starts_in_ms.is_none(), holder.starts_in_ms))?;
        let estimate =
            first.starts_in_ms.map(|time| format!("; the hold is expected to end in {}", duration(time)));
        Some(format!("the free room is held for {}{}", first.name, estimate.unwrap_or_default()))
    }
}

impl View {
    /// Returns the held room, which is empty if the user may not know the load of the cluster.
    pub(crate) fn held_room(&self) -> &HeldRoom {
        let of_state = |state| HeldRoom::of(state, self);
        self.held_room.get_or_init(|| self.state_with_load.as_ref().map(of_state).unwrap_or_default())
    }
}
