//! Converts the rows of stacks to the messages of the API. Of a template, they show only the image,
//! resources, ports and volumes.

use std::{collections::BTreeMap, fmt::Display};

use mesarch_proto::{
    cluster::{
        self, StackEvent, StackRevision, StackRun, StackService, StackSlot, StackVolume, stack_event,
        stack_run, stack_service::Rollout, stack_slot::State as SlotState,
    },
    fields,
};
use mesarch_services_core::{check_text, explain, next_run, restart_time};
use mesarch_state::model::stack::{
    Event, EventKind, Instance, Pause, Revision, Run, RunState, Service, Slot, SlotId, VolumeUse, WaitReason,
};
use mesarch_types::{
    AgentCondition, AgentId, TaskId, TaskState, WallMillis, data::VolumeId, text::first_few,
};

use super::{ServiceRow, StackRow, instances_by_slot, runs};
use crate::{
    StackState, View,
    format::{MINUTE_MS, agreeing, counted, duration, precise_duration, shortened, utc},
    messages::seconds,
    reports,
};

/// Only a restore takes the attempts of a task that has never failed.
const FORFEITED: &str = "does not start, because it may have run since the restored backup";
/// The view of a member lacks the other tasks of an agent, so it cannot tell the causes apart.
const LAUNCHING: &str =
    "its program has not started; its agent may download files, pull the image, or wait for preempted tasks";
/// The state does not have this pause, because the leader could not store it.
const LEADER_FULL: &str = "paused while the leader lacks disk space, memory or file descriptors";

impl StackRow {
    /// Returns a text that is about tasks, or an empty one if the user may not see them.
    fn detail(&self, text: Option<impl ToString>) -> String {
        text.filter(|_| self.shows_instances).map(|text| text.to_string()).unwrap_or_default()
    }

    /// Appends such a text after a colon.
    pub(super) fn with_detail(&self, text: impl Display, detail: &str) -> String {
        if self.shows_instances && !detail.is_empty() {
            format!("{text}: {detail}")
        } else {
            text.to_string()
        }
    }

    /// Number of slots whose last stable instance had the template in force.
    fn updated(&self, service: &ServiceRow) -> usize {
        let is_current = |slot: &Slot| {
            let spec = slot.revision.and_then(|revision| self.stack.spec(&service.name, revision));
            !slot.is_updating
                && spec.is_some_and(|spec| spec.template.fingerprint == service.spec.template.fingerprint)
        };
        service.record.slots.values().filter(|slot| slot.is_complete || is_current(slot)).count()
    }

    /// Explains why a slot gets no new instance.
    pub(super) fn wait_text(&self, view: &View, service: &ServiceRow, id: SlotId, slot: &Slot) -> String {
        if let Some(pause) = self.stack.pause {
            return format!("the stack is {pause}");
        }
        if view.leader_has_shortage {
            return format!("the stack is {LEADER_FULL}");
        }
        if let Some(text) = self.awaited_text(view) {
            return text;
        }
        if let Some(text) = self.guarantee_text(view, service, slot) {
            return format!("{text}; ask for less, make room, or have an administrator lower a guarantee");
        }

        let failure = self.failure_text(slot).zip(slot.last_end.as_ref());
        match (slot.wait.map(|(reason, _)| reason), failure) {
            (None | Some(WaitReason::RestartDelay), Some((failure, end))) => {
                let delay = restart_time(&service.spec.restart, slot).saturating_sub(end.at);
                format!("{} of {}; {failure}", WaitReason::RestartDelay, precise_duration(delay.0))
            }
            (Some(reason), _) if self.shows_instances && !reason.is_routine() => {
                let text = explain(&view.state, &view.conditions, &self.stack, &service.name, id);
                text.unwrap_or_else(|| reason.to_string()) + &broken_agents_text(view, service, id)
            }
            (None | Some(WaitReason::Offer), _) => {
                self.hold_text(view, service).unwrap_or_else(|| WaitReason::Offer.to_string())
            }
            (Some(reason), _) => reason.to_string(),
        }
    }

