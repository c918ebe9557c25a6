//! The life of the tasks of [`Work`] on the simulated hosts.

use mesarch_agent_core::Run;
use mesarch_state::command::TaskSpec;
use mesarch_types::{Millis, Resources, TaskId, TaskState};

use super::Work;
use crate::{event::Act, invariants::check_capacity, world::World};

/// A task that an executor has started.
pub(crate) struct StartedTask {
    pub(crate) work: Work,
    pub(crate) id: TaskId,
    pub(crate) agent: usize,
    pub(crate) resources: Resources,
    pub(super) started: Millis,
    pub(super) ended: Option<Millis>,
    pub(super) has_finished: bool,
    pub(super) run: Run,
}

impl StartedTask {
    pub(crate) fn is_running(&self) -> bool {
        self.ended.is_none()
    }
}

impl World {
    /// Records the start of a task, and plans its end.
    pub(crate) fn start_work(&mut self, agent: usize, run: &Run, work: Work, spec: TaskSpec) {
        self.note_line(format_args!("host-{agent}: {} starts with {}", spec.id, spec.resources));
        let survives_sigkill = work.survives_sigkill && !self.sharing.is_sigkill_reliable;
        self.sharing.tasks.push(StartedTask {
            work: Work { survives_sigkill, ..work },
            id: spec.id.clone(),
            agent,
            resources: spec.resources,
            started: self.now,
            ended: None,
            has_finished: false,
            run: run.clone(),
        });
        self.watch.note(check_capacity(&self.sharing, agent, &self.hosts[agent]));

        let (shortest, longest) = work.seconds;
        self.act(agent, run, shortest * 1000, longest * 1000 + 1, Act::Advance(spec.id, TaskState::Finished));
    }

    /// Records the end of one task of an executor, or with `None` of all its tasks.
    pub(crate) fn end_work(&mut self, run: &Run, only: Option<&TaskId>, state: TaskState) {
        let mut ended = Vec::new();
        for task in &mut self.sharing.tasks {
            if task.is_running() && task.run == *run && only.is_none_or(|id| *id == task.id) {
                task.ended = Some(self.now);
                task.has_finished = state == TaskState::Finished;
                ended.push((task.agent, task.id.clone()));
            }
        }

        for (agent, task) in ended {
            self.note_line(format_args!("host-{agent}: {task} ends as {state:?}"));
        }
    }

    fn running_work(&self, run: &Run) -> Option<Work> {
        self.sharing.tasks.iter().find(|task| task.is_running() && task.run == *run).map(|task| task.work)
    }

    /// Lets an executor act when its tasks have had their time to stop, and up to `within` ms later.
    pub(crate) fn act_after_stop(&mut self, agent: usize, run: &Run, within: u64, act: Act) {
        let delay = self.running_work(run).map_or(0, |work| work.stop_seconds * 1000);
        self.act(agent, run, delay + 1, delay + within, act);
    }

    /// Sends SIGKILL to an executor.
    pub(crate) fn kill_executor(&mut self, agent: usize, run: &Run) {
        if self.running_work(run).is_some_and(|work| work.survives_sigkill) {
            self.act_after_stop(agent, run, 100, Act::Exit);
        } else {
            self.exit(agent, run);
        }
    }
}
