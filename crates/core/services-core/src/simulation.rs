//! A copy of the cluster in virtual time, in which the caller plays the programs. Offers come at once, unless
//! the guarantees of other roles forbid them.

use std::collections::BTreeSet;

use mesarch_proto::mesos::v1::TaskStatus;
use mesarch_state::{
    Command, Outcome, State,
    command::{IssueOffers, OfferItem, RecordUpdates, RescindOffers, StatusUpdate},
    model::{Task, stack::Stack},
};
use mesarch_types::{
    AgentId, CommandStamp, ConditionsByAgent, Millis, Resources, Source, TaskState, UpdateUuid, WallMillis,
    data::VolumeId,
};
use prost::Message;

use crate::{
    agents::resources::quota_of,
    context::Inputs,
    decision::{Decision, decide},
    headroom::Headroom,
    survey::{Survey, locate},
};

/// A state with a log and clocks of its own.
#[derive(Clone, Debug)]
pub struct Simulation {
    /// The state after the last command.
    pub state: State,
    /// Log index of the last command.
    pub index: u64,
    /// The agents that have conditions.
    pub conditions: ConditionsByAgent,
    /// Cluster time.
    pub now: Millis,
    /// Time of day.
    pub wall: WallMillis,
    /// The answers of the agents. No agent has a volume that is missing here.
    pub survey: Survey,
}

impl Simulation {
    /// Applies a command as the next log entry.
    pub fn apply(&mut self, command: Command) -> Outcome {
        self.index += 1;
        let at = CommandStamp {
            index: self.index,
            position: 0,
            term: self.state.term(),
            now: self.now,
            wall: self.wall,
        };
        self.state.apply(at, command).outcome
    }

    /// Makes one decision about a stack, applies its step, and offers what the stack wants. Returns the
    /// decision, and true if the state has changed.
    pub fn step(&mut self, name: &str) -> (Decision, bool) {
        let Some(stack) = self.state.stack(name).cloned() else { return Default::default() };
        let decision = self.decide(&stack);

        let has_stepped = match &decision.step {
            Some(step) => self.apply(Command::StepStack(step.clone())) == Outcome::Done,
            None => false,
        };
        let has_offers = self.offer(&stack, &decision.wanted);
        let has_answers = self.answer(name, &decision.questions);
        (decision, has_stepped || has_offers || has_answers)
    }

    /// Makes one decision, and changes nothing.
    pub fn decide(&self, stack: &Stack) -> Decision {
        let inputs = Inputs {
            now: self.now,
            wall: self.wall,
            conditions: &self.conditions,
            last_shortage: None,
            pulls: None,
        };
        decide(&self.state, stack, inputs)
    }

    /// Returns true if the answers were new.
    fn answer(&mut self, name: &str, questions: &BTreeSet<VolumeId>) -> bool {
        if questions.is_empty() {
            return false;
        }
        let Some(stack) = self.state.stack(name) else { return false };

        for id in questions {
            self.survey.findings.entry(id.clone()).or_default();
        }
        let Some(step) = locate(&self.state, stack, &self.survey) else { return false };
        self.apply(Command::StepStack(step)) == Outcome::Done
    }

    /// Returns true if an offer was possible. Other frameworks lose their offers, as they would after some
    /// time.
    fn offer(&mut self, stack: &Stack, wanted: &[(AgentId, Resources)]) -> bool {
        let allowed = self.allowed(stack, wanted);
        if allowed.is_empty() {
            return false;
        }

        self.apply(Command::RescindOffers(RescindOffers {
            offers: self.state.offers().map(|offer| offer.id.clone()).collect(),
        }));

        let items = allowed.into_iter().filter_map(|(agent, resources)| {
            Some(OfferItem {
                framework: stack.framework.clone(),
                role: stack.role.clone(),
                agent: agent.clone(),
                resources: resources.clone(),
                framework_version: self.state.framework(&stack.framework)?.version,
                agent_version: self.state.agent(agent)?.version,
            })
        });
        let issue = IssueOffers { policy: self.state.policy_version(), items: items.collect() };
        let outcome = self.apply(Command::IssueOffers(issue));
        matches!(outcome, Outcome::Issued(results) if results.iter().any(Result::is_ok))
    }

    /// Returns the part of `wanted` that the guarantees of other roles allow.
    fn allowed<'w>(
        &self,
        stack: &Stack,
        wanted: &'w [(AgentId, Resources)],
    ) -> Vec<&'w (AgentId, Resources)> {
        let mut allowed = Vec::new();
        if wanted.is_empty() {
            return allowed;
        }

        let mut headroom = Headroom::of(&self.state);
        for item @ (_, resources) in wanted {
            if headroom.take(&stack.role, &quota_of(resources)) {
                allowed.push(item);
            }
        }

        // A gang is offered room for all its tasks or nothing.
        let of_job = self.state.framework(&stack.framework).and_then(|framework| framework.demand.as_ref());
        if allowed.len() < wanted.len() && of_job.is_some_and(|slot| slot.demand.is_gang()) {
            allowed.clear();
        }
        allowed
    }

    /// Records an update of a task. `status` has its further fields.
    pub fn report(&mut self, task: &Task, state: TaskState, status: TaskStatus) {
        let update = StatusUpdate {
            framework: task.framework.clone(),
            task: task.spec.id.clone(),
            launch: task.launch,
            status: TaskStatus { state: state as i32, ..status }.encode_to_vec().into(),
            state,
            latest: state,
            uuid: UpdateUuid(u128::from(self.index).to_le_bytes()),
            source: Source::Executor,
            reason: None,
        };
        self.apply(Command::RecordUpdates(RecordUpdates {
            agent: task.agent.clone(),
            updates: vec![update],
        }));
    }

    /// Lets each task of a stack do what a good program does next. Returns true if any had something to do.
    pub fn run_programs(&mut self, name: &str) -> bool {
        let state = self.state.clone();
        let before = self.index;
        let Some(stack) = state.stack(name) else { return false };

        for task in state.tasks_of(&stack.framework) {
            let instance = stack.instance(&task.spec.id).map(|(_, instance)| instance);
            let next = match task.state {
                ended if ended.is_terminal() => ended,
                _ if task.kill.is_some() => TaskState::Killed,
                TaskState::Running if instance.is_some_and(|instance| instance.slot.run > 0) => {
                    TaskState::Finished
                }
                TaskState::Running if instance.is_none_or(|instance| instance.is_healthy.is_some()) => {
                    continue;
                }
                _ => TaskState::Running,
            };
            self.report(task, next, TaskStatus { healthy: Some(true), ..TaskStatus::default() });
        }
        self.index > before
    }
}