    /// Names the jobs for which a job of `mesarch run --after` still waits.
    fn awaited_text(&self, view: &View) -> Option<String> {
        let describe = |name: &String| {
            let earlier =
                view.state.stack(name).filter(|earlier| earlier.successors.contains(&*self.stack.name));
            match earlier {
                None => format!("{name} (it no longer exists, so stop this job)"),
                Some(earlier) if earlier.has_ended() => {
                    format!("{name} (it has not succeeded, and needs a rerun)")
                }
                Some(_) => name.clone(),
            }
        };

        let awaited = &self.stack.awaited;
        if awaited.is_empty() {
            None
        } else {
            Some(format!("waits for {}", first_few(awaited.iter().map(describe))))
        }
    }

    fn hold_text(&self, view: &View, service: &ServiceRow) -> Option<String> {
        view.held_room().delay(view.state.framework(&self.stack.framework)?, &service.name)
    }

    /// Explains the wait of a slot that gets no offer because of the guarantees of other roles.
    fn guarantee_text(&self, view: &View, service: &ServiceRow, slot: &Slot) -> Option<String> {
        // A hold exists only while the guarantees leave enough, so its owner waits for tasks to end.
        let framework = view.state.framework(&self.stack.framework)?;
        if framework.waits_of(&service.name).any(|wait| wait.hold.is_some()) {
            return None;
        }

        // A stack declares a demand only if an agent is large enough. Otherwise, that is the better reason.
        let declared = framework.demands().find(|slot| *slot.service == *service.name)?;
        let awaits_room = matches!(slot.wait, Some((WaitReason::Offer | WaitReason::Resources, _)));
        if !awaits_room {
            return None;
        }
        let demand = &declared.demand;
        view.headroom()
            .shortage(&self.stack.role, &if demand.is_gang() { demand.total() } else { demand.size.clone() })
    }

    /// Describes the completed slots of a service. Its dependents may have expected a server.
    fn completion_text(&self, service: &ServiceRow) -> Option<String> {
        let completed = service.record.slots.len() - service.record.desired();
        if completed == 0 || service.is_job() {
            return None;
        }

        let dependents =
            self.services.iter().filter(|other| other.spec.depends_on.contains_key(&service.name));
        let names = first_few(dependents.map(|other| &other.name));
        let remark = if names.is_empty() { String::new() } else { format!(" (needed by {names})") };
        let instances = counted(completed, "instance");
        Some(format!(
            "{instances} exited with status 0{remark}; `mesarch service restart` starts new ones, and `restart: always` does so each time"
        ))
    }

    /// Says how long an update may keep a service down, and how to end that sooner.
    fn outage_text(&self, service: &ServiceRow) -> Option<String> {
        if service.rollout != Rollout::Updating || service.ready > 0 || service.is_job() {
            return None;
        }
        let working = &self.stack.spec(&service.name, service.record.completed?)?.template;
        if working.runs_like(&service.spec.template) {
            return None;
        }

        // The service's own last revision may be much older, and would revert the other services too.
        let way_back = self.stack.revisions.iter().rfind(|(_, revision)| {
            let spec = revision.services.get(&service.name);
            !revision.has_failed && spec.is_some_and(|spec| spec.template.runs_like(working))
        });
        let number = way_back.map(|(number, _)| format!(" {number}")).unwrap_or_default();
        let writes_data = service.spec.template.written_data().next().is_some();
        let risk = if writes_data { ", which interrupts a migration of its data" } else { "" };
        Some(format!(
            "The service is down, and the update waits up to {} (`x-mesarch.deadline`); \
             `mesarch stack rollback {}{number}` goes back at once{risk}",
            duration(service.spec.update.deadline.0),
            self.stack.name
        ))
    }

    pub(super) fn failure_text(&self, slot: &Slot) -> Option<String> {
        let end = slot.last_end.as_ref().filter(|_| slot.failures > 0)?;
        let times = if slot.failures > 1 { format!(" {} times", slot.failures) } else { String::new() };
        Some(self.with_detail(format!("failed{times}"), &end.message))
    }

    /// Returns the name of each job, and its newest run that was neither skipped nor missed.
    pub fn jobs(&self) -> impl Iterator<Item = (&str, Option<StackRun>)> {
        self.services.iter().filter(|service| service.is_job()).map(|job| {
            let last = job
                .record
                .runs
                .iter()
                .rfind(|run| !matches!(run.state, RunState::Skipped | RunState::Missed));
            (job.name.as_str(), last.map(|run| self.run_message(&job.record, run)))
        })
    }

