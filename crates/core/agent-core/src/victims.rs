//! Ends the *victims* of a preemption: whole executor runs, with a grace period of at most [`GRACE_MAX`].
//!
//! The agent ignores the ends that a victim's executor reports, and reports them itself when no process of
//! the run is left. A program that exits with 0 on SIGTERM therefore does not count as finished, and its
//! ports and GPUs stay taken for as long as it can use them. As in Mesos, the state is TASK_GONE, which
//! frameworks without `PARTITION_AWARE` receive as TASK_LOST.

use std::sync::Arc;

use mesarch_types::{Millis, Reason, TaskKey, TaskState};

use crate::{
    Agent, ExecutorKey, Preemption, Record, Run, agent::StepOutput, deadlines::Deadline,
    executor::UNKNOWN_STATUS, task::LaunchRejection,
};

/// Maximum grace period of a victim. Then the agent kills its processes and containers.
const GRACE_MAX: Millis = Millis::from_secs(30);

/// Time after [`GRACE_MAX`] from which a victim is stuck. Both together are a little shorter than the wait of
/// a blocked launch, so that the leader does not offer the resources of the dropped launch again.
const STUCK_AFTER: Millis = Millis::from_secs(25);

impl Agent {
    /// Returns true while victims do not end although they were killed. The agent should get no new work.
    pub fn has_stuck_victims(&self) -> bool {
        !self.stuck_victims.is_empty()
    }

    /// The preemption of a run, which must be the current run of its executor.
    pub(crate) fn preemption(&self, run: &Run) -> Option<&Preemption> {
        self.durable.runs.get(&run.key())?.preemption.as_ref()
    }

    pub(crate) fn preempt_task(&mut self, out: &mut StepOutput, key: &TaskKey, message: &Arc<str>) {
        let end = LaunchRejection::new(TaskState::Gone, Reason::ContainerPreempted, message);
        let Some(task) = self.durable.tasks.get(key) else {
            return self.kill_unknown(out, key, &end);
        };
        if task.state.is_terminal() {
            return;
        }

        if let Some(container) = &task.container {
            let run = ExecutorKey::new(&key.framework, &task.executor.id).run(container);
            return self.preempt_run(out, &run, message);
        }
        for key in self.durable.together(key) {
            self.report(out, &key, end.state, Some(end.reason), message);
        }
    }

    pub(crate) fn preempt_executor(
        &mut self,
        out: &mut StepOutput,
        executor: &ExecutorKey,
        message: &Arc<str>,
    ) {
        let tasks = self.durable.tasks_of_framework(&executor.framework);
        let own = tasks.filter(|(_, task)| task.executor.id == executor.executor);
        for key in own.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.preempt_task(out, &key, message);
        }

        match self.run(&executor.framework, &executor.executor) {
            Some(view) => self.preempt_run(out, &view.run, message),
            None => self.report_exit_unless_run(out, executor.clone(), UNKNOWN_STATUS),
        }
    }

    fn preempt_run(&mut self, out: &mut StepOutput, run: &Run, message: &Arc<str>) {
        if self.present(run).is_none() || self.preemption(run).is_some() {
            return;
        }

        let preemption = Preemption { message: Arc::clone(message), since: out.now.wall };
        self.commit(out, Record::Preempted(run.clone(), preemption));
        self.end_victim(out, run, GRACE_MAX);
    }

    /// Continues the preemptions of an earlier agent process, with the rest of their grace periods.
    pub(crate) fn restore_victims(&mut self, out: &mut StepOutput) {
        for run in self.runs().map(|view| view.run).collect::<Vec<_>>() {
            if let Some(preemption) = self.preemption(&run) {
                let passed = Millis(out.now.wall.0.saturating_sub(preemption.since.0));
                self.end_victim(out, &run, GRACE_MAX.saturating_sub(passed));
            }
        }
    }

    fn end_victim(&mut self, out: &mut StepOutput, run: &Run, grace_max: Millis) {
        let Some(state) = self.present(run) else { return };
        let deadline = out.now.mono.saturating_add(grace_max);
        state.victim_deadline = Some(deadline);
        self.deadlines.set(deadline.saturating_add(STUCK_AFTER), Deadline::Victim(run.clone()));
        self.end_run(out, run);
    }

    pub(crate) fn victim_due(&mut self, run: Run) {
        if self.present(&run).is_some() {
            self.stuck_victims.insert(run);
        }
    }
}

#[cfg(test)]
mod tests;
