//! Recovery of the agent after a restart.

use std::collections::BTreeSet;

use mesarch_types::{FrameworkId, Millis, Reason, TaskKey, TaskState};

use crate::{
    Agent, Config, ExecutorKey, Now, Output, Record, Run, RunPhase, TaskFacts,
    agent::{DeliveryStage, DeliveryState, StepOutput},
    executor::owned,
};

const NOT_MEANT_TO_SURVIVE: (Reason, &str) =
    (Reason::AgentRestarted, "The agent restarted and the framework does not checkpoint");

impl Agent {
    /// Rebuilds the agent from its stored records.
    ///
    /// Executors get time to subscribe again. Launches that had no executor run yet get one. If the process
    /// of a run is known to be dead, the shell reports
    /// [`Input::ExecutorExited`](crate::Input::ExecutorExited) right afterwards.
    pub fn recover(
        config: Config,
        now: Now,
        records: impl IntoIterator<Item = Record>,
    ) -> (Self, Vec<Output>) {
        let mut agent = Self::new(config);
        for record in records {
            agent.durable.apply(&record);
        }
        agent.must_send_inventory = true;
        let mut out = StepOutput { now, outputs: Vec::new() };
        agent.align_volumes(&mut out, agent.durable.resources.gone.clone());
        agent.restore_deliveries();
        agent.restore_runs(&out);
        agent.restore_victims(&mut out);
        agent.start_all_waiting(&mut out);
        agent.restore_blocked(&mut out);
        (agent, out.outputs)
    }

    fn restore_deliveries(&mut self) {
        for (key, task) in &self.durable.tasks {
            // The records do not say whether LAUNCH was sent. A task with a stored run counts as sent, and
            // the executor's next SUBSCRIBE corrects this. The run is stored before its process starts, so a
            // container without a stored run was never started.
            let run = self.durable.runs.get(&ExecutorKey::new(&key.framework, &task.executor.id));
            let begun = run.is_some_and(|run| task.container.as_ref() == Some(&run.container));
            let stage = if begun { DeliveryStage::Sent } else { DeliveryStage::Waiting };
            self.deliveries.insert(key.clone(), DeliveryState { stage, kill: None, repeat: None });
        }
    }

    fn restore_runs(&mut self, out: &StepOutput) {
        let runs: Vec<Run> = self.durable.runs.iter().map(|(key, facts)| key.run(&facts.container)).collect();
        for run in runs {
            self.put_run(&run, RunPhase::Recovering);
            let survives = self.survives(&run);
            let grace =
                self.durable.runs.get(&run.key()).map_or(Millis::ZERO, |facts| facts.spec.shutdown_grace);
            // An executor that still waits for its first task must be ended if that task is killed.
            let states: Vec<TaskState> = self.durable.tasks_of(&run).map(|(_, task)| task.state).collect();
            let Some(state) = self.present(&run) else { continue };
            state.used = states.is_empty() || states.iter().any(|state| *state != TaskState::Staging);
            if !survives {
                // The executor ends by itself, because it has lost its agent or has been told to shut down.
                // Its tasks need time for that.
                state.phase = RunPhase::Ending;
                state.why = Some(owned(NOT_MEANT_TO_SURVIVE));
            }
            let longest = if survives { self.config.registration_timeout } else { grace };
            self.set_deadline(&run.key(), Some(out.now.mono.saturating_add(longest)));
            self.limit_grace(out, &run);
        }
    }

    /// Returns true if the framework uses checkpointing and has not been removed.
    fn survives(&self, run: &Run) -> bool {
        let framework = self.durable.frameworks.get(&run.framework);
        framework.is_some_and(|facts| facts.spec.checkpoint && !facts.ending)
    }

    /// Starts runs for tasks that were waiting at the crash: between the end of one run and the start of the
    /// next, or between a launch and the start of its run.
    fn start_all_waiting(&mut self, out: &mut StepOutput) {
        let executor =
            |(key, task): (&TaskKey, &TaskFacts)| ExecutorKey::new(&key.framework, &task.executor.id);
        let executors: BTreeSet<ExecutorKey> = self.durable.tasks.iter().map(executor).collect();
        for executor in executors {
            if !self.durable.runs.contains_key(&executor) {
                self.start_waiting(out, &executor);
            }
        }
        let endings = self.durable.frameworks.iter().filter(|(_, facts)| facts.ending);
        let endings: Vec<FrameworkId> = endings.map(|(id, _)| id.clone()).collect();
        for framework in endings {
            self.end_framework_if_empty(out, &framework);
        }
    }
}