    pub(super) fn run_message(&self, job: &Service, run: &Run) -> StackRun {
        let state = match run.state {
            RunState::Running if runs::is_queued(job, run) => stack_run::State::Queued,
            RunState::Running => stack_run::State::Running,
            RunState::Succeeded => stack_run::State::Succeeded,
            RunState::Failed => stack_run::State::Failed,
            RunState::Stopped => stack_run::State::Stopped,
            RunState::Skipped => stack_run::State::Skipped,
            RunState::Missed => stack_run::State::Missed,
        };
        StackRun {
            number: run.number,
            state: state.into(),
            reason: self.detail(Some(&run.reason)),
            revision: run.revision,
            scheduled_time: run.scheduled.map(seconds),
            start_time: seconds(run.start_time),
            end_time: run.end_time.map(seconds),
            task_id: self.detail(run.last_task.as_ref()),
            tasks: Some(runs::counts(job, run)),
        }
    }
}

/// Names the agents that a run avoids, as the end of a sentence. They may well have room.
fn broken_agents_text(view: &View, service: &ServiceRow, slot: SlotId) -> String {
    let Some(run) = service.record.active_runs().find(|run| run.number == slot.run) else {
        return String::new();
    };
    let hosts = first_few(run.tasks.failing_agents().map(|agent| view.state.host_of(agent)));
    if hosts.is_empty() { hosts } else { format!("; the job avoids {hosts}, where its tasks keep failing") }
}

impl View {
    /// Returns a stack without its revisions, events and slots.
    pub(crate) fn stack_message(&self, row: &StackRow) -> cluster::Stack {
        let stack = &row.stack;
        let newest = row.stack.revisions.last_key_value();
        cluster::Stack {
            name: stack.name.to_string(),
            state: row.state.into(),
            reason: self.stack_reason(row),
            framework_id: stack.framework.to_string(),
            role: stack.role.to_string(),
            user: shortened(self.user_of(stack)),
            revision: newest.map(|(number, revision)| revision_message(*number, revision)),
            is_run: stack.is_detached_run,
            services: row.services.iter().map(|service| self.service_message(row, service)).collect(),
            volumes: self.volume_messages(row),
            secrets: newest.into_iter().flat_map(|(_, revision)| revision.secrets.iter().cloned()).collect(),
            ..cluster::Stack::default()
        }
    }

    /// Returns a stack with all its details.
    pub fn stack_details(&self, row: &StackRow) -> cluster::Stack {
        let mut message = self.stack_message(row);
        message.revisions = row
            .stack
            .revisions
            .iter()
            .map(|(number, revision)| revision_message(*number, revision))
            .collect();
        if row.shows_instances {
            message.events = row.stack.events.iter().map(|event| event_message(event)).collect();
            for (message, service) in message.services.iter_mut().zip(&row.services) {
                message.slots = self.slot_messages(row, service);
            }
        }
        message
    }

    /// Explains the state of a stack. Empty if it needs no explanation.
    pub fn stack_reason(&self, row: &StackRow) -> String {
        let is_cause = |service: &&ServiceRow| {
            if row.state == StackState::Queued {
                return service.record.active_runs().next().is_some();
            }
            service.state() == row.state
                && (row.state != StackState::Running
                    || service.record.is_stopped
                    || service.missed_run().is_some())
        };
        // A service that waits for another one explains less than that one.
        let cause =
            row.services.iter().filter(is_cause).min_by_key(|service| service.rollout == Rollout::Waiting);
        match (row.stack.pause, cause) {
            (Some(pause), _) if row.state == StackState::Paused => pause.to_string(),
            _ if self.leader_has_shortage
                && !matches!(row.state, StackState::Removing | StackState::Ended) =>
            {
                LEADER_FULL.to_owned()
            }
            (_, Some(service)) => {
                format!("{}: {}", service.name, self.summary_parts(row, service).join("; "))
            }
            _ => String::new(),
        }
    }

