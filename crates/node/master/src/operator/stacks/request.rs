//! Turns the request for a change into its command: chooses the owner, checks permissions, and copies and
//! seals secrets.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesarch_cluster_view::sees_volumes;
use mesarch_mesos_api::{secrets::secrets_mut, team};
use mesarch_proto::{
    mesos::v1::{Secret, TaskInfo, secret},
    stack::{ChangeRequest, Definition, Service, change_request::Change},
};
use mesarch_services_core::{
    Simulation, UserNamespaces, carry_over, compile, framework_spec, is_memory_limited, is_stack_name,
    make_preemptible, overfull_networks, replica_warnings, reserve_memory_limit, run_warnings,
};
use mesarch_state::{
    Command, Outcome, Published, State, Viewer,
    command::{ChangeStack, StackChange},
    model::stack::{Consent, Location, Pause, Receipt, Revision, ServiceSpec, Stack},
    outcome::{OperatorError, StackError},
};
use mesarch_types::{
    FrameworkId, Millis, Resource, Role, WallMillis,
    acl::Permissions,
    data::VolumeId,
    resource::Value,
    text::{first_few, shell_word},
    valid_text_id,
};

use super::{inputs, level_1, run::run_request, tags::ResolvedTags};
use crate::{
    leader::volume_requests::VOLUME_ID_BYTES_MAX,
    operator::{ApiError, validation::invalid},
    scheduler::task_validation::{Context, TaskSecurity, level_1::first_old_host, validate_template},
    security::{
        KeyRing,
        authorization::{Forbidden, check_task, error_lines},
        secrets,
        stacks::{check_link, check_may_manage, check_stack_change, check_volume},
    },
};

/// Maximum length of an idempotency key, in bytes.
const KEY_BYTES_MAX: usize = 64;
/// Maximum number of runs for which a new one waits.
const AWAITED_RUNS_MAX: usize = 100;
/// Maximum size of the stored secrets that one definition copies, in bytes. Few bytes of a request can name
/// many of them.
const COPIED_BYTES_MAX: usize = 1 << 20;

/// The result of the checks.
pub(super) enum Prepared {
    /// The command, the consents that the request lacks for it, and the warnings for its plan and its reply.
    Command { command: Box<ChangeStack>, missing: Vec<Consent>, warnings: Vec<String> },
    /// An earlier request with the same key has made the change.
    Repeated(Receipt),
    /// The request has no change.
    Nothing,
}

/// The caller and the state for which a request is checked.
pub(super) struct Translator {
    pub(super) published: Arc<Published>,
    pub(super) permissions: Arc<Permissions>,
    pub(super) author: String,
    pub(super) ring: KeyRing,
    pub(super) wall: WallMillis,
    pub(super) now: Millis,
    /// The ports of all masters, which may share their machines with agents.
    pub(super) master_ports: BTreeSet<u16>,
    pub(super) tags: ResolvedTags,
}

/// The values that never change in a stack.
struct Owner {
    framework: FrameworkId,
    role: Role,
    user: Arc<str>,
}

/// The stored secrets that a definition has copied so far.
#[derive(Default)]
struct Copied {
    names: BTreeSet<String>,
    bytes: usize,
}

impl Translator {
    fn state(&self) -> &State {
        &self.published.state
    }

