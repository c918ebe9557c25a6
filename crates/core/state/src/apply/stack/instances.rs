//! Keeps the records of instances equal to their tasks. The command that changes a task also changes the record, and acknowledges
//! the task's update. No update is therefore lost or counted twice, whenever the leader changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesarch_proto::{fields, mesos::v1::TaskInfo};
use mesarch_types::{CommandStamp, FrameworkId, IMAGE_DIGEST_LABEL, Millis, Reason, TaskId, TaskState};
use prost::Message;

use crate::{
    apply_context::ApplyContext,
    change::Change,
    command::{AcknowledgeUpdates, Acknowledgement},
    machine::State,
    model::{
        Task, TaskKey,
        stack::{
            EventKind, Instance, InstanceEnd, Pause, REPLICAS_MAX, Service, ServiceSpec, SlotId, Stack,
            StopReason,
        },
    },
};

/// Time for which an instance must have been ready, so that its slot's restart delay is reset.
const BACKOFF_RESET: Millis = Millis::from_secs(600);
/// Number of a slot's first instances that use no attempt if their program cannot be started. Their agent may be broken.
const FREE_STARTS: u32 = 2;
/// Maximum length of an agent's message in an event, in bytes.
const MESSAGE_BYTES_MAX: usize = 300;

impl ApplyContext<'_> {
    /// Updates the instances of the tasks that the command has changed, and reports the stacks whose scheduler has work.
    pub(crate) fn follow_stacks(&mut self) {
        let state = &*self.state;
        if state.stacks.is_empty() {
            return;
        }
        let mut tasks = BTreeSet::new();
        let mut frameworks = BTreeSet::new();
        for change in &self.changes {
            match change {
                Change::TaskAdded(framework, task) | Change::TaskUpdated { framework, task, .. } => {
                    tasks.extend(state.stack_of(framework).map(|_| (framework.clone(), task.clone())));
                    frameworks.insert(framework);
                }
                Change::OfferAdded(offer) => {
                    frameworks.extend(state.offer(offer).map(|offer| &offer.framework))
                }
                Change::InverseOfferAdded { framework, .. } => frameworks.extend([framework]),
                Change::Agent(agent) => {
                    let holders = state.agent(agent).into_iter().flat_map(|agent| agent.ledger.used().keys());
                    frameworks.extend(holders.map(|(framework, _)| framework));
                }
                _ => {}
            }
        }
        let stacks = frameworks.into_iter().filter_map(|framework| state.stack_of(framework));
        let changed: Vec<_> = stacks.map(|stack| Change::Stack(stack.name.clone())).collect();
        self.changes.extend(changed);
        tasks.iter().for_each(|key| self.follow_task(key));
    }

    /// Gives records to the tasks that are newer than the backup from which the cluster was restored.
    pub(super) fn adopt_instances(&mut self, id: &FrameworkId) {
        let Some(framework) = self.state.framework(id).filter(|_| self.state.meta.restored_at.is_some())
        else {
            return;
        };
        for task in Vec::from_iter(framework.tasks.iter().chain(framework.unreachable.keys()).cloned()) {
            self.follow_task(&(id.clone(), task));
        }
    }

    /// Makes an instance prove again that it is stable. It may have failed while its agent was disconnected.
    pub(crate) fn restart_monitor(&mut self, (framework, task): &TaskKey) -> Option<()> {
        let at = self.at;
        let stack = self.stack_mut_of(framework)?;
        let (name, instance) = stack.instance(task).map(|(name, instance)| (name, instance.clone()))?;
        let service = stack.service_mut(name)?;
        service.reset_backoff(at, &instance);
        Arc::make_mut(service.instances.get_mut(task)?).ready_since = instance.ready_since.map(|_| at.now);
        Some(())
    }

    fn stack_mut_of(&mut self, framework: &FrameworkId) -> Option<&mut Stack> {
        let name = self.state.stack_of(framework)?.name.clone();
        self.state.stacks.get_mut(&name).map(Arc::make_mut)
    }

    fn follow_task(&mut self, key: &TaskKey) {
        let (framework, task_id) = key;
        let is_reachable = self.state.tasks.contains_key(key);
        let Some(task) =
            self.state.task(framework, task_id).or_else(|| self.state.unreachable_task(key)).cloned()
        else {
            return;
        };
        let at = self.at;
        let host = self.state.host_of(&task.agent).to_owned();
        self.adopt_instance(&task);
        if let Some(stack) = self.stack_mut_of(&task.framework) {
            stack.update_instance(at, &task, is_reachable, &host);
        }
        if let Some(uuid) = task.pending().and_then(|update| update.uuid) {
            let item =
                Acknowledgement { framework: task.framework, agent: task.agent, task: task.spec.id, uuid };
            self.acknowledge_updates(AcknowledgeUpdates { items: vec![item] });
        }
    }

    /// Adds a missing record if the task's service exists, or completes the record once the task's revision does.
    fn adopt_instance(&mut self, task: &Task) -> Option<()> {
        let id = &task.spec.id;
        let stack = self.state.stack_of(&task.framework)?;
        if stack.instance(id).is_some_and(|(_, instance)| instance.revision.is_some()) {
            return None;
        }
        let (name, number, fingerprint) = stack.parse_task_id(id)?;
        let is_origin = |revision: &u32| {
            stack.spec(name, *revision).is_some_and(|spec| spec.template.fingerprint == fingerprint)
        };
        let revision = stack.revisions.keys().copied().rfind(is_origin);
        let spec = stack.spec(name, stack.revision())?.clone();
        let role = stack.role.clone();
        let is_restored = stack.pause == Some(Pause::Restore);
        let mounted = volumes_in(task);
        let volumes =
            spec.template.volumes.iter().filter(|volume| !spec.is_global && mounted.contains(volume));
        if is_restored && stack.instance(id).is_none() && !task.state.is_terminal() {
            // The volume may have been assigned since the backup, and its earlier agent then has old data.
            volumes.clone().for_each(|volume| drop(self.state.volume_pins.remove(volume)));
        }
        self.pin_volumes(volumes, &task.agent, &role);
        let adopted = Instance {
            slot: SlotId { run: 0, number },
            revision,
            fingerprint,
            agent: task.agent.clone(),
            ports: ports_of(task),
            is_reachable: true,
            is_healthy: Some(true),
            ready_since: None,
            retirement: None,
            launched_at: self.at.now,
        };
        let stack = self.stack_mut_of(&task.framework)?;
        let service = stack.service_mut(name)?;
        Arc::make_mut(service.instances.entry(id.clone()).or_insert(Arc::new(adopted))).revision = revision;
        // The service may have been scaled since the backup.
        if is_restored || (service.revision.is_none() && spec.replicas.is_none()) {
            service.replicas = service.replicas.max(number.min(REPLICAS_MAX));
            stack.resize(name);
        }
        Some(())
    }

    /// Confirms the provisional pins of an ended task's volumes, or drops them if nothing has run with them.
    fn settle_volumes(&mut self, ended: &Task) {
        let volumes_of = |state: &State, framework: &FrameworkId, task: &TaskId| {
            let stack = state.stack_of(framework)?;
            let (name, instance) = stack.instance(task)?;
            Some(stack.spec(name, instance.revision.unwrap_or(stack.revision()))?.template.volumes.clone())
        };
        let has_not_run = matches!(ended.state, TaskState::Failed | TaskState::Dropped | TaskState::Error)
            && !has_run(ended);
        for volume in volumes_of(self.state, &ended.framework, &ended.spec.id).unwrap_or_default() {
            let Some(pin) = self
                .state
                .volume_pins
                .get_mut(&volume)
                .filter(|pin| pin.is_provisional && pin.agent == ended.agent)
            else {
                continue;
            };
            pin.is_provisional = has_not_run;
            let is_unused = |(framework, task): &TaskKey| {
                volumes_of(self.state, framework, task).is_none_or(|used| !used.contains(&volume))
            };
            if has_not_run
                && self.state.agent(&ended.agent).is_some_and(|agent| agent.tasks.iter().all(is_unused))
            {
                self.state.volume_pins.remove(&volume);
            }
        }
    }

    /// Records the end of a task if it is an instance.
    pub(crate) fn end_instance(&mut self, task: &Task) {
        let Some(name) = self.state.stack_of(&task.framework).map(|stack| stack.name.clone()) else { return };
        self.settle_volumes(task);
        let at = self.at;
        let host = self.state.host_of(&task.agent).to_owned();
        if let Some(stack) = self.stack_mut_of(&task.framework)
            && let Some((kind, text)) = stack.remove_instance(at, task)
        {
            stack.record_instance(at, kind, &task.spec.id, &host, &text);
        }
        self.change(Change::Stack(name));
    }
}

