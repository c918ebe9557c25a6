//! Validates the FrameworkInfo of SUBSCRIBE and UPDATE_FRAMEWORK.
//!
//! The scheduler receives errors as an ERROR event after SUBSCRIBE, and as the response to UPDATE_FRAMEWORK.

use std::collections::BTreeSet;

use mesarch_mesos_api::convert::{InvalidRules, constraints_from_v1, min_allocatable_from_v1};
use mesarch_proto::mesos::v1::{self, framework_info::capability::Type, scheduler::OfferConstraints};
use mesarch_state::command::OfferRules;
use mesarch_types::{InvalidRole, Role, check_label_keys, valid_text_id};
use prost::Message;

/// Maximum duration that Mesos supports, in seconds: 2^63 ns.
const DURATION_SECONDS_MAX: f64 = 9_223_372_036.0;

/// Reason why a FrameworkInfo is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidFramework {
    #[error(
        "'FrameworkInfo.id' is invalid: it must be 1 to 255 bytes, without '/', '\\' and control characters"
    )]
    Id,
    #[error("'FrameworkInfo.role' must not be set when the framework is MULTI_ROLE capable")]
    RoleWithMultiRole,
    #[error("'FrameworkInfo.roles' must not be set when the framework is not MULTI_ROLE capable")]
    RolesWithoutMultiRole,
    #[error("'FrameworkInfo.roles' contains duplicate items: {0}")]
    DuplicateRole(String),
    #[error("'FrameworkInfo.roles' has {0} roles; at most {ROLES_MAX} are allowed")]
    TooManyRoles(usize),
    #[error("invalid role: {0}")]
    Role(#[from] InvalidRole),
    #[error("'FrameworkInfo.labels' is invalid: {0}")]
    Label(String),
    #[error("suppressed role '{0}' is not contained in the roles of the framework")]
    Suppressed(String),
    #[error(
        "'FrameworkInfo.failover_timeout' is out of range: {0} seconds; the limit is {DURATION_SECONDS_MAX}"
    )]
    FailoverTimeout(String),
    #[error("{0}")]
    Rules(#[from] InvalidRules),
    #[error("'FrameworkInfo' has {0} bytes; at most {FRAMEWORK_BYTES_MAX} are allowed")]
    TooLarge(usize),
}

/// Maximum size of a FrameworkInfo, in bytes of protobuf. Agents repeat the FrameworkInfos of all their tasks
/// in one message.
const FRAMEWORK_BYTES_MAX: usize = 1 << 20;

/// Maximum number of roles of a framework. The leader handles each role like a framework of its own.
const ROLES_MAX: usize = 1000;

/// Options of SUBSCRIBE and UPDATE_FRAMEWORK other than the FrameworkInfo.
#[derive(Debug, Default)]
pub(crate) struct SubscribeOptions {
    /// Roles for which the framework currently wants no offers.
    pub(crate) suppressed: BTreeSet<Role>,
    /// Offer constraints and minimum offer sizes of the framework.
    pub(crate) rules: OfferRules,
}

/// Validates a SUBSCRIBE or UPDATE_FRAMEWORK call.
pub(crate) fn validate(
    info: &v1::FrameworkInfo,
    suppressed_roles: &[String],
    constraints: Option<&OfferConstraints>,
) -> Result<SubscribeOptions, InvalidFramework> {
    // An empty id means a new framework, as in Mesos.
    if info.id.as_ref().is_some_and(|id| !id.value.is_empty() && !valid_text_id(&id.value)) {
        return Err(InvalidFramework::Id);
    }
    let bytes = info.encoded_len();
    if bytes > FRAMEWORK_BYTES_MAX {
        return Err(InvalidFramework::TooLarge(bytes));
    }
    let labels = info.labels.iter().flat_map(|labels| &labels.labels);
    check_label_keys(labels.map(|label| label.key.as_str())).map_err(InvalidFramework::Label)?;
    let roles = roles(info)?;
    let timeout = info.failover_timeout();
    if !timeout.is_finite() || timeout.abs() > DURATION_SECONDS_MAX {
        return Err(InvalidFramework::FailoverTimeout(timeout.to_string()));
    }
    let constraints = constraints.map(constraints_from_v1).transpose()?;
    let rules = OfferRules {
        constraints: constraints.unwrap_or_default(),
        min_allocatable: min_allocatable_from_v1(&info.offer_filters)?,
    };
    Ok(SubscribeOptions { suppressed: suppressed(suppressed_roles, &roles)?, rules })
}

