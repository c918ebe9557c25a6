//! The leader's loop around the unchanged scheduler of stacks.
//!
//! As in the real master, a stack decides only after a `Change::Stack` or at its wake time, and has one step
//! in flight. A missing wake-up therefore shows as a promise that is not kept.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesarch_leader_core::Leader;
use mesarch_services_core::{Inputs, Survey, decide, locate};
use mesarch_state::{
    Change, Command,
    command::{EndShutdownDelays, StepStack},
    model::stack::Stack,
};
use mesarch_types::{ConditionsByAgent, Millis, data::VolumeId};

use crate::{
    event::{Event, Proposer},
    world::World,
};

/// The stack, the name and the command of the job that runs every minute.
pub(crate) const SCHEDULED_JOB: &str = "tick";
/// The least time between two questions about a volume.
const SURVEY_INTERVAL: Millis = Millis::from_secs(5);

/// The memory of the leader's loop, which is lost with the leader.
#[derive(Default)]
pub(crate) struct StackLoop {
    /// The time of each stack's next decision. Events for other times are outdated.
    wakes: BTreeMap<Arc<str>, Millis>,
    in_flight: BTreeSet<Arc<str>>,
    /// The time from which the agents may be asked for a volume again.
    next_surveys: BTreeMap<VolumeId, Millis>,
    /// The number of agents at the last decision. A further one is asked at once.
    agent_count: usize,
}

/// Returns true for a stack of services. Each job of a scenario has a stack of its own.
pub(crate) fn has_services(stack: &Stack) -> bool {
    !stack.is_detached_run && *stack.name != *SCHEDULED_JOB
}

impl World {
    pub(crate) fn start_stack_loop(&mut self) {
        self.master.stack_loop = StackLoop::default();
        let names: Vec<_> = self.master.state.stacks().map(|stack| stack.name.clone()).collect();
        for name in names {
            self.wake_stack(&name, Millis(self.now.0 + 100));
        }
    }

    pub(crate) fn wake_changed_stacks(&mut self, changes: &[Change]) {
        for change in changes {
            if let Change::Stack(name) = change {
                self.wake_stack(name, self.now);
            }
        }
    }

    pub(crate) fn step_resolved(&mut self, stack: &Arc<str>) {
        self.master.stack_loop.in_flight.remove(stack);
        self.wake_stack(stack, self.now);
        self.report_idle_instances(stack);
    }

    /// Stands in for the forwarders: some closing instances lose their last connection.
    fn report_idle_instances(&mut self, name: &str) {
        let Some(stack) = self.master.state.stack(name).cloned() else { return };
        for (task, instance) in stack.services.values().flat_map(|service| &service.instances) {
            if stack.may_end_shutdown_delay(task, &instance.agent, self.cluster_time()) && self.rng.chance(20)
            {
                let agent = instance.agent.clone();
                let instances = vec![(name.to_owned(), task.clone())];
                self.submit_call(Command::EndShutdownDelays(EndShutdownDelays { agent, instances }));
            }
        }
    }

    fn wake_stack(&mut self, stack: &Arc<str>, at: Millis) {
        let wakes = &mut self.master.stack_loop.wakes;
        if wakes.get(stack).is_none_or(|planned| at < *planned) {
            wakes.insert(stack.clone(), at);
            self.at(at, Event::Decide { stack: stack.clone() });
        }
    }

    pub(crate) fn decide(&mut self, name: &Arc<str>) {
        let StackLoop { wakes, in_flight, .. } = &mut self.master.stack_loop;
        if self.master.leader.is_none() || wakes.get(name) != Some(&self.now) {
            return;
        }
        wakes.remove(name);
        let Some(stack) = self.master.state.stack(name).filter(|_| !in_flight.contains(name)) else { return };
        let conditions = self.agent_conditions();
        let inputs = Inputs {
            now: self.cluster_time(),
            wall: self.wall(),
            conditions: &conditions,
            last_shortage: None,
            pulls: None,
        };
        let mut decision = decide(&self.master.state, stack, inputs);
        self.ask_agents(name, &decision.questions);
        if let Some(step) = decision.step.take() {
            self.propose_step(name, step);
        } else if let Some(at) = decision.wake() {
            self.wake_stack(name, self.master.true_time(at).max(self.now));
        }
    }

    pub(crate) fn agent_conditions(&self) -> ConditionsByAgent {
        let reported = self.master.leader.iter().flat_map(Leader::agent_conditions);
        reported.map(|(agent, conditions)| (agent.to_string(), conditions)).collect()
    }

    fn propose_step(&mut self, stack: &Arc<str>, step: StepStack) {
        self.master.stack_loop.in_flight.insert(stack.clone());
        self.propose(Proposer::Stack(stack.clone()), Command::StepStack(step));
    }

    /// Asks for the volumes whose interval is over, and wakes the stack for the next repetition.
    fn ask_agents(&mut self, stack: &Arc<str>, questions: &BTreeSet<VolumeId>) {
        let agents = self.master.state.counts().agents;
        if std::mem::replace(&mut self.master.stack_loop.agent_count, agents) < agents {
            self.master.stack_loop.next_surveys.clear();
        }

        let mut due = BTreeSet::new();
        for volume in questions {
            let next = self.master.stack_loop.next_surveys.entry(volume.clone()).or_default();
            if *next <= self.now {
                *next = self.now.saturating_add(SURVEY_INTERVAL);
                due.insert(volume.clone());
            }
            let next = *next;
            self.wake_stack(stack, next);
        }
        if !due.is_empty() {
            let survey = self.survey(&due);
            let within = if survey.silent.is_empty() { 100 } else { 3000 };
            self.soon(2, within, Event::Surveyed { term: self.master.term, stack: stack.clone(), survey });
        }
    }

    pub(crate) fn surveyed(&mut self, term: u64, name: &Arc<str>, survey: Survey) {
        if self.master.leader.is_none() || term != self.master.term {
            return;
        }
        if self.master.stack_loop.in_flight.contains(name) {
            return self.soon(1, 20, Event::Surveyed { term, stack: name.clone(), survey });
        }
        let state = &self.master.state;
        if let Some(step) = state.stack(name).and_then(|stack| locate(state, stack, &survey)) {
            self.propose_step(name, step);
        }
    }
}
