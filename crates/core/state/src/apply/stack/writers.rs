//! Enforces the rule of single writers of `model/stack/writers.rs`, and keeps its records.

use std::collections::BTreeSet;

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{AgentId, Millis, Reason, TaskState, data::VolumeId, text::first_few};

use crate::{
    LEVEL_2,
    apply::task_lifecycle::GeneratedStatus,
    apply_context::ApplyContext,
    change::Change,
    command::ReportShutdown,
    machine::State,
    model::{
        TaskKey,
        stack::{AbandonedWriter, Consent, Stack},
    },
    outcome::{Outcome, StackError},
};

/// Time after its removal in which a gone agent may report its shutdown. Its executors get at most
/// half of that time.
const REPORT_WITHIN: Millis = Millis::from_secs(600);
/// Number of abandoned writers above which the oldest ones are forgotten.
const ABANDONED_WRITERS_MAX: usize = 10_000;

impl ApplyContext<'_> {
    /// Refuses a second replica of a single writer. The state still has the earlier form of `stack`.
    pub(super) fn check_replicas(&self, stack: &Stack, is_deploy: bool) -> Result<(), StackError> {
        if self.state.level() < LEVEL_2 || on(Fault::IgnoreSingleWriter) {
            return Ok(());
        }

        let before = self.state.stack(&stack.name);
        for (name, service) in stack.services.iter().filter(|(_, service)| service.replicas > 1) {
            let Some(spec) = stack.target_spec(name) else { continue };
            let earlier = before.and_then(|before| before.services.get(name));
            let has_grown = earlier.is_none_or(|earlier| earlier.replicas < service.replicas);
            if !(is_deploy || has_grown) || spec.job.is_some() || spec.is_global || spec.replicas_share_data {
                continue;
            }

            let written = spec.template.written_data();
            let ids: BTreeSet<_> =
                written.map(|mount| VolumeId::of_source(&stack.name, &mount.source)).collect();
            if !ids.is_empty() {
                return Err(StackError::ReplicasWriteData {
                    stack: stack.name.to_string(),
                    service: name.clone(),
                    data: first_few(ids),
                });
            }
        }
        Ok(())
    }

    /// Records the single writers of an agent that is about to be removed for good, except those of the data
    /// that `allow` names.
    pub(crate) fn abandon_writers(&mut self, agent: &AgentId, allow: &BTreeSet<String>) {
        if on(Fault::ForgetWriter) {
            return;
        }

        let mut writers = self.state.writers_on(agent, self.at.now);
        writers.retain(|writer| !allow.contains(&writer.consent_name()));
        self.state.abandoned_writers.extend(writers);
        self.state.prune_abandoned_writers();
    }

    /// Frees the blocked data of a stack that `allow` names.
    pub(super) fn free_named_data(&mut self, stack: &mut Stack, allow: &BTreeSet<String>) {
        let mut freed = Vec::new();
        let mut events = BTreeSet::new();
        for (id, writer) in self.state.writers_blocking_stack(stack) {
            if allow.contains(&Consent::name_of_data(&id)) {
                events.insert(format!("allowed: {id} no longer waits for its writer on {}", writer.host));
                freed.push(writer.clone());
            }
        }

        for text in events {
            stack.record_progress(self.at, "", &text);
        }
        self.forget_writers(&freed);
    }

    /// Forgets the abandoned writers that a new instance replaces. Returns false if it must wait for one.
    pub(super) fn replace_writers(&mut self, stack: &Stack, name: &str, revision: u32) -> bool {
        if self.state.blocked_until(stack, name, revision) > self.at.now {
            return false;
        }

        // The `replace_after` of a backup service must not free the data for its database.
        let is_own = |writer: &&AbandonedWriter| {
            *writer.stack == *stack.name && writer.role == stack.role && writer.service == name
        };
        let blocking = self.state.blocking_writers(stack, name, revision);
        let replaced: Vec<_> =
            blocking.into_iter().map(|(_, writer)| writer).filter(is_own).cloned().collect();
        self.forget_writers(&replaced);
        true
    }

    pub(crate) fn report_shutdown(&mut self, c: &ReportShutdown) -> Outcome {
        for key in self.state.instances_ended_by(c) {
            if let Some(task) = self.take_unreachable(&c.agent, &key) {
                let (framework, id) = key;
                self.change(Change::TaskUpdated { framework, task: id, state: TaskState::Lost });
                let end = GeneratedStatus::new(TaskState::Lost, Reason::AgentRemoved, "Agent has shut down");
                self.conclude_unreachable(task, end);
            }
        }

        let ended = self.state.writers_ended_by(c, self.at.now);
        self.forget_writers(&ended);
        Outcome::Done
    }

    fn forget_writers(&mut self, writers: &[AbandonedWriter]) {
        if writers.is_empty() {
            return;
        }

        self.state.abandoned_writers.retain(|writer| !writers.contains(writer));
        // Any stack may write the same files.
        self.changes.extend(self.state.stacks.keys().cloned().map(Change::Stack));
    }
}

impl State {
    fn prune_abandoned_writers(&mut self) {
        while self.abandoned_writers.len() > ABANDONED_WRITERS_MAX {
            self.abandoned_writers.pop_front();
        }
    }

    /// Returns true if a report ends a wait. Other reports need no log entry.
    pub fn awaits_report(&self, report: &ReportShutdown, now: Millis) -> bool {
        !self.instances_ended_by(report).is_empty() || !self.writers_ended_by(report, now).is_empty()
    }

    fn instances_ended_by(&self, report: &ReportShutdown) -> Vec<TaskKey> {
        let Some(away) = self.unreachable_agent(&report.agent) else { return Vec::new() };
        if away.agent.nonce != Some(report.nonce) {
            return Vec::new();
        }

        let ended = away.tasks.values().filter(|task| task.launch <= report.newest);
        ended.filter(|task| self.needs_report_of_end(task)).map(|task| task.key()).collect()
    }

    fn writers_ended_by(&self, report: &ReportShutdown, now: Millis) -> Vec<AbandonedWriter> {
        let ended = self.abandoned_writers().filter(|writer| {
            writer.agent == report.agent
                && writer.nonce == Some(report.nonce)
                && writer.launch <= report.newest
                && now < writer.removed_at.saturating_add(REPORT_WITHIN)
        });
        ended.cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use mesarch_types::{LaunchId, Role};

    use super::*;

    fn writer_removed_at(removed_at: Millis) -> AbandonedWriter {
        AbandonedWriter {
            volume: "data".into(),
            files: "data".to_owned(),
            stack: "shop".to_owned(),
            role: Role::any(),
            service: "db".to_owned(),
            launch: LaunchId::default(),
            agent: "S1".into(),
            host: "node1".to_owned(),
            nonce: None,
            removed_at,
            lost_at: removed_at,
        }
    }

    #[test]
    fn only_the_oldest_writers_above_the_limit_are_forgotten() {
        let mut state = State::new();
        let times = (0..ABANDONED_WRITERS_MAX as u64 + 2).map(Millis);
        state.abandoned_writers = times.map(writer_removed_at).collect();

        state.prune_abandoned_writers();
        assert_eq!(state.abandoned_writers.len(), ABANDONED_WRITERS_MAX);
        assert_eq!(state.abandoned_writers[0].removed_at, Millis(2));
    }
}
