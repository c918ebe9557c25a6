//! Task groups. An agent accepts all tasks of a group or none, and sends them to the executor in one event.
//! Until then, killing one task kills the whole group.
//!
//! All records of a group belong to one step and are stored together. An agent that reports one task of a
//! group therefore knows them all.

use mesarch_types::{Reason, TaskState};

use crate::{
    Agent, RunTaskGroup,
    agent::StepOutput,
    task::{LaunchRejection, LaunchStatus},
};

impl Agent {
    pub(crate) fn run_group(&mut self, out: &mut StepOutput, group: RunTaskGroup) {
        let RunTaskGroup { tasks, size } = group;
        let Some(first) = tasks.first().map(|launch| launch.key.clone()) else { return };
        // The leader sends launches only to agents that have an id.
        if self.durable.agent.is_none() || self.ending(&first.framework) {
            return;
        }
        let launch_statuses: Vec<LaunchStatus> =
            tasks.iter().map(|launch| self.launch_status(&launch.key)).collect();
        let whole =
            tasks.len() == size && launch_statuses.iter().all(|known| matches!(known, LaunchStatus::New));
        let reason_to_reject = if whole { self.reason_to_reject(out, &tasks) } else { Some(broken()) };
        let Some(reason_to_reject) = reason_to_reject else {
            return self.admit(out, tasks, Some(first.launch));
        };
        for (launch, launch_status) in tasks.into_iter().zip(launch_statuses) {
            match launch_status {
                LaunchStatus::New => self.object(out, launch, &reason_to_reject),
                known => self.handle_repeated_launch(out, launch, &known),
            }
        }
    }
}

/// The rejection for a group whose tasks did not all arrive, because one was killed or removed by the masters
/// before.
fn broken() -> LaunchRejection {
    let message = "Another task of the group had ended before the group reached the agent";
    LaunchRejection::new(TaskState::Dropped, Reason::TaskKilledDuringLaunch, message)
}

#[cfg(test)]
mod tests;
