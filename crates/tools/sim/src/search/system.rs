//! The state of the whole system, and its steps.

use std::collections::VecDeque;

use mesarch_agent_core::{Agent, Input, Output, ToMaster};
use mesarch_leader_core::{Leader, ProposalId};
use mesarch_state::{Command, State, model::Task};
use mesarch_types::{FrameworkId, Millis, TaskId, TaskState, UpdateUuid};

use super::{Bounds, Shared, machine::Executor};
use crate::invariants::{TerminalUpdates, Updates, Violation, require};

pub(super) const TASK: &str = "only";

/// An event that may come next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// The oldest proposal is committed and applied.
    Commit,
    /// The leader's batch of acknowledgements is due.
    WakeLeader,
    LeaderReceives,
    /// The leader notices that the link of a crashed agent is gone.
    LeaderLosesLink,
    AgentConnects,
    AgentReceives,
    /// The agent carries out its oldest output for the executor.
    AgentActs,
    ExecutorSubscribes,
    ExecutorStartsTask,
    ExecutorKillsTask,
    ExecutorExits,
    SchedulerSubscribes,
    SchedulerReceives,
    TaskFinishes,
    SchedulerKillsTask,
    LeaderDies,
    AgentRestarts,
}

impl Step {
    /// Returns true if the step may never happen.
    pub(super) fn is_optional(self) -> bool {
        matches!(self, Self::TaskFinishes | Self::SchedulerKillsTask | Self::LeaderDies | Self::AgentRestarts)
    }

    fn is_reaction_of_client(self) -> bool {
        use Step::{AgentActs, ExecutorExits, ExecutorSubscribes, SchedulerReceives, SchedulerSubscribes};
        matches!(
            self,
            AgentActs | ExecutorSubscribes | ExecutorExits | SchedulerSubscribes | SchedulerReceives
        )
    }
}

#[derive(Clone, Debug)]
pub(super) struct System {
    /// The failures that may still happen.
    pub(super) bounds: Bounds,

    // The masters.
    pub(super) state: Shared<State>,
    pub(super) leader: Shared<Leader>,
    pub(super) now: Millis,
    /// The commands that wait for their commit, each with its id if the leader has proposed it.
    pub(super) proposals: VecDeque<(Option<ProposalId>, Command)>,

    // The link.
    /// Number of the newest link.
    pub(super) link: u64,
    pub(super) is_connected: bool,
    /// The link of a crashed agent, until the leader notices its end.
    pub(super) dead_link: Option<u64>,
    pub(super) to_leader: VecDeque<ToMaster>,
    pub(super) to_agent: VecDeque<Input>,

    // The machine.
    pub(super) agent: Shared<Agent>,
    pub(super) to_executor: VecDeque<Output>,
    pub(super) executor: Option<Executor>,

    pub(super) scheduler: Scheduler,
    pub(super) history: History,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Scheduler {
    pub(super) id: Option<FrameworkId>,
    /// True from a SUBSCRIBE until the death of that leader.
    pub(super) has_subscribed: bool,
    pub(super) has_sent_kill: bool,
    /// The updates on its stream. Those of the masters have no uuid.
    pub(super) updates: VecDeque<(TaskState, Option<UpdateUuid>)>,
    /// The state in the last update.
    pub(super) known: Option<TaskState>,
}

/// The memory of the checks.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    pub(super) is_launched: bool,
    pub(super) is_kill_committed: bool,
    pub(super) has_started: bool,
    pub(super) updates: Updates,
    pub(super) terminal_updates: TerminalUpdates,
}

impl System {
    /// Creates a system in which the scheduler has just accepted an offer.
    pub(super) fn new(bounds: Bounds) -> Result<Self, Violation> {
        let mut state = State::new();
        let leader = super::masters::begin_term(&mut state, Millis::ZERO).0;
        let mut system = Self {
            bounds,
            state: Shared::new(state),
            leader: Shared::new(leader),
            now: Millis::ZERO,
            proposals: VecDeque::new(),
            link: 0,
            is_connected: false,
            dead_link: None,
            to_leader: VecDeque::new(),
            to_agent: VecDeque::new(),
            agent: Shared::new(super::machine::recover(Vec::new()).0),
            to_executor: VecDeque::new(),
            executor: None,
            scheduler: Scheduler::default(),
            history: History::default(),
        };

        while let Some(step) = system.possible_steps().into_iter().find(|step| !step.is_optional()) {
            system.take(step)?;
        }
        system.accept_offer()?;
        Ok(system)
    }

