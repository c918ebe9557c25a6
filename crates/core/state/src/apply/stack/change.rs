//! Changes of stacks by users.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesarch_types::{CommandStamp, FrameworkId, Millis, Role, text::service_of_one_off};

use super::instances::can_serve;
use crate::{
    LEVEL_2,
    apply_context::ApplyContext,
    change::Change,
    command::{ChangeStack, FrameworkSpec, StackChange},
    machine::State,
    model::{
        Connection,
        stack::{
            ACTIVE_RUNS_MAX, Location, Overlap, Pause, Phase, Receipt, Revision, RunRequest, RunState,
            RunTasks, Service, ServiceSpec, Stack,
        },
    },
    outcome::{Outcome, StackError},
};

/// Number of idempotency keys that a stack keeps.
const RECEIPTS_KEPT: usize = 32;

impl ApplyContext<'_> {
    pub(crate) fn pause_for_lost_history(&mut self) {
        let at = self.at;
        let active = self.state.stacks().filter(|stack| !stack.is_ended_run());
        let names: Vec<_> = active.map(|stack| stack.name.clone()).collect();
        for name in names {
            if let Some(stack) = self.state.stacks.get_mut(&name).map(Arc::make_mut) {
                stack.pause(at, Pause::LostHistory);
            }
            self.change(Change::Stack(name));
        }
    }

    pub(crate) fn change_stack(&mut self, c: ChangeStack) -> Outcome {
        let known = self.state.stack(&c.stack).and_then(|stack| stack.receipt(&c.idempotency_key));
        if let Some(receipt) = known {
            // The proposer has not seen this receipt. Its next attempt compares the requests.
            if receipt.request_hash != c.request_hash {
                return Outcome::Denied(StackError::Outdated.into());
            }
            return Outcome::StackChanged(receipt);
        }

        match self.atomically(|context| context.try_change_stack(c)) {
            Ok(receipt) => Outcome::StackChanged(receipt),
            Err(error) => Outcome::Denied(error.into()),
        }
    }

    fn try_change_stack(&mut self, c: ChangeStack) -> Result<Receipt, StackError> {
        let mut stack = match (self.state.stack(&c.stack), &c.change) {
            (None, StackChange::Create { framework, revision, is_detached_run }) => {
                let mut stack =
                    self.new_stack(&c.framework, framework, &revision.author, *is_detached_run)?;
                self.state.inherit_data(&mut stack);
                self.remove_old_run_stacks(&stack.creator, &stack.role);
                stack
            }
            (Some(stack), _) if (&stack.framework, stack.revision()) == (&c.framework, c.base) => {
                Stack::clone(stack)
            }
            _ => return Err(StackError::Outdated),
        };
        if stack.is_removing && c.change != StackChange::Remove {
            return Err(StackError::Removing);
        }
        if let Some(revision) = c.change.revision() {
            self.check_published_ports(&stack, revision)?;
        }

        let at = self.at;
        let is_new = stack.revisions.is_empty();
        let first_event = stack.next_event();
        let mut run = 0;
        let may_need_consent = c.change.may_need_consent();
        let only_scales = matches!(c.change, StackChange::Scale(..));
        let is_deploy = matches!(c.change, StackChange::Create { .. } | StackChange::Deploy(_));
        let may_grow = match &c.change {
            StackChange::Scale(..) | StackChange::Resume | StackChange::RunOnce(_) => true,
            StackChange::RunJob(request) => request.changes_task() || request.memory.is_some(),
            change => change.revision().is_some(),
        };
        match c.change {
            StackChange::Create { revision, .. } | StackChange::Deploy(revision) => {
                stack.deploy(at, revision)?
            }
            StackChange::Restart(service, revision) => stack.restart(at, &service, revision)?,
            StackChange::Pause(pause) => stack.pause(at, pause),
            StackChange::Resume => {
                stack.resume(at);
                self.free_named_data(&mut stack, &c.allow);
            }
            StackChange::Remove => self.begin_removal(&mut stack),
            StackChange::Scale(service, replicas) => stack.scale(at, &service, replicas)?,
            StackChange::Stop(service) => stack.stop(at, &service)?,
            StackChange::Start(service) => {
                stack.check_is_service(&service)?;
                stack.start(at, &service);
            }
            StackChange::RunJob(request) => {
                self.state.check_run_has_newest_data(&stack, &request.service)?;
                run = stack.run_job(at, request)?;
            }
            StackChange::RunOnce(request) => {
                self.state.check_run_has_newest_data(&stack, &request.service)?;
                run = stack.run_once(at, request)?;
            }
            StackChange::StopRuns(job, number) => stack.stop_runs(at, &job, number, "requested by a user")?,
            StackChange::AssignVolume(volume, location) => {
                self.assign_volume(&mut stack, volume, location)?
            }
        }

        if is_new && stack.is_detached_run && self.state.level() >= LEVEL_2 {
            self.start_detached_run(&mut stack)?;
        }
        if let Some(before) = self.state.stack(&stack.name) {
            stack.check_no_start_beside_one_off(before)?;
        }
        if may_grow {
            self.check_replicas(&stack, is_deploy)?;
            self.fit_into_limits(&mut stack)?;
        }
        if may_need_consent {
            self.check_consent(&mut stack, &c.allow, only_scales)?;
        }

        let receipt = Receipt { revision: stack.revision(), run, first_event, request_hash: c.request_hash };
        if !c.idempotency_key.is_empty() {
            stack.receipts.push(Arc::new((c.idempotency_key, receipt)));
            stack.receipts.drain(..stack.receipts.len().saturating_sub(RECEIPTS_KEPT));
        }

        self.put_stack(stack);
        self.prune_volumes();
        if is_new {
            // After a restore, the framework may have tasks with updates that nobody has acknowledged.
            for task in self.task_ids_of(&c.framework) {
                self.follow_task(&(c.framework.clone(), task));
            }
        }
        Ok(receipt)
    }

    /// Checks that a port on every agent belongs to one stack, and is the fixed port of no instance.
    fn check_published_ports(&self, stack: &Stack, revision: &Revision) -> Result<(), StackError> {
        let mut published = BTreeMap::new();
        let mut fixed = BTreeMap::new();
        for (name, spec) in &revision.services {
            published.extend(spec.published.keys().map(|port| (*port, name)));
            fixed.extend(spec.fixed_tcp_ports().map(|port| (port, name)));
        }
        if published.is_empty() && fixed.is_empty() {
            return Ok(());
        }

        let find =
            |wanted: &BTreeMap<u16, &String>, port: u16| Some((String::clone(wanted.get(&port)?), port));
        for other in self.state.stacks() {
            for spec in other.claiming_specs() {
                let mut taken = spec.published.keys().copied().chain(spec.fixed_tcp_ports());
                if other.name != stack.name
                    && let Some((service, port)) = taken.find_map(|port| find(&published, port))
                {
                    return Err(StackError::PortTaken { service, port });
                }
                // The forwarders keep the port until the last old instance has ended, so a successor could
                // not start.
                if let Some((service, port)) = spec.published.keys().find_map(|port| find(&fixed, *port)) {
                    return Err(StackError::PortOnEveryAgent { service, port });
                }
            }
        }
        Ok(())
    }

    /// Adds the framework of a new stack, unless agents have reported it after a restore.
    fn new_stack(
        &mut self,
        id: &FrameworkId,
        spec: &FrameworkSpec,
        creator: &str,
        is_detached_run: bool,
    ) -> Result<Stack, StackError> {
        let version = self.epoch();
        if self.state.removed.contains_key(id) {
            return Err(StackError::Outdated);
        }
        match self.framework_mut(id) {
            None => self.add_framework(id.clone(), spec.clone(), spec.roles.clone(), Connection::BuiltIn),
            Some(known) if known.is_active() || known.spec.principal != spec.principal => {
                return Err(StackError::Outdated);
            }
            Some(known) => {
                known.spec = Arc::new(spec.clone());
                known.suppressed = spec.roles.clone();
                known.connection = Connection::BuiltIn;
                known.version = version;
                known.outbox.clear();
                known.outbox_minor.clear();
            }
        }

        self.change(Change::Framework(id.clone()));
        Ok(Stack {
            name: spec.name.clone(),
            framework: id.clone(),
            role: spec.roles.first().cloned().unwrap_or_else(Role::any),
            creator: creator.to_owned(),
            is_detached_run,
            version,
            revisions: BTreeMap::new(),
            services: BTreeMap::new(),
            pause: None,
            resumed_at: Millis::ZERO,
            is_removing: false,
            demand: None,
            events: Vec::new(),
            receipts: Vec::new(),
            bytes: 0,
            released: BTreeSet::new(),
            digests: BTreeMap::new(),
            unlocated: BTreeMap::new(),
            unanswered: BTreeMap::new(),
            since_backup: None,
            inherited: BTreeSet::new(),
            awaited: BTreeSet::new(),
            successors: BTreeSet::new(),
        })
    }
}

