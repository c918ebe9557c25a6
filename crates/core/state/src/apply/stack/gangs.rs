//! Lets the tasks of a gang start and stop as one.
//!
//! The tasks of a gang usually crash as soon as one of them is missing. The command that learns of the first
//! loss therefore retires all the others, whose ends then count for nothing. All slots stay until the last
//! instance has ended. They then become results together, or are open for the next attempt together.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesarch_types::{CommandStamp, TaskId};

use crate::{
    apply_context::ApplyContext,
    command::InstanceLaunch,
    model::{
        TaskKey,
        stack::{JobSpec, Service, SlotId, Stack, StopReason},
    },
};

impl ApplyContext<'_> {
    /// Stops the gang of a new victim. The other tasks may crash before the victim's end is reported, which
    /// must use no attempt.
    pub(crate) fn stop_gang_of_victim(&mut self, (framework, task): &TaskKey) -> Option<()> {
        let at = self.at;
        self.stack_mut_of(framework)?.stop_gang(at, task)
    }
}

impl Stack {
    /// Retires the other instances of the gang that loses `cause`. Returns `None` if the task is in no gang,
    /// or if its gang is stopping already.
    pub(super) fn stop_gang(&mut self, at: CommandStamp, cause: &TaskId) -> Option<()> {
        let (name, instance) = self.instance(cause)?;
        let slot = instance.slot;
        let run = self.services.get(name)?.gang(slot.run)?;
        // An instance that was given up belongs to an earlier attempt.
        if run.tasks.stopped_by.is_some() || instance.retirement.is_some() {
            return None;
        }

        let service = self.service_mut(name)?;
        service.run_mut(slot.run)?.tasks.stopped_by = Some(slot.index());
        for (id, other) in &mut service.instances {
            if id != cause && other.slot.run == slot.run && other.retirement.is_none() {
                Arc::make_mut(other).retirement = Some((StopReason::GangStopped, at.now));
            }
        }
        self.record_progress(at, name, &format!("the gang stops, because it loses rank {}", slot.index()));
        Some(())
    }

    /// Returns true if the launches have all tasks of each gang among them, and its last attempt is over.
    pub(super) fn has_only_whole_gangs(&self, launches: &[InstanceLaunch]) -> bool {
        let mut by_run = BTreeMap::<_, BTreeSet<SlotId>>::new();
        for launch in launches {
            by_run.entry((launch.service.as_str(), launch.slot.run)).or_default().insert(launch.slot);
        }

        for ((name, number), slots) in by_run {
            if let Some(service) = self.services.get(name)
                && let Some(run) = service.gang(number)
                && (slots.len() != run.tasks.total as usize || service.has_attempt_in(number))
            {
                return false;
            }
        }
        true
    }
}

impl Service {
    /// Closes or opens the slots of the gangs whose attempts are over. A repetition changes nothing.
    pub(super) fn settle_gangs(&mut self, job: &JobSpec) {
        let gangs = self.active_runs().filter(|run| run.tasks.is_gang && run.tasks.has_launched);
        let ended = gangs.filter(|run| !self.has_attempt_in(run.number));
        let ended: Vec<_> = ended.map(|run| (run.number, run.tasks.stopped_by)).collect();
        for (run, cause) in ended {
            self.settle_gang(run, cause, job);
        }
    }

    fn settle_gang(&mut self, run: u32, cause: Option<u32>, job: &JobSpec) {
        let mut ids: Vec<SlotId> = self.slots.keys().copied().filter(|id| id.run == run).collect();
        let slots = ids.iter().map(|id| &self.slots[id]);
        let attempts = slots.clone().map(|slot| slot.attempts).max().unwrap_or_default();
        let failures = slots.clone().map(|slot| slot.failures).max().unwrap_or_default();
        let has_succeeded = ids.iter().all(|id| self.slots[id].is_complete);
        let is_over = has_succeeded || attempts >= job.max_attempts;

        // The first failure among the results must be the cause. A preempted task has not caused a failure.
        ids.sort_by_key(|id| (self.slots[id].attempts < job.max_attempts, Some(id.index()) != cause));
        for id in ids {
            let Some(slot) = self.slot_mut(id) else { continue };
            slot.is_complete &= is_over;
            if !slot.is_complete {
                slot.attempts = attempts;
                slot.failures = failures;
            }
            self.close_if_finished(id, job);
        }
    }

    fn has_attempt_in(&self, run: u32) -> bool {
        self.instances.values().any(|instance| instance.slot.run == run && !instance.is_given_up())
    }
}
