//! Prepares the allocator's reasons for people: the cause that a user can change comes first, with names and
//! times of day.

use mesarch_allocator::{Reason, Why};
use mesarch_state::{State, Viewer};
use mesarch_types::{Millis, Role};

use crate::format::{shortened, utc};

/// Share of a quota limit from which the limit is named as a cause, because the rest may be too small for a
/// task.
const NEARLY_USED: f64 = 0.8;

/// Sorts reasons, and adds the quota limit where it is behind another reason: a role at its limit of CPUs is
/// offered only memory, and its framework declines that.
pub fn ranked(state: &State, mut reasons: Vec<Why>) -> Vec<Why> {
    let follows_from_limit = |why: &&Why| {
        matches!(why.reason, Reason::Refused { .. } | Reason::JustDeclined { .. } | Reason::TooSmall)
    };
    let mut roles: Vec<Role> =
        reasons.iter().filter(follows_from_limit).filter_map(|why| why.role.clone()).collect();
    roles.dedup();
    for role in
        roles.into_iter().filter(|role| !role.is_preemptible() && !used_limits(state, role).is_empty())
    {
        let limit = Why { role: Some(role), agent: None, agents: 0, reason: Reason::OverLimit };
        if !reasons.iter().any(|why| (&why.role, &why.reason) == (&limit.role, &limit.reason)) {
            reasons.push(limit);
        }
    }
    reasons.sort_by_key(|why| match why.reason {
        Reason::OverLimit | Reason::NoAgentLargeEnough { .. } => 0,
        Reason::Refused { .. } | Reason::JustDeclined { .. } | Reason::Holds { .. } => 2,
        Reason::WaitsForTick { .. } | Reason::Paced { .. } | Reason::SparesBorrowers | Reason::InTurn => 3,
        _ => 1,
    });
    reasons
}

/// Replaces the ids and roles of the frameworks that the viewer may not see.
pub fn without_hidden_names(state: &State, viewer: Viewer<'_>, mut reasons: Vec<Why>) -> Vec<Why> {
    const HIDDEN: &str = "(hidden)";
    let is_hidden = |id: &str| {
        !state.framework(&id.into()).map_or(viewer.sees_all(), |other| viewer.sees_framework(other))
    };
    for why in &mut reasons {
        match &mut why.reason {
            Reason::OfferedToOther { framework } | Reason::HeldForOther { framework }
                if is_hidden(framework) =>
            {
                *framework = HIDDEN.to_owned()
            }
            Reason::Behind { framework, role } if is_hidden(framework) => {
                (*framework, *role) = (HIDDEN.to_owned(), HIDDEN.to_owned())
            }
            _ => {}
        }
    }
    reasons
}

/// Describes the limits of a role's quota that are nearly used, such as `cpus 4 of 4`.
fn used_limits(state: &State, role: &Role) -> Vec<String> {
    let top = Role::from(role.top_level());
    let limits = state.quota(&top).into_iter().flat_map(|quota| quota.limits().iter());
    let used = limits.filter_map(|(name, limit)| {
        let consumed = state.consumed(top.as_str()).map(|consumed| consumed.get(name)).unwrap_or_default();
        (consumed.to_f64() >= limit.to_f64() * NEARLY_USED).then(|| format!("{name} {consumed} of {limit}"))
    });
    used.collect()
}

/// Formats a sentence such as `role web, agent node7: the framework suppressed its offers`.
pub fn sentence(state: &State, why: &Why) -> String {
    let clock = |ms: &u64| format!("{}Z", utc(state.wall_time(Millis(*ms))));
    let name =
        |id: &str| state.framework(&id.into()).map_or(id.to_owned(), |other| shortened(&other.spec.name));
    let reason = match &why.reason {
        Reason::OverLimit => {
            let used = why.role.iter().flat_map(|role| used_limits(state, role));
            let used: String = used.map(|text| format!(", {text}")).collect();
            format!(
                "the quota limit of the role leaves too little{used}; an administrator changes it with `mesarch quota set`"
            )
        }
        Reason::HeldForOther { framework } => Reason::HeldForOther { framework: name(framework) }.to_string(),
        Reason::OfferedToOther { framework } => {
            Reason::OfferedToOther { framework: name(framework) }.to_string()
        }
        Reason::Behind { framework, role } => {
            Reason::Behind { framework: name(framework), role: role.clone() }.to_string()
        }
        Reason::Refused { until_ms } | Reason::JustDeclined { until_ms } => {
            format!("the framework has declined these resources until {}", clock(until_ms))
        }
        Reason::WaitsForTick { until_ms } | Reason::Paced { until_ms } => {
            format!("the next offer is due at {}", clock(until_ms))
        }
        other => other.to_string(),
    };
    let host = why.agent.as_ref().map(|id| state.agent(id).map_or(id.as_str(), |agent| &agent.spec.hostname));
    let agents = host.map(|host| {
        if why.agents > 1 { format!("{} agents such as {host}", why.agents) } else { format!("agent {host}") }
    });
    let subject: Vec<String> = why.role.iter().map(|role| format!("role {role}")).chain(agents).collect();
    if subject.is_empty() { reason } else { format!("{}: {reason}", subject.join(", ")) }
}
