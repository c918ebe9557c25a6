//! Task reconciliation: answers requests for the current state of a framework's tasks.

use std::vec::IntoIter;

use mesarch_proto::mesos::v1;
use mesarch_render::status::{of_known, of_master, time};
use mesarch_state::{
    State,
    model::{Framework, Task},
};
use mesarch_types::{AgentId, FrameworkId, Reason, TaskId, TaskState, WallMillis};

use crate::{
    leader::{events, scheduler_streams::Stream},
    replica::{clock::wall_now, state_machine::StateHandles},
};

/// Number of responses that are read from one state and queued in one step.
const PIECE_TASKS: usize = 64;

/// A task in a reconciliation request, with the agent that the framework expects it on.
pub(super) type TaskQuery = (TaskId, Option<AgentId>);

/// A reconciliation request in progress.
pub(super) struct Reconciliation {
    rest: IntoIter<TaskQuery>,
    /// True if the framework asked for all its tasks. Tasks that end during the request are then skipped,
    /// because the framework receives their last update anyway.
    known_only: bool,
    /// True if the tasks of at least one agent are unknown, see [`State::is_unattached_since_restore`].
    /// Computed when a request first names an unknown task. The value cannot change from false to true while
    /// a leader leads.
    unheard: Option<bool>,
}

/// Returns true if the response is too long to be built on a worker thread of the runtime.
pub(super) fn is_large(state: &State, framework: &FrameworkId, requested: usize) -> bool {
    let all = || state.framework(framework).map_or(0, |framework| framework.tasks.len());
    (if requested == 0 { all() } else { requested }) > PIECE_TASKS
}

/// Queues the status of the requested tasks, or of all tasks of the framework if the request names none.
pub(super) fn answer(handles: &StateHandles, stream: &Stream, requested: Vec<TaskQuery>) {
    let mut reconciliation = Reconciliation::new(&handles.newest().state, &stream.framework, requested);
    stream.push_answers(|| {
        let statuses = reconciliation.next_piece(&handles.newest().state, &stream.framework, wall_now())?;
        Some(statuses.into_iter().map(events::update).collect())
    });
}

impl Reconciliation {
    pub(super) fn new(state: &State, framework: &FrameworkId, requested: Vec<TaskQuery>) -> Self {
        let known_only = requested.is_empty();
        let framework = state.framework(framework).filter(|_| known_only);
        let all =
            framework.map(|framework| framework.tasks.iter().map(|task| (task.clone(), None)).collect());
        Self { rest: all.unwrap_or(requested).into_iter(), known_only, unheard: None }
    }

    /// Returns the status of the next tasks, or `None` at the end.
    ///
    /// The result omits a task if the masters do not know what its agent runs, see
    /// [`State::is_unattached_since_restore`]. The framework then repeats its request.
    pub(super) fn next_piece(
        &mut self,
        state: &State,
        framework: &FrameworkId,
        wall: WallMillis,
    ) -> Option<Vec<v1::TaskStatus>> {
        let framework = state.framework(framework)?;
        if self.rest.len() == 0 {
            return None;
        }
        let Self { rest, known_only, unheard } = self;
        let is_of_backup = |task: &Task| {
            state.agent(&task.agent).is_some_and(|agent| state.is_unattached_since_restore(agent))
        };
        let one = |(task, agent): TaskQuery| match state.task(&framework.id, &task) {
            Some(task) if is_of_backup(task) => None,
            Some(task) => Some(of_known(task, framework.is_partition_aware(), wall)),
            None if *known_only => None,
            None => of_unknown(state, framework, &task, agent.as_ref(), unheard, wall),
        };
        Some(rest.take(PIECE_TASKS).filter_map(one).collect())
    }
}

fn of_unknown(
    state: &State,
    framework: &Framework,
    task: &TaskId,
    agent: Option<&AgentId>,
    unheard: &mut Option<bool>,
    wall: WallMillis,
) -> Option<v1::TaskStatus> {
    // The state remembers tasks of unreachable agents together with their agent.
    let remembered = framework.unreachable.get(task);
    let agent = agent.or(remembered);
    let build_status = |new: TaskState, message: &str| {
        let state = if framework.is_partition_aware() { new } else { new.for_partition_unaware() };
        of_master(task, agent, state, Reason::Reconciliation, message, wall)
    };
    if state.awaits_unknown_agents() && agent.is_none_or(|id| state.agent(id).is_none()) {
        return None;
    }
    let Some(id) = agent else {
        let any = *unheard
            .get_or_insert_with(|| state.agents().any(|agent| state.is_unattached_since_restore(agent)));
        return (!any).then(|| build_status(TaskState::Unknown, "Reconciliation: Task is unknown"));
    };
    if let Some(agent) = state.agent(id) {
        let gone = || build_status(TaskState::Gone, "Reconciliation: Task is unknown to the agent");
        return (!state.is_unattached_since_restore(agent)).then(gone);
    }
    match state.unreachable_agent(id) {
        Some(away) => {
            let status = build_status(TaskState::Unreachable, "Reconciliation: Task is unreachable");
            Some(v1::TaskStatus { unreachable_time: Some(time(away.wall)), ..status })
        }
        None if state.gone_agent(id).is_some() => {
            Some(build_status(TaskState::GoneByOperator, "Reconciliation: Task is gone"))
        }
        None => Some(build_status(TaskState::Unknown, "Reconciliation: Task is unknown")),
    }
}

#[cfg(test)]
pub(crate) mod tests;