    pub(super) fn translate(&self, request: ChangeRequest) -> Result<Prepared, ApiError> {
        let ChangeRequest { stack: name, idempotency_key, change, allow } = request;
        if !is_stack_name(&name) {
            return Err(
                invalid("name: must have at most 63 lower-case letters, digits and inner hyphens").into()
            );
        }
        if idempotency_key.len() > KEY_BYTES_MAX {
            return Err(invalid(format!("idempotency_key: must have at most {KEY_BYTES_MAX} bytes")).into());
        }

        let stack = self.state().stack(&name).map(|stack| &**stack);
        let definition = if let Some(Change::Deploy(definition)) = &change { Some(definition) } else { None };
        let owner = self.owner(&name, stack, definition)?;
        let mut warnings = level_1::warnings(self.state(), definition);

        // The hash covers our own encoding, because a client may order the fields differently each time.
        let mut encoded = Vec::<u8>::new();
        if let Some(change) = &change {
            change.encode(&mut encoded);
        }
        let request_hash = self.ring.current().keyed_hash(&encoded);

        if let Some(receipt) = stack.and_then(|stack| stack.receipt(&idempotency_key)) {
            if !self.ring.is_hash_of(receipt.request_hash, &encoded) {
                let reason = "idempotency_key: another change has used this key; choose a new one";
                return Err(ApiError::Conflict(reason.to_owned()));
            }
            return Ok(Prepared::Repeated(receipt));
        }

        let change = match (stack, change) {
            (Some(stack), Some(change)) => self.change(stack, &owner, change)?,
            (None, Some(Change::Deploy(definition))) => StackChange::Create {
                framework: framework_spec(&name, &owner.role, &owner.user),
                revision: self.compile(&name, None, &owner, &definition)?,
                is_detached_run: definition.is_run,
            },
            _ => return Ok(Prepared::Nothing),
        };
        check_stack_change(
            &self.permissions,
            self.state(),
            &name,
            stack,
            (&owner.role, &owner.user),
            &change,
        )?;

        // After the permissions, so that no error reveals what others have. A restart changes nothing.
        if let Some(revision) = change.revision()
            && !matches!(change, StackChange::Restart(..))
        {
            let namespaces = UserNamespaces { state: self.state(), stack: &name, role: &owner.role };
            let mut errors = namespaces.refusals(&revision.services);
            errors.extend(overfull_networks(self.state(), &name, &owner.role, revision));
            if !errors.is_empty() {
                return Err(invalid(error_lines(&errors)).into());
            }
        }

        if matches!(
            change,
            StackChange::Create { is_detached_run: false, .. } | StackChange::Deploy(_) | StackChange::Resume
        ) {
            self.check_no_duplicate(&name, &owner)?;
        }
        if let Some(revision) = change.revision() {
            self.check_published_ports(stack, revision)?;
        }

        let base = stack.map_or(0, Stack::revision);
        let framework = owner.framework.clone();
        let mut command = ChangeStack {
            stack: name,
            framework,
            base,
            idempotency_key,
            request_hash,
            change,
            allow: BTreeSet::new(),
        };

        // Only the consents that the change needs reach the log.
        let allow: BTreeSet<_> = allow.into_iter().collect();
        let (given, missing): (Vec<_>, Vec<_>) =
            self.consents(&command, &owner).into_iter().partition(|consent| allow.contains(&consent.name));
        command.allow.extend(given.into_iter().map(|consent| consent.name));

        // Only a resume frees blocked data. A script may pass the same `--allow` to every deploy.
        if command.change == StackChange::Resume
            && let Some(stack) = stack
        {
            let blocked = self.state().writers_blocking_stack(stack);
            let names = blocked.iter().map(|(id, _)| Consent::name_of_data(id));
            command.allow.extend(names.filter(|name| allow.contains(name)));
        }

        warnings.extend(self.warnings(&command, &owner, &missing));
        Ok(Prepared::Command { command: Box::new(command), missing, warnings })
    }

    /// Returns the warnings about a command, as if it had the `missing` consents.
    fn warnings(&self, command: &ChangeStack, owner: &Owner, missing: &[Consent]) -> Vec<String> {
        if let StackChange::Create { revision, is_detached_run: true, .. } = &command.change {
            return revision
                .services
                .values()
                .flat_map(|spec| run_warnings(self.state(), &owner.role, spec))
                .collect();
        }
        if !command.change.may_need_consent() {
            return Vec::new();
        }

        let mut allowed = command.clone();
        allowed.allow.extend(missing.iter().map(|consent| consent.name.clone()));
        let mut trial = self.simulation();
        trial.apply(Command::ChangeStack(allowed));
        replica_warnings(self.state(), &trial.state, &command.stack)
    }

    /// Returns the consents that a command needs. A trial on a copy of the state finds those for data.
    fn consents(&self, command: &ChangeStack, owner: &Owner) -> Vec<Consent> {
        if !command.change.may_need_consent() {
            return Vec::new();
        }

        let mut consents = match self.simulation().apply(Command::ChangeStack(command.clone())) {
            Outcome::Denied(OperatorError::Stack(StackError::NeedsConsent(consents))) => consents,
            _ => Vec::new(),
        };
        if let Some(revision) = command.change.revision() {
            consents.extend(inputs::consents(
                self.state(),
                &command.stack,
                (&owner.role, &*owner.user),
                revision,
            ));
        }
        consents
    }