impl Stack {
    fn deploy(&mut self, at: CommandStamp, revision: Revision) -> Result<(), StackError> {
        self.end_pause(at);
        // The user may have copied data to an agent.
        self.unlocated.clear();
        self.unanswered.clear();

        let services = revision.services.clone();
        let is_rollback = revision.is_rollback;
        self.add_revision(at, revision);
        self.clear_failure();

        for (name, spec) in services {
            let service = self
                .services
                .entry(name.clone())
                .or_insert_with(|| Arc::new(Service { replicas: 1, ..Service::default() }))
                .clone();
            let in_force = service.revision.and_then(|revision| self.spec(&name, revision));
            if let Some(old) = in_force.filter(|old| old.mode() != spec.mode()) {
                return Err(StackError::ModeChanged { service: name, from: old.mode(), to: spec.mode() });
            }

            let has_replicas = spec.replicas.is_none_or(|replicas| replicas == service.replicas);
            let has_changed = in_force != Some(&spec) || !has_replicas;
            if has_changed || service.rollout.failure.is_some() || service.is_stopped {
                self.roll_out_newest(at, &name);
                self.start(at, &name);
            } else if let Some(service) = self.service_mut(&name) {
                service.next = None;
            }

            // An old migration could refuse or damage the newer schema.
            if is_rollback
                && service.succeeded.contains(&spec.template.fingerprint)
                && let Some(job) = self.service_mut(&name)
            {
                job.record_success(spec.template.fingerprint);
            }
        }
        Ok(())
    }

