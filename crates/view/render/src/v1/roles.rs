//! The operator calls GET_ROLES and GET_QUOTA.

use mesarch_mesos_api::convert::framework_id;
use mesarch_proto::mesos::v1::{
    self, Resource, Role as RoleMessage,
    quota::{QuotaConfig, QuotaInfo, QuotaStatus},
    value,
};
use mesarch_state::{State, Viewer};
use mesarch_types::{Quantities, Quota, Role};

use crate::v0::{RoleHoldings, role_holdings};

/// Lists all roles that have frameworks, resources, reservations, a weight or a quota, and their parent
/// roles, sorted by name.
pub(super) fn list(state: &State, viewer: Viewer<'_>) -> Vec<RoleMessage> {
    let holdings = role_holdings(state, viewer);
    holdings.iter().map(|(role, held)| to_message(state, role, held)).collect()
}

fn to_message(state: &State, role: &Role, held: &RoleHoldings<'_>) -> RoleMessage {
    let all = held.allocated.iter().chain(&held.offered).map(|resources| resources.quantities());
    let sum = all.fold(Quantities::default(), |sum, quantities| sum.saturating_add(&quantities));
    RoleMessage {
        name: role.to_string(),
        weight: state.weight(role).thousandths() as f64 / 1000.0,
        frameworks: held.frameworks.iter().map(|framework| framework_id(framework)).collect(),
        resources: amounts(&sum),
    }
}

/// Returns the quotas in the current format, and their guarantees also in the deprecated format, for both
/// APIs.
pub(crate) fn quota(state: &State) -> QuotaStatus {
    QuotaStatus { infos: state.quotas().map(info).collect(), configs: state.quotas().map(config).collect() }
}

/// Converts a quota to the deprecated format.
fn info(quota: &Quota) -> QuotaInfo {
    QuotaInfo {
        role: Some(quota.role().to_string()),
        principal: None,
        guarantee: amounts(quota.guarantees()),
    }
}

/// Converts a quota to the current format.
pub(crate) fn config(quota: &Quota) -> QuotaConfig {
    let scalars = |amounts: &Quantities| {
        amounts
            .iter()
            .map(|(kind, amount)| (kind.to_string(), value::Scalar { value: amount.to_f64() }))
            .collect()
    };
    QuotaConfig {
        role: quota.role().to_string(),
        guarantees: scalars(quota.guarantees()),
        limits: scalars(quota.limits()),
    }
}

fn amounts(amounts: &Quantities) -> Vec<Resource> {
    amounts
        .iter()
        .filter(|(_, amount)| !amount.is_zero())
        .map(|(kind, amount)| Resource {
            name: kind.to_string(),
            r#type: value::Type::Scalar as i32,
            scalar: Some(value::Scalar { value: amount.to_f64() }),
            ..v1::Resource::default()
        })
        .collect()
}
