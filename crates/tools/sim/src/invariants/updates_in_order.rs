//! Invariant: a scheduler receives the updates of a task in the order in which the agent stored them.
//!
//! No update is skipped or arrives after a later one, but each may arrive several times. After an update of a
//! newer launch, no update of an older launch arrives.

use std::collections::BTreeMap;

use mesarch_types::{FrameworkId, LaunchId, TaskId, TaskKey, TaskState, UpdateUuid};

use super::Violation;

#[derive(Clone, Debug, Default)]
pub(crate) struct Updates {
    /// Number of stored updates per launch.
    stored: BTreeMap<TaskKey, usize>,
    /// The launch of each update, and its position there.
    places: BTreeMap<UpdateUuid, (TaskKey, usize)>,
    /// Number of stored updates that the scheduler has received, per launch.
    received: BTreeMap<TaskKey, usize>,
    /// The newest launch for which the scheduler has received an update.
    newest: BTreeMap<(FrameworkId, TaskId), LaunchId>,
    /// The log index of the last restore. The backup may repeat or lack any update of an older launch.
    pub(super) restored_at: u64,
}

impl Updates {
    pub(crate) fn stored(&mut self, key: &TaskKey, uuid: UpdateUuid) {
        if !self.places.contains_key(&uuid) {
            let stored = self.stored.entry(key.clone()).or_default();
            self.places.insert(uuid, (key.clone(), *stored));
            *stored += 1;
        }
    }

    pub(crate) fn check_received(
        &mut self,
        framework: &FrameworkId,
        task: &TaskId,
        uuid: UpdateUuid,
        state: TaskState,
    ) -> Result<(), Violation> {
        let place =
            self.places.get(&uuid).filter(|(key, _)| (&key.framework, &key.task) == (framework, task));
        let Some((key, place)) = place.cloned() else {
            let what = format!("{framework}/{task} {state:?} was reported before its agent had stored it");
            return Err(Violation::new("updates are durable first", what));
        };
        if key.launch.index <= self.restored_at {
            return Ok(());
        }

        let newest = self.newest.entry((framework.clone(), task.clone())).or_insert(key.launch);
        if *newest > key.launch {
            let what =
                format!("{framework}/{task} {state:?} of {:?} was reported after {newest:?}", key.launch);
            return Err(Violation::new("an outdated launch sends no updates", what));
        }
        *newest = key.launch;
        let received = self.received.entry(key).or_default();
        // The newest update may be repeated, and the next one may arrive for the first time.
        if place + 1 != *received && place != *received {
            let what = format!(
                "update {place} ({state:?}) of {framework}/{task} was reported after {received} others"
            );
            return Err(Violation::new("updates come in order", what));
        }
        *received = (*received).max(place + 1);
        Ok(())
    }
}
