//! Launches of task groups: all tasks or none, and one message to the agent.

use std::{collections::BTreeSet, sync::Arc};

use mesarch_types::{LaunchId, Reason, TaskState, time::LAUNCHES_PER_COMMAND_MAX};

use super::{
    accept::{OfferedResources, Rejection, remaining_after},
    task_lifecycle::GeneratedStatus,
};
use crate::{
    apply_context::ApplyContext,
    command::{Launch, TaskSpec, ValidatedTask},
    model::{Holder, Task, TaskGroup},
    outcome::{LaunchRefusal, LaunchResult},
    pending_effects::run_group,
};

impl ApplyContext<'_> {
    /// Launches consecutive tasks of an ACCEPT as a group. `first` is the index of the first one.
    ///
    /// If one task is invalid, the framework receives the error for each task of the group. A task that is
    /// already live is answered with its known state, like outside of groups.
    pub(super) fn launch_group(
        &mut self,
        offered: &mut OfferedResources,
        first: usize,
        launches: Vec<Launch>,
    ) -> Vec<LaunchResult> {
        match self.try_launch_group(offered, first, &launches) {
            Ok(launched) => launched.into_iter().map(LaunchResult::Launched).collect(),
            Err(rejection) => {
                launches.iter().map(|launch| self.reject_member(offered, launch, &rejection)).collect()
            }
        }
    }

    fn reject_member(
        &mut self,
        offered: &OfferedResources,
        launch: &Launch,
        rejection: &Rejection,
    ) -> LaunchResult {
        let task = launch.task_id();
        if self.is_live(&offered.framework, task) {
            self.send_known_state(&offered.framework, task);
            return LaunchResult::AlreadyLive(task.clone());
        }

        let (state, reason) = match rejection.refusal {
            LaunchRefusal::ExecutorEnding => (TaskState::Dropped, Reason::ExecutorTerminated),
            LaunchRefusal::Unauthorized => (TaskState::Error, Reason::TaskGroupUnauthorized),
            _ => (TaskState::Error, Reason::TaskGroupInvalid),
        };
        let agent = launch.agent.clone().unwrap_or_else(|| offered.agent.clone());
        let status = GeneratedStatus::new(state, reason, &rejection.message);
        self.send_outcome(&offered.framework, task, Some(&agent), status);
        LaunchResult::Refused(rejection.refusal)
    }

    /// Launches all tasks of the group, or changes nothing.
    fn try_launch_group(
        &mut self,
        offered: &mut OfferedResources,
        first: usize,
        launches: &[Launch],
    ) -> Result<Vec<LaunchId>, Rejection> {
        let specs: Vec<TaskSpec> = launches.iter().map(valid_spec).collect::<Result<_, _>>()?;
        let specs: Vec<_> =
            specs.into_iter().map(|spec| super::accept::with_volumes_of(spec, &offered.remaining)).collect();
        let first = first_position(first, specs.len())?;

        self.check_may_borrow(&offered.role)?;
        self.check_team_share(offered)?;
        self.check_ids(offered, &specs)?;
        let executor = specs.first().and_then(|spec| spec.executor.as_ref());
        if executor.is_none() || specs.iter().any(|spec| spec.executor.as_ref() != executor) {
            let message = "The tasks of a group must have one executor in common";
            return Err(Rejection::new(LaunchRefusal::InvalidGroup, message));
        }
        let choice = self.choose_executor(offered, executor)?;
        offered.remaining = remaining_after(offered, &specs, &choice)?;

        let first_launch_id = self.at.launch(first);
        let group = TaskGroup {
            framework: offered.framework.clone(),
            launch: first_launch_id,
            tasks: specs.iter().map(|spec| spec.id.clone()).collect(),
            unreported: u32::try_from(specs.len()).unwrap_or(u32::MAX),
        };
        let launched: Vec<LaunchId> = group.launches().map(|(_, launch)| launch).collect();

        let holder: Holder = (offered.framework.clone(), offered.role.clone());
        let last_launch = launched.last().copied().unwrap_or(group.launch);
        self.assign_to_executor(&offered.agent, &holder, choice, last_launch);
        for (spec, launch) in specs.into_iter().zip(&launched) {
            self.start_task(&offered.agent, &holder, spec, *launch);
        }

        if self.is_attached(&offered.agent) {
            self.effect(run_group(&offered.agent, &group));
        }
        self.state.groups.insert(group.launch, Arc::new(group));
        Ok(launched)
    }

    fn check_ids(&self, offered: &OfferedResources, specs: &[TaskSpec]) -> Result<(), Rejection> {
        let mut seen = BTreeSet::new();
        let owner = &offered.framework;
        for TaskSpec { id, .. } in specs {
            let is_repeated = !seen.insert(id);
            // `is_live` also covers the tasks on unreachable agents.
            if is_repeated || self.state.task(owner, id).is_some() || self.is_live(owner, id) {
                let message = format!("Task '{id}' of the group is invalid: Task has duplicate ID: {id}");
                return Err(Rejection::new(LaunchRefusal::InvalidGroup, message));
            }
        }
        Ok(())
    }

    /// Records that the agent has reported the task for the first time, or never will. The group is forgotten
    /// after its last task.
    pub(super) fn mark_group_task_reported(&mut self, task: &Task) {
        let Some((launch, unreported)) =
            self.state.group_of(task).map(|group| (group.launch, group.unreported))
        else {
            return;
        };

        if unreported <= 1 {
            let group = self.state.groups.remove(&launch);
            let members = group.iter().flat_map(|group| &group.tasks);
            for member in members {
                self.drop_delivered_task_data(&(task.framework.clone(), member.clone()));
            }
        } else if let Some(group) = self.state.groups.get_mut(&launch) {
            Arc::make_mut(group).unreported = unreported - 1;
        }
    }
}

fn valid_spec(launch: &Launch) -> Result<TaskSpec, Rejection> {
    match &launch.task {
        ValidatedTask::Valid(spec) => Ok(spec.clone()),
        ValidatedTask::Invalid { message, .. } => {
            Err(Rejection::new(LaunchRefusal::InvalidGroup, &**message))
        }
        ValidatedTask::Unauthorized { message, .. } => {
            Err(Rejection::new(LaunchRefusal::Unauthorized, &**message))
        }
    }
}

/// Returns the launch position of the first task. The position of the last task must also be within the
/// limit.
fn first_position(first: usize, tasks: usize) -> Result<u32, Rejection> {
    let fits = u32::try_from(first.saturating_add(tasks)).is_ok_and(|end| end <= LAUNCHES_PER_COMMAND_MAX);
    if fits && let Ok(first) = u32::try_from(first) {
        return Ok(first);
    }

    let message = format!("More than {LAUNCHES_PER_COMMAND_MAX} tasks in one ACCEPT");
    Err(Rejection::new(LaunchRefusal::InvalidGroup, message))
}

#[cfg(test)]
mod tests;
