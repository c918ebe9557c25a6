//! Invariant at each start: the tasks and executors that run on a host fit into its resources.
//!
//! The check reads the simulated host, and neither the masters' nor the agent's accounting. As in Mesos, the
//! masters do not wait for the tasks of a removed framework or agent to stop, nor for those without
//! checkpointing.

use mesarch_state::State;
use mesarch_types::{Reservations, Resource, Resources};

use super::Violation;
use crate::{host::Host, process::StartedTask};

pub(crate) fn check(
    state: &State,
    agent: usize,
    host: &Host,
    history: &[StartedTask],
) -> Result<(), Violation> {
    let mut users = Vec::new();
    for (run, process) in &host.processes {
        if !state.framework(&run.framework).is_some_and(|framework| framework.spec.checkpoint) {
            continue;
        }

        if process.live_tasks().any(|(_, position)| host.is_abandoned(&history[position])) {
            continue;
        }

        users.push((run.executor.as_str(), physical(&process.resources)));
        for (task, position) in process.live_tasks() {
            users.push((task.as_str(), physical(&history[position].resources)));
        }
    }

    // A sum would hide a port with two users.
    if users.iter().try_fold(host.total.clone(), |free, (_, used)| free.checked_sub(used)).is_some() {
        return Ok(());
    }
    let what = format!("host-{agent} has {}, and runs {users:?}", host.total);
    Err(Violation::new("started tasks never exceed their agent", what))
}

fn physical(resources: &Resources) -> Resources {
    let plain = resources.iter().map(|resource| Resource {
        reservations: Reservations::default(),
        allocated_to: None,
        ..resource.clone()
    });
    Resources::new(plain).expect("resources stay valid without their roles")
}
