//! Invariants after the repair: each stack runs its last file and is idle, and nothing else is pending.

use mesarch_types::Millis;

use super::{Violation, executors_charged, liveness, require, resources_stored};
use crate::{convert::SlotName, scenario::Service, stacks::has_services, world::World};

/// Time at the end of a run in which the stacks of services must make no step.
const IDLE_FOR: Millis = Millis(30_000);

pub(crate) fn check(world: &World) -> Result<(), Violation> {
    let state = &world.master.state;
    for stack in state.stacks().filter(|stack| has_services(stack) || stack.is_detached_run) {
        require(!stack.is_removing, "a removed stack ends", stack)?;

        // Only jobs have no file, and the repair removes them.
        let Some(file) = world.people.files.get(&*stack.name) else {
            return require(false, "a removed stack ends", stack);
        };
        check_stack(world, &stack.name, file)?;
    }

    let last_step = world.master.true_time(world.watch.stacks.last_step);
    require(last_step.saturating_add(IDLE_FOR) < world.now, "an idle stack writes nothing", last_step)?;
    world.watch.runs_of_job.check_last_time(state, world.wall())?;

    liveness::check(world)?;
    executors_charged::check(world)?;
    resources_stored::check(world)
}

fn check_stack(world: &World, stack: &str, file: &[Service]) -> Result<(), Violation> {
    let mut running = Vec::new();
    for process in world.hosts.iter().flat_map(|host| host.processes.values()) {
        let Some((task, program)) = process.running_instance() else { continue };
        let name = SlotName::of_instance(task);
        if name.stack == stack {
            let is_serving = process.serving_instance().is_some();
            running.push((name.service, program.command.clone(), &program.mounts, is_serving));
        }
    }
    running.sort_by_key(|(service, ..)| *service);

    let mut wanted = Vec::new();
    for service in file {
        let count =
            if service.is_global { world.master.state.counts().agents } else { service.replicas as usize };
        wanted.extend(vec![(service.name, service.command(), &service.mounts, true); count]);
    }
    wanted.sort_by_key(|(service, ..)| *service);

    if running == wanted {
        return Ok(());
    }
    let what = format!("{stack} runs {running:?} instead of {wanted:?}\n{}", world.describe());
    Err(Violation::new("a stack converges to its file", what))
}
