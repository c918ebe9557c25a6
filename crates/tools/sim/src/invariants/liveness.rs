//! Invariant after the repair: all pending work has been completed.

use mesarch_state::{Effect, model::OutboxItem, open_work};

use super::Violation;
use crate::world::World;

pub(crate) fn check(world: &World) -> Result<(), Violation> {
    let fail = |what: String| Err(Violation::new("all guarantees hold after the faults end", what));
    let state = &world.master.state;
    if let Some(agent) = state.agents().find(|agent| !state.is_attached(agent)) {
        return fail(format!("agent {} is not attached", agent.id));
    }
    for (number, host) in world.hosts.iter().enumerate().filter(|(_, host)| host.exists()) {
        let is_gone = host.id.as_ref().is_some_and(|id| state.gone_agent(id).is_some());
        if !is_gone && !host.is_lost() && world.connected_agent(host).is_none() {
            return fail(format!("host-{number} is not connected"));
        }
    }
    let pending = open_work(state).into_iter().find(|effect| !never_ends(world, effect));
    if let Some(effect) = pending {
        return fail(format!("{effect:?} is still pending"));
    }
    if let Some(task) = state.tasks().find(|task| !task.reported) {
        return fail(format!("{}/{} was never reported by its agent", task.framework, task.spec.id));
    }
    world.schedulers.iter().enumerate().try_for_each(|(number, _)| check_scheduler(world, number))
}

/// Returns true for work that also arises without faults: offers, and their withdrawal from silent
/// schedulers.
fn never_ends(world: &World, effect: &Effect) -> bool {
    let Effect::SendOutbox { framework, position } = effect else {
        return matches!(effect, Effect::SendOffer { .. });
    };
    let item = world.master.state.framework(framework).and_then(|known| known.outbox.get(position));
    let mut silent = world.schedulers.iter().filter(|scheduler| scheduler.is_silent);
    matches!(item.map(|item| &**item), Some(OutboxItem::Rescind(_)))
        && silent.any(|scheduler| scheduler.id.as_ref() == Some(framework))
}

fn check_scheduler(world: &World, number: usize) -> Result<(), Violation> {
    let fail = |what: String| Err(Violation::new("all guarantees hold after the faults end", what));
    let scheduler = &world.schedulers[number];
    if scheduler.has_exited {
        return Ok(());
    }

    let (Some(framework), Some(_)) = (&scheduler.id, &scheduler.stream) else {
        return fail(format!("scheduler {number} is not subscribed"));
    };
    if scheduler.offers_seen == 0 && !scheduler.is_silent {
        return fail(format!("scheduler {number} got no offer although it needs resources"));
    }
    let has_final_state = |task: &mesarch_types::TaskId| {
        scheduler.has_final_state.get(&(framework.clone(), task.clone())) == Some(&true)
    };
    match world.watch.accepted.of(framework).find(|task| !has_final_state(task)) {
        Some(task) => fail(format!("the end of {framework}/{task} was never reported")),
        None => Ok(()),
    }
}
