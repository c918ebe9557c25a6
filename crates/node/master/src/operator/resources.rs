//! Changes reservations and volumes on agents.

use mesarch_state::{Command, command::ConvertResources};
use mesarch_types::{AgentId, Conversion};

use super::{ApiError, Operator, validation::invalid};
use crate::scheduler::agent_resource_limits::ResourcesSize;

impl Operator<'_> {
    /// Creates, changes or removes a reservation or a volume. `field` names the request's field in errors.
    /// Returns the number of rescinded offers.
    pub(crate) async fn convert_resources(
        &self,
        agent: AgentId,
        conversion: Conversion,
        field: &str,
    ) -> Result<u32, ApiError> {
        let (_, made) = conversion.sides().map_err(|error| invalid(format!("{field}: {error}")))?;

        let adds_resources = matches!(
            conversion,
            Conversion::Reserve(_) | Conversion::Create(_) | Conversion::Rereserve { .. }
        );
        let published = self.server.newest();
        if let Some(known) = published.state.agent(&agent)
            && adds_resources
        {
            ResourcesSize::for_caller(&known.total(), self.context.caller.permissions.rights())
                .add(&made)
                .map_err(|error| invalid(format!("{field}: {error}")))?;
        }

        self.commit(Command::ConvertResources(ConvertResources { agent, conversion })).await
    }
}
