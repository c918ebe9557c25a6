//! Carries out the steps of operators and users.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_proto::stack as pb;
use mesarch_services_core::framework_spec;
use mesarch_state::{
    Command, Outcome, State,
    command::{
        ChangeStack, ConvertResources, DeactivateAgent, DrainAgent, Machines, MarkAgentGone, ReactivateAgent,
        SetPolicy, SetPriorities, SetQuota, SetSchedule, SetWeights, SetWhitelist, StackChange, Teardown,
        Window,
    },
    model::{
        Agent, MachineId, MachineMode,
        stack::{Consent, Pause, Revision},
    },
    outcome::{OperatorError, StackError},
};
use mesarch_types::{
    AgentId, Conversion, FrameworkId, Millis, Priority, Quantities, Quota, Resources, Role, Unavailability,
    Weight,
};

use crate::{
    backlog::{Backlog, reserve_cpu},
    convert,
    coverage::Situation,
    event::{Event, Proposer},
    host::Host,
    master::Backup,
    scenario::{Service, Step, Work, compile},
    scheduler::{self, Scheduler},
    stacks::{SCHEDULED_JOB, has_services},
    world::World,
};

/// The ports of each agent. They are few, so that tasks compete for them.
const PORTS: &str = "ports:[31000-31007]";

/// The files of people, which a restore does not change.
#[derive(Default)]
pub(crate) struct People {
    /// The last file that each stack's user has tried to deploy.
    pub(crate) files: BTreeMap<&'static str, Vec<Service>>,
    backup: Option<Backup>,
}

/// The context of a person's command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request {
    /// The kind of the step; `None` if the request is not from a scenario.
    pub(crate) step: Option<&'static str>,
    /// True if the person answers a refusal with the consents that it names.
    pub(crate) consents: bool,
}

impl World {
    /// Carries out a step that is no fault.
    pub(crate) fn act_as_person(&mut self, step: Step) {
        // The command line waits for a leader too.
        if self.master.leader.is_none() && !matches!(step, Step::AddAgent { .. }) {
            return self.soon(500, 501, Event::Step(Box::new(step)));
        }
        self.note_line(format_args!("{step}"));

        let kind = (&step).into();
        if self.act_locally(&step) {
            self.promises.disturbed(self.now);
            return self.coverage.count_step(kind);
        }

        let consents = matches!(
            step,
            Step::Deploy { consents: true, .. }
                | Step::Scale { consents: true, .. }
                | Step::RollBack { consents: true, .. }
        );
        if let Some(command) = self.command_of(step) {
            self.send_request(Request { step: Some(kind), consents }, command);
        } else {
            self.note_line(format_args!("that step has no effect"));
        }
    }

    /// Returns `None` if the step is no request, or if its subject does not exist.
    pub(crate) fn command_of(&mut self, step: Step) -> Option<Command> {
        let of_operator = self.sharing_command(&step).or_else(|| self.agent_command(&step));
        of_operator.or_else(|| self.user_command(step))
    }

    /// Carries out a step that is no request to the masters. Returns false if nothing has happened.
    fn act_locally(&mut self, step: &Step) -> bool {
        match *step {
            Step::AddAgent { host, cpus, gpus, zone } => {
                let total = format!("cpus:{cpus};mem:{};gpus:{gpus};disk:1000;{PORTS}", cpus * 1024);
                self.add_agent(host, convert::resources(&total), zone);
            }
            Step::BackUp => self.people.backup = Some(self.back_up()),
            Step::Restore => {
                let present = members(&self.master.state);
                let backup = self.people.backup.take_if(|backup| members(&backup.state) == present);
                let Some(backup) = backup else { return false };
                self.restore_backup(backup);
            }
            Step::Submit(work) if !work.is_stack() => {
                let backlog = Backlog::new(work);
                self.start_scheduler(Scheduler::new(backlog.spec(), Some(backlog)));
            }
            Step::StartErratic { role, checkpoints, is_partition_aware } => {
                self.start_scheduler(Scheduler::new(
                    scheduler::spec(role, checkpoints, is_partition_aware),
                    None,
                ));
            }
            _ => return false,
        }
        true
    }

