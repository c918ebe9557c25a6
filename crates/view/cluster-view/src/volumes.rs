//! The volumes on each agent, which matter when the agent is lost.

use std::collections::BTreeMap;

use mesarch_proto::cluster::BlockedData;
use mesarch_types::{
    AgentId, Role,
    acl::{Action, Permissions},
    data::VolumeId,
};

use crate::View;

/// Returns true if the caller may see the volumes of a role. These outlast their stacks, so no Unix user
/// takes part in the decision.
pub fn sees_volumes(permissions: &Permissions, role: &Role) -> bool {
    let may_view = |action| permissions.allows_in(action, None, [role.as_str()]);
    permissions.allows(Action::ManageStack, Some(role.as_str()))
        || may_view(Action::ViewFramework) && may_view(Action::ViewTask)
}

impl View {
    /// Returns the visible shared data that would stay blocked if this agent were marked gone.
    pub fn blocked_data_on(&self, agent: &AgentId) -> Vec<BlockedData> {
        let mut data = Vec::new();
        for writer in self.state.writers_on(agent, self.state.now()) {
            let item = BlockedData { stack: writer.stack, volume: writer.volume.to_string() };
            if !data.contains(&item) {
                data.push(item);
            }
        }
        data
    }

    /// Returns the visible volumes whose data is on this agent.
    pub(crate) fn volumes_on(&self, agent: &AgentId) -> &[VolumeId] {
        let by_agent = self.volumes_by_agent.get_or_init(|| {
            let mut by_agent = BTreeMap::<AgentId, Vec<VolumeId>>::new();
            for (id, volume) in self.state.volumes() {
                if let Some(agent) = volume.location.agent()
                    && sees_volumes(&self.permissions, &volume.role)
                {
                    by_agent.entry(agent.clone()).or_default().push(id.clone());
                }
            }
            by_agent
        });
        by_agent.get(agent).map_or(&[], Vec::as_slice)
    }
}