    fn simulation(&self) -> Simulation {
        Simulation {
            state: self.state().clone(),
            index: self.published.index,
            conditions: Default::default(),
            now: self.now,
            wall: self.wall,
            survey: Default::default(),
        }
    }

    /// Returns the owner of an existing or new stack, if the caller may manage it.
    fn owner(
        &self,
        name: &str,
        stack: Option<&Stack>,
        definition: Option<&Definition>,
    ) -> Result<Owner, ApiError> {
        let not_found =
            || ApiError::NotFound(format!("there is no stack {name}; `mesarch stack list` shows the stacks"));
        let Some((stack, framework)) =
            stack.and_then(|stack| Some((stack, self.state().framework(&stack.framework)?)))
        else {
            return self.new_owner(name, definition.ok_or_else(not_found)?);
        };

        let allowed = check_may_manage(
            &self.permissions,
            &self.author,
            &stack.role,
            stack.is_detached_run.then_some(&stack.creator),
        );
        if allowed.is_err() && !Viewer(&self.permissions).sees_framework(framework) {
            return Err(if definition.is_some() { Forbidden::StackOfOthers.into() } else { not_found() });
        }
        allowed?;

        // The team could have taken the name on purpose: it can enter the instances, and read their secrets.
        if definition.is_some_and(|new| new.role.is_empty()) && !self.has_default_owner(stack)? {
            let role = &stack.role;
            return Err(ApiError::Conflict(format!(
                "the stack {name} belongs to {role}; add --team '{role}' to replace it, or choose another --name"
            )));
        }

        let owner = Owner {
            framework: framework.id.clone(),
            role: stack.role.clone(),
            user: framework.spec.user.clone(),
        };
        let Some(definition) = definition else { return Ok(owner) };

        let role = requested_role(definition, || Ok(stack.role.clone()))?;
        if role != owner.role {
            return Err(invalid(format!(
                "role: cannot change from {}; use another name, or first remove the stack and its volumes. {}",
                owner.role,
                advice_for_volumes(name)
            ))
            .into());
        }
        if !definition.user.is_empty() && definition.user != *owner.user {
            return Err(invalid(format!(
                "x-mesarch.user: cannot change from {}; remove the stack first, or use another name",
                owner.user
            ))
            .into());
        }
        Ok(owner)
    }

    /// Returns true if a stack belongs to the caller's default role, or borrows for it.
    fn has_default_owner(&self, stack: &Stack) -> Result<bool, ApiError> {
        let default = self.default_role()?;
        Ok(default.as_str() == stack.role.top_level() || default.preemptible().as_ref() == Ok(&stack.role))
    }

    fn default_role(&self) -> Result<Role, ApiError> {
        match &self.permissions.rights().teams[..] {
            [] => Ok(Role::any()),
            [team] => Ok(Role::from(team.name.as_str())),
            teams => {
                let names: Vec<_> = teams.iter().map(|team| team.name.as_str()).collect();
                Err(invalid(format!("you are in the teams {}; choose one with --team", names.join(", ")))
                    .into())
            }
        }
    }

    fn new_owner(&self, name: &str, definition: &Definition) -> Result<Owner, ApiError> {
        let role = requested_role(definition, || self.default_role())?;
        check_may_manage(&self.permissions, &self.author, &role, definition.is_run.then_some(&self.author))?;

        let is_one_off = |service: &Service| service.job.as_ref().is_some_and(|job| job.schedule.is_empty());
        if definition.is_run && !(name.starts_with("run-") && definition.services.iter().all(is_one_off)) {
            return Err(invalid(
                "is_run: needs a name that begins with run-, and only jobs without a schedule",
            )
            .into());
        }

        let default = inputs::default_user(self.state(), &role);
        let user = if definition.user.is_empty() { default } else { &definition.user };
        check_name("x-mesarch.user", user)?;

        let orphan = self
            .state()
            .orphaned_stack(name)
            .filter(|known| known.spec.roles.contains(&role) && *known.spec.user == *user);
        // The running instances of an orphan show that the name has this role now.
        if orphan.is_none() {
            self.check_name_keeps_role(name, &role)?;
        }

        let new_id = || format!("stack-{}", uuid::Uuid::new_v4().simple()).into();
        Ok(Owner { framework: orphan.map_or_else(new_id, |known| known.id.clone()), role, user: user.into() })
    }