impl Stack {
    fn update_instance(
        &mut self,
        at: CommandStamp,
        task: &Task,
        is_reachable: bool,
        host: &str,
    ) -> Option<()> {
        let id = &task.spec.id;
        let (name, before) = self.instance(id).map(|(name, instance)| (name, instance.clone()))?;
        let spec = before.revision.and_then(|revision| self.spec(name, revision)).cloned();
        let report = task.reported_by_agent();
        let status = fields::TaskStatus(report.map_or(&[][..], |report| &report.status));
        let is_healthy = status.healthy().filter(|_| task.pending().is_some()).or(before.is_healthy);
        let is_ready = task.state == TaskState::Running && is_healthy == Some(true);

        if let Some(spec) = spec.filter(|_| report.is_some_and(|report| report.state == TaskState::Running)) {
            let digest = status.label(IMAGE_DIGEST_LABEL).filter(|digest| is_digest(digest));
            self.digests.entry(spec.template.image_key).or_insert_with(|| digest.map(str::to_owned));
        }
        let service = self.service_mut(name)?;
        service.reset_backoff(at, &before);
        let ready_since = is_ready.then(|| before.ready_since.unwrap_or(at.now));
        service.instances.insert(
            id.clone(),
            Arc::new(Instance { is_reachable, is_healthy, ready_since, ..Instance::clone(&before) }),
        );

        if is_ready && before.ready_since.is_none() && before.retirement.is_none() {
            self.record_instance(
                at,
                EventKind::Ready,
                id,
                host,
                if before.slot.run == 0 { "ready" } else { "running" },
            );
        } else if before.is_reachable && !is_reachable {
            self.record_instance(at, EventKind::Progress, id, host, "its agent is unreachable");
        } else if is_healthy == Some(false) && before.is_healthy != is_healthy {
            self.record_instance(
                at,
                EventKind::Progress,
                id,
                host,
                &format!("unhealthy: {}", last_message(task)),
            );
        }
        Some(())
    }