    pub(crate) fn add_agent(&mut self, number: usize, total: Resources, zone: usize) {
        if self.hosts.len() <= number {
            self.hosts.resize_with(number + 1, Host::default);
        }

        self.hosts[number].total = total;
        self.hosts[number].zone = zone;
        self.soon(10, 500, Event::Start { agent: number });
    }

    // Requests.

    /// Proposes the command of a person. It is lost if the leader dies.
    pub(crate) fn send_request(&mut self, request: Request, command: Command) {
        // The masters' API refuses to end the pause while agents report their tasks after a restore.
        let ends_pause = matches!(&command, Command::ChangeStack(ChangeStack { change, .. })
            if *change == StackChange::Resume || change.revision().is_some());
        let is_refused = ends_pause && self.master.state.awaits_unknown_agents_at(self.cluster_time());

        if self.master.leader.is_some() && !is_refused {
            self.propose(Proposer::Person(request), command);
        }
    }

    /// Shows the result of a command to its sender.
    pub(crate) fn answered(&mut self, request: Request, command: Command, outcome: &Outcome) {
        match (command, outcome) {
            (
                Command::ChangeStack(mut change),
                Outcome::Denied(OperatorError::Stack(StackError::NeedsConsent(missing))),
            ) => {
                self.coverage.count(Situation::MissingConsent);
                if request.consents {
                    // The user sometimes overlooks all names but the first.
                    let count = if self.rng.chance(80) { missing.len() } else { 1 };
                    change.allow.extend(missing.iter().take(count).map(|consent| consent.name.clone()));
                    self.soon(1, 1000, Event::Repeat { request, command: Command::ChangeStack(change) });
                }
            }
            (_, Outcome::Refused(_) | Outcome::Denied(_)) => self.note_line(format_args!("{outcome:?}")),
            (command, _) => {
                self.promises.disturbed(self.now);
                if let Some(step) = request.step {
                    self.coverage.count_step(step);
                }
                if matches!(command, Command::ChangeStack(change) if !change.allow.is_empty()) {
                    self.coverage.count(Situation::GivenConsent);
                }
            }
        }
    }

    // Operators.

    /// Finds an agent by its host name. The agent itself may not have learned its id.
    pub(crate) fn agent_id(&self, host: usize) -> Option<AgentId> {
        let hostname = convert::hostname(host);
        known_agents(&self.master.state)
            .find(|agent| agent.spec.hostname == hostname)
            .map(|agent| agent.id.clone())
    }

    fn sharing_command(&mut self, step: &Step) -> Option<Command> {
        Some(match *step {
            Step::SetQuota { team, guarantee, limit } => {
                let limits = limit.map(|limit| quantities(&format!("cpus:{limit}"))).unwrap_or_default();
                set_quota(team, &quantities(&format!("cpus:{guarantee}")), limits)
            }
            Step::SetPriority { team, priority } => {
                self.submit_call(Command::SetPolicy(SetPolicy { name: "priority".into() }));
                let roles = vec![(Role::from(team), Priority::stored(priority))];
                Command::SetPriorities(SetPriorities { roles, frameworks: Vec::new() })
            }
            Step::SetWeight { team, weight } => {
                let weight = Weight::from_thousandths(weight * 1000).ok()?;
                Command::SetWeights(SetWeights { weights: vec![(Role::from(team), weight)] })
            }
            Step::SetPolicy { name } => Command::SetPolicy(SetPolicy { name: name.into() }),
            Step::Exclude { host } => {
                let others = |host| (0..self.hosts.len()).filter(move |other| *other != host);
                let hosts = host.map(|host| others(host).map(convert::hostname).collect());
                Command::SetWhitelist(SetWhitelist { hosts })
            }
            Step::Reserve { host, team } => {
                let agent = self.agent_id(host)?;
                Command::ConvertResources(ConvertResources { agent, conversion: reserve_cpu(team) })
            }
            Step::Unreserve { host } => {
                let agent = self.agent_id(host)?;
                let total = self.master.state.agent(&agent)?.total();
                let cpus =
                    total.filter(|resource| &*resource.name == "cpus" && !resource.reservations.is_empty());
                if cpus.is_empty() {
                    return None;
                }
                Command::ConvertResources(ConvertResources { agent, conversion: Conversion::Unreserve(cpus) })
            }
            _ => return None,
        })
    }

