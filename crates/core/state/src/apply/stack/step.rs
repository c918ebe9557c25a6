//! Steps of the scheduler.
//!
//! Instances may have failed or returned since the scheduler read the state. The rules that protect a service
//! are therefore checked again: the number of instances, the number that stay ready, one run per scheduled
//! time, fixed ports, and the agents of volumes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesarch_fault_injection::{Fault, on};
use mesarch_proto::instructions::Instructions;
use mesarch_proto::mesos::v1::TaskInfo;
use mesarch_types::{AgentId, CommandStamp, Millis, OfferId, Quantities, Resources, TaskId, WallMillis};
use prost::Message;

use crate::{
    LEVEL_2,
    apply::accept::OfferedResources,
    apply_context::ApplyContext,
    change::Change,
    command::{
        AnswerInverseOffers, DeclineOffers, FrameworkRoles, InstanceLaunch, Launch, OfferRequest,
        PlaceChange, Refuse, RequestKill, ServiceAction, SlotDemand, StepStack, TaskSpec, ValidatedTask,
    },
    model::stack::{
        ACTIVE_RUNS_MAX, EventKind, Instance, Phase, Place, Run, Slot, Stack, StopReason, WaitReason,
    },
    outcome::{CommandRejection, Outcome},
};

/// Filter for resources that a stack does not use. It is long, because the stack revives offers when its
/// needs change.
const REFUSE: Refuse = Refuse { duration: Millis::from_secs(3600) };
/// The rejection of a step that does not fit the records.
const UNKNOWN: CommandRejection = CommandRejection::StaleStep("it names something that does not exist");
const NO_ROOM: CommandRejection = CommandRejection::StaleStep("a place does not fit into the offers");
const ELSEWHERE: &str = "a volume is on another agent";

fn require(holds: bool, otherwise: &'static str) -> Result<(), CommandRejection> {
    if holds { Ok(()) } else { Err(CommandRejection::StaleStep(otherwise)) }
}

fn advice_after_migration(stack: &str) -> String {
    format!(
        "the rollout is paused, because the new revision may have migrated its data, or may still do so; \
         `mesarch stack resume {stack}` waits for it, and so does a deploy of the file that began it. Another \
         file can interrupt it, and so does `mesarch stack rollback {stack}`, which starts the old revision on those files"
    )
}