    /// Removes the record of an ended task. Returns the event.
    fn remove_instance(&mut self, at: CommandStamp, task: &Task) -> Option<(EventKind, String)> {
        let id = &task.spec.id;
        let (name, instance) = self.instance(id).map(|(name, instance)| (name, instance.clone()))?;
        let spec = self.current_spec(name).cloned();
        let has_unknown_result = self.pause == Some(Pause::Restore) && task.state == TaskState::Gone;
        let service = self.service_mut(name)?;
        service.instances.remove(id);
        // The slot needs its room where an instance remains, for example after its successor has failed.
        let mut in_service =
            service.instances.values().filter(|other| other.retirement.is_none() && other.is_reachable);
        if let Some(agent) =
            in_service.find(|other| other.slot == instance.slot).map(|other| other.agent.clone())
            && let Some(slot) = service.slot_mut(instance.slot)
        {
            slot.claim = Some(agent);
        }
        service.reset_backoff(at, &instance);
        if let Some(run) = service.runs.iter_mut().find(|run| run.number == instance.slot.run) {
            run.last_task = Some(id.clone());
        }
        let is_job = instance.slot.run > 0;
        let retirement = instance.retirement.map(|(reason, _)| reason);
        let was_unhealthy = retirement == Some(StopReason::Unhealthy);
        let has_failed_check = was_unhealthy || retirement == Some(StopReason::StartDeadline);
        // An unreachable instance of a service has usually been replaced long ago.
        let is_unplanned_end = retirement.is_none() && instance.is_reachable;
        let counts = is_job || has_failed_check || is_unplanned_end;
        let Some((slot, spec)) = service.slot_mut(instance.slot).filter(|_| counts).zip(spec) else {
            return Some((EventKind::Ended, "stopped".to_owned()));
        };
        let message = match retirement {
            _ if has_unknown_result => "ended after the backup; its result is unknown".to_owned(),
            Some(reason) => reason.to_string(),
            None => last_message(task),
        };
        slot.last_end = Some(InstanceEnd {
            task: id.clone(),
            agent: task.agent.clone(),
            at: at.now,
            was_unhealthy,
            message: message.clone(),
        });
        if has_unknown_result {
            return Some((EventKind::Ended, message));
        }
        service.count_result(&spec, &instance, task, &message)
    }
}

