//! Checks whether a cluster is completely started. For programs that start clusters.

use serde_json::Value;

use crate::error::OperatorError;
use crate::operator::Reply;
use crate::{Access, MachineRole};

/// Reason why a cluster is not ready.
#[derive(Debug, thiserror::Error)]
pub enum NotReady {
    /// The list of masters is empty.
    #[error("no master addresses")]
    NoMasters,
    /// A node does not answer.
    #[error(transparent)]
    Silent(#[from] OperatorError),
    /// A master does not know the leader.
    #[error("{master} knows no leader")]
    NoLeader {
        /// Address of the master.
        master: String,
    },
    /// Two masters name different leaders.
    #[error("{master} names {leader} as leader, others name {other}")]
    Disagree {
        /// The master that was asked last.
        master: String,
        /// The leader according to this master.
        leader: String,
        /// The leader according to the masters before it.
        other: String,
    },
    /// The leader does not serve requests yet.
    #[error("the leader {leader} does not serve requests yet")]
    NotServing {
        /// Address of the leader.
        leader: String,
    },
    /// An agent has no link to the leader, or the leader does not count it as active.
    #[error("the agent at {agent} is not attached")]
    NotAttached {
        /// Address of the agent.
        agent: String,
    },
}

/// Number of active agents in a leader's `/state`.
pub fn active_agents(state: &Value) -> usize {
    let agents = state["slaves"].as_array().into_iter().flatten();
    agents.filter(|agent| agent["active"] == true).count()
}

/// Checks the cluster once and returns the leader's address. All addresses are `host:port`.
///
/// The cluster is ready if all `masters` name the same leader, the leader serves requests, and each of
/// `agents` is attached and active.
pub async fn check(access: &Access, masters: &[String], agents: &[String]) -> Result<String, NotReady> {
    let leader = agreed_leader(access, masters).await?;
    let state = json(&access.get(MachineRole::Master, &leader, "/state").await?);
    let Some(state) = state else {
        return Err(NotReady::NotServing { leader });
    };
    for agent in agents {
        let reported = json(&access.get(MachineRole::Agent, agent, "/state").await?);
        if !reported.is_some_and(|reported| is_attached(&reported, &state)) {
            return Err(NotReady::NotAttached { agent: agent.clone() });
        }
    }
    Ok(leader)
}

async fn agreed_leader(access: &Access, masters: &[String]) -> Result<String, NotReady> {
    let mut agreed: Option<String> = None;
    for master in masters {
        let named = access.get(MachineRole::Master, master, "/redirect").await?.redirect;
        let leader = named.ok_or_else(|| NotReady::NoLeader { master: master.clone() })?;
        match agreed {
            Some(other) if other != leader => {
                return Err(NotReady::Disagree { master: master.clone(), leader, other });
            }
            _ => agreed = Some(leader),
        }
    }
    agreed.ok_or(NotReady::NoMasters)
}

fn json(reply: &Reply) -> Option<Value> {
    if reply.status == 200 { serde_json::from_slice(&reply.body).ok() } else { None }
}

/// Compares an agent's state with the leader's. Both are needed, because a new leader counts agents as active
/// for some time before they reconnect.
fn is_attached(reported: &Value, state: &Value) -> bool {
    let agents = state["slaves"].as_array().map(Vec::as_slice).unwrap_or_default();
    reported["attached"] == true
        && agents.iter().any(|agent| agent["id"] == reported["id"] && agent["active"] == true)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_agent_is_attached_when_both_sides_report_it() {
        let state = json!({"slaves": [{"id": "S0", "active": true}, {"id": "S1", "active": false}]});
        let table = [
            (json!({"id": "S0", "attached": true}), true),
            (json!({"id": "S0", "attached": false}), false),
            (json!({"id": "S1", "attached": true}), false),
            (json!({"id": "", "attached": true}), false),
            (json!({}), false),
        ];
        for (reported, expect) in table {
            assert_eq!(is_attached(&reported, &state), expect, "{reported}");
        }
    }

    #[tokio::test]
    async fn missing_masters_are_not_ready() {
        assert!(matches!(check(&Access::default(), &[], &[]).await, Err(NotReady::NoMasters)));
        let nobody = ["127.0.0.1:9".to_owned()];
        assert!(matches!(check(&Access::default(), &nobody, &[]).await, Err(NotReady::Silent(_))));
    }
}