impl ApplyContext<'_> {
    pub(crate) fn step_stack(&mut self, c: StepStack) -> Result<Outcome, CommandRejection> {
        self.atomically(|context| context.try_step_stack(c))?;
        Ok(Outcome::Done)
    }

    fn try_step_stack(&mut self, c: StepStack) -> Result<(), CommandRejection> {
        let mut stack = Stack::clone(self.state.stack(&c.stack).ok_or(UNKNOWN)?);
        require(stack.version == c.version, "the stack has changed")?;

        let framework = stack.framework.clone();
        for (service, action) in c.actions {
            self.apply_service_action(&mut stack, &service, action)?;
        }
        for task in c.kills {
            self.remember_volumes(&stack, &task);
            self.kill_instance(&mut stack, task)?;
        }
        for (volume, result) in c.volumes {
            self.record_survey(&mut stack, volume, result);
        }
        require(
            stack.has_only_whole_gangs(&c.launches) || on(Fault::PartialGang),
            "a gang would start in part",
        )?;
        self.fill_places(&mut stack, c.launches, c.places)?;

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

    fn apply_service_action(
        &self,
        stack: &mut Stack,
        name: &str,
        action: ServiceAction,
    ) -> Result<(), CommandRejection> {
        let at = self.at;
        let service = stack.service_mut(name).ok_or(UNKNOWN)?;
        let require_new_time =
            |time: WallMillis| require(time > service.last_scheduled, "the scheduled time was handled");

        match action {
            ServiceAction::BeginRollout => stack.begin_rollout(at, name).ok_or(UNKNOWN)?,
            ServiceAction::CompleteRollout => stack.complete_rollout(at, name).ok_or(UNKNOWN)?,
            ServiceAction::RollBack(reason) => {
                self.end_failed_rollout(stack, name, reason, true).ok_or(UNKNOWN)?
            }
            ServiceAction::FailRollout(reason) => {
                self.end_failed_rollout(stack, name, reason, false).ok_or(UNKNOWN)?
            }
            ServiceAction::CancelRollout(reason) => stack.cancel_rollout(at, name, reason).ok_or(UNKNOWN)?,
            ServiceAction::SetBlocked(is_blocked) => service.rollout.set_blocked(at.now, is_blocked),
            ServiceAction::ExcuseFailures(id) => service.slot_mut(id).ok_or(UNKNOWN)?.own_failures = 0,
            ServiceAction::UpdateSlot(id) => {
                let slot = service.slot_mut(id).ok_or(UNKNOWN)?;
                slot.is_updating = true;
                slot.reset_failures();
            }
            ServiceAction::CompleteSlot(id) => {
                let rollout = &mut service.rollout;
                rollout.progress_at = rollout.progress_at.max(at.now);
                rollout.slot_completed_at = Some(at.now);
                rollout.interruptions = 0;

                let revision = service.revision;
                let slot = service.slot_mut(id).ok_or(UNKNOWN)?;
                slot.revision = revision;
                slot.is_updating = false;
            }
            ServiceAction::AddSlots(slots) => {
                for (id, agent) in slots {
                    if let Some(run) = service.run_mut(id.run) {
                        run.tasks.total = run.tasks.total.max(id.number);
                    }
                    service.slots.insert(id, Arc::new(Slot { agent: Some(agent), ..Slot::default() }));
                }
            }
            ServiceAction::RemoveSlot(id) => {
                if !service.slots.contains_key(&id) {
                    return Err(UNKNOWN);
                }
                service.remove_slots(|other| other == id);
            }
            ServiceAction::SetWait(id, reason) => {
                let slot = service.slot_mut(id).ok_or(UNKNOWN)?;
                // A job that sees room continues its wait. In a new one, it would take only its best agent,
                // and younger jobs would get the others.
                let since = match (slot.wait, reason) {
                    (Some((WaitReason::Resources | WaitReason::Quota, since)), Some(WaitReason::Offer))
                        if id.run > 0 =>
                    {
                        since
                    }
                    _ => at.now,
                };
                slot.wait = reason.map(|reason| (reason, since));
            }
            ServiceAction::Retire(task, reason) => self.retire(stack, &task, reason)?,
            ServiceAction::GiveUp(task) => {
                require(self.give_up_instance(stack, &task).is_some(), "a task is no longer unreachable")?;
            }
            ServiceAction::StartRun(scheduled) => {
                if let Some(time) = scheduled {
                    require_new_time(time)?;
                }
                require(service.active_runs().count() < ACTIVE_RUNS_MAX, "too many runs are active")?;
                let number = stack.start_run(at, name, scheduled, None).ok_or(UNKNOWN)?;
                let delays_deploy = scheduled.is_none() && stack.is_delayed_by(name, self.state.level());
                let run = stack.service_mut(name).and_then(|job| job.run_mut(number)).ok_or(UNKNOWN)?;
                run.delays_deploy = delays_deploy;
            }
            ServiceAction::OmitRun(time, state, reason) => {
                require_new_time(time)?;
                let run = stack.add_run(at, name, Some(time)).ok_or(UNKNOWN)?;
                stack.end_run(at, name, run, state, &reason).ok_or(UNKNOWN)?;
            }
            ServiceAction::EndRun(run, state, reason) => {
                stack.end_run(at, name, run, state, &reason).ok_or(UNKNOWN)?;
            }
            ServiceAction::ResetSchedule => {
                service.last_scheduled = at.wall;
                let text = "the last scheduled time was more than a day ahead of the clock, and was reset";
                stack.record_progress(at, name, text);
            }
            ServiceAction::Remove => {
                stack.record_progress(at, name, "removed");
                stack.services.remove(name).ok_or(UNKNOWN)?;
            }
        }
        Ok(())
    }

    /// Rolls back or stops a rollout. Nobody is there to consent, so it also stops if the rollback would put
    /// data at risk.
    fn end_failed_rollout(
        &self,
        stack: &mut Stack,
        name: &str,
        reason: String,
        rolls_back: bool,
    ) -> Option<()> {
        // An instance without a report may have started too.
        for instance in stack.services.get(name)?.instances.clone().values() {
            if self.state.may_migrate(stack, name, instance) {
                stack.record_migration(name, instance);
            }
        }

        let service = stack.services.get(name)?;
        let rolls_back = rolls_back && !service.may_have_migrated;
        let mut fallbacks = BTreeSet::from_iter(service.fallback());
        if !rolls_back {
            // These slots return to their own revisions, whose rollouts may never have completed.
            let updating = service.slots.values().filter(|slot| slot.is_updating);
            fallbacks.extend(updating.filter_map(|slot| slot.revision));
        }

        let risk = fallbacks.into_iter().find_map(|revision| self.state.rollback_risk(stack, name, revision));
        let Some(risk) = risk else {
            return if rolls_back {
                stack.roll_back(self.at, name, reason)
            } else if service.may_have_migrated {
                let reason = format!("{reason}; {}", advice_after_migration(&stack.name));
                stack.fail_rollout(self.at, name, reason)
            } else {
                stack.fail_rollout(self.at, name, reason)
            };
        };

        // Neither repairs nor later rollouts may return to the earlier revision.
        let service = stack.service_mut(name)?;
        service.completed = None;
        for slot in service.slots_mut().filter(|slot| slot.is_updating) {
            slot.revision = None;
        }
        let reason = format!(
            "{reason}; the rollout is paused, because in a rollback {risk}; deploy a corrected file, or run \
             `mesarch stack rollback {}`",
            stack.name
        );
        stack.fail_rollout(self.at, name, reason)
    }

    /// Takes an instance out of service. An instance that has ended meanwhile is ignored.
    fn retire(&self, stack: &mut Stack, task: &TaskId, reason: StopReason) -> Result<(), CommandRejection> {
        let Some((name, instance)) = stack.instance(task) else { return Ok(()) };
        let instance = &instance.clone();
        let was_ready = instance.is_ready();
        let host = self.state.host_of(&instance.agent).to_owned();

        let is_overdue = reason == StopReason::DrainDeadline;
        let drain = self.state.remembered_agent(&instance.agent).and_then(|agent| agent.administration.drain);
        let is_current = match reason {
            StopReason::Drain => drain.is_some(),
            // A new drain has a later deadline.
            StopReason::DrainDeadline => drain.is_some_and(|drain| drain.deadline <= self.at.now),
            _ => true,
        };
        require(is_current, "the drain of an agent has ended")?;
        require(
            !was_ready || is_overdue || stack.may_retire(name, instance, reason),
            "too few instances would stay ready",
        )?;

        let delay = match stack.current_spec(name) {
            Some(spec) if was_ready && !is_overdue => spec.shutdown_delay,
            _ => Millis::ZERO,
        };
        let kill_at = self.at.now.saturating_add(delay);
        stack.stop_gang(self.at, task);
        let service = stack.service_mut(name).ok_or(UNKNOWN)?;
        Arc::make_mut(service.instances.get_mut(task).ok_or(UNKNOWN)?).retirement = Some((reason, kill_at));
        if was_ready {
            service.rollout.progress_at = kill_at;
        }
        // Holds rely on the time limit, so the next attempt must queue again.
        if reason == StopReason::TimeLimit
            && self.state.level() >= LEVEL_2
            && let Some(slot) = service.slot_mut(instance.slot)
        {
            slot.place = None;
        }

        let text = format!("stopping, because {reason}");
        stack.record_instance(self.at, EventKind::Stopping, task, &host, &text);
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
                let text = format!("stopping, because {}", StopReason::Unknown);
                stack.record_instance(
                    self.at,
                    EventKind::Stopping,
                    &task,
                    self.state.host_of(&known.agent),
                    &text,
                );
            }
        }

        let framework = stack.framework.clone();
        self.request_kill(RequestKill { framework, task, agent: None, policy: None })?;
        Ok(())
    }

    /// Accepts the offers of each agent that gets instances or places.
    fn fill_places(
        &mut self,
        stack: &mut Stack,
        launches: Vec<InstanceLaunch>,
        places: Vec<PlaceChange>,
    ) -> Result<(), CommandRejection> {
        let mut by_agent = BTreeMap::new();
        for (position, launch) in launches.into_iter().enumerate() {
            self.mark_replaced(stack, &launch.service, launch.slot);

            let offered = self.offered_on(stack, &launch.agent, &mut by_agent)?;
            let key = (stack.name.clone(), launch.service.clone(), launch.slot);
            self.open_place(&key, offered);
            let task = ValidatedTask::Valid(self.add_instance(stack, launch)?);
            let launched = self.try_launch(offered, position, Launch { agent: None, group: None, task });
            require(launched.is_ok(), "a task does not fit into its place, the offers or the team's share")?;
            self.close_place(stack, key, offered).ok_or(NO_ROOM)?;
        }

        for PlaceChange { service, slot, place, successor } in places {
            let record =
                stack.service_mut(&service).and_then(|service| service.slot_mut(slot)).ok_or(UNKNOWN)?;
            let keeps_quota = place.is_none() && slot.run == 0 && self.state.level() >= LEVEL_2;
            record.lost_size = if keeps_quota { record.granted() } else { Quantities::default() };
            record.place = if record.is_complete { None } else { place.clone() };

            // `put_stack` releases the vacancy of a slot without a place.
            let Some(place) = place else { continue };
            if let Some(spec) = successor.and_then(|revision| stack.spec(&service, revision)) {
                require(self.plan_volumes(stack, spec, &place.agent), ELSEWHERE)?;
            }
            let offered = self.offered_on(stack, &place.agent, &mut by_agent)?;
            let key = (stack.name.clone(), service, slot);
            self.open_place(&key, offered);
            self.close_place(stack, key, offered).ok_or(NO_ROOM)?;
        }

        for offered in by_agent.into_values() {
            self.refuse(&offered.agent, (offered.framework, offered.role), offered.remaining, REFUSE);
        }
        Ok(())
    }

    /// Uses up the stack's offers of an agent at the first call, and returns what is left of them.
    fn offered_on<'o>(
        &mut self,
        stack: &Stack,
        agent: &AgentId,
        by_agent: &'o mut BTreeMap<AgentId, OfferedResources>,
    ) -> Result<&'o mut OfferedResources, CommandRejection> {
        let is_own =
            |id: &&OfferId| self.state.offer(id).is_some_and(|offer| offer.framework == stack.framework);
        let offers: Vec<_> =
            self.state.agent(agent).ok_or(UNKNOWN)?.offers.iter().filter(is_own).cloned().collect();

        Ok(by_agent.entry(agent.clone()).or_insert_with(|| {
            self.consume_offers(&offers).unwrap_or_else(|| OfferedResources {
                framework: stack.framework.clone(),
                role: stack.role.clone(),
                agent: agent.clone(),
                remaining: Resources::default(),
            })
        }))
    }

    /// Adds the record of an instance, and returns its task.
    fn add_instance(
        &mut self,
        stack: &mut Stack,
        launch: InstanceLaunch,
    ) -> Result<TaskSpec, CommandRejection> {
        let InstanceLaunch {
            service: name,
            slot,
            revision,
            agent,
            resources,
            ports,
            overlay,
            keeps_anonymous_volumes,
        } = launch;

        require(
            self.state.agent(&agent).is_some_and(|agent| agent.accepts_tasks()),
            "an agent is not active",
        )?;
        let spec = stack.spec(&name, revision).ok_or(UNKNOWN)?.clone();
        let host = self.state.agent(&agent).ok_or(UNKNOWN)?;
        let taken = self.state.taken_port(stack, (name.as_str(), slot), &spec.template, host, false);
        require(taken.is_none(), "a fixed port is in use")?;

        let policy = stack.current_spec(&name).ok_or(UNKNOWN)?.clone();
        let service = stack.service_mut(&name).ok_or(UNKNOWN)?;
        let reachable = || service.instances.values().filter(|instance| instance.is_reachable);
        let mut in_slot = reachable().filter(|other| other.slot == slot);
        let has_room = in_slot.next().is_none_or(|other| {
            let stops_first = policy.is_always_stop_first() || other.keeps_anonymous_volumes;
            (!stops_first || on(Fault::IgnorePredecessor)) && in_slot.next().is_none()
        });
        require(has_room, "the slot has too many instances")?;
        let total_max = service.slots.len() + policy.update.parallelism as usize;
        let total = reachable().filter(|other| policy.counts(other, self.at.now)).count();
        require(policy.job.is_some() || total < total_max, "the service has too many instances")?;

        let request =
            service.runs.iter().find(|run| run.number == slot.run).and_then(|run| run.request.clone());
        let needs_slot_volume = keeps_anonymous_volumes && !spec.is_global;
        require(!needs_slot_volume || self.may_use_on(&stack.slot_volume(&name), &agent), ELSEWHERE)?;
        require(self.plan_volumes(stack, &spec, &agent), ELSEWHERE)?;
        require(
            self.replace_writers(stack, &name, revision),
            "an abandoned instance may still write the data",
        )?;

        let mut info = TaskInfo::decode(spec.template.task.clone()).map_err(|_| UNKNOWN)?;
        if let Some(request) = request {
            request.apply(&mut info, spec.template.entrypoint_words).map_err(|_| UNKNOWN)?;
        }
        let mut instructions = Instructions::of_task(&overlay);
        instructions.merge(spec.template.instructions.clone()).map_err(|_| UNKNOWN)?;
        info.merge(overlay).map_err(|_| UNKNOWN)?;
        let id = TaskId::from(info.task_id.value.as_str());
        require(
            stack.parse_task_id(&id) == Some((&name, slot.shown_number(), spec.template.fingerprint)),
            "a task has a wrong id",
        )?;

        let text = format!("starting revision {revision}");
        stack.record_instance(self.at, EventKind::Started, &id, self.state.host_of(&agent), &text);
        let instance = Instance {
            slot,
            revision,
            fingerprint: spec.template.fingerprint,
            agent,
            ports,
            is_reachable: true,
            is_healthy: if info.health_check.is_none() { Some(true) } else { None },
            ready_since: None,
            retirement: None,
            launched_at: self.at.now,
            keeps_anonymous_volumes,
            has_run: false,
            unhealthy_since: None,
            started_at: None,
            has_stalled: false,
            has_been_ready: false,
            starting_digest: None,
        };

        let service = stack.service_mut(&name).ok_or(UNKNOWN)?;
        if let Some(run) = service.run_mut(slot.run) {
            run.tasks.has_launched = true;
            run.tasks.stopped_by = None;
        }
        let slot = service.slot_mut(slot).ok_or(UNKNOWN)?;
        // The place does not shrink here, so that a rollback finds its room.
        let held =
            slot.place.take().filter(|place| place.agent == instance.agent).map(|place| place.resources);
        let surplus = held.unwrap_or_default().saturating_sub(&resources);
        slot.place =
            Some(Place { agent: instance.agent.clone(), resources: resources.saturating_add(&surplus) });
        slot.lost_size = Quantities::default();
        slot.wait = None;
        service.instances.insert(id.clone(), Arc::new(instance));
        Ok(TaskSpec { id, info: instructions.attach(info.encode_to_vec().into()), resources, executor: None })
    }

    fn declare_demands(
        &mut self,
        stack: &Stack,
        demand: Option<Box<SlotDemand>>,
        of_services: Vec<SlotDemand>,
    ) {
        if let Some(demand) = &demand {
            self.mark_replaced(stack, &demand.service, demand.slot);
        }
        if let Some(framework) = self.framework_mut(&stack.framework) {
            framework.demand = demand;
            framework.service_demands = of_services;
        }
    }

    fn request_offers(&mut self, stack: &mut Stack, request: OfferRequest) -> Result<(), CommandRejection> {
        let all_roles = FrameworkRoles { framework: stack.framework.clone(), roles: [].into() };
        let OfferRequest::Revive(key, rules, demand, of_services) = request else {
            self.declare_demands(stack, None, Vec::new());
            stack.demand = None;
            self.drop_refusals(&stack.framework);
            self.suppress(all_roles)?;
            return Ok(());
        };

        stack.demand = Some(key);
        self.declare_demands(stack, demand, of_services.unwrap_or_default());
        let version = self.epoch();
        if let Some(framework) =
            self.framework_mut(&stack.framework).filter(|known| *known.spec.rules != rules)
        {
            Arc::make_mut(&mut framework.spec).rules = Arc::new(rules);
            framework.version = version;
            self.change(Change::Framework(stack.framework.clone()));
        }
        self.revive(all_roles)?;
        Ok(())
    }
}