    /// Checks that a new stack would not start empty, because the volumes of its name belong to another role.
    fn check_name_keeps_role(&self, name: &str, role: &Role) -> Result<(), ApiError> {
        let by_role = self.state().volumes_left_by(name);
        // Version 0.1 has allowed several roles to leave volumes under one name.
        if by_role.is_empty() || by_role.contains_key(role) {
            return Ok(());
        }

        let visible = by_role.into_iter().find(|(owner, _)| sees_volumes(&self.permissions, owner));
        let Some((owner, volumes)) = visible else { return Err(Forbidden::StackOfOthers.into()) };
        Err(ApiError::Conflict(format!(
            "the name {name} belongs to the role {owner} while its volumes exist ({}); deploy with \
             --team '{owner}' to use them, or choose another --name. {}",
            first_few(volumes),
            advice_for_volumes(name)
        )))
    }

    /// After a restore, agents may run a stack that is newer than the backup. Checks that no new instances
    /// would start beside those.
    fn check_no_duplicate(&self, name: &str, owner: &Owner) -> Result<(), ApiError> {
        if self.state().awaits_unknown_agents_at(self.now) {
            return Err(ApiError::Conflict("the cluster was just restored, and agents are still reporting their tasks; try again in 15 s".to_owned()));
        }

        let Some(orphan) = self.state().orphaned_stack(name).filter(|orphan| orphan.id != owner.framework)
        else {
            return Ok(());
        };
        if !Viewer(&self.permissions).sees_framework(orphan) {
            return Err(Forbidden::StackOfOthers.into());
        }

        let first = if self.state().stack(name).is_some() {
            format!("remove the present one with `mesarch stack rm {name}`, and ")
        } else {
            String::new()
        };
        let role = orphan.spec.roles.first().map_or("*", Role::as_str);
        let user = &orphan.spec.user;
        Err(ApiError::Conflict(format!(
            "agents run a stack {name} that is newer than the backup. To replace its instances, {first}deploy with the role {role} and the user {user}; `mesarch teardown {}` only stops them",
            orphan.id
        )))
    }

    fn change(&self, stack: &Stack, owner: &Owner, change: Change) -> Result<StackChange, ApiError> {
        Ok(match change {
            Change::Deploy(definition) if definition.is_run || stack.is_detached_run => {
                return Err(ApiError::Conflict(
                    "name: is in use, and a run cannot replace a stack or be replaced".to_owned(),
                ));
            }
            Change::Deploy(definition) => {
                StackChange::Deploy(self.compile(&stack.name, Some(stack), owner, &definition)?)
            }
            Change::Rollback(number) => StackChange::Deploy(self.rollback(stack, number)?),
            Change::Restart(service) => {
                StackChange::Restart(check_name("service", &service)?, self.restart(stack, &service)?)
            }
            Change::SetPaused(true) => StackChange::Pause(Pause::User),
            Change::SetPaused(false) => StackChange::Resume,
            Change::Remove(_) => StackChange::Remove,
            Change::Scale(scale) => {
                let replicas = scale
                    .replicas
                    .ok_or_else(|| invalid("replicas: is missing; give the number of instances"))?;
                StackChange::Scale(check_name("service", &scale.service)?, replicas)
            }
            Change::Stop(service) => StackChange::Stop(check_name("service", &service)?),
            Change::Start(service) => StackChange::Start(check_name("service", &service)?),
            // The success of another command would start the services that wait for the job.
            Change::RunJob(run) if !run.command.is_empty() => {
                return Err(invalid("command: a run of a job has the job's command; use `run_once`").into());
            }
            Change::RunJob(run) if run.memory_mb.is_some() && !stack.is_detached_run => {
                return Err(
                    invalid("memory_mb: a deployed job has the memory of its file; change that").into()
                );
            }
            Change::RunOnce(run) if run.memory_mb.is_some() => {
                return Err(invalid("memory_mb: a command has the memory of its service").into());
            }
            Change::RunJob(run) => StackChange::RunJob(run_request(run, &owner.framework, &self.ring)?),
            Change::RunOnce(run) if run.only_failed => {
                return Err(invalid("only_failed: a command has no earlier run; use `run_job`").into());
            }
            Change::RunOnce(run) if run.command.is_empty() => {
                return Err(invalid("command: must have at least one word").into());
            }
            Change::RunOnce(run) => StackChange::RunOnce(run_request(run, &owner.framework, &self.ring)?),
            Change::StopRuns(stop) => {
                let run =
                    stop.run.ok_or_else(|| invalid("run: is missing; give its number, or 0 for all"))?;
                StackChange::StopRuns(check_name("job", &stop.job)?, Some(run).filter(|run| *run > 0))
            }
            Change::AssignVolume(assign) => {
                let id = check_volume_id(&assign.volume)?;
                check_volume(&self.permissions, self.state(), &id)?;
                // Before the commit, the answer of the agent may turn this into shared data.
                StackChange::AssignVolume(id, Location::Local(check_name("agent", &assign.agent)?.into()))
            }
        })
    }