    fn service_message(&self, row: &StackRow, service: &ServiceRow) -> StackService {
        let record = &service.record;
        let spec = &service.spec;
        let is_scheduled = row.stack.pause.is_none()
            && !self.leader_has_shortage
            && record.revision.is_some()
            && service.rollout != Rollout::Removing;
        let next = is_scheduled.then(|| next_run(spec, self.built.max(record.last_scheduled))).flatten();
        let mut summary = self.summary_parts(row, service);
        summary.extend(next.as_ref().map(|(_, text)| format!("next at {text}")));
        StackService {
            name: service.name.clone(),
            is_job: service.is_job(),
            is_global: spec.is_global,
            image: row.detail(fields::TaskInfo(&spec.template.task).image().map(shortened)),
            revision: record.revision.unwrap_or_default(),
            desired: service.desired as u32,
            ready: service.ready as u32,
            updated: row.updated(service) as u32,
            rollout: service.rollout.into(),
            summary: summary.join("; "),
            schedule: spec.schedule().map(|(schedule, _)| schedule.to_owned()).unwrap_or_default(),
            next_run_time: next.map(|(time, _)| seconds(time)),
            runs: record.runs.iter().map(|run| row.run_message(record, run)).collect(),
            slots: Vec::new(),
            is_stopped: record.is_stopped,
            is_degraded: service.lacks_instances(),
            keeps_failing: service.keeps_failing(),
            is_blocked: record.rollout.blocked_since.is_some(),
            outdated: service.outdated() as u32,
            published_ports: spec.published.keys().map(|port| u32::from(*port)).collect(),
            // Labels may contain substituted variables, such as a proxy's password hashes.
            labels: if row.shows_instances { spec.labels.clone() } else { BTreeMap::new() },
        }
    }

    fn summary_parts(&self, row: &StackRow, service: &ServiceRow) -> Vec<String> {
        let record = &service.record;
        let spec = &service.spec;
        if service.rollout == Rollout::Removing {
            return vec![self.removal_text(row, record)];
        }
        let mut parts = Vec::from_iter(self.newer_tasks_text(row, &service.name));
        if service.is_down_now() {
            parts.push("no instance is ready".to_owned());
        } else if service.outage.is_some() {
            parts.push("was down less than a minute ago".to_owned());
        }
        parts.extend(self.rollout_text(row, service));
        if record.is_stopped {
            parts.push("stopped; `mesarch service start` starts it".to_owned());
        }
        let result = |run: &Run| {
            Some(row.with_detail(format!("{} {}", run.state, self.ago(run.end_time?)), &run.reason))
        };
        parts.extend(service.failed_run().or(record.runs.last()).and_then(result));
        let active = record.active_runs().last();
        parts.extend(active.map(|run| self.progress_text(record, run)));
        parts.extend(self.obstacle(row, service));
        parts.extend(row.completion_text(service));
        if parts.is_empty() && !spec.published.is_empty() {
            let noun = agreeing(spec.published.len(), "port", "ports");
            parts.push(format!("{noun} {} on every agent", first_few(spec.published.keys())));
        }
        if parts.is_empty() && !spec.is_global && row.shows_instances {
            parts.extend(row.stack.volumes_of(&service.name, spec).find_map(|id| {
                let host = self.state.host_of(self.state.volume(&id)?.location.agent()?);
                Some(format!("its data {id} is on {host}"))
            }));
        }
        parts
    }

    /// Counts the tasks that a restored backup lacks. They have no slot, so their service would look stopped.
    fn newer_tasks_text(&self, row: &StackRow, service: &str) -> Option<String> {
        let stack = &row.stack;
        if stack.pause != Some(Pause::Restore) {
            return None;
        }

        let ids = self.state.unknown_instances(stack).filter_map(|task| stack.parse_task_id(&task.spec.id));
        let count = ids.filter(|(name, ..)| *name == service).count();
        if count == 0 {
            return None;
        }
        Some(format!("runs {} from after the backup (see `mesarch get tasks`)", counted(count, "task")))
    }

    fn removal_text(&self, row: &StackRow, service: &Service) -> String {
        if row.stack.is_removing
            && let Some(writer) = self.state.unreachable_unknown_writer(&row.stack)
        {
            let host = self.state.host_of(&writer.agent);
            let advice =
                format!("{host} does not answer; if that machine is lost, run `mesarch gone {host}`");
            return row.with_detail("being removed; a task may still write data".to_owned(), &advice);
        }

        format!("being removed; {} left", counted(service.instances.len(), "instance"))
    }