    fn agent_command(&mut self, step: &Step) -> Option<Command> {
        Some(match *step {
            Step::Drain { host, deadline_seconds, marks_gone } => Command::DrainAgent(DrainAgent {
                agent: self.agent_id(host)?,
                max_grace_ns: None,
                mark_gone: marks_gone,
                deadline: deadline_seconds.map(Millis::from_secs),
            }),
            Step::Deactivate { host } => {
                Command::DeactivateAgent(DeactivateAgent { agent: self.agent_id(host)? })
            }
            Step::Reactivate { host } => {
                Command::ReactivateAgent(ReactivateAgent { agent: self.agent_id(host)? })
            }
            Step::MarkGone { host } => Command::MarkAgentGone(MarkAgentGone::of(self.agent_id(host)?)),
            Step::PlanMaintenance { host, in_seconds } => {
                let start_ms = self.true_wall().0 + in_seconds * 1000;
                let unavailability =
                    Unavailability { start_ns: start_ms.cast_signed() * 1_000_000, duration_ns: None };
                let mut windows = self.windows_without(host);
                windows.push(Window { machines: vec![machine(host)], unavailability });
                Command::SetSchedule(SetSchedule { windows })
            }
            Step::StartMaintenance { host } => {
                Command::StartMaintenance(Machines { machines: vec![machine(host)] })
            }
            Step::EndMaintenance { host } => self.end_maintenance(host)?,
            _ => return None,
        })
    }

    /// Each window of a scenario has one machine.
    fn windows_without(&self, host: usize) -> Vec<Window> {
        let windows = self.master.state.schedule().iter();
        windows.filter(|window| !window.machines.contains(&machine(host))).cloned().collect()
    }

    fn end_maintenance(&mut self, host: usize) -> Option<Command> {
        let (_, scheduled) = self.master.state.machines().find(|(id, _)| **id == machine(host))?;
        if scheduled.mode != MachineMode::Down {
            return Some(Command::SetSchedule(SetSchedule { windows: self.windows_without(host) }));
        }

        // The operator starts the agent again.
        if self.hosts.get(host).is_some_and(Host::is_shut_down) {
            self.agent_dies(host);
        }
        Some(Command::StopMaintenance(Machines { machines: vec![machine(host)] }))
    }

    // Users.

    fn user_command(&mut self, step: Step) -> Option<Command> {
        match step {
            Step::Deploy { stack, role, services, .. } => {
                let definitions: Vec<_> = services.iter().map(Service::definition).collect();
                self.people.files.insert(stack, services);
                Some(self.deploy(stack, role, compile(&definitions), false))
            }
            Step::Scale { stack, service, replicas, .. } => {
                self.change(stack, StackChange::Scale(service.to_owned(), replicas))
            }
            Step::RollBack { stack, revisions, .. } => {
                let earlier = self.master.state.stack(stack)?.revisions.values().nth_back(revisions)?;
                let revision =
                    Revision { services: earlier.services.clone(), is_rollback: true, ..Revision::default() };
                self.change(stack, StackChange::Deploy(revision))
            }
            Step::Stop { stack, service } => self.change(stack, StackChange::Stop(service.to_owned())),
            Step::Start { stack, service } => self.change(stack, StackChange::Start(service.to_owned())),
            Step::Pause { stack } => self.change(stack, StackChange::Pause(Pause::User)),
            Step::Resume { stack } => self.resume(stack),
            Step::Remove { name } => self.change(name, StackChange::Remove).or_else(|| self.tear_down(name)),
            Step::Schedule { replaces } => {
                Some(self.deploy(SCHEDULED_JOB, "*", scheduled_job(replaces), false))
            }
            Step::Submit(work) => Some(self.submit_stack(work)),
            _ => None,
        }
    }

