//! Invariant at each start: the tasks and executors that run on a host fit into its resources.
//!
//! The check reads only the simulated host, and neither the masters' nor the agent's accounting.

use mesarch_types::{Reservations, Resource, Resources};

use super::Violation;
use crate::{host::Host, sharing::Sharing};

pub(crate) fn check(sharing: &Sharing, agent: usize, host: &Host) -> Result<(), Violation> {
    let mut users = Vec::new();
    for task in sharing.tasks.iter().filter(|task| task.agent == agent && task.is_running()) {
        users.push((task.id.as_str(), physical(&task.resources)));
    }
    for work in host.processes.keys().filter_map(|run| sharing.by_framework.get(&run.framework)) {
        if work.has_executor {
            users.push((work.name, work.executor_resources()));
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
