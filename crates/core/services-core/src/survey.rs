//! Finds the data of volumes by asking the agents: before the first use, because it may be there from Docker
//! Compose, and after a restore, because it may have moved since the backup.
//!
//! An agent that could not look may have the data, so the survey has no result without it. A new volume
//! does not wait for that, because one machine that is switched off must not hold up all new services.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_state::{
    State,
    command::{StepStack, SurveyResult},
    model::stack::{Location, Pause, Service, Stack, VolumeUse, WaitReason},
};
use mesarch_types::{
    AgentId,
    data::{VolumeId, VolumeKind},
};

use crate::{
    context::Context,
    data::{is_replaced, possible_user, stack_volumes},
    orders::empty_step,
    unknown,
};

/// The answers of the agents.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// The agents that have not answered.
    pub silent: BTreeSet<AgentId>,
    /// Each volume that was asked for, with the agents that know something about it.
    pub findings: BTreeMap<VolumeId, BTreeMap<AgentId, Finding>>,
}

/// The answer of one agent about one volume.
#[derive(Clone, Debug, Default)]
pub struct Finding {
    /// True if the named volume or the path exists.
    pub exists: bool,
    /// True if it has files, or had some at its last use.
    pub has_data: bool,
    /// True if other agents can reach the same data.
    pub is_shared: bool,
    /// True if a task mounts it.
    pub is_in_use: bool,
    /// True for a host path that an operator has removed. The agent starts no instance on its files.
    pub is_forgotten: bool,
    /// Equal for agents on one machine that see the same directory. May be empty.
    pub identity: String,
    /// True if the agent could not look. The other fields then tell only what it remembers.
    pub has_failed: bool,
}

impl Survey {
    /// The agents that could not look for a volume.
    pub(crate) fn unanswered(&self, id: &VolumeId) -> BTreeSet<&AgentId> {
        let failed = self.findings.get(id).into_iter().flatten().filter(|(_, finding)| finding.has_failed);
        self.silent.iter().chain(failed.map(|(agent, _)| agent)).collect()
    }
}

/// The volumes of a stack that have no certain agent. Shared ones are among them, because further agents may
/// have mounted them.
pub fn unlocated_volumes(state: &State, stack: &Stack) -> BTreeSet<VolumeId> {
    unlocated(state, stack).into_keys().collect()
}

fn unlocated(state: &State, stack: &Stack) -> BTreeMap<VolumeId, VolumeUse> {
    let mut volumes = stack_volumes(state, stack);
    volumes.retain(|id, usage| {
        *usage != VolumeUse::Shared
            && !matches!(location(state, id), Some(Location::Planned(_) | Location::Local(_)))
    });
    volumes
}

fn location<'a>(state: &'a State, id: &VolumeId) -> Option<&'a Location> {
    state.volume(id).map(|volume| &volume.location)
}

/// Returns true if the location of an unlocated volume matters now. The survey then asks for all of them.
pub(crate) fn is_needed(context: &Context<'_>) -> bool {
    let has_unknown_data = context.unknown.iter().any(|task| task.kill.is_none() && unknown::has_data(task));
    has_unknown_data
        || context.stack.services.iter().any(|(name, service)| is_needed_by(context, name, service))
}

fn is_needed_by(context: &Context<'_>, name: &str, service: &Service) -> bool {
    let Context { state, stack, .. } = context;
    let waits: Vec<_> =
        service.slots.values().filter_map(|slot| slot.wait).map(|(reason, _)| reason).collect();
    let waits_for_location = waits.iter().any(|reason| match reason {
        WaitReason::Survey | WaitReason::VolumeMissing | WaitReason::VolumeCopies => true,
        WaitReason::Unreachable => state.unheard_agent().is_some(),
        _ => false,
    });
    if waits_for_location {
        return true;
    }

    let mut volumes = stack.current_spec(name).into_iter().flat_map(|spec| stack.volumes_of(name, spec));
    volumes.any(|id| match location(state, &id) {
        Some(Location::Restored(_)) => true,
        // Further agents may have mounted the volume since the last survey.
        Some(Location::Shared(_)) => waits.iter().any(|reason| reason.rules_out_agents_with_data()),
        _ => false,
    })
}

