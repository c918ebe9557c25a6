//! Steps of the scheduler.
//!
//! Instances may have failed or returned since the scheduler read the state. The rules that protect a service are therefore checked
//! again: the number of instances, the number that stay ready, one run per scheduled time, and the agents of volumes.

use std::{collections::BTreeMap, sync::Arc};

use mesarch_proto::mesos::v1::TaskInfo;
use mesarch_types::{AgentId, CommandStamp, Millis, OfferId, Role, TaskId, WallMillis};
use prost::Message;

use crate::{
    apply_context::ApplyContext,
    change::Change,
    command::{
        AnswerInverseOffers, DeclineOffers, FrameworkRoles, InstanceLaunch, Launch, OfferRequest, Refuse,
        RequestKill, ServiceAction, StepStack, TaskSpec, ValidatedTask,
    },
    model::stack::{ACTIVE_RUNS_MAX, EventKind, Instance, Phase, Run, Slot, Stack, StopReason, VolumePin},
    outcome::{CommandRejection, Outcome},
};

/// Filter for resources that a stack does not use. It is long, because the stack revives offers when its needs change.
const REFUSE: Refuse = Refuse { duration: Millis::from_secs(3600) };
/// The rejection of a step that does not fit the records.
const UNKNOWN: CommandRejection = CommandRejection::StaleStep("it names something that does not exist");

fn require(holds: bool, otherwise: &'static str) -> Result<(), CommandRejection> {
    if holds { Ok(()) } else { Err(CommandRejection::StaleStep(otherwise)) }
}

