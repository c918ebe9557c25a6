//! Invariant after the faults: whatever was edited before, a deploy with all consents replaces all instances.

use super::{
    Violation,
    stack_rules::{require, slot_of},
};
use crate::{edits::FINAL, host::Host, stack_file::WIKI, world::World};

pub(crate) fn check(world: &World) -> Result<(), Violation> {
    let instances = world.hosts.iter().flat_map(Host::instances);
    let mut running: Vec<_> =
        instances.map(|(task, program)| (slot_of(task), program.command.as_str(), &program.mounts)).collect();
    running.sort_by_key(|(slot, ..)| *slot);

    let mut wanted = Vec::new();
    for (name, definition) in &world.editor.file {
        let numbers = 1..=definition.replicas as usize;
        wanted.extend(numbers.map(|number| ((name.as_str(), number), FINAL, &definition.mounts)));
    }

    let records = world.master.state.stack(WIKI).map(|stack| &stack.services);
    require(running == wanted, "an edited stack converges to its file", (&running, &wanted, records))
}