    fn rollback(&self, stack: &Stack, number: u32) -> Result<Revision, ApiError> {
        let number = if number == 0 { previous_revision(stack).unwrap_or_default() } else { number };
        let Some(old) = stack.revisions.get(&number) else {
            let available: Vec<_> = stack.revisions.keys().map(u32::to_string).collect();
            return Err(ApiError::NotFound(format!(
                "revision: there is no such one, or no earlier one that has worked; the stack has {}",
                available.join(", ")
            )));
        };

        let cause = format!("rollback to {number}");
        let revision = self.revision(Some(stack), &cause, old.services.clone(), old.secrets.clone());
        Ok(Revision { is_rollback: true, ..revision })
    }

    /// Returns the newest revision, but with the service as it runs or is about to. An update that was rolled
    /// back stays so.
    fn restart(&self, stack: &Stack, name: &str) -> Result<Revision, ApiError> {
        let spec =
            stack.services.get(name).and_then(|service| stack.spec(name, service.next.or(service.revision)?));
        let Some((spec, newest)) =
            spec.filter(|spec| spec.job.is_none()).zip(stack.revisions.values().next_back())
        else {
            return Err(ApiError::FailedPrecondition(
                StackError::Unknown("running service", name.to_owned()).into(),
            ));
        };

        let mut spec = ServiceSpec::clone(spec);
        let mut services = newest.services.clone();
        spec.template.restarted_in = stack.revision() + 1;
        spec.template.update_fingerprint();
        services.insert(name.to_owned(), Arc::new(spec));
        Ok(self.revision(Some(stack), "restart", services, newest.secrets.clone()))
    }

    fn revision(
        &self,
        stack: Option<&Stack>,
        cause: &str,
        services: BTreeMap<String, Arc<ServiceSpec>>,
        secrets: BTreeSet<String>,
    ) -> Revision {
        let old = stack.and_then(|stack| stack.revisions.values().next_back()).map(|newest| &newest.services);
        let names = services.keys().chain(old.into_iter().flat_map(BTreeMap::keys));
        let changed: BTreeSet<_> =
            names.filter(|name| services.get(*name) != old.and_then(|old| old.get(*name))).collect();
        let description = format!("{cause}: {}", first_few(changed.into_iter()));

        Revision {
            services,
            author: self.author.clone(),
            description,
            at: self.wall,
            secrets,
            ..Revision::default()
        }
    }

    fn compile(
        &self,
        stack_name: &str,
        stack: Option<&Stack>,
        owner: &Owner,
        definition: &Definition,
    ) -> Result<Revision, ApiError> {
        // Also if an administrator deploys: the template must not depend on the caller.
        let team = self.state().security().teams.get(owner.role.top_level());
        let mut requested = definition.services.clone();
        level_1::drop_newer_fields(self.state(), &mut requested);
        for service in &mut requested {
            if let Some((team, task)) = team.zip(service.task.as_mut()) {
                team::prefix_volumes(task, &team.name, &service.external_volumes);
            }
        }
        if is_memory_limited(self.state(), &owner.role) {
            for task in requested.iter_mut().flat_map(|service| &mut service.task) {
                reserve_memory_limit(task);
            }
        }

        // Check the permissions first, so that no error reveals which secrets exist.
        Forbidden::check_all(requested.iter().map(|service| {
            let allowed = service
                .task
                .iter()
                .try_for_each(|task| check_task(&self.permissions, &owner.user, &owner.role, task));
            allowed.map_err(|forbidden| forbidden.in_service(&service.name))
        }))?;

        let context = self.validation_context(owner);
        let mut copied = Copied::default();
        let compiled = compile(&requested, |name, task| {
            self.copy_secrets(task, &mut copied)?;
            validate_template(task, &context)?;
            if let Some(team) = team
                && let Some(command) = &mut task.command
            {
                team::mark(command, &team.name);
            }
            let running = stack.and_then(|stack| stack.current_spec(name)).map(|spec| &spec.template.task);
            secrets::seal(task, owner.framework.as_str(), &self.ring, running);
            Ok(())
        });
        let mut services = compiled.map_err(|errors| invalid(error_lines(&errors)))?;
        if owner.role.is_preemptible() {
            make_preemptible(&mut services).map_err(|errors| invalid(error_lines(&errors)))?;
        }

        self.bind_links(&mut services)?;
        UserNamespaces { state: self.state(), stack: stack_name, role: &owner.role }.choose(&mut services);
        carry_over(stack, &mut services, &self.tags.pulled);
        Ok(Revision {
            after: self.awaited_runs(definition)?,
            ..self.revision(stack, "deploy", services, copied.names)
        })
    }

