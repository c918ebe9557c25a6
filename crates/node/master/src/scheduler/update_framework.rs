//! The UPDATE_FRAMEWORK call: changes the FrameworkInfo of a subscribed framework.

use mesarch_proto::mesos::v1::scheduler::call;
use mesarch_state::{Command, Outcome, command};

use super::{CallContext, CallError, fill_defaults};
use crate::{
    leader::spec_conversion,
    scheduler::framework_validation::validate,
    security::authorization::{Forbidden, check_first_principal, check_framework, check_work_of_teams},
};

impl CallContext<'_> {
    /// Returns after the commit. `apply` checks that immutable fields are unchanged, against the
    /// FrameworkInfo at that time.
    pub(super) async fn update_framework(&self, mut update: call::UpdateFramework) -> Result<(), CallError> {
        let constraints = update.offer_constraints.as_ref();
        fill_defaults(&mut update.framework_info, self.caller);
        let options = validate(&update.framework_info, &update.suppressed_roles, constraints)
            .map_err(|error| CallError::Framework(format!("Supplied FrameworkInfo is not valid: {error}")))?;
        let command = command::UpdateFramework {
            framework: self.framework(),
            spec: spec_conversion::framework_spec(update.framework_info, options.rules),
            suppressed: options.suppressed,
        };
        check_framework(&self.caller.permissions, &command.spec).map_err(Forbidden::from)?;
        let newest = self.server.newest();
        if let Some(stored) = newest.state.framework(&command.framework) {
            check_work_of_teams(&self.caller.permissions, &newest.state, stored).map_err(Forbidden::from)?;
            check_first_principal(self.caller, &stored.spec, &command.spec)
                .map_err(|error| CallError::Framework(error.to_string()))?;
        }
        drop(newest);
        match self.commit(Command::UpdateFramework(command)).await? {
            Outcome::Refused(refusal) => {
                Err(CallError::Framework(format!("Supplied FrameworkInfo is not valid: {refusal}")))
            }
            _ => Ok(()),
        }
    }
}