    /// Asks for the rollout of a service's newest definition. Its number of replicas applies at once.
    fn roll_out_newest(&mut self, at: CommandStamp, name: &str) -> Option<()> {
        let revision = self.revision();
        let spec = self.spec(name, revision)?.clone();

        let service = self.service_mut(name)?;
        service.request_rollout(at, revision);
        service.earlier_replicas = service.earlier_replicas.or(service.completed.map(|_| service.replicas));
        service.replicas = spec.replicas.unwrap_or(service.replicas).min(spec.replicas_max());
        self.resize(name);
        Some(())
    }

    /// Returns the number of the revision, which is that of the newest one if they are equal.
    pub(super) fn add_revision(&mut self, at: CommandStamp, revision: Revision) -> u32 {
        if self.revisions.values().next_back().is_none_or(|newest| newest.services != revision.services) {
            let number = self.revision().saturating_add(1);
            self.record_progress(at, "", &format!("revision {number} ({})", revision.description));
            self.revisions.insert(number, Arc::new(revision));
        }
        self.revision()
    }

    fn restart(&mut self, at: CommandStamp, name: &str, revision: Revision) -> Result<(), StackError> {
        self.running_spec("service", name)?;

        // The revision copies the other services from the newest one.
        let mut others = self.services.iter().filter(|(other, _)| *other != name);
        let has_failed = self.revisions.values().next_back().is_some_and(|newest| newest.has_failed)
            && others.any(|(_, service)| service.rollout.failure.is_some());

        let number = self.add_revision(at, Revision { has_failed, ..revision });
        if let Some(service) = self.service_mut(name) {
            service.request_rollout(at, number);
        }
        self.start(at, name);
        Ok(())
    }

    /// Looks up the definition of a service for a change that a paused stack could not carry out.
    pub(super) fn running_spec(
        &self,
        kind: &'static str,
        name: &str,
    ) -> Result<&Arc<ServiceSpec>, StackError> {
        let is_deployed = !self.is_removing_service(name) && service_of_one_off(name).is_none();
        let spec = if is_deployed { self.current_spec(name) } else { None };
        let spec = spec.ok_or_else(|| StackError::Unknown(kind, name.to_owned()))?;

        if let Some(pause) = self.pause {
            return Err(StackError::Paused(pause));
        }
        Ok(spec)
    }