    /// Checks that the caller sees the runs for which a new one waits.
    fn awaited_runs(&self, definition: &Definition) -> Result<BTreeSet<String>, ApiError> {
        if !definition.after.is_empty() && !definition.is_run {
            return Err(invalid("after: needs `is_run`; deployed jobs have `depends_on`").into());
        }
        if definition.after.len() > AWAITED_RUNS_MAX {
            return Err(invalid(format!("after: at most {AWAITED_RUNS_MAX} jobs are allowed")).into());
        }

        for name in &definition.after {
            let run = self.state().stack(name).filter(|stack| stack.is_detached_run);
            let framework = run.and_then(|run| self.state().framework(&run.framework));
            if !framework.is_some_and(|framework| Viewer(&self.permissions).sees_framework(framework)) {
                return Err(ApiError::NotFound(format!("after: {name:.64} is no job of `mesarch run`")));
            }
        }
        Ok(definition.after.iter().cloned().collect())
    }

    /// Gives each link the present role of its stack.
    fn bind_links(&self, services: &mut BTreeMap<String, Arc<ServiceSpec>>) -> Result<(), Forbidden> {
        for (name, spec) in services.iter_mut().filter(|(_, spec)| !spec.template.links.is_empty()) {
            for link in Arc::make_mut(spec).template.links.values_mut() {
                let role = link.service.split_once('/').and_then(|(stack, service)| {
                    let stack = self.state().stack(stack)?;
                    stack.current_spec(service).filter(|spec| spec.job.is_none()).map(|_| &stack.role)
                });
                check_link(&self.permissions, &link.service, role)
                    .map_err(|forbidden| forbidden.in_service(name))?;
                link.role = role.cloned().unwrap_or_else(Role::any);
            }
        }
        Ok(())
    }

    /// Checks that no master or agent needs a port that the revision publishes. Ports that the stack already
    /// has are not checked, so that an agent that joins later cannot block the stack's deploys.
    fn check_published_ports(&self, stack: Option<&Stack>, revision: &Revision) -> Result<(), ApiError> {
        let claimed = stack.map(Stack::claimed_ports).unwrap_or_default();

        let mut errors = Vec::new();
        for (name, spec) in &revision.services {
            for port in spec.published.keys().filter(|port| !claimed.contains(port)) {
                if let Some(reason) = self.port_conflict(*port) {
                    errors.push(format!(
                        "services.{name}: ports: {port} cannot be on every agent, because {reason}; choose another port"
                    ));
                }
            }

            // The placement avoids the ports of agents.
            let fixed: BTreeSet<_> = spec.template.ports.iter().filter_map(|port| port.host).collect();
            for port in fixed.intersection(&self.master_ports) {
                errors
                    .push(format!("services.{name}: ports: a master listens on {port}; choose another port"));
            }
        }

        if errors.is_empty() { Ok(()) } else { Err(invalid(error_lines(&errors)).into()) }
    }

    /// Returns the reason why a port cannot be published on every agent, if there is one.
    fn port_conflict(&self, port: u16) -> Option<String> {
        if self.master_ports.contains(&port) {
            return Some("a master listens on it".to_owned());
        }

        for agent in self.state().agents() {
            let spec = &agent.spec;
            if [spec.port, spec.forwarder_port].contains(&port) {
                return Some(format!("{} listens on it", spec.hostname));
            }
            if spec.total.iter().any(|resource| contains_port(resource, port)) {
                return Some(format!("{} offers it to tasks", spec.hostname));
            }
        }
        None
    }