impl ApplyContext<'_> {
    pub(crate) fn step_stack(&mut self, c: StepStack) -> Result<Outcome, CommandRejection> {
        self.atomically(|context| context.try_step_stack(c)).map(|()| Outcome::Done)
    }

    fn try_step_stack(&mut self, c: StepStack) -> Result<(), CommandRejection> {
        let mut stack = Stack::clone(self.state.stack(&c.stack).ok_or(UNKNOWN)?);
        require(stack.version == c.version, "the stack has changed")?;
        let framework = stack.framework.clone();
        for (service, action) in c.actions {
            self.act(&mut stack, &service, action)?;
        }
        for task in c.kills {
            self.kill_instance(&mut stack, task)?;
        }
        self.launch_instances(&mut stack, c.launches)?;
        self.decline_offers(DeclineOffers {
            framework: framework.clone(),
            offers: c.declines,
            refuse: REFUSE,
        })?;
        self.answer_inverse_offers(&AnswerInverseOffers {
            framework,
            offers: c.inverse_offers,
            accepted: true,
            refuse: REFUSE,
        });
        if let Some(request) = c.offers {
            self.request_offers(&mut stack, request)?;
        }
        if stack.is_removing && stack.services.is_empty() {
            self.remove_stack(&c.stack);
        } else {
            self.put_stack(stack);
        }
        Ok(())
    }

    fn act(&self, stack: &mut Stack, name: &str, action: ServiceAction) -> Result<(), CommandRejection> {
        let at = self.at;
        let service = stack.service_mut(name).ok_or(UNKNOWN)?;
        let is_new_time =
            |time: WallMillis| require(time > service.last_scheduled, "the scheduled time was handled");
        let done = match action {
            ServiceAction::BeginRollout => stack.begin_rollout(at, name),
            ServiceAction::CompleteRollout => stack.complete_rollout(at, name),
            ServiceAction::RollBack(reason) => stack.roll_back(at, name, reason),
            ServiceAction::FailRollout(reason) => stack.fail_rollout(at, name, reason),
            ServiceAction::CancelRollout(reason) => stack.cancel_rollout(at, name, reason),
            ServiceAction::UpdateSlot(id) => {
                service.slot_mut(id).map(|slot| (slot.is_updating, slot.failures) = (true, 0))
            }
            ServiceAction::CompleteSlot(id) => {
                let revision = service.revision;
                let rollout = &mut service.rollout;
                (rollout.progress_at, rollout.slot_completed_at, rollout.failures) =
                    (at.now, Some(at.now), 0);
                service.slot_mut(id).map(|slot| (slot.revision, slot.is_updating) = (revision, false))
            }
            ServiceAction::AddSlots(slots) => {
                let new = |(id, agent)| (id, Arc::new(Slot { agent: Some(agent), ..Slot::default() }));
                service.slots.extend(slots.into_iter().map(new));
                Some(())
            }
            ServiceAction::RemoveSlot(id) => service.slots.remove(&id).map(drop),
            ServiceAction::SetWait(id, reason) => {
                service.slot_mut(id).map(|slot| slot.wait = reason.map(|reason| (reason, at.now)))
            }
            ServiceAction::Claim(id, agent) => service.slot_mut(id).map(|slot| slot.claim = Some(agent)),
            ServiceAction::Retire(task, reason) => return self.retire(stack, &task, reason),
            ServiceAction::StartRun(scheduled) => {
                scheduled.map_or(Ok(()), is_new_time)?;
                require(service.active_runs().count() < ACTIVE_RUNS_MAX, "too many runs are active")?;
                stack.start_run(at, name, scheduled).map(drop)
            }
            ServiceAction::OmitRun(time, state, reason) => {
                is_new_time(time)?;
                stack
                    .add_run(at, name, Some(time))
                    .and_then(|run| stack.end_run(at, name, run, state, &reason))
            }
            ServiceAction::EndRun(run, state, reason) => stack.end_run(at, name, run, state, &reason),
            ServiceAction::ResetSchedule => {
                service.last_scheduled = at.wall;
                stack.record_progress(
                    at,
                    name,
                    "the last scheduled time was more than a day ahead of the clock, and was reset",
                );
                Some(())
            }
            ServiceAction::Remove => {
                stack.record_progress(at, name, "removed");
                stack.services.remove(name).map(drop)
            }
        };
        done.ok_or(UNKNOWN)
    }

    /// Takes an instance out of service. An instance that has ended meanwhile is ignored.
    fn retire(&self, stack: &mut Stack, task: &TaskId, reason: StopReason) -> Result<(), CommandRejection> {
        let Some((name, instance)) = stack.instance(task) else { return Ok(()) };
        let was_ready = instance.is_ready();
        let host = self.state.host_of(&instance.agent).to_owned();
        let is_overdue = reason == StopReason::DrainDeadline;
        require(
            !was_ready || is_overdue || stack.may_retire(name, instance, reason),
            "too few instances would stay ready",
        )?;
        let delay =
            stack.current_spec(name).filter(|_| was_ready && !is_overdue).map(|spec| spec.shutdown_delay);
        let kill_at = self.at.now.saturating_add(delay.unwrap_or_default());
        let service = stack.service_mut(name).ok_or(UNKNOWN)?;
        Arc::make_mut(service.instances.get_mut(task).ok_or(UNKNOWN)?).retirement = Some((reason, kill_at));
        if was_ready {
            service.rollout.progress_at = kill_at;
        }
        stack.record_instance(
            self.at,
            EventKind::Stopping,
            task,
            &host,
            &format!("stopping, because {reason}"),
        );
        Ok(())
    }

    fn kill_instance(&mut self, stack: &mut Stack, task: TaskId) -> Result<(), CommandRejection> {
        let Some(known) = self.state.task(&stack.framework, &task) else { return Ok(()) };
        match stack.instance(&task).map(|(_, instance)| instance.retirement) {
            Some(None) => return Err(CommandRejection::StaleStep("an instance is not retired")),
            // The instance has become ready since the decision, so its shutdown delay applies.
            Some(Some((_, kill_at))) if kill_at > self.at.now => return Ok(()),
            Some(Some(_)) => {}
            None => {
                let text = format!("stopping, because {}", StopReason::Removed);
                stack.record_instance(
                    self.at,
                    EventKind::Stopping,
                    &task,
                    self.state.host_of(&known.agent),
                    &text,
                );
            }
        }
        self.request_kill(RequestKill { framework: stack.framework.clone(), task, agent: None, policy: None })
            .map(drop)
    }

    /// Accepts the offers of each agent that gets instances.
    fn launch_instances(
        &mut self,
        stack: &mut Stack,
        launches: Vec<InstanceLaunch>,
    ) -> Result<(), CommandRejection> {
        let mut by_agent = BTreeMap::<AgentId, Vec<_>>::new();
        for (position, launch) in launches.into_iter().enumerate() {
            by_agent.entry(launch.agent.clone()).or_default().push((position, launch));
        }
        for (agent, launches) in by_agent {
            let is_own =
                |id: &&OfferId| self.state.offer(id).is_some_and(|offer| offer.framework == stack.framework);
            let offers: Vec<_> =
                self.state.agent(&agent).ok_or(UNKNOWN)?.offers.iter().filter(is_own).cloned().collect();
            let mut offered =
                self.use_up(&offers).ok_or(CommandRejection::StaleStep("an offer was rescinded"))?;
            for (position, launch) in launches {
                let task = ValidatedTask::Valid(self.add_instance(stack, launch)?);
                let launched =
                    self.try_launch(&mut offered, position, Launch { agent: None, group: None, task });
                require(launched.is_ok(), "a task does not fit into the offers or the team's share")?;
            }
            self.refuse(&agent, (offered.framework, offered.role), offered.left, REFUSE);
        }
        Ok(())
    }

    /// Adds the record of an instance, and returns its task.
    fn add_instance(
        &mut self,
        stack: &mut Stack,
        launch: InstanceLaunch,
    ) -> Result<TaskSpec, CommandRejection> {
        let InstanceLaunch { service: name, slot, revision, agent, resources, ports, overlay } = launch;
        let spec = stack.spec(&name, revision).ok_or(UNKNOWN)?.clone();
        let policy = stack.current_spec(&name).ok_or(UNKNOWN)?.clone();
        let service = stack.service_mut(&name).ok_or(UNKNOWN)?;
        let reachable = || service.instances.values().filter(|instance| instance.is_reachable);
        let per_slot_max = if policy.is_always_stop_first() { 1 } else { 2 };
        require(
            reachable().filter(|other| other.slot == slot).count() < per_slot_max,
            "the slot has too many instances",
        )?;
        let total_max = service.slots.len() + policy.update.parallelism as usize;
        require(
            policy.job.is_some() || reachable().count() < total_max,
            "the service has too many instances",
        )?;
        require(
            spec.is_global || self.pin_volumes(&spec.template.volumes, &agent, &stack.role),
            "a volume is on another agent",
        )?;

        let mut info = TaskInfo::decode(spec.template.task.clone()).map_err(|_| UNKNOWN)?;
        info.merge(overlay).map_err(|_| UNKNOWN)?;
        let id = TaskId::from(info.task_id.value.as_str());
        require(
            stack.parse_task_id(&id) == Some((&name, slot.number, spec.template.fingerprint)),
            "a task has a wrong id",
        )?;
        let text = format!("starting revision {revision}");
        stack.record_instance(self.at, EventKind::Started, &id, self.state.host_of(&agent), &text);
        let instance = Instance {
            slot,
            revision: Some(revision),
            fingerprint: spec.template.fingerprint,
            agent,
            ports,
            is_reachable: true,
            is_healthy: info.health_check.is_none().then_some(true),
            ready_since: None,
            retirement: None,
            launched_at: self.at.now,
        };
        let service = stack.service_mut(&name).ok_or(UNKNOWN)?;
        let slot = service.slot_mut(slot).ok_or(UNKNOWN)?;
        (slot.wait, slot.claim) = (None, Some(instance.agent.clone()));
        service.instances.insert(id.clone(), Arc::new(instance));
        Ok(TaskSpec { id, info: info.encode_to_vec().into(), resources, executor: None })
    }

    /// Pins the volumes that have no agent yet. Returns true if all are on `agent`.
    pub(super) fn pin_volumes<'v>(
        &mut self,
        volumes: impl IntoIterator<Item = &'v String>,
        agent: &AgentId,
        role: &Role,
    ) -> bool {
        let since = self.epoch();
        let new = || VolumePin { agent: agent.clone(), role: role.clone(), since, is_provisional: true };
        volumes
            .into_iter()
            .all(|volume| self.state.volume_pins.entry(volume.clone()).or_insert_with(new).agent == *agent)
    }

    fn request_offers(&mut self, stack: &mut Stack, request: OfferRequest) -> Result<(), CommandRejection> {
        let all_roles = FrameworkRoles { framework: stack.framework.clone(), roles: [].into() };
        let OfferRequest::Revive(key, rules) = request else {
            stack.demand = None;
            self.drop_refusals(&stack.framework);
            return self.suppress(all_roles).map(drop);
        };
        stack.demand = Some(key);
        let version = self.epoch();
        if let Some(framework) =
            self.framework_mut(&stack.framework).filter(|known| *known.spec.rules != rules)
        {
            Arc::make_mut(&mut framework.spec).rules = Arc::new(rules);
            framework.version = version;
            self.change(Change::Framework(stack.framework.clone()));
        }
        self.revive(all_roles).map(drop)
    }
}

