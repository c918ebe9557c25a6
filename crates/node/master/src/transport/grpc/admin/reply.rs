//! Builds responses for administrators.

use mesarch_allocator::{OPERATIONS_PER_SECOND_MAX, Policy, ScriptCost};
use mesarch_cluster_view::Health;
use mesarch_leader_core::Why;
use mesarch_proto::admin::{
    self, ExplainReply, FrameworkPriority, GetPrioritiesReply, GetQuotaReply, GetWeightsReply,
    GetWhitelistReply, Hosts, Member, MemberHealth, MembersReply, Quantity, RolePriority, RoleQuota,
    RoleWeight,
};
use mesarch_state::State;
use mesarch_types::{Epoch, Quantities};
use tonic::Status;

pub(super) fn weights(state: &State) -> GetWeightsReply {
    let weights = state.weights();
    let weights = weights
        .map(|(role, weight)| RoleWeight { role: role.to_string(), thousandths: weight.thousandths() });
    GetWeightsReply { weights: weights.collect() }
}

pub(super) fn quotas(state: &State) -> GetQuotaReply {
    let mut consumption = state.consumption_in_use();
    let quotas = state.quotas().map(|quota| RoleQuota {
        role: quota.role().to_string(),
        guarantees: amounts(quota.guarantees()),
        limits: amounts(quota.limits()),
        consumed: amounts(&consumption.remove(quota.role()).unwrap_or_default()),
    });
    GetQuotaReply { quotas: quotas.collect() }
}

fn amounts(quantities: &Quantities) -> Vec<Quantity> {
    let amounts = quantities.iter();
    amounts.map(|(name, amount)| Quantity { name: name.to_string(), thousandths: amount.0 }).collect()
}

pub(super) fn priorities(state: &State) -> GetPrioritiesReply {
    let roles = state.role_priorities();
    let frameworks = state.framework_priorities();
    GetPrioritiesReply {
        roles: roles
            .map(|(role, priority)| RolePriority { role: role.to_string(), priority: priority.get().into() })
            .collect(),
        frameworks: frameworks
            .map(|(id, priority)| FrameworkPriority {
                framework: id.to_string(),
                priority: priority.get().into(),
            })
            .collect(),
    }
}

pub(super) fn whitelist(state: &State) -> GetWhitelistReply {
    let hosts = state.whitelist().map(|hosts| Hosts { names: hosts.map(ToString::to_string).collect() });
    GetWhitelistReply { hosts }
}

pub(super) fn explanation(state: &State, reasons: &[Why]) -> Result<ExplainReply, Status> {
    let mut why = Vec::new();
    for reason in reasons {
        let json = serde_json::to_string(reason).map_err(|error| Status::internal(error.to_string()))?;
        why.push(admin::Why { text: mesarch_cluster_view::explanation::sentence(state, reason), json });
    }
    Ok(ExplainReply { why, policy: state.policy().to_owned() })
}

pub(super) fn policy(state: &State, cost: Option<(Epoch, ScriptCost)>) -> admin::GetPolicyReply {
    let script = state.policy_script().map(|script| {
        // The leader may not have reported on a new script yet.
        let (_, cost) = cost.filter(|(version, _)| *version == script.version).unwrap_or_default();
        let beginnings = script.events.iter().filter_map(|event| {
            Some(admin::PolicyError {
                time_ms: event.at.0,
                kind: event.name().to_owned(),
                message: event.message.clone()?,
                is_present: script.present(event.fault) == Some(event),
            })
        });
        admin::PolicyScript {
            source: script.source.to_string(),
            author: script.author.clone(),
            set_at_ms: script.set_at.0,
            calls: cost.calls,
            operations: cost.operations,
            failed_calls: cost.failures,
            overruns: cost.overruns,
            operations_per_second_max: OPERATIONS_PER_SECOND_MAX.into(),
            errors: beginnings.collect(),
        }
    });
    let known = Policy::BUILT_IN.map(str::to_owned).into();
    admin::GetPolicyReply { name: state.policy().to_owned(), known, script }
}

pub(super) fn members(health: &Health) -> MembersReply {
    let members = health.members.iter().map(|member| MemberHealth {
        member: Some(Member {
            node: member.node,
            raft: member.raft.clone(),
            client: member.client.clone(),
            voter: member.is_voter,
        }),
        state: health.state_of(member).into(),
        hostname: member.hostname.clone().unwrap_or_default(),
        healthy: member.is_healthy,
        healthy_ms: health.stable_ms(member).unwrap_or(0),
        silent_ms: member.silent_ms,
        lag: member.lag_entries,
        snapshot_sent: member.snapshot_sent_bytes,
        snapshot_bytes: member.snapshot_bytes,
    });
    MembersReply {
        members: members.collect(),
        term: health.term,
        leader: health.leader.unwrap_or(0),
        changing: false,
        failures_tolerated: health.failures_tolerated,
    }
}
