//! Content of the next SUBSCRIBE. A SUBSCRIBE replaces all settings of the framework, so the SDK must
//! remember the changes that calls have made.

use std::sync::Arc;

use parking_lot::Mutex;

use super::Options;
use crate::v1::scheduler::Call;
use crate::v1::scheduler::call::{Subscribe, Type};
use crate::v1::{FrameworkId, FrameworkInfo, framework_info::capability};

/// Shared by the calls that change the settings and the session that sends them.
#[derive(Clone, Debug)]
pub(super) struct SubscriptionState(Arc<Mutex<Subscribe>>);

impl SubscriptionState {
    pub(super) fn new(options: &Options) -> Self {
        Self(Arc::new(Mutex::new(Subscribe {
            framework_info: options.framework.clone(),
            suppressed_roles: options.suppressed_roles.clone(),
            offer_constraints: options.offer_constraints.clone(),
        })))
    }

    /// The current content for a SUBSCRIBE.
    pub(super) fn now(&self) -> Subscribe {
        self.0.lock().clone()
    }

    /// Stores the framework id that the master has assigned.
    pub(super) fn set_id(&self, id: FrameworkId) {
        self.0.lock().framework_info.id = Some(id);
    }

    /// Applies accepted calls. Returns true if one of them is of a kind that changes the settings.
    pub(super) fn apply(&self, calls: &[Call]) -> bool {
        let mut terms = self.0.lock();
        // `any` would stop at the first match.
        calls.iter().fold(false, |changed, call| change(&mut terms, call) | changed)
    }
}

/// Applies the change that the master has made for `call`. Returns true if calls of this kind change the
/// settings.
fn change(terms: &mut Subscribe, call: &Call) -> bool {
    match call.r#type() {
        Type::Suppress => {
            let roles = meant(&terms.framework_info, call.suppress.clone().unwrap_or_default().roles);
            terms.suppressed_roles.retain(|role| !roles.contains(role));
            terms.suppressed_roles.extend(roles);
        }
        Type::Revive => {
            let roles = meant(&terms.framework_info, call.revive.clone().unwrap_or_default().roles);
            terms.suppressed_roles.retain(|role| !roles.contains(role));
        }
        Type::UpdateFramework => {
            let Some(update) = call.update_framework.clone() else { return false };
            *terms = Subscribe {
                framework_info: update.framework_info,
                suppressed_roles: update.suppressed_roles,
                offer_constraints: update.offer_constraints,
            };
        }
        _ => return false,
    }
    true
}

/// The roles to which a SUPPRESS or REVIVE applies. An empty list means all roles.
///
/// If a call contains a role that the framework does not have, the master accepts the call but ignores it. A
/// SUBSCRIBE with such a role would end the subscription.
fn meant(framework: &FrameworkInfo, named: Vec<String>) -> Vec<String> {
    let multi_role = Some(capability::Type::MultiRole as i32);
    let all = if framework.capabilities.iter().any(|one| one.r#type == multi_role) {
        framework.roles.clone()
    } else {
        vec![framework.role().to_owned()]
    };
    if named.is_empty() {
        all
    } else if named.iter().all(|role| all.contains(role)) {
        named
    } else {
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builders::framework;
    use crate::v1::scheduler::call::{Revive, Suppress, UpdateFramework};

    fn owned(roles: &[&str]) -> Vec<String> {
        roles.iter().map(|role| (*role).to_owned()).collect()
    }

    fn suppress(roles: &[&str]) -> Call {
        let suppress = Some(Suppress { roles: owned(roles) });
        Call { r#type: Some(Type::Suppress as i32), suppress, ..Call::default() }
    }

    fn revive(roles: &[&str]) -> Call {
        let revive = Some(Revive { roles: owned(roles) });
        Call { r#type: Some(Type::Revive as i32), revive, ..Call::default() }
    }

    fn update(framework_info: FrameworkInfo, suppressed: &[&str]) -> Call {
        let suppressed_roles = owned(suppressed);
        let update = UpdateFramework { framework_info, suppressed_roles, offer_constraints: None };
        Call { r#type: Some(Type::UpdateFramework as i32), update_framework: Some(update), ..Call::default() }
    }

    #[test]
    fn suppression_follows_the_calls_and_the_current_roles() {
        let in_roles = |roles: &[&str]| FrameworkInfo { roles: owned(roles), ..framework("f") };
        let mut terms = Subscribe { framework_info: in_roles(&["a", "b"]), ..Subscribe::default() };
        let mut check = |call: Call, suppressed: &[&str]| {
            assert!(change(&mut terms, &call));
            assert_eq!(terms.suppressed_roles, suppressed, "after {call:?}");
        };
        check(suppress(&[]), &["a", "b"]);
        check(revive(&["a"]), &["b"]);
        check(suppress(&["a", "foreign"]), &["b"]);
        check(update(in_roles(&["b", "c"]), &["c"]), &["c"]);
        check(suppress(&[]), &["b", "c"]);
        check(revive(&[]), &[]);
        check(update(in_roles(&[]), &[]), &[]);
        check(suppress(&[]), &[]);
        check(update(FrameworkInfo::default(), &[]), &[]);
        check(suppress(&[]), &["*"]);
    }
}
