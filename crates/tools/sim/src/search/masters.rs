//! The steps of the masters and of the scheduler.

use std::collections::BTreeSet;

use mesarch_agent_core::ToMaster;
use mesarch_leader_core::{Config, Input, Leader, Output, ToAgent};
use mesarch_state::{
    Command, Effect, FEATURE_LEVEL_MAX, Outcome, State,
    command::{
        AcceptOffers, AcknowledgeUpdates, Acknowledgement, BeginTerm, FrameworkRoles, Launch, Link, Refuse,
        RequestKill, Subscribe, ValidatedTask,
    },
    model::OutboxItem,
};
use mesarch_types::{ClusterId, CommandStamp, Millis, Role, StreamId, TaskState, WallMillis};

use super::{
    Shared,
    machine::host,
    system::{System, TASK},
};
use crate::{
    convert,
    invariants::{Violation, launched, require},
    scheduler,
};

const ROLE: &str = "a";
/// The time that passes in one step. It covers the leader's batches, and is far below its timeouts.
const BATCH_TIME: Millis = Millis(50);

fn next_stamp(state: &State, term: u64, now: Millis) -> CommandStamp {
    CommandStamp { index: state.last_index() + 1, position: 0, term, now, wall: WallMillis(now.0) }
}

pub(super) fn begin_term(state: &mut State, now: Millis) -> (Leader, Vec<Output>) {
    let begin = BeginTerm {
        cluster: ClusterId([1; 16]),
        incarnation: 1,
        level: FEATURE_LEVEL_MAX,
        policy: None,
        election: None,
    };
    state.apply(next_stamp(state, state.term() + 1, now), Command::BeginTerm(begin));
    Leader::begin(Config::default(), state, state.last_index(), now)
}

impl System {
    fn link_of(&self, serial: u64) -> Link {
        Link { term: self.state.get().term(), serial }
    }

    pub(super) fn commit(&mut self) -> Result<(), Violation> {
        let Some((id, command)) = self.proposals.pop_front() else { return Ok(()) };
        let state = self.state.get_mut();
        let applied = state.apply(next_stamp(state, state.term(), self.now), command.clone());
        let index = state.last_index();

        let history = &mut self.history;
        history.terminal_updates.check(state, &command, &applied.outcome)?;
        history.is_launched |= launched(&command, &applied.outcome).next().is_some();
        history.is_kill_committed |= matches!(command, Command::RequestKill(_));

        if let Outcome::Subscribed { framework, stream, .. } = &applied.outcome {
            self.scheduler.id = Some(framework.clone());
            self.step_leader(Input::StreamOpened { framework: framework.clone(), epoch: *stream });
        }
        self.step_leader(Input::Applied { index, changes: applied.changes, effects: applied.effects });
        if let Some(id) = id {
            self.step_leader(Input::Answered { id, outcome: applied.outcome, index });
        }
        Ok(())
    }

    /// Returns true if the leader would propose or send something after a short time.
    pub(super) fn has_delayed_work(&self) -> bool {
        let later = self.now.saturating_add(BATCH_TIME);
        let leader = self.leader.get();
        leader.next_wake().is_some_and(|at| at <= later)
            && !leader.clone().step(self.state.get(), later, Input::Wake).is_empty()
    }

    pub(super) fn wake_leader(&mut self) {
        self.now = self.now.saturating_add(BATCH_TIME);
        self.step_leader(Input::Wake);
    }

    pub(super) fn leader_receives(&mut self) {
        let link = self.link_of(self.link);
        let input = match self.to_leader.pop_front() {
            Some(ToMaster::Hello(hello)) => {
                Input::LinkOpened { link, hello: convert::hello(0, &host(), self.link, *hello) }
            }
            Some(ToMaster::Inventory(inventory)) => {
                Input::LinkInventory { link, inventory: convert::inventory(inventory, Vec::new()) }
            }
            other => {
                let Some(message) = other.and_then(convert::report) else { return };
                Input::FromAgent { link, message }
            }
        };
        self.step_leader(input);
    }

    pub(super) fn leader_loses_link(&mut self) {
        if let Some(serial) = self.dead_link.take() {
            self.step_leader(Input::LinkClosed { link: self.link_of(serial) });
        }
    }

    /// Elects the next leader. It lacks the proposals that were not committed.
    pub(super) fn leader_dies(&mut self) {
        self.bounds.failovers -= 1;
        self.proposals.clear();
        self.scheduler.has_subscribed = false;
        self.scheduler.updates.clear();
        self.dead_link = None;
        self.close_link();

        let (leader, outputs) = begin_term(self.state.get_mut(), self.now);
        self.leader = Shared::new(leader);
        self.carry_out(outputs);
    }

