//! Generation of ids of the form `<cluster>-<incarnation>-<number>`. Different clusters therefore never
//! assign the same id, and neither do a cluster and its restored copy.

use mesarch_types::{AgentId, FrameworkId, OfferId};

use crate::apply_context::ApplyContext;

impl ApplyContext<'_> {
    /// Returns the next free framework id. An adopted framework may already use the next number.
    pub(crate) fn next_framework_id(&mut self) -> FrameworkId {
        loop {
            let number = next(&mut self.state.meta.next_framework);
            let id = FrameworkId::from(format!("{}-{number:04}", self.prefix()));
            if !self.state.frameworks.contains_key(&id) && !self.state.removed.contains_key(&id) {
                return id;
            }
        }
    }

    /// Returns the next free agent id.
    pub(crate) fn next_agent_id(&mut self) -> AgentId {
        loop {
            let number = next(&mut self.state.meta.next_agent);
            let id = AgentId::from(format!("{}-S{number}", self.prefix()));
            if !self.state.agents.contains_key(&id) && !self.state.unreachable.contains_key(&id) {
                return id;
            }
        }
    }

    /// Returns the next offer id. Offers are never adopted, so the id is always free.
    pub(crate) fn next_offer_id(&mut self) -> OfferId {
        let number = next(&mut self.state.meta.next_offer);
        OfferId::from(format!("{}-O{number}", self.prefix()))
    }

    fn prefix(&self) -> String {
        let meta = &self.state.meta;
        let cluster = meta.cluster.map(|cluster| cluster.to_string()).unwrap_or_default();
        format!("{cluster}-{}", meta.incarnation)
    }
}

fn next(counter: &mut u64) -> u64 {
    let number = *counter;
    *counter += 1;
    number
}