/// The volumes about which the agents should be asked now.
pub(crate) fn questions(context: &Context<'_>) -> BTreeSet<VolumeId> {
    if is_needed(context) && !context.awaits_agents() {
        unlocated_volumes(context.state, context.stack)
    } else {
        BTreeSet::new()
    }
}

/// Returns the step that records the results of a survey; `None` if they are not new.
pub fn locate(state: &State, stack: &Stack, survey: &Survey) -> Option<StepStack> {
    let unanswered: Vec<_> =
        state.unknown_instances(stack).filter(|task| survey.silent.contains(&task.agent)).collect();

    let mut volumes = Vec::new();
    for (id, usage) in unlocated(state, stack) {
        let Some(findings) = survey.findings.get(&id) else { continue };

        // An agent that is away may return with a newer copy. Nothing starts in the pause, so those that the
        // backup lacks have time too.
        let waits = stack.pause == Some(Pause::Restore) || possible_user(state, stack, &id, usage).is_some();
        let is_in_use = findings.values().any(|finding| finding.exists && finding.is_in_use);
        if (waits && !is_in_use) || unanswered.iter().any(|task| unknown::keeps_using(task, &id)) {
            continue;
        }

        let known = location(state, &id);
        let result = judge(state, &id, usage, findings, &survey.unanswered(&id));
        let is_new = match &result {
            SurveyResult::Located(location) => known != Some(location),
            SurveyResult::Copies(agents) => stack.unlocated.get(&id) != Some(agents),
            SurveyResult::Unanswered(agent) => stack.unanswered.get(&id) != Some(agent),
            SurveyResult::Conflicts(_) => true,
        };
        if is_new {
            volumes.push((id, result));
        }
    }

    if volumes.is_empty() { None } else { Some(StepStack { volumes, ..empty_step(stack) }) }
}

/// Returns the step that records the further copies of located volumes; `None` if they are not new. `used`
/// has a finding for each copy that an instance has used.
pub fn find_conflicts(state: &State, stack: &Stack, used: &Survey) -> Option<StepStack> {
    let mut volumes = Vec::new();
    for id in stack_volumes(state, stack).into_keys() {
        let Some(volume) = state.volume(&id) else { continue };
        if !matches!(volume.location, Location::Local(_)) {
            continue;
        }

        let reported = used.findings.get(&id).into_iter().flat_map(BTreeMap::keys);
        let copies = reported.chain(volume.conflicts.intersection(&used.silent));
        let mut conflicts: BTreeSet<_> =
            copies.filter(|agent| volume.conflicts_with(agent)).cloned().collect();
        if !conflicts.is_empty() && has_global_user(state, &id) {
            conflicts.clear();
        }
        if conflicts != volume.conflicts {
            volumes.push((id, SurveyResult::Conflicts(conflicts.into_iter().collect())));
        }
    }

    if volumes.is_empty() { None } else { Some(StepStack { volumes, ..empty_step(stack) }) }
}

/// Returns an agent whose old or conflicting copy would become the data if the recorded copy were deleted.
pub fn remaining_copy<'a>(state: &'a State, id: &VolumeId, survey: &Survey) -> Option<&'a AgentId> {
    let volume = state.volume(id)?;
    let own = volume.location.agent()?;
    let is_usable = |finding: &Finding| finding.has_data && !finding.is_forgotten;
    let copies = distinct_copies(state, survey.findings.get(id)?, Some(own), is_usable);
    let unanswered = survey.unanswered(id);

    let mut others = volume.old_copies.union(&volume.conflicts);
    others.find(|&agent| copies.contains(agent) || unanswered.contains(agent))
}

/// Returns true if a service has a copy of its own on each agent.
fn has_global_user(state: &State, id: &VolumeId) -> bool {
    state.stacks().any(|stack| {
        let specs = stack.services.keys().filter_map(|name| stack.current_spec(name));
        specs.filter(|spec| spec.is_global).any(|spec| stack.mounted_volumes(spec).any(|(own, _)| own == *id))
    })
}