    fn step_leader(&mut self, input: Input) {
        let outputs = self.leader.get_mut().step(self.state.get(), self.now, input);
        self.carry_out(outputs);
    }

    fn carry_out(&mut self, outputs: Vec<Output>) {
        for output in outputs {
            match output {
                Output::Propose { id, command } => self.proposals.push_back((Some(id), command)),
                Output::Send { link, message } if link.serial == self.link => self.send_to_agent(message),
                Output::CloseLink { link, .. } if link.serial == self.link => self.close_link(),
                Output::Perform(effect) => self.send_to_scheduler(effect),
                Output::Send { .. } | Output::CloseLink { .. } => {}
            }
        }
    }

    fn send_to_agent(&mut self, message: ToAgent) {
        let state = self.state.get();
        if self.is_connected
            && let Some(fence) = state.fence()
            && let Some(message) = convert::message(state, message)
        {
            let index = state.last_index();
            self.to_agent.push_back(mesarch_agent_core::Input::Master {
                link: self.link,
                fence,
                index,
                message,
            });
        }
    }

    /// The stream of an earlier leader is closed, so the effects for it are lost.
    fn send_to_scheduler(&mut self, effect: Effect) {
        let state = self.state.get();
        let framework = self.scheduler.id.as_ref().and_then(|id| state.framework(id));
        let Some(framework) = framework.filter(|framework| framework.is_connected()) else { return };

        match effect {
            Effect::SendUpdate { task, uuid, .. } => {
                let pending = state.task(&framework.id, &task).and_then(|task| task.pending());
                if let Some(update) = pending.filter(|update| update.uuid == Some(uuid)) {
                    self.scheduler.updates.push_back((update.state, Some(uuid)));
                }
            }
            Effect::SendOutbox { position, .. } => {
                if let Some(OutboxItem::Update(update)) = framework.outbox.get(&position).map(|item| &**item)
                {
                    self.scheduler.updates.push_back((update.state, None));
                }
            }
            _ => {}
        }
    }

    // The scheduler.

    fn call(&mut self, command: Command) {
        self.proposals.push_back((None, command));
    }

    /// Only the first subscription asks for offers.
    pub(super) fn scheduler_subscribes(&mut self) {
        self.scheduler.has_subscribed = true;
        let framework = self.scheduler.id.clone();
        self.call(Command::Subscribe(Subscribe {
            suppressed: framework.iter().map(|_| Role::from(ROLE)).collect(),
            framework,
            spec: scheduler::spec(ROLE, true, true),
            stream: StreamId::from(format!("stream-{}", self.state.get().term())),
            resume: None,
        }));
    }

    pub(super) fn accept_offer(&mut self) -> Result<(), Violation> {
        let Some(offer) = self.state.get().offers().next().cloned() else {
            return require(false, "a new framework gets an offer", ());
        };

        let roles = FrameworkRoles { framework: offer.framework.clone(), roles: BTreeSet::new() };
        self.call(Command::Suppress(roles));
        self.commit()?;

        let task = ValidatedTask::Valid(convert::task_spec(&TASK.into(), "cpus:1;mem:128", ROLE, None, 1));
        self.call(Command::AcceptOffers(AcceptOffers {
            framework: offer.framework.clone(),
            offers: vec![offer.id.clone()],
            launches: vec![Launch { agent: None, group: None, task }],
            operations: Vec::new(),
            refuse: Refuse { duration: Millis::ZERO },
        }));
        Ok(())
    }

    pub(super) fn scheduler_kills_task(&mut self) {
        self.scheduler.has_sent_kill = true;
        if let Some(framework) = self.scheduler.id.clone() {
            self.call(Command::RequestKill(RequestKill {
                framework,
                task: TASK.into(),
                agent: None,
                policy: None,
            }));
        }
    }

    pub(super) fn scheduler_receives(&mut self) -> Result<(), Violation> {
        let Some((state, uuid)) = self.scheduler.updates.pop_front() else { return Ok(()) };
        let Some((framework, agent)) = self.scheduler.id.clone().zip(self.agent.get().id().cloned()) else {
            return Ok(());
        };

        // The masters answer a KILL for a task that they have forgotten.
        let has_ended = self.scheduler.known.is_some_and(|known| known.is_terminal());
        if has_ended && state == TaskState::Unknown {
            return Ok(());
        }
        let earlier = self.scheduler.known.replace(state);
        require(!has_ended || earlier == Some(state), "the end of a task is final", (earlier, state))?;

        if let Some(uuid) = uuid {
            let task = TASK.into();
            self.history.updates.check_received(&framework, &task, uuid, state)?;
            let items = vec![Acknowledgement { framework, agent, task, uuid }];
            self.call(Command::AcknowledgeUpdates(AcknowledgeUpdates { items }));
        }
        Ok(())
    }
}