impl Stack {
    /// Returns true if enough instances stay ready without this one, or if the rule does not apply to it. With start-first, one of
    /// them must be in its slot: for a global service, a surplus on another agent is no substitute.
    fn may_retire(&self, name: &str, instance: &Instance, reason: StopReason) -> bool {
        let Some((service, spec)) = self.services.get(name).zip(self.current_spec(name)) else { return true };
        let is_unwanted = self.is_removing_service(name)
            || service.slots.get(&instance.slot).is_none_or(|slot| slot.is_complete);
        let cannot_move = reason == StopReason::Drain && spec.is_bound_to_agent();
        let may_stop_first = spec.is_always_stop_first() || spec.limit_per_agent().is_some();
        let may_lack = if may_stop_first { spec.update.parallelism as usize } else { 0 };
        let ready_in_slot = service.instances.values().filter(|it| it.slot == instance.slot && it.is_ready());
        let keeps_slot = may_stop_first || ready_in_slot.count() > 1;
        let keeps_enough_ready = || keeps_slot && service.ready() + may_lack > service.desired();
        is_unwanted || cannot_move || keeps_enough_ready()
    }

    fn begin_rollout(&mut self, at: CommandStamp, name: &str) -> Option<()> {
        let service = self.services.get(name)?;
        let revision = service.next?;
        let old = service.revision.and_then(|old| self.spec(name, old)).cloned();
        let new = self.spec(name, revision)?.clone();
        let has_template =
            |run: &&Run| self.spec(name, run.revision).is_some_and(|spec| spec.template == new.template);
        let continued_run = service.active_runs().find(has_template).map(|run| run.number);
        let service = self.service_mut(name)?;
        service.revision = service.next.take();
        service.enter(at, Phase::Updating, None);
        service.rollout.first_run = continued_run.unwrap_or(service.rollout.first_run);
        if old.as_ref().is_none_or(|old| old.schedule() != new.schedule()) {
            service.last_scheduled = service.last_scheduled.max(at.wall);
        }
        if new.job.is_none()
            && old.is_some_and(|old| old.template != new.template || !new.restart.only_on_failure)
        {
            service
                .slots_mut()
                .filter(|slot| slot.is_complete)
                .for_each(|slot| (slot.is_complete, slot.revision) = (false, None));
        }
        self.resize(name);
        self.record_progress(at, name, &format!("rolling out revision {revision}"));
        Some(())
    }

