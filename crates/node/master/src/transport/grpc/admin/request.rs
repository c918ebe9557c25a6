//! Translates requests of administrators. Errors contain the field and the limit.

use std::sync::Arc;

use mesarch_consensus::NodeInfo;
use mesarch_proto::admin::{Member, Quantity, RoleQuota, RoleWeight, SetPrioritiesRequest};
use mesarch_state::command::SetPriorities;
use mesarch_types::{
    FrameworkId, NodeId, Priority, Quantities, Quota, Role, Scalar, Weight, address::is_host_port,
};

use crate::operator::{
    Invalid,
    validation::{check_unique, invalid, role},
};

pub(super) fn weight(request: RoleWeight) -> Result<(Role, Weight), Invalid> {
    let weight = Weight::from_thousandths(request.thousandths);
    let weight = weight.map_err(|error| invalid(format!("{}: {error}", request.role)))?;
    Ok((role(&request.role)?, weight))
}

pub(super) fn quota(request: RoleQuota) -> Result<Quota, Invalid> {
    let RoleQuota { role: name, guarantees, limits, .. } = request;
    let quota = Quota::new(role(&name)?, amounts("guarantees", guarantees)?, amounts("limits", limits)?);
    quota.map_err(|error| invalid(format!("quota of {name}: {error}")))
}

fn amounts(field: &'static str, list: Vec<Quantity>) -> Result<Quantities, Invalid> {
    if list.iter().any(|quantity| quantity.name.is_empty()) {
        return Err(invalid(format!("{field}: a name must not be empty")));
    }
    check_unique(field, list.iter().map(|quantity| quantity.name.as_str()))?;
    Ok(list.into_iter().map(|quantity| (Arc::from(quantity.name), Scalar(quantity.thousandths))).collect())
}

pub(super) fn priorities(request: &SetPrioritiesRequest) -> Result<SetPriorities, Invalid> {
    let priority =
        |name: &str, value| Priority::new(value).map_err(|error| invalid(format!("{name}: {error}")));
    let roles =
        request.roles.iter().map(|entry| Ok((role(&entry.role)?, priority(&entry.role, entry.priority)?)));
    let frameworks = request.frameworks.iter();
    let frameworks = frameworks.map(|entry| {
        Ok((FrameworkId::from(entry.framework.as_str()), priority(&entry.framework, entry.priority)?))
    });
    Ok(SetPriorities {
        roles: roles.collect::<Result<_, Invalid>>()?,
        frameworks: frameworks.collect::<Result<_, Invalid>>()?,
    })
}

/// Converts the number of a master.
pub(super) fn node(number: u64) -> Result<NodeId, Invalid> {
    if number == 0 { Err(invalid("node: must be above zero")) } else { Ok(NodeId(number)) }
}

/// Converts a new member.
pub(crate) fn member(member: Option<Member>) -> Result<(NodeId, NodeInfo), Invalid> {
    let member = member.ok_or_else(|| invalid("member: must be set"))?;
    let node = node(member.node)?;
    for (field, address) in [("raft", &member.raft), ("client", &member.client)] {
        if !is_host_port(address) {
            return Err(invalid(format!("{field}: {address:?} is not host:port")));
        }
    }
    Ok((node, NodeInfo { raft: member.raft, client: member.client }))
}

#[cfg(test)]
mod tests {
    use mesarch_proto::admin::{FrameworkPriority, RolePriority};

    use super::*;

    fn check<T>(result: Result<T, Invalid>, expect: &str) {
        let Err(Invalid(text)) = result else { panic!("{expect}") };
        assert!(text.contains(expect), "{text} instead of {expect}");
    }

    #[test]
    fn invalid_quotas_are_rejected_with_field_and_limit() {
        let of = |role: &str, guarantees: &[(&str, i64)], limits: &[(&str, i64)]| {
            let one = |(name, thousandths): &(&str, i64)| Quantity {
                name: (*name).to_owned(),
                thousandths: *thousandths,
            };
            let list = |list: &[(&str, i64)]| list.iter().map(one).collect();
            let guarantees = list(guarantees);
            let limits = list(limits);
            quota(RoleQuota { role: role.into(), guarantees, limits, consumed: Vec::new() })
        };
        assert!(of("eng", &[("cpus", 1000)], &[("cpus", 1000)]).is_ok());
        check(of("eng/web", &[], &[]), "only top-level roles can have one (here eng)");
        check(of("*/x", &[], &[]), "role: ");
        check(of("", &[], &[]), "role: ");
        check(of("eng", &[("cpus", -1)], &[]), "quota of eng: guarantees.cpus: -0.001 is negative");
        check(of("eng", &[], &[("mem", i64::MAX)]), "exceeds the limit of 1099511627776");
        check(of("eng", &[("cpus", 2000)], &[("cpus", 1000)]), "limits.cpus: 1 is below the guarantee of 2");
        check(of("eng", &[("cpus", 1), ("cpus", 2)], &[]), "guarantees: cpus is named twice");
        check(of("eng", &[("", 1)], &[]), "guarantees: a name must not be empty");
    }

    #[test]
    fn weights_and_priorities_out_of_range_are_rejected() {
        let weight = |role: &str, thousandths| weight(RoleWeight { role: role.into(), thousandths });
        assert!(weight("eng/web", 1).is_ok());
        check(weight("eng", 0), "eng: weight: must be a number of at least 0.001");
        check(weight("eng", u64::MAX), "eng: weight: must be at most 1000000");
        check(weight("a b", 1), "role: ");
        let role = |priority| {
            let roles = vec![RolePriority { role: "eng".into(), priority }];
            priorities(&SetPrioritiesRequest { roles, frameworks: Vec::new() })
        };
        assert!(role(-1_000_000).is_ok());
        check(role(1_000_001), "eng: priority: 1000001 is not between -1000000 and 1000000");
        let frameworks = vec![FrameworkPriority { framework: "f".into(), priority: i64::MIN }];
        check(priorities(&SetPrioritiesRequest { roles: Vec::new(), frameworks }), "f: priority: ");
    }
}
