//! Keeps a template that may stall machines from reaching all of them. [`Stalls`] has the evidence.
//!
//! A suspect gets one *trial* at a time: a single instance, after a delay that doubles with each failed
//! trial. An instance that lives for a minute ends the suspicion.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_state::model::{
    Agent,
    stack::{Fingerprint, Stalls},
};
use mesarch_types::Millis;

use crate::{
    context::{ServiceView, Target},
    level_1,
};

/// Time from a stall to the first trial.
const TRIAL_DELAY: Millis = Millis::from_secs(300);
/// Maximum number of times that the delay doubles. It is then about 21 hours.
const DOUBLINGS_MAX: u32 = 8;

/// Returns true if the next instance of a slot would be a trial.
pub(crate) fn is_suspect(view: &ServiceView<'_>, target: Target<'_>) -> bool {
    suspects(view).contains_key(&target.spec.template.fingerprint)
}

/// The cluster time until which a slot waits, because its next instance may stall another machine.
pub(crate) fn delayed_until(view: &ServiceView<'_>, target: Target<'_>) -> Millis {
    let until = suspects(view).get(&target.spec.template.fingerprint).copied().unwrap_or_default();
    until.max(level_1::end_of_stall_delay(target))
}

/// The suspected templates of a service, each with the end of its present wait.
fn suspects<'v>(view: &'v ServiceView<'_>) -> &'v BTreeMap<Fingerprint, Millis> {
    view.suspects.get_or_init(|| {
        let records = view.service.stalls.iter();
        records.filter_map(|stalls| Some((stalls.fingerprint, end_of_wait(view, stalls)?))).collect()
    })
}

/// Returns `None` for a template that is no suspect.
fn end_of_wait(view: &ServiceView<'_>, stalls: &Stalls) -> Option<Millis> {
    if stalls.agents.len() < Stalls::SUSPECT_FROM {
        return None;
    }

    let running = view.reachable().filter(|member| member.instance.fingerprint == stalls.fingerprint);
    let lived_at = running.map(|member| member.instance.lived_at().unwrap_or(Millis::FOREVER)).min();
    if lived_at.is_some_and(|at| view.context.is_due(at)) {
        return None;
    }

    let agents = stalls.agents.iter().map(|id| view.context.state.remembered_agent(id));
    let unexplained = agents.filter(|agent| !agent.is_some_and(|agent| is_in_lost_zone(view, agent)));
    if unexplained.take(Stalls::SUSPECT_FROM).count() < Stalls::SUSPECT_FROM {
        return None;
    }

    // An instance that runs is the present trial.
    let delay = Millis(TRIAL_DELAY.0 << stalls.failed_trials.min(DOUBLINGS_MAX));
    Some(lived_at.unwrap_or(stalls.last_at.saturating_add(delay)))
}

/// Returns true if the whole zone of an agent is silent, also an agent that the service cannot have stalled.
fn is_in_lost_zone(view: &ServiceView<'_>, agent: &Agent) -> bool {
    let state = view.context.state;
    let Some(zone) = agent.zone() else { return false };
    if state.agents().any(|other| other.silence.is_none() && other.zone() == Some(zone)) {
        return false;
    }

    let instances = view.service.instances.values().filter(|instance| instance.has_stalled);
    let stalled: BTreeSet<_> = instances.map(|instance| &instance.agent).collect();
    let mut all = state.agents().chain(state.unreachable_agents().map(|away| &*away.agent));
    all.any(|other| other.zone() == Some(zone) && !stalled.contains(&other.id))
}