    /// Resumes a stack. Its user frees the blocked data of each writer whose machine is known to be off.
    fn resume(&self, name: &str) -> Option<Command> {
        let Command::ChangeStack(mut request) = self.change(name, StackChange::Resume)? else { return None };
        let state = &self.master.state;
        let blocking = state.writers_blocking_stack(state.stack(name)?);
        let is_off = |agent: &AgentId| {
            let mut hosts = self.hosts.iter().filter(|host| host.id.as_ref() == Some(agent));
            hosts.all(|host| host.processes.is_empty() && (host.is_lost() || host.is_shut_down()))
        };

        for (id, _) in &blocking {
            if blocking.iter().all(|(other, writer)| other != id || is_off(&writer.agent)) {
                request.allow.insert(Consent::name_of_data(id));
            }
        }
        Some(Command::ChangeStack(request))
    }

    fn submit_stack(&mut self, work: Work) -> Command {
        let command = self.deploy(work.name, work.role, work.revision(), work.is_job());
        if let Command::ChangeStack(request) = &command {
            self.works.insert(request.framework.clone(), work);
        }
        command
    }

    fn deploy(&mut self, name: &str, role: &str, revision: Revision, is_detached_run: bool) -> Command {
        if let Some(command) = self.change(name, StackChange::Deploy(revision.clone())) {
            return command;
        }

        let framework = framework_spec(name, &Role::from(role), "nobody");
        let id = format!("{name}-{}", self.fresh()).into();
        change_stack(name, id, 0, StackChange::Create { framework, revision, is_detached_run })
    }

    /// Returns `None` if the stack does not exist.
    pub(crate) fn change(&self, name: &str, change: StackChange) -> Option<Command> {
        let stack = self.master.state.stack(name)?;
        Some(change_stack(name, stack.framework.clone(), stack.revision(), change))
    }

    /// Stops the scheduler of some work, and removes its framework.
    fn tear_down(&mut self, name: &str) -> Option<Command> {
        let has_name = |backlog: &Backlog| backlog.work.name == name;
        let scheduler =
            self.schedulers.iter_mut().find(|scheduler| scheduler.backlog.as_ref().is_some_and(has_name))?;
        scheduler.has_exited = true;
        Some(Command::Teardown(Teardown { framework: scheduler.id.clone()? }))
    }
}

fn change_stack(name: &str, framework: FrameworkId, base: u32, change: StackChange) -> Command {
    Command::ChangeStack(ChangeStack {
        stack: name.to_owned(),
        framework,
        base,
        allow: BTreeSet::new(),
        idempotency_key: String::new(),
        request_hash: 0,
        change,
    })
}

fn scheduled_job(replaces: bool) -> Revision {
    let overlap = if replaces { pb::job::Overlap::Replace } else { pb::job::Overlap::Skip };
    let job = pb::Job { schedule: "* * * * *".to_owned(), overlap: overlap.into(), ..Default::default() };

    let mut definition = pb::Service { name: SCHEDULED_JOB.to_owned(), job: Some(job), ..Default::default() };
    definition.task.get_or_insert_default().command.get_or_insert_default().value =
        Some(SCHEDULED_JOB.to_owned());
    compile(&[definition])
}

pub(crate) fn quantities(text: &str) -> Quantities {
    text.parse().expect("texts are made here")
}

pub(crate) fn set_quota(role: &str, guarantees: &Quantities, limits: Quantities) -> Command {
    let quota = Quota::stored(Role::from(role), guarantees, limits);
    Command::SetQuota(SetQuota { quotas: vec![quota], force: true, must_exist: None })
}

fn machine(host: usize) -> MachineId {
    MachineId { hostname: convert::hostname(host), ip: "".into() }
}

fn known_agents(state: &State) -> impl Iterator<Item = &Agent> {
    state.agents().chain(state.unreachable_agents().map(|away| &*away.agent))
}

/// The agents that are not gone, and the stacks of services with a mark of their removal.
fn members(state: &State) -> (BTreeSet<AgentId>, Vec<(FrameworkId, bool)>) {
    let agents = known_agents(state).map(|agent| agent.id.clone());
    let stacks = state.stacks().filter(|stack| has_services(stack));
    (agents.collect(), stacks.map(|stack| (stack.framework.clone(), stack.is_removing)).collect())
}