    fn validation_context(&self, owner: &Owner) -> Context {
        Context {
            framework: owner.framework.clone(),
            role: owner.role.clone(),
            agent: None,
            old_host: first_old_host(self.state().agents()),
            executors: BTreeMap::new(),
            shares_cgroups: BTreeMap::new(),
            is_memory_limited: is_memory_limited(self.state(), &owner.role),
            security: TaskSecurity {
                permissions: self.permissions.clone(),
                framework_user: owner.user.clone(),
                stored: self.state().security().clone(),
                ring: self.ring.clone(),
            },
        }
    }

    /// Replaces references by values, so that all instances of a revision are equal, whenever they start.
    fn copy_secrets(&self, task: &mut TaskInfo, copied: &mut Copied) -> Result<(), String> {
        secrets::validate(task, self.state().security())?;
        for secret in secrets_mut(task) {
            let Some(reference) = &secret.reference else { continue };
            let data = secrets::open(secret, "", self.state().security(), &self.ring)?;
            copied.names.insert(reference.name.clone());
            copied.bytes += data.len();
            if copied.bytes > COPIED_BYTES_MAX {
                return Err(format!("secrets: their values exceed {COPIED_BYTES_MAX} bytes in the stack"));
            }

            *secret = Secret {
                r#type: Some(secret::Type::Value.into()),
                reference: None,
                value: Some(secret::Value { data }),
            };
        }
        Ok(())
    }
}

/// Says how the data of a stack gets to another role.
fn advice_for_volumes(stack: &str) -> String {
    format!(
        "To move a volume to a team, copy its files to the volume TEAM.NAME on the same machine. Then \
         delete the old one with `mesarch stack volume rm {stack} NAME`. Add a constraint such as \
         `node.hostname == HOST` before you deploy, so that the service cannot start empty on another machine"
    )
}

/// Returns the role for which a definition asks. `default` applies if it names none.
fn requested_role(
    definition: &Definition,
    default: impl FnOnce() -> Result<Role, ApiError>,
) -> Result<Role, ApiError> {
    let mut role = if definition.role.is_empty() { Ok(default()?) } else { Role::parse(&definition.role) };
    if definition.is_preemptible {
        role = role.and_then(|role| role.preemptible());
    }
    role.map_err(|error| invalid(format!("role: {error}")).into())
}

/// Refuses a request that lacks consents, and names their flags.
pub(super) fn check_consents(missing: &[Consent]) -> Result<(), ApiError> {
    let lines: Vec<_> = missing
        .iter()
        .map(|Consent { name, reason }| {
            format!("{reason}; if you want that, add --allow {}", shell_word(name))
        })
        .collect();
    if lines.is_empty() { Ok(()) } else { Err(invalid(error_lines(&lines)).into()) }
}

fn contains_port(resource: &Resource, port: u16) -> bool {
    match &resource.value {
        Value::Ranges(ranges) => &*resource.name == "ports" && ranges.contains_number(port.into()),
        _ => false,
    }
}

/// The last revision that has not failed, and that differs from the newest one by more than restarts.
fn previous_revision(stack: &Stack) -> Option<u32> {
    let newest = stack.revisions.values().next_back()?;
    stack
        .revisions
        .iter()
        .rfind(|(_, old)| !old.has_failed && (newest.has_failed || !is_equal_except_restarts(old, newest)))
        .map(|(number, _)| *number)
}

fn is_equal_except_restarts(old: &Revision, new: &Revision) -> bool {
    if old.services.keys().ne(new.services.keys()) {
        return false;
    }

    old.services.values().zip(new.services.values()).all(|(old, new)| {
        old.template.runs_like(&new.template)
            && **new == ServiceSpec { template: new.template.clone(), ..ServiceSpec::clone(old) }
    })
}

/// Keeps long texts out of the log.
pub(super) fn check_name(field: &str, name: &str) -> Result<String, ApiError> {
    if !valid_text_id(name) {
        return Err(invalid(format!(
            "{field}: must have 1 to 255 bytes, without slashes and control characters"
        ))
        .into());
    }
    Ok(name.to_owned())
}

pub(super) fn check_volume_id(id: &str) -> Result<VolumeId, ApiError> {
    if id.is_empty() || id.len() > VOLUME_ID_BYTES_MAX {
        return Err(invalid(format!("volume: must have 1 to {VOLUME_ID_BYTES_MAX} bytes")).into());
    }
    Ok(id.into())
}

#[cfg(test)]
mod tests;
