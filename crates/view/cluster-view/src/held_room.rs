//! Tells work that free room is held for other work.

use std::collections::HashSet;

use mesarch_state::{State, model::Framework};
use mesarch_types::AgentId;

use crate::View;

/// The reason of such a wait.
pub(crate) const HELD_FOR_OTHERS: &str = "the free room is held for other work";

/// The agents on which any work has a hold.
#[derive(Debug, Default)]
pub(crate) struct HeldRoom(HashSet<AgentId>);

impl HeldRoom {
    fn of(state: &State) -> Self {
        let waits = state.frameworks().flat_map(|framework| &framework.waits);
        let holds = waits.filter_map(|wait| wait.hold.as_ref());
        Self(holds.flat_map(|hold| &hold.places).cloned().collect())
    }

    /// Returns true if a service or job without a hold has asked for an agent with one. Owed slots pass
    /// holds.
    pub(crate) fn delays(&self, framework: &Framework, service: &str) -> bool {
        if self.0.is_empty() || framework.waits_of(service).any(|wait| wait.hold.is_some()) {
            return false;
        }

        let declared = framework.demands().filter(|slot| slot.service == service);
        let new_work = declared.map(|slot| &slot.demand).filter(|demand| !demand.kind.is_owed());
        new_work.flat_map(|demand| &demand.agents).flatten().any(|agent| self.0.contains(agent))
    }
}

impl View {
    /// Returns the held room, which is empty if the user may not know the load of the cluster.
    pub(crate) fn held_room(&self) -> &HeldRoom {
        self.held_room.get_or_init(|| self.state_with_load.as_ref().map(HeldRoom::of).unwrap_or_default())
    }
}