    fn pause(&mut self, at: CommandStamp, pause: Pause) {
        if self.pause.is_none() || pause == Pause::Restore {
            self.pause = Some(pause);
            self.record_progress(at, "", &pause.to_string());
        }
    }

    fn end_pause(&mut self, at: CommandStamp) {
        let Some(pause) = self.pause.take() else { return };
        self.resumed_at = at.now;
        self.record_progress(at, "", "resumed");
        if pause == Pause::Restore {
            // The scheduled times since the backup may have had their runs.
            for service in self.services.values_mut() {
                Arc::make_mut(service).last_scheduled = at.wall;
            }
        }
    }

    fn resume(&mut self, at: CommandStamp) {
        self.end_pause(at);
        for (name, service) in self.services.clone() {
            let is_job = self.current_spec(&name).is_some_and(|spec| spec.job.is_some());
            // Only `job run` and a deploy repeat a job that has run.
            let has_run =
                is_job && service.rollout.failure.as_ref().map(|(failed, _)| *failed) == service.revision;
            if service.rollout.phase == Phase::Failed && !has_run {
                self.roll_out_newest(at, &name);
            }
        }
    }

    fn scale(&mut self, at: CommandStamp, name: &str, replicas: u32) -> Result<(), StackError> {
        let spec = self.running_spec("service", name)?;
        if spec.is_global {
            return Err(StackError::Global(name.to_owned()));
        }
        if replicas > spec.replicas_max() {
            return Err(StackError::Limit {
                what: "replicas",
                value: replicas as usize,
                max: spec.replicas_max() as usize,
            });
        }

        if let Some(service) = self.service_mut(name) {
            service.replicas = replicas;
            service.earlier_replicas = None;
        }
        self.start(at, name);
        self.resize(name);
        self.record_progress(at, name, &format!("scaled to {replicas}"));
        Ok(())
    }

    fn check_is_service(&self, name: &str) -> Result<(), StackError> {
        if self.running_spec("service", name)?.job.is_some() {
            return Err(StackError::NoService(name.to_owned()));
        }
        Ok(())
    }

    fn stop(&mut self, at: CommandStamp, name: &str) -> Result<(), StackError> {
        self.check_is_service(name)?;
        if let Some(service) = self.service_mut(name).filter(|service| !service.is_stopped) {
            service.is_stopped = true;
            service.remove_slots(|_| true);
            self.record_progress(at, name, "stopped");
        }
        Ok(())
    }

    /// Starts a service if it is stopped. The scheduler adds the slots of a global one.
    fn start(&mut self, at: CommandStamp, name: &str) {
        if let Some(service) = self.service_mut(name).filter(|service| service.is_stopped) {
            service.is_stopped = false;
            self.resize(name);
            self.record_progress(at, name, "started");
        }
    }

    /// Returns the overlap rule and the active runs of a job.
    fn runs_of(&self, job: &str) -> Result<(Overlap, Vec<u32>), StackError> {
        let spec = self
            .current_spec(job)
            .and_then(|spec| spec.job.as_ref())
            .ok_or_else(|| StackError::Unknown("job", job.to_owned()))?;
        let runs = self.services.get(job).into_iter().flat_map(|service| service.active_runs());
        Ok((spec.overlap, runs.map(|run| run.number).collect()))
    }

    fn run_job(&mut self, at: CommandStamp, request: RunRequest) -> Result<u32, StackError> {
        let job = request.service.as_str();
        let is_global = self.running_spec("job", job)?.is_global;
        let (overlap, active) = self.runs_of(job)?;
        if !is_global && self.services.get(job).is_some_and(|service| service.replicas == 0) {
            return Err(StackError::NoReplicas(job.to_owned()));
        }

        let inherited = if request.only_failed { Some(self.tasks_of_rerun(job)?) } else { None };
        match overlap {
            Overlap::Skip if !active.is_empty() => return Err(StackError::RunActive(active[0])),
            Overlap::Replace => self.stop_runs(at, job, None, "replaced by a newer run")?,
            _ if active.len() >= ACTIVE_RUNS_MAX => {
                return Err(StackError::Limit {
                    what: "active runs",
                    value: active.len() + 1,
                    max: ACTIVE_RUNS_MAX,
                });
            }
            _ => {}
        }

        let job = job.to_owned();
        if let Some(memory) = request.memory {
            self.set_memory(at, &job, memory).ok_or_else(|| StackError::NotRolledOut(job.clone()))?;
        }
        self.start_requested_run(at, &job, request, inherited).ok_or(StackError::NotRolledOut(job))
    }