    fn progress_text(&self, job: &Service, run: &Run) -> String {
        let tasks = &run.tasks;
        let verb = if runs::is_queued(job, run) { "queued" } else { "active, submitted" };
        let text = format!("run {} {verb} {}", run.number, self.ago(run.start_time));
        if tasks.total <= 1 {
            return text;
        }
        format!("{text}; {} of {} tasks succeeded, {} failed", tasks.succeeded, tasks.total, tasks.failed)
    }

    fn rollout_text(&self, row: &StackRow, service: &ServiceRow) -> Option<String> {
        let record = &service.record;
        if let Some(next) = record.next {
            let dependencies = first_few(row.stack.spec(&service.name, next)?.depends_on.keys());
            let cause = if dependencies.is_empty() { "its rollout" } else { &dependencies };
            return Some(format!("revision {next} waits for {cause}"));
        }
        if let Some((failed, reason)) = service.failed_rollout() {
            let ago = self.ago(record.rollout.since);
            let text = match service.rollout {
                Rollout::RollingBack => format!("rolling back revision {failed}"),
                Rollout::RolledBack => format!("revision {failed} rolled back {ago}"),
                _ => format!("revision {failed} failed {ago}"),
            };
            return Some(row.with_detail(text, reason));
        }
        let revision = record.revision.filter(|_| service.is_updating())?;
        Some(format!(
            "rolling out revision {revision}, {} of {} done",
            row.updated(service),
            record.slots.len()
        ))
    }

    /// Explains the first slot whose instance is missing, or else one that waits for more than its turn.
    pub(super) fn obstacle(&self, row: &StackRow, service: &ServiceRow) -> Option<String> {
        let record = &service.record;
        if service.lacks_agents() {
            return Some(WaitReason::Constraints.to_string());
        }
        let waits = |slot: &Slot| slot.wait.is_some_and(|(reason, _)| reason != WaitReason::OtherSlots);
        let first_waiting = || record.slots.iter().find(|(_, slot)| waits(slot)).map(|(id, _)| id);
        let id = service.missing.first().or_else(first_waiting)?;
        let slot = record.slots.get(id)?;
        let text = match record
            .instances
            .values()
            .find(|instance| instance.slot == *id && !instance.is_given_up())
        {
            Some(instance) if instance.is_healthy == Some(false) => "its health check fails".to_owned(),
            Some(instance) if slot.wait.is_none() && !instance.is_reachable => {
                "its agent does not answer".to_owned()
            }
            Some(_) if slot.wait.is_none() => {
                row.failure_text(slot).unwrap_or_else(|| "does not become ready".to_owned())
            }
            _ => row.wait_text(self, service, *id, slot),
        };
        if service.is_job() {
            Some(format!("index {}: {text}", id.index()))
        } else {
            Some(format!("slot {}: {text}", id.number))
        }
    }

    /// A view is used for several seconds, so it cannot count them.
    fn ago(&self, at: WallMillis) -> String {
        match self.built.0.saturating_sub(at.0) {
            ..MINUTE_MS => "just now".to_owned(),
            ms if ms < 2 * MINUTE_MS => "1 min ago".to_owned(),
            ms => format!("{} ago", duration(ms)),
        }
    }

    fn slot_messages(&self, row: &StackRow, service: &ServiceRow) -> Vec<StackSlot> {
        let record = &service.record;
        let by_slot = instances_by_slot(&service.record);
        let mut check = check_text(&service.spec.template);
        if let Some(outage) = row.outage_text(service) {
            check = format!("{check}. {outage}");
        }
        let instances = record.instances.iter();
        let mut messages: Vec<_> = instances
            .map(|(id, instance)| self.instance_message(row, service, id, instance, &check))
            .collect();
        // An explanation looks at all agents, so slots in the same situation share one.
        let mut texts = BTreeMap::new();
        for (id, slot) in record.slots.iter().filter(|_| service.rollout != Rollout::Removing) {
            let mut instances = by_slot.get(id).into_iter().flatten();
            // A job replaces an unreachable instance only after it has given it up.
            let is_filled = instances.any(|(_, instance)| {
                (instance.is_reachable || service.is_job()) && instance.retirement.is_none()
            });
            let lacks_successor = slot.wait.is_some_and(|(reason, _)| !keeps_instance(reason));
            if !is_filled || lacks_successor {
                let text = || row.wait_text(self, service, *id, slot);
                let wait = match slot.wait.filter(|(reason, _)| reason.is_unplaceable()) {
                    Some((reason, _)) => {
                        let situation = (reason.severity(), &slot.agent, slot.is_updating, id.number == 1);
                        texts.entry(situation).or_insert_with(text).clone()
                    }
                    None => text(),
                };
                messages.push(self.empty_slot_message(row, service, *id, slot, wait));
            }
        }
        messages.sort_by_key(|message| (message.run, message.slot));
        messages
    }