impl Stack {
    /// Returns true if enough instances stay ready without this one, or if the rule does not apply to it.
    /// With start-first, one of them must be in its slot: for a global service, a surplus on another agent is
    /// no substitute.
    fn may_retire(&self, name: &str, instance: &Instance, reason: StopReason) -> bool {
        let Some((service, spec)) = self.services.get(name).zip(self.current_spec(name)) else { return true };
        if spec.job.is_some() {
            return true;
        }

        let is_unwanted = self.is_removing_service(name)
            || service.slots.get(&instance.slot).is_none_or(|slot| slot.is_complete);

        let own = self.spec(name, instance.revision).unwrap_or(spec);
        let has_data = instance.keeps_anonymous_volumes || !own.template.volumes.is_empty();
        let cannot_move = reason == StopReason::Drain && (spec.is_global || has_data);
        let may_stop_first = has_data || spec.is_always_stop_first() || spec.limit_per_agent().is_some();
        let may_lack = if may_stop_first { spec.update.parallelism as usize } else { 0 };
        let ready_in_slot =
            service.instances.values().filter(|other| other.slot == instance.slot && other.is_ready());
        let has_substitute = ready_in_slot.count() > 1;
        let is_duplicate = reason == StopReason::Surplus && has_substitute;
        let keeps_slot = may_stop_first || has_substitute;
        // Only the leader knows the conditions of agents, and thus the global slots that count.
        let keeps_enough_ready = || spec.is_global || service.ready() + may_lack > service.desired();
        is_unwanted || is_duplicate || cannot_move || (keeps_slot && keeps_enough_ready())
    }