    pub(super) fn start_requested_run(
        &mut self,
        at: CommandStamp,
        job: &str,
        request: RunRequest,
        inherited: Option<RunTasks>,
    ) -> Option<u32> {
        let request = if request.changes_task() {
            Some(request)
        } else if request.only_failed {
            self.services.get(job)?.last_run_with_tasks().and_then(|last| last.request.clone())
        } else {
            None
        };

        let number = self.start_run(at, job, None, inherited)?;
        self.service_mut(job)?.runs.last_mut()?.request = request;
        Some(number)
    }

    fn stop_runs(
        &mut self,
        at: CommandStamp,
        job: &str,
        only: Option<u32>,
        reason: &str,
    ) -> Result<(), StackError> {
        let (_, active) = self.runs_of(job)?;
        if let Some(number) = only.filter(|number| !active.contains(number)) {
            return Err(StackError::Unknown("active run", number.to_string()));
        }

        for number in only.map_or(active, |number| vec![number]) {
            self.end_run(at, job, number, RunState::Stopped, reason);
        }
        Ok(())
    }
}

impl State {
    /// Pauses all stacks, and marks the locations of their volumes as unconfirmed. Only for a state from
    /// which a cluster is restored.
    pub(crate) fn pause_stacks(&mut self) {
        let volumes: Vec<_> = self.volumes.keys().cloned().collect();
        for id in volumes {
            if let Some(volume) = self.volumes.get_mut(&id)
                && let Some(agent) = volume.location.agent()
            {
                volume.location = Location::Restored(agent.clone());
                // The data may have moved back since the backup.
                volume.old_copies.clear();
                volume.conflicts.clear();
            }
        }

        let at = CommandStamp { wall: self.meta.wall, ..CommandStamp::default() };
        let has_unheard_agent = self.unheard_agent().is_some();
        self.expect_reports_of_absent_stacks(has_unheard_agent);

        let now = self.meta.now;
        let level = self.level();
        let names: Vec<_> = self.stacks.keys().cloned().collect();
        for name in names {
            let Some(stack) =
                self.stacks.get_mut(&name).filter(|stack| !stack.is_ended_run()).map(Arc::make_mut)
            else {
                continue;
            };

            let awaits_reports = has_unheard_agent || stack.pause == Some(Pause::Restore);
            stack.expect_reports(awaits_reports);
            stack.released.clear();
            stack.pause(at, Pause::Restore);
            stack.unlocated.clear();
            stack.unanswered.clear();
            for service in stack.services.values_mut().map(Arc::make_mut) {
                if let Some(Location::Local(agent)) = &service.unbound_copy {
                    service.unbound_copy = Some(Location::Restored(agent.clone()));
                }
                // The tasks of a run may have had their attempts since the backup.
                for run in &mut service.runs {
                    run.tasks.skip_rest();
                }
                for slot in service.slots_mut() {
                    slot.attempts = u32::MAX;
                }
                // The changes of health since the backup are lost. Executors repeat only that a task is
                // unhealthy.
                for (id, instance) in &mut service.instances {
                    let instance = Arc::make_mut(instance);
                    instance.is_healthy = Some(true);
                    instance.unhealthy_since = None;

                    // No further update may come that would make it ready.
                    let task = self.tasks.get(&(stack.framework.clone(), id.clone()));
                    if instance.is_reachable && task.is_some_and(|task| can_serve(task)) {
                        instance.ready_since.get_or_insert(now);
                        instance.has_been_ready = true;
                    }
                }
            }
            stack.track_outages(CommandStamp { now, ..at }, level);
        }
    }
}
