//! Invariant of updates: no slot returns by itself to an earlier release on data with which a later one has
//! started, unless the later one has allowed that.
//!
//! The check reads the launches and the content of volumes. A rollback that a user requests is a new
//! revision, so only an automatic return has a lower number.

use std::collections::BTreeMap;

use mesarch_proto::mesos::v1::TaskInfo;
use mesarch_state::{Command, Outcome, State, model::stack::Fingerprint};
use mesarch_types::{FrameworkId, TaskId};
use prost::Message;

use super::{Violation, require};
use crate::{convert::SlotName, data::Content, stacks::has_services};

#[derive(Debug, Default)]
pub(crate) struct Migrations {
    /// The launches since the last restore, after which the numbers of revisions repeat.
    launches: BTreeMap<TaskId, Launch>,
}

#[derive(Debug)]
struct Launch {
    /// Number of earlier launches.
    position: usize,
    framework: FrameworkId,
    revision: u32,
    fingerprint: Fingerprint,
    allows_rollback: bool,
}

impl Launch {
    /// Returns true if this launch goes back behind an earlier one.
    fn undoes(&self, earlier: &Self) -> bool {
        self.framework == earlier.framework
            && self.position > earlier.position
            && self.revision < earlier.revision
            && self.fingerprint != earlier.fingerprint
            && !earlier.allows_rollback
    }
}

impl Migrations {
    pub(super) fn applied(&mut self, state: &State, command: &Command, outcome: &Outcome) {
        let (Command::StepStack(step), Outcome::Done) = (command, outcome) else { return };
        let Some(stack) = state.stack(&step.stack).filter(|stack| has_services(stack)) else { return };

        for launch in &step.launches {
            let spec = stack.spec(&launch.service, launch.revision).expect("an instance has its revision");
            let id = TaskInfo::decode(launch.overlay.clone()).expect("the state has read it").task_id.value;
            let record = Launch {
                position: self.launches.len(),
                framework: stack.framework.clone(),
                revision: launch.revision,
                fingerprint: spec.template.fingerprint,
                allows_rollback: spec.update.roll_back_on_failure,
            };
            self.launches.insert(id.into(), record);
        }
    }

    /// Checks an instance that has found this content in a folder that it writes.
    pub(crate) fn started(&self, task: &TaskId, found: &Content) -> Result<(), Violation> {
        let Some(own) = self.launches.get(task) else { return Ok(()) };
        let mut predecessors = found.iter().filter(|other| SlotName::of(other) == SlotName::of(task));
        let undone =
            predecessors.find(|other| self.launches.get(*other).is_some_and(|other| own.undoes(other)));
        require(undone.is_none(), "no earlier release starts by itself on migrated data", (task, undone))
    }
}