    pub(super) fn begin_rollout(&mut self, at: CommandStamp, name: &str) -> Option<()> {
        let service = self.services.get(name)?;
        let revision = service.next?;
        let old = service.revision.and_then(|old| self.spec(name, old)).cloned();
        let new = self.spec(name, revision)?.clone();
        let has_template = |run: &&Run| {
            self.spec(name, run.revision)
                .is_some_and(|spec| spec.template.fingerprint == new.template.fingerprint)
        };
        let continued_run = service.active_runs().find(has_template).map(|run| run.number);

        let service = self.service_mut(name)?;
        service.revision = service.next.take();
        service.mark_broken_slots(at);
        service.enter(at, Phase::Updating, None);
        service.rollout.first_run = continued_run.unwrap_or(service.rollout.first_run);
        if old.as_ref().is_none_or(|old| old.schedule() != new.schedule()) {
            service.last_scheduled = service.last_scheduled.max(at.wall);
        }

        let restarts_completed = new.job.is_none()
            && old.is_some_and(|old| {
                old.template.fingerprint != new.template.fingerprint || !new.restart.only_on_failure
            });
        if restarts_completed {
            // Nothing runs that a rollback could bring back. It would only repeat an old script.
            if !service.slots.is_empty() && service.desired() == 0 {
                service.completed = None;
            }
            for slot in service.slots_mut().filter(|slot| slot.is_complete) {
                slot.is_complete = false;
                slot.revision = None;
            }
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
        service.may_have_migrated = false;
        if service.next.is_none() {
            service.earlier_replicas = None;
        }
        // These slots have an equal template, and no longer need their older revision.
        for slot in service.slots_mut().filter(|slot| slot.revision.is_some()) {
            slot.revision = Some(revision);
        }

        if service.instances.values().any(|instance| instance.has_run && instance.revision == revision) {
            self.continue_uses(name, revision);
        }
        if self.services.values().all(|service| service.rollout.failure.is_none()) {
            self.clear_failure();
        }
        self.record_progress(at, name, &text);
        Some(())
    }

    /// Marks a revision as failed, and undoes its change of a service's replicas. Only a request gives data a
    /// second writer again.
    fn give_up(&mut self, name: &str, revision: u32) {
        self.mark_failed(name, revision);
        let writes_data = self.current_spec(name).is_some_and(|spec| spec.template.writes_data);
        if let Some(service) = self.service_mut(name).filter(|service| service.next.is_none()) {
            let earlier = service.earlier_replicas.take().unwrap_or(service.replicas);
            let is_unshared = writes_data && service.replicas <= 1;
            service.replicas = if is_unshared { earlier.min(service.replicas) } else { earlier };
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
