//! Invariant after the faults: the masters' accounting contains exactly the executors that run on the agents.

use std::collections::BTreeSet;

use super::Violation;
use crate::world::World;

pub(crate) fn check(world: &World) -> Result<(), Violation> {
    world.hosts.iter().enumerate().try_for_each(|(number, _)| check_host(world, number))
}

fn check_host(world: &World, number: usize) -> Result<(), Violation> {
    let Some(core) = &world.hosts[number].core else {
        return Ok(());
    };
    let Some(id) = world.connected_agent(&world.hosts[number]) else { return Ok(()) };
    let own = core.durable().runs.iter().filter(|(_, run)| !run.spec.command);
    let running: BTreeSet<_> = own.map(|(key, _)| (&key.framework, &key.executor)).collect();
    let state = &world.master.state;
    let charged: BTreeSet<_> =
        state.executors_on(id).map(|one| (&one.key.framework, &one.key.executor)).collect();
    if charged == running {
        return Ok(());
    }
    let what = format!("on {id}, {running:?} run, but {charged:?} are charged");
    Err(Violation::new("exactly the running executors are charged", what))
}