impl Service {
    /// Completes the slot of an instance that has ended, or counts a failure. Returns the event.
    fn count_result(
        &mut self,
        spec: &ServiceSpec,
        instance: &Instance,
        task: &Task,
        message: &str,
    ) -> Option<(EventKind, String)> {
        let state = task.state;
        let is_job = spec.job.is_some();
        let is_current = instance.fingerprint == spec.template.fingerprint;
        let is_exit = state == TaskState::Finished && instance.retirement.is_none();
        let has_predecessor =
            is_exit && self.instances.values().any(|other| other.slot == instance.slot && other.is_ready());
        let slot = self.slot_mut(instance.slot)?;
        // A successor that exits before it is stable must not end a service that works.
        let is_successor = has_predecessor || slot.is_updating;
        let may_complete_service = spec.restart.only_on_failure && is_current && !is_successor;
        if is_exit && (is_job || may_complete_service) {
            slot.is_complete = true;
            return Some((EventKind::Ended, "succeeded".to_owned()));
        }
        slot.failures = slot.failures.saturating_add(1);
        let is_failed_start = !has_run(task)
            && task.forwarded().is_some_and(|last| last.reason == Some(Reason::ContainerLaunchFailed));
        let is_free = state == TaskState::Dropped || (is_failed_start && slot.failures <= FREE_STARTS);
        slot.attempts = slot.attempts.saturating_add((!is_free).into());
        let times = if slot.failures > 1 { format!(" {} times", slot.failures) } else { String::new() };
        // A lost agent or a kill by a user says nothing about the revision.
        let is_own_fault = instance.retirement.is_some()
            || matches!(state, TaskState::Failed | TaskState::Finished | TaskState::Error);
        let is_in_rollout = slot.is_updating || slot.revision.is_none();
        if is_own_fault && is_current && is_in_rollout {
            self.rollout.failures = self.rollout.failures.saturating_add(1);
        }
        Some((EventKind::Failed, format!("failed{times}: {message}")))
    }

    fn reset_backoff(&mut self, at: CommandStamp, instance: &Instance) {
        if instance.ready_since.is_some_and(|since| at.now.saturating_sub(since) >= BACKOFF_RESET)
            && let Some(slot) = self.slot_mut(instance.slot)
        {
            slot.failures = 0;
        }
    }
}

fn has_run(task: &Task) -> bool {
    task.statuses.iter().any(|status| status.state == TaskState::Running)
}

/// Reads the variables `PORT0`, `PORT1`, … of a task.
fn ports_of(task: &Task) -> Vec<u16> {
    let environment = TaskInfo::decode(task.spec.info.clone())
        .ok()
        .and_then(|info| info.command?.environment)
        .unwrap_or_default();
    let values: BTreeMap<_, _> =
        environment.variables.iter().map(|variable| (&variable.name, variable.value())).collect();
    (0..).map_while(|index| values.get(&format!("PORT{index}"))?.parse().ok()).collect()
}

/// The named volumes that a task mounts. Its revision may be unknown.
fn volumes_in(task: &Task) -> Vec<String> {
    let container =
        TaskInfo::decode(task.spec.info.clone()).ok().and_then(|info| info.container).unwrap_or_default();
    container.volumes.into_iter().filter_map(|volume| Some(volume.source?.docker_volume?.name)).collect()
}

/// An agent reports the digest, and it becomes a part of the image's name on other agents.
fn is_digest(text: &str) -> bool {
    text.strip_prefix("sha256:")
        .is_some_and(|hex| hex.len() == 64 && hex.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// The message of the task's last status, as one short line.
fn last_message(task: &Task) -> String {
    let last = task
        .forwarded()
        .map(|report| fields::TaskStatus(&report.status).message().unwrap_or(&report.message));
    let message = last.filter(|message| !message.is_empty()).unwrap_or("the agent names no reason");
    message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].replace(char::is_control, " ")
}