    fn slot_on(&self, id: SlotId, agent: Option<&AgentId>) -> StackSlot {
        StackSlot {
            slot: id.shown_number(),
            run: id.run,
            agent_id: agent.map(AgentId::to_string).unwrap_or_default(),
            hostname: agent.map_or("", |agent| self.state.host_of(agent)).to_owned(),
            ..StackSlot::default()
        }
    }

    fn instance_message(
        &self,
        row: &StackRow,
        service: &ServiceRow,
        id: &TaskId,
        instance: &Instance,
        check: &str,
    ) -> StackSlot {
        let task = self.state.task(&row.stack.framework, id);
        let is_victim = task.is_some_and(|task| task.is_victim());
        let is_ending = task.is_some_and(|task| task.state == TaskState::Killing);
        let state = match instance {
            Instance { is_reachable: false, .. } if task.is_some() => SlotState::Silent,
            Instance { is_reachable: false, .. } => SlotState::Unreachable,
            Instance { retirement: Some(_), .. } => SlotState::Stopping,
            _ if is_victim || is_ending => SlotState::Stopping,
            Instance { ready_since: Some(_), .. } => SlotState::Ready,
            Instance { is_healthy: Some(false), .. } => SlotState::Unhealthy,
            _ => SlotState::Starting,
        };
        let slot = service.record.slots.get(&instance.slot);
        let host = self.state.host_of(&instance.agent);
        let is_checked = instance.fingerprint == service.spec.template.fingerprint
            && task.is_some_and(|task| task.state == TaskState::Running);
        let is_awaited = !instance.is_reachable && service.awaits_end_of(instance);
        let is_launching =
            task.is_some_and(|task| matches!(task.state, TaskState::Staging | TaskState::Starting));
        let conditions = self.conditions.get(instance.agent.as_str());
        let has_hanging_engine = conditions.is_some_and(|all| all.contains(AgentCondition::EngineHangs));
        let reason = match (instance.retirement, slot.and_then(|slot| slot.wait)) {
            _ if state == SlotState::Silent && is_awaited => {
                format!("may still run on {host}, which does not answer")
            }
            _ if state == SlotState::Unreachable && is_awaited => {
                format!("may still run on the unreachable agent {host}; `mesarch gone` ends the wait")
            }
            _ if is_victim => "it is preempted, and in its grace period".to_owned(),
            (Some((reason, _)), _) if task.is_some_and(|task| task.kill.is_some()) => {
                format!("{reason}; in its grace period, which `mesarch stop --grace-period` shortens")
            }
            (Some((reason, at)), _) if self.wall_time(at) > self.built => {
                format!("{reason}; its `shutdown_delay` ends at {}", utc(self.wall_time(at)))
            }
            (None, _) if state == SlotState::Starting && is_checked => check.to_owned(),
            (Some((reason, _)), _) => reason.to_string(),
            (None, Some((reason, _))) if keeps_instance(reason) => reason.to_string(),
            _ if state == SlotState::Unhealthy => row.detail(task.map(reports::last_message)),
            _ if is_launching && service.spec.template.image().is_some() && has_hanging_engine => {
                format!("its program has not started, and the Docker Engine of {host} does not answer")
            }
            _ if is_launching => LAUNCHING.to_owned(),
            _ => String::new(),
        };
        StackSlot {
            state: state.into(),
            reason,
            task_id: id.to_string(),
            revision: instance.revision,
            ports: instance.ports.iter().copied().map(u32::from).collect(),
            failures: slot.map_or(0, |slot| slot.failures),
            is_awaited,
            ..self.slot_on(instance.slot, Some(&instance.agent))
        }
    }