/// Derives the location of one volume from the findings. The `silent` agents could not look for it.
fn judge(
    state: &State,
    id: &VolumeId,
    usage: VolumeUse,
    findings: &BTreeMap<AgentId, Finding>,
    silent: &BTreeSet<&AgentId>,
) -> SurveyResult {
    let known = location(state, id);
    let is_silent = |agent: &AgentId| silent.contains(agent) || state.unreachable_agent(agent).is_some();
    let sharing = findings.iter().filter(|(_, finding)| finding.is_shared);
    let mut shared: BTreeSet<_> = sharing.map(|(agent, _)| agent.clone()).collect();
    if let Some(Location::Shared(earlier)) = known {
        shared.extend(earlier.iter().filter(|agent| is_silent(agent)).cloned());
        return SurveyResult::Located(Location::Shared(shared));
    }

    if usage == VolumeUse::Ephemeral {
        let is_local = shared.is_empty();
        return if is_local {
            SurveyResult::Copies(Vec::new())
        } else {
            SurveyResult::Located(Location::Shared(shared))
        };
    }

    let earlier = known.and_then(Location::agent);
    let copies = |test: fn(&Finding) -> bool| distinct_copies(state, findings, earlier, test);
    let local = |agent: &AgentId| SurveyResult::Located(Location::Local(agent.clone()));
    // The copy that a task writes is the newest one.
    if let [agent] = &copies(|finding| finding.exists && finding.is_in_use)[..] {
        return local(agent);
    }
    if let Some(agent) = earlier
        && is_silent(agent)
    {
        return SurveyResult::Unanswered(agent.clone());
    }

    let mut with_data = copies(|finding| finding.has_data);
    // A new agent on the same machine looks in place of the old one.
    let may_answer = |agent: &AgentId| state.remembered_agent(agent).is_some() && !is_replaced(state, agent);
    // Several copies need a choice, whatever further agents have.
    if with_data.len() < 2
        && let Some(agent) = silent.iter().copied().find(|agent| may_answer(agent))
        && (!with_data.is_empty() || is_expected(state, id, usage))
    {
        return SurveyResult::Unanswered(agent.clone());
    }

    match (&with_data[..], shared.first()) {
        ([], Some(_)) => SurveyResult::Located(Location::Shared(shared)),
        ([agent], None) => local(agent),
        ([], None) => {
            let empty = copies(|finding| finding.exists);
            match (earlier, empty.first()) {
                (Some(agent), _) if empty.contains(agent) => local(agent),
                (_, Some(agent)) if usage == VolumeUse::External => local(agent),
                _ => SurveyResult::Copies(Vec::new()),
            }
        }
        (_, first_shared) => {
            with_data.extend(first_shared.cloned());
            SurveyResult::Copies(with_data)
        }
    }
}

/// Returns true if a definition or the history of a volume says that its data may exist already.
fn is_expected(state: &State, id: &VolumeId, usage: VolumeUse) -> bool {
    match id.kind() {
        VolumeKind::Path(_) => true,
        VolumeKind::Named(_) => usage == VolumeUse::External || state.has_history(id),
        VolumeKind::Slot => state.volume(id).is_some(),
    }
}

/// The agents with a local copy that passes a test, the best first. Of several agents that see one directory,
/// only the best counts.
fn distinct_copies(
    state: &State,
    findings: &BTreeMap<AgentId, Finding>,
    earlier: Option<&AgentId>,
    test: fn(&Finding) -> bool,
) -> Vec<AgentId> {
    let mut copies: Vec<_> =
        findings.iter().filter(|(_, finding)| !finding.is_shared && test(finding)).collect();
    copies.sort_by_key(|(id, _)| {
        (earlier != Some(*id), !state.agent(id).is_some_and(|agent| agent.accepts_tasks()))
    });

    let mut identities = BTreeSet::new();
    let mut distinct = Vec::new();
    for (agent, finding) in copies {
        let is_first = identities.insert(&finding.identity);
        if is_first || finding.identity.is_empty() {
            distinct.push(agent.clone());
        }
    }
    distinct
}
