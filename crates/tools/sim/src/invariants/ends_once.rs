//! Invariant: the masters accept or generate one terminal update for each launch, and generate no update
//! after it.
//!
//! The check reads what each command adds for a framework. The delivery of one such update may be repeated.
//! Answers to ACCEPT do not count, because they concern a launch that was refused, or repeat a known state as
//! reconciliation does. There are two exceptions:
//!
//! - If an agent is removed before the framework has acknowledged its terminal update, the masters report the
//!   end once more. They do not know whether the update has arrived.
//! - A framework without `PARTITION_AWARE` gets TASK_LOST for an unreachable task. If the framework
//!   checkpoints and the task returns, the masters report that it runs, as in Mesos. Only then can it end
//!   again.

use std::collections::BTreeMap;

use mesarch_state::{
    Command, Outcome, State,
    command::{Acknowledgement, OutboxPosition, StatusUpdate},
    model::{Framework, OutboxItem, TaskNotification},
};
use mesarch_types::{FrameworkId, Reason, TaskId, UpdateUuid};

use super::{Violation, launched};

/// The reported progress of a launch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Live,
    /// Reported as TASK_LOST, but the task may return.
    Unreachable,
    /// The agent has reported the end with this update.
    Unacknowledged(UpdateUuid),
    Ended,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct TerminalUpdates {
    /// The phase of the newest launch of each task id. Older launches must not cause any update.
    phases: BTreeMap<(FrameworkId, TaskId), Phase>,
    /// The first position of each outbox that is not checked yet.
    unchecked: BTreeMap<FrameworkId, OutboxPosition>,
}

impl TerminalUpdates {
    /// Checks the updates that a command has added. `state` is the state after the command.
    pub(crate) fn check(
        &mut self,
        state: &State,
        command: &Command,
        outcome: &Outcome,
    ) -> Result<(), Violation> {
        for (framework, task) in launched(command, outcome) {
            self.phases.insert((framework.clone(), task.clone()), Phase::Live);
        }
        for framework in state.frameworks() {
            let first =
                self.unchecked.insert(framework.id.clone(), framework.outbox_next).unwrap_or_default();
            if matches!(command, Command::AcceptOffers(_)) {
                continue;
            }
            for (_, item) in framework.outbox.range(first..) {
                if let OutboxItem::Update(update) = &**item {
                    self.generated(framework, update)?;
                }
            }
        }
        match (command, outcome) {
            (Command::RecordUpdates(record), Outcome::Recorded(results)) => {
                let stored = record.updates.iter().zip(results).filter(|(_, result)| result.is_ok());
                for (update, _) in stored {
                    self.stored(update)?;
                }
            }
            (Command::AcknowledgeUpdates(acknowledge), _) => {
                for item in &acknowledge.items {
                    self.acknowledged(item);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn generated(&mut self, framework: &Framework, update: &TaskNotification) -> Result<(), Violation> {
        let Some(phase) = self.phases.get_mut(&(framework.id.clone(), update.task.clone())) else {
            return Ok(());
        };
        let is_terminal = update.state.is_terminal();
        let is_removal = matches!(update.reason, Some(Reason::AgentRemoved | Reason::AgentRemovedByOperator));
        let may_return = update.unreachable.is_some() && framework.spec.checkpoint;
        *phase = match *phase {
            Phase::Live | Phase::Unreachable if !is_terminal => Phase::Live,
            Phase::Live if may_return => Phase::Unreachable,
            Phase::Live => Phase::Ended,
            Phase::Unacknowledged(_) if is_terminal && is_removal => Phase::Ended,
            earlier => {
                let what =
                    format!("a task of {} was {earlier:?}, and the masters report {update:?}", framework.id);
                return Err(violation(what));
            }
        };
        Ok(())
    }

    fn stored(&mut self, update: &StatusUpdate) -> Result<(), Violation> {
        let StatusUpdate { framework, task, state, uuid, .. } = update;
        // The tasks of stacks have no phase, because no scheduler receives their updates.
        let phase = self.phases.get_mut(&(framework.clone(), task.clone()));
        let Some(phase) = phase.filter(|_| state.is_terminal()) else { return Ok(()) };
        let unacknowledged = Phase::Unacknowledged(*uuid);
        if *phase != Phase::Live && *phase != unacknowledged {
            return Err(violation(format!(
                "{framework}/{task} was {phase:?}, and its agent reports {state:?}"
            )));
        }
        *phase = unacknowledged;
        Ok(())
    }

    fn acknowledged(&mut self, item: &Acknowledgement) {
        let phase = self.phases.get_mut(&(item.framework.clone(), item.task.clone()));
        if let Some(phase) = phase.filter(|phase| **phase == Phase::Unacknowledged(item.uuid)) {
            *phase = Phase::Ended;
        }
    }
}

fn violation(what: String) -> Violation {
    Violation::new("a launch has one terminal update", what)
}