    fn empty_slot_message(
        &self,
        row: &StackRow,
        service: &ServiceRow,
        id: SlotId,
        slot: &Slot,
        wait: String,
    ) -> StackSlot {
        let record = &service.record;
        let end = slot.last_end.as_ref();
        let of_run = record.runs.iter().find(|run| run.number == id.run).map(|run| run.revision);
        let (state, reason) = match &service.spec.job {
            _ if slot.is_complete => (SlotState::Succeeded, end.map(|end| end.message.clone())),
            Some(job) if slot.attempts >= job.max_attempts => {
                (SlotState::Failed, row.failure_text(slot).or_else(|| Some(FORFEITED.to_owned())))
            }
            _ => (SlotState::Waiting, Some(wait)),
        };
        let has_no_place = slot.wait.is_some_and(|(reason, _)| reason.is_unplaceable())
            || !row.stack.awaited.is_empty()
            || row.hold_text(self, service).is_some()
            || row.guarantee_text(self, service, slot).is_some();

        StackSlot {
            state: state.into(),
            reason: reason.unwrap_or_default(),
            task_id: end.map(|end| end.task.to_string()).unwrap_or_default(),
            revision: of_run
                .or(slot.revision.filter(|_| !slot.is_updating))
                .or(record.revision)
                .unwrap_or_default(),
            failures: slot.failures,
            is_unplaceable: state == SlotState::Waiting && has_no_place,
            needs_volume: matches!(
                slot.wait,
                Some((WaitReason::VolumeMissing | WaitReason::VolumeCopies | WaitReason::VolumesApart, _))
            ),
            ..self.slot_on(
                id,
                slot.agent
                    .as_ref()
                    .or(slot.place.as_ref().map(|place| &place.agent))
                    .or(end.map(|end| &end.agent)),
            )
        }
    }

    /// Omits the volumes of global services, because each agent has its own.
    fn volume_messages(&self, row: &StackRow) -> Vec<StackVolume> {
        let mut users = BTreeMap::<VolumeId, Vec<String>>::new();
        for service in row.services.iter().filter(|service| !service.spec.is_global) {
            let mounted: BTreeMap<_, _> = row.stack.mounted_volumes(&service.spec).collect();
            let has_data = |id: &VolumeId| {
                mounted.get(id).is_some_and(|usage| *usage != VolumeUse::Ephemeral)
                    || self.state.volume(id).is_some()
            };
            for id in row.stack.volumes_of(&service.name, &service.spec).filter(has_data) {
                users.entry(id).or_default().push(service.name.clone());
            }
        }
        let message = |(id, services): (VolumeId, _)| {
            let agent = self.state.volume(&id).and_then(|volume| volume.location.agent());
            let hostname = row.detail(agent.map(|agent| self.state.host_of(agent)));
            StackVolume { name: id.to_string(), agent_id: row.detail(agent), hostname, services }
        };
        users.into_iter().map(message).collect()
    }
}

/// Returns true if the reason explains why an instance stays, and not why a new one cannot start.
fn keeps_instance(reason: WaitReason) -> bool {
    matches!(reason, WaitReason::OtherSlots | WaitReason::Availability | WaitReason::DrainOrder)
}

fn revision_message(number: u32, revision: &Revision) -> StackRevision {
    let mark = if revision.has_failed { " (failed)" } else { "" };
    let author = revision.author.clone();
    let description = revision.description.clone() + mark;
    StackRevision { number, time: seconds(revision.at), author, description }
}

fn event_message(event: &Event) -> StackEvent {
    let kind = match event.kind {
        EventKind::Progress => stack_event::Type::Progress,
        EventKind::Started => stack_event::Type::Started,
        EventKind::Ready => stack_event::Type::Ready,
        EventKind::Stopping => stack_event::Type::Stopping,
        EventKind::Ended => stack_event::Type::Ended,
        EventKind::Failed => stack_event::Type::Failed,
    };
    StackEvent {
        number: event.number,
        time: seconds(event.at),
        r#type: kind.into(),
        service: event.service.clone(),
        task_id: event.task.as_ref().map(TaskId::to_string).unwrap_or_default(),
        message: event.message.clone(),
    }
}
