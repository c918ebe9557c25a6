//! Compares the tasks of a returning agent with the masters' state by a digest.
//!
//! The agent sends a sum of hashes over its tasks that have an acknowledged update and nothing else to
//! report. It lists all other tasks by id. The state keeps the same sum over all tasks of the agent that have
//! an acknowledged update. The leader subtracts the listed tasks from its sum and compares the results.

use mesarch_state::{LEVEL_2, State, command::AgentSpec, model::Agent};
use mesarch_types::{
    FrameworkId, LaunchId, TaskId,
    digest::{DIGEST_FORM, SetHash, task_hash},
};

use crate::message::{Attach, AttachMethod, CloseReason};

/// Decision about an agent that may attach.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum AttachDecision {
    /// The agent and the masters know the same tasks.
    Agreed {
        /// The agent's new description, if it differs from the stored one.
        spec: Option<AgentSpec>,
    },
    /// The agent must send its full inventory.
    InventoryNeeded(AttachMethod),
}

/// Compares the agent's tasks with the state. Returns an error if the agent must not attach to this leader.
pub(crate) fn decide_attach(state: &State, hello: &Attach) -> Result<AttachDecision, CloseReason> {
    check_fencing_token(state, hello)?;
    if state.gone_agent(&hello.agent).is_some() {
        return Err(CloseReason::Gone);
    }
    if state.is_down(&hello.spec.hostname) {
        return Err(CloseReason::MachineDown);
    }
    if state.lacks_entry(&hello.agent, hello.obeyed) {
        return Err(CloseReason::LostHistory);
    }

    let needed = |how| Ok(AttachDecision::InventoryNeeded(how));
    let Some(agent) = state.agent(&hello.agent) else {
        return needed(AttachMethod::Unknown);
    };
    if agent.incarnation != state.incarnation() {
        return needed(AttachMethod::Unknown);
    }
    if agent.must_send_inventory {
        return needed(AttachMethod::Differed);
    }
    if hello.inventory_wanted || hello.digest_form != DIGEST_FORM {
        return needed(AttachMethod::Wanted);
    }
    if !digest_matches(state, agent, hello) {
        return needed(AttachMethod::Differed);
    }

    let spec = if *agent.spec == hello.spec { None } else { Some(hello.spec.clone()) };
    Ok(AttachDecision::Agreed { spec })
}

/// Returns an error if the agent belongs to another cluster, or has already accepted a newer leader.
fn check_fencing_token(state: &State, hello: &Attach) -> Result<(), CloseReason> {
    let Some(highest) = &hello.highest else {
        return Ok(());
    };

    if state.cluster().is_some_and(|cluster| cluster != highest.cluster) {
        return Err(CloseReason::ForeignCluster);
    }
    if has_seen_newer_leader(state, hello) {
        // A committed record shows that this leader was not replaced.
        let agent = state.agent(&hello.agent);
        let is_witness = agent.is_some_and(|agent| state.is_witness_of_lost_history(agent));
        return Err(if is_witness { CloseReason::LostHistory } else { CloseReason::StaleLeader });
    }
    Ok(())
}

fn has_seen_newer_leader(state: &State, hello: &Attach) -> bool {
    let own = (state.incarnation(), state.term());
    hello.highest.is_some_and(|highest| (highest.incarnation, highest.term) > own)
}

/// Returns true if an agent knows a part of the log that this leader lacks. Either the leader has been
/// replaced, and can commit nothing, or the masters have lost history.
pub(crate) fn is_ahead_of_leader(state: &State, hello: &Attach) -> bool {
    state.level() >= LEVEL_2
        && (has_seen_newer_leader(state, hello) || state.lacks_entry(&hello.agent, hello.obeyed))
        && state.check_nonce(&hello.agent, &hello.nonce).is_ok()
}

/// Returns true if the agent's list and digest match the state.
///
/// The agent may or may not have deleted an ended task whose last acknowledgement is still on its way. Both
/// cases are fine, because the acknowledgement is sent again after attaching. Therefore a digest without all
/// of these tasks also matches.
fn digest_matches(state: &State, agent: &Agent, hello: &Attach) -> bool {
    let listed: Vec<_> =
        hello.listed.iter().map(|key| (key.framework.clone(), key.task.clone(), key.launch)).collect();
    let knows = |digest| state.knows_tasks_of(&agent.id, digest, &listed);
    knows(hello.digest)
        || (!agent.forgetting.is_empty() && knows(with_forgetting(agent, &listed, hello.digest)))
}

/// Adds the tasks that the agent may have deleted to `digest`. Listed tasks are never part of a digest.
fn with_forgetting(
    agent: &Agent,
    listed: &[(FrameworkId, TaskId, LaunchId)],
    mut digest: SetHash,
) -> SetHash {
    let unlisted = agent.forgetting.iter().filter(|(key, _)| !listed.contains(key));
    for ((framework, task, launch), uuid) in unlisted {
        digest.insert(task_hash(framework, task, *launch, Some(*uuid)));
    }
    digest
}