/// Returns the roles of the framework.
fn roles(info: &v1::FrameworkInfo) -> Result<BTreeSet<Role>, InvalidFramework> {
    let multi_role = info.capabilities.iter().any(|one| one.r#type == Some(Type::MultiRole as i32));
    if !multi_role {
        if !info.roles.is_empty() {
            return Err(InvalidFramework::RolesWithoutMultiRole);
        }
        return Ok(BTreeSet::from([Role::parse(info.role())?]));
    }
    if info.role.is_some() {
        return Err(InvalidFramework::RoleWithMultiRole);
    }
    if info.roles.len() > ROLES_MAX {
        return Err(InvalidFramework::TooManyRoles(info.roles.len()));
    }
    let mut roles = BTreeSet::new();
    for role in &info.roles {
        if !roles.insert(Role::parse(role)?) {
            return Err(InvalidFramework::DuplicateRole(role.clone()));
        }
    }
    Ok(roles)
}

fn suppressed(list: &[String], roles: &BTreeSet<Role>) -> Result<BTreeSet<Role>, InvalidFramework> {
    let suppressed: BTreeSet<Role> = list.iter().map(|role| Role::from(role.as_str())).collect();
    match suppressed.iter().find(|role| !roles.contains(*role)) {
        Some(foreign) => Err(InvalidFramework::Suppressed(foreign.to_string())),
        None => Ok(suppressed),
    }
}

#[cfg(test)]
mod tests {
    use mesarch_proto::mesos::v1::{FrameworkId, FrameworkInfo, scheduler::call::Subscribe};

    use super::*;

    fn check(change: impl FnOnce(&mut Subscribe), expect: Result<(), &str>) {
        let multi = v1::framework_info::Capability { r#type: Some(Type::MultiRole as i32) };
        let info = FrameworkInfo {
            roles: vec!["a".into(), "b/c".into()],
            capabilities: vec![multi],
            ..Default::default()
        };
        let mut subscribe = Subscribe { framework_info: info, ..Default::default() };
        change(&mut subscribe);
        let constraints = subscribe.offer_constraints.as_ref();
        let validated = validate(&subscribe.framework_info, &subscribe.suppressed_roles, constraints);
        match (validated, expect) {
            (Ok(_), Ok(())) => {}
            (Err(error), Err(text)) => assert!(error.to_string().contains(text), "{error} instead of {text}"),
            (result, expect) => panic!("{result:?} instead of {expect:?} for {subscribe:?}"),
        }
    }

    #[test]
    fn a_framework_has_no_reserved_labels() {
        let labels =
            |key: &str| Some(v1::Labels { labels: vec![v1::Label { key: key.into(), value: None }] });
        check(|s| s.framework_info.labels = labels("mesarch.stack"), Err("reserved prefix"));
        check(|s| s.framework_info.labels = labels(mesarch_types::RUN_LABEL), Ok(()));
    }

    #[test]
    fn every_invalid_framework_info_is_rejected() {
        check(|_| {}, Ok(()));
        check(|s| s.suppressed_roles = vec!["a".into()], Ok(()));
        check(|s| s.suppressed_roles = vec!["zzz".into()], Err("suppressed role 'zzz'"));
        check(|s| s.framework_info.role = Some("a".into()), Err("must not be set"));
        check(|s| s.framework_info.roles.push("a".into()), Err("duplicate"));
        check(|s| s.framework_info.roles.push("-bad".into()), Err("dash"));
        check(|s| s.framework_info.roles.push(vec!["a"; 33].join("/")), Err("exceeds the limit of 32"));
        let numbered = |count: usize| (0..count).map(|number| number.to_string()).collect();
        check(|s| s.framework_info.roles = numbered(1000), Ok(()));
        check(|s| s.framework_info.roles = numbered(1001), Err("1001 roles; at most 1000"));
        check(|s| s.framework_info.capabilities.clear(), Err("not MULTI_ROLE"));
        check(|s| s.framework_info.name = "n".repeat(FRAMEWORK_BYTES_MAX), Err("at most 1048576"));
        check(|s| s.framework_info.failover_timeout = Some(f64::INFINITY), Err("out of range"));
        check(|s| s.framework_info.failover_timeout = Some(1e11), Err("out of range"));
        check(|s| s.framework_info.failover_timeout = Some(-1.0), Ok(()));
        check(|s| s.framework_info.id = Some(FrameworkId { value: "a/b".into() }), Err("id"));
        check(|s| s.framework_info.id = Some(FrameworkId { value: "my-own".into() }), Ok(()));
        check(|s| s.framework_info.id = Some(FrameworkId::default()), Ok(()));
        check(|s| drop(s.framework_info.offer_filters.insert("a".into(), Default::default())), Ok(()));
        check(
            |s| {
                let mut constraints = OfferConstraints::default();
                constraints.role_constraints.insert("a".into(), Default::default());
                s.offer_constraints = Some(constraints);
            },
            Err("offer_constraints[a].groups: must not be empty"),
        );
        check(|s| s.offer_constraints = Some(Default::default()), Ok(()));
        let old = |role: Option<&str>| FrameworkInfo { role: role.map(Into::into), ..Default::default() };
        check(|s| s.framework_info = old(None), Ok(()));
        check(|s| s.framework_info = old(Some("a")), Ok(()));
        check(|s| s.framework_info = old(Some("a b")), Err("whitespace"));
    }
}
