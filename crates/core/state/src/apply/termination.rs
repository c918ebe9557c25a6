//! Requests to kill tasks and to shut down executors, and exits of executors.

use crate::{
    apply_context::ApplyContext,
    command::{ExecutorExited, ExecutorKey, KillTasks, RequestKill},
    effect::Effect,
    model::{Kill, OutboxItem},
    outcome::{CommandRejection, OperatorError, Outcome},
};

impl ApplyContext<'_> {
    /// Stores a kill request until the task ends. For an unknown task the API answers with a reconciliation.
    pub(crate) fn request_kill(&mut self, c: RequestKill) -> Result<Outcome, CommandRejection> {
        self.state.known_framework(&c.framework)?;
        let key = (c.framework, c.task);
        let task = self.state.tasks.get(&key).ok_or(CommandRejection::UnknownTask)?;
        let elsewhere = c.agent.is_some_and(|agent| agent != task.agent);
        if elsewhere || task.state.is_terminal() {
            return Ok(Outcome::Done);
        }

        let agent = task.agent.clone();
        let launch = task.launch;
        let policy = self.within_drain(&key, c.policy);
        self.edit_task(&key, |task| task.kill = Some(Kill { policy, is_only_preemption: false }));
        if self.is_attached(&agent) {
            let (framework, task) = key;
            self.effect(Effect::KillTask { agent, framework, task, launch });
        }
        Ok(Outcome::Done)
    }

    /// Kills all of the tasks that have not ended, or none.
    pub(crate) fn kill_tasks(&mut self, c: KillTasks) -> Result<Outcome, CommandRejection> {
        let framework = self.state.known_framework(&c.framework)?;
        if let Some((task, _)) = c.tasks.iter().find(|(task, _)| framework.unreachable.contains_key(task)) {
            return Ok(Outcome::Denied(OperatorError::TaskUnreachable(task.clone())));
        }

        for (task, launch) in c.tasks {
            let known = self.state.task(&c.framework, &task);
            if known.is_some_and(|known| launch.is_none_or(|launch| launch == known.launch)) {
                let framework = c.framework.clone();
                let policy = c.policy.clone();
                self.request_kill(RequestKill { framework, task, agent: None, policy })?;
            }
        }
        Ok(Outcome::Done)
    }

    /// Stores a shutdown request until the agent reports the executor's exit.
    pub(crate) fn request_shutdown(&mut self, key: ExecutorKey) -> Result<Outcome, CommandRejection> {
        self.state.known_framework(&key.framework)?;
        self.executor_mut(&key).ok_or(CommandRejection::UnknownExecutor)?.shutdown_requested = true;
        if self.is_attached(&key.agent) {
            self.effect(Effect::ShutdownExecutor(key));
        }
        Ok(Outcome::Done)
    }

    /// Frees the executor's resources and notifies its framework. The agent reports the ends of its tasks
    /// separately.
    ///
    /// If the agent had not received the executor's newest launch when the process exited, this launch starts
    /// the executor again. The executor then stays in the state and its resources stay in use. The framework
    /// receives only the updates of the tasks that ended with the earlier run.
    pub(crate) fn executor_exited(&mut self, c: ExecutorExited) -> Result<Outcome, CommandRejection> {
        let executor = self.state.executors.get(&c.executor).ok_or(CommandRejection::UnknownExecutor)?;
        if c.newest.is_some_and(|newest| newest < executor.launch) {
            return Err(CommandRejection::StaleExit);
        }

        self.remove_executor(&c.executor);
        self.announce_exit(c.executor, c.status);
        Ok(Outcome::Done)
    }

    pub(crate) fn announce_exit(&mut self, key: ExecutorKey, status: i32) {
        let item =
            OutboxItem::Failure { agent: key.agent, executor: Some(key.executor), status: Some(status) };
        self.post(&key.framework, item);
    }
}