    fn complete_rollout(&mut self, at: CommandStamp, name: &str) -> Option<()> {
        let service = self.service_mut(name)?;
        let revision = service.revision?;
        let failure = service.rollout.failure.take().filter(|(failed, _)| *failed != revision);
        let (phase, text) = match failure {
            Some(_) => (Phase::RolledBack, format!("rolled back to revision {revision}")),
            None => (Phase::Done, format!("revision {revision} is rolled out")),
        };
        service.enter(at, phase, failure);
        service.completed = Some(revision);
        service.earlier_replicas = service.earlier_replicas.filter(|_| service.next.is_some());
        // These slots have an equal template, and no longer need their older revision.
        service.slots_mut().for_each(|slot| slot.revision = slot.revision.and(Some(revision)));
        if self.services.values().all(|service| service.rollout.failure.is_none()) {
            self.clear_failure();
        }
        self.record_progress(at, name, &text);
        Some(())
    }

    /// Marks a revision as failed, and undoes its change of a service's replicas.
    fn give_up(&mut self, name: &str, revision: u32) {
        self.mark_failed(name, revision);
        if let Some(service) = self.service_mut(name).filter(|service| service.next.is_none()) {
            service.replicas = service.earlier_replicas.take().unwrap_or(service.replicas);
        }
        self.resize(name);
    }

    fn roll_back(&mut self, at: CommandStamp, name: &str, reason: String) -> Option<()> {
        let earlier = self.spec(name, self.services.get(name)?.completed?)?.template.fingerprint;
        let service = self.service_mut(name)?;
        // The rollback must not wait until an unreachable instance of the earlier template is stable.
        let in_service = service.instances.values().filter(|instance| instance.retirement.is_none());
        for instance in
            in_service.filter(|instance| instance.fingerprint == earlier && !instance.is_reachable)
        {
            if let Some(slot) = service.slots.get_mut(&instance.slot) {
                Arc::make_mut(slot).is_updating = false;
            }
        }
        let failed = service.revision?;
        let completed = service.completed?;
        let text = format!("revision {failed} failed: {reason}; rolling back to revision {completed}");
        service.revision = Some(completed);
        service.enter(at, Phase::RollingBack, Some((failed, reason)));
        self.give_up(name, failed);
        self.record_progress(at, name, &text);
        Some(())
    }

    fn fail_rollout(&mut self, at: CommandStamp, name: &str, reason: String) -> Option<()> {
        let service = self.service_mut(name)?;
        let (failed, reason) = match service.rollout.failure.take() {
            Some((failed, first)) => (failed, format!("{first}; the rollback failed too: {reason}")),
            None => (service.revision?, reason),
        };
        let text = format!("revision {failed} failed: {reason}");
        service.enter(at, Phase::Failed, Some((failed, reason)));
        self.mark_failed(name, failed);
        self.record_progress(at, name, &text);
        Some(())
    }

    fn cancel_rollout(&mut self, at: CommandStamp, name: &str, reason: String) -> Option<()> {
        let service = self.service_mut(name)?;
        let cancelled = service.next.take()?;
        let text = format!("revision {cancelled} is not rolled out: {reason}");
        service.enter(at, Phase::Failed, Some((cancelled, reason)));
        self.give_up(name, cancelled);
        self.record_progress(at, name, &text);
        Some(())
    }
}