    pub(super) fn possible_steps(&self) -> Vec<Step> {
        let scheduler = &self.scheduler;
        let may_kill = scheduler.has_subscribed && !scheduler.has_sent_kill && self.task().is_some();
        let conditions = [
            (Step::Commit, !self.proposals.is_empty()),
            (Step::LeaderReceives, !self.to_leader.is_empty()),
            (Step::LeaderLosesLink, self.dead_link.is_some()),
            (Step::WakeLeader, self.has_delayed_work()),
            (Step::AgentConnects, !self.is_connected),
            (Step::AgentReceives, !self.to_agent.is_empty()),
            (Step::AgentActs, !self.to_executor.is_empty()),
            (Step::SchedulerSubscribes, !scheduler.has_subscribed),
            (Step::SchedulerReceives, !scheduler.updates.is_empty()),
            (Step::SchedulerKillsTask, may_kill),
            (Step::LeaderDies, self.bounds.failovers > 0),
            (Step::AgentRestarts, self.bounds.agent_restarts > 0),
        ];

        let mut steps = self.executor.as_ref().map(Executor::possible_steps).unwrap_or_default();
        steps.extend(conditions.into_iter().filter(|(_, is_possible)| *is_possible).map(|(step, _)| step));
        if self.bounds.has_prompt_clients
            && let Some(step) = steps.iter().find(|step| step.is_reaction_of_client())
        {
            return vec![*step];
        }

        steps.sort_by_key(|step| step.is_optional());
        steps
    }

    pub(super) fn take(&mut self, step: Step) -> Result<(), Violation> {
        match step {
            Step::Commit => return self.commit(),
            Step::AgentActs => return self.agent_acts(),
            Step::SchedulerReceives => return self.scheduler_receives(),
            Step::WakeLeader => self.wake_leader(),
            Step::LeaderReceives => self.leader_receives(),
            Step::LeaderLosesLink => self.leader_loses_link(),
            Step::AgentConnects => self.agent_connects(),
            Step::AgentReceives => self.agent_receives(),
            Step::ExecutorSubscribes => self.executor_subscribes(),
            Step::ExecutorStartsTask => self.executor_reports(TaskState::Running),
            Step::ExecutorKillsTask => self.executor_reports(TaskState::Killed),
            Step::TaskFinishes => self.executor_reports(TaskState::Finished),
            Step::ExecutorExits => self.executor_exits(),
            Step::SchedulerSubscribes => self.scheduler_subscribes(),
            Step::SchedulerKillsTask => self.scheduler_kills_task(),
            Step::LeaderDies => self.leader_dies(),
            Step::AgentRestarts => self.agent_restarts(),
        }
        Ok(())
    }

    /// The task in the replicated state.
    fn task(&self) -> Option<&Task> {
        self.state.get().task(self.scheduler.id.as_ref()?, &TaskId::from(TASK))
    }

    /// Checks a state in which all queues are empty, and all parts are connected.
    pub(super) fn check_at_rest(&self) -> Result<(), Violation> {
        let known = self.scheduler.known;
        let actual = self.executor.as_ref().and_then(|executor| executor.task);

        if self.history.is_launched && !known.is_some_and(TaskState::is_terminal) {
            require(known.is_some() || actual.is_some(), "each launch is reported", ())?;
            require(actual == Some(TaskState::Running), "the end of a task is reported", (known, actual))?;
            require(known == actual, "the scheduler knows the state of its task", (known, actual))?;
            return require(!self.history.is_kill_committed, "a killed task ends", ());
        }

        require(self.executor.is_none(), "no process outlives its task", &self.executor)?;
        require(self.task().is_none(), "the masters forget an ended task", self.task())?;
        let stored = &self.agent.get().durable().tasks;
        require(stored.is_empty(), "the agent forgets an ended task", stored)
    }
}
