//! Invariant: no task runs twice. Each launch is started at most once, by one executor.
//!
//! Schedulers reuse the ids of ended tasks, so the check uses the scheduler's launch number instead.

use std::collections::BTreeSet;

use mesarch_types::{FrameworkId, TaskId};

use super::Violation;

#[derive(Debug, Default)]
pub(crate) struct Runs {
    started: BTreeSet<(FrameworkId, TaskId, u64)>,
}

impl Runs {
    pub(crate) fn started(
        &mut self,
        framework: &FrameworkId,
        task: &TaskId,
        life: u64,
    ) -> Result<(), Violation> {
        if self.started.insert((framework.clone(), task.clone(), life)) {
            Ok(())
        } else {
            let what = format!("launch {life} of {framework}/{task} was started twice");
            Err(Violation::new("no task runs twice", what))
        }
    }
}
