//! The three phases of a run.
//!
//! 1. The steps of the scenario happen.
//! 2. Nothing happens but the work itself, so that the longest deadlines can pass.
//! 3. An operator repairs the cluster, ends all batch work, and deploys a last release of each stack. All
//!    pending work must then come to rest.

use mesarch_state::{
    Command,
    command::{DeclineOffers, Refuse, StackChange, Teardown},
    model::stack::{Location, WaitReason},
};
use mesarch_types::Millis;

use crate::{
    comparison, convert,
    coverage::{Coverage, Situation},
    data::Content,
    event::Event,
    handover,
    invariants::{Violation, check_at_rest, check_replicas},
    people::Request,
    scenario::{Scenario, Service, Step},
    stacks::has_services,
    world::World,
};

/// The duration of the second phase.
const CALM_TIME: Millis = Millis::from_secs(240);
/// The time by which it is extended while large work waits among small tasks.
const CALM_EXTENSION_MAX: Millis = Millis::from_secs(400);
/// The longest duration of the third phase.
const REPAIR_TIME_MAX: Millis = Millis::from_secs(420);
/// Interval between two looks of the operator. It does not divide a minute, so that some miss the scheduled
/// job.
const REPAIR_INTERVAL: Millis = Millis::from_secs(7);
/// The version of the last release.
const FINAL_VERSION: u32 = 1000;

/// Options of a simulation.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// If true, the report has a line for each event.
    pub traces_events: bool,
    /// The time in ms at which the run ends early, unless the repair has begun by then.
    pub ends_at: Option<u64>,
}

/// Result of a simulation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Duration of the run, in ms of virtual time.
    pub simulated_ms: u64,
    /// Number of events.
    pub events: u64,
    /// The situations that the run has reached.
    pub coverage: Coverage,
    /// The last steps and the last starts and ends of tasks, or else all events.
    pub lines: Vec<String>,
    /// The violation that has ended the run, if any.
    pub violation: Option<Violation>,
}

/// Runs one simulation until its end or its first violation. Equal arguments give equal reports.
pub fn run(scenario: &Scenario, options: Options) -> Report {
    let mut world = World::new(scenario.seed, options);
    let mut outages_end = Millis::ZERO;
    for (at, step) in &scenario.steps {
        world.calm_from = world.calm_from.max(Millis(*at));
        outages_end = outages_end.max(Millis(at + step.outage_seconds() * 1000));
        world.at(Millis(*at), Event::Step(Box::new(step.clone())));
    }

    let calm_end = world.calm_from.saturating_add(CALM_TIME).max(outages_end);
    let end = options.ends_at.map_or(Millis::FOREVER, Millis);
    world.play_for(calm_end.min(end));

    let latest = calm_end.saturating_add(CALM_EXTENSION_MAX).min(end);
    while world.promises.needs_more_calm && world.now < latest && world.watch.violation.is_none() {
        world.play_for(Millis::from_secs(10));
    }

    if world.now < end && world.watch.violation.is_none() {
        world.bring_to_rest();
        world.check_masters();
    }

    world.coverage.add_count(Situation::Preemption, world.watch.preemptions.count() as u64);
    world.coverage.add_count(Situation::ReplacedInstance, world.watch.stacks.replaced);
    Report {
        simulated_ms: world.now.0,
        events: world.events,
        coverage: world.coverage,
        lines: world.lines.into(),
        violation: world.watch.violation,
    }
}

impl World {
    fn bring_to_rest(&mut self) {
        self.note_line(format_args!("the repair begins"));
        let spare = self.hosts.len();
        self.add_agent(spare, convert::resources("cpus:32;mem:32768;disk:1000;ports:[31000-31007]"), 0);
        self.release_final_files();

        // All agents and frameworks must connect once more.
        self.leader_dies();
        self.calm_schedulers();

        let end = self.now.saturating_add(REPAIR_TIME_MAX);
        while self.watch.violation.is_none() {
            self.play_for(REPAIR_INTERVAL);
            let Err(violation) = check_at_rest(self) else { return };
            if self.now > end {
                return self.watch.note(Err(violation));
            }

            self.repair_agents();
            self.end_batch_work();
            self.deploy_files(spare);
        }
    }

    /// Makes each file small and healthy.
    fn release_final_files(&mut self) {
        for service in self.people.files.values_mut().flatten() {
            let mut mounts = service.mounts.clone();
            // Two volumes may be on different agents.
            if mounts.len() > 1 {
                mounts.pop_last();
            }

            // Services that exchange volumes while they get replicas wait for each other, and fail.
            let replicas = if mounts.is_empty() { service.replicas } else { service.replicas.min(1) };
            let Service { name, is_global, has_check, has_image, .. } = *service;
            let plain =
                Service { name, replicas, is_global, has_check, has_image, mounts, ..Service::default() };

            // The agent of a global slot may have no room for a second instance.
            *service = Service { version: FINAL_VERSION, cpus: 0.1, stops_first: is_global, ..plain };
        }
    }

    /// From here on, erratic schedulers only count their offers, so that their tasks can end.
    fn calm_schedulers(&mut self) {
        for number in 0..self.schedulers.len() {
            let scheduler = &mut self.schedulers[number];
            scheduler.has_exited |= scheduler.backlog.is_some();
            scheduler.wants = 0;
            scheduler.offers_seen = 0;

            let Some(framework) = scheduler.id.clone().filter(|_| !scheduler.has_exited) else { continue };
            let offers = scheduler.held_offers();
            let refuse = Refuse { duration: Millis::ZERO };
            self.insist(number, Command::DeclineOffers(DeclineOffers { framework, offers, refuse }));
            self.revive(number);
        }
    }

    /// Takes a step that does not count for the coverage.
    fn repair(&mut self, step: Step) {
        if let Some(command) = self.command_of(step) {
            self.send_request(Request { step: None, consents: true }, command);
        }
    }

    fn repair_agents(&mut self) {
        for host in 0..self.hosts.len() {
            let known = self.agent_id(host).and_then(|id| self.master.state.remembered_agent(&id));
            let is_deactivated = known.is_some_and(|agent| agent.administration.deactivated);
            let is_known = known.is_some();
            let is_gone =
                self.hosts[host].id.as_ref().is_some_and(|id| self.master.state.gone_agent(id).is_some());

            if self.hosts[host].is_lost() {
                self.lose_power(host, None);
                if is_known {
                    self.repair(Step::MarkGone { host });
                }
            } else if !is_gone && self.hosts[host].is_shut_down() {
                self.agent_dies(host);
            }
            if is_deactivated {
                self.repair(Step::Reactivate { host });
            }
            self.repair(Step::EndMaintenance { host });
            self.repair(Step::Unreserve { host });
        }

        if self.master.state.whitelist().is_some() {
            self.repair(Step::Exclude { host: None });
        }
    }

    fn end_batch_work(&mut self) {
        let state = self.master.state.clone();
        for quota in state.quotas() {
            let command =
                crate::people::set_quota(quota.role().as_str(), &Default::default(), Default::default());
            self.submit_call(command);
        }

        for framework in state.frameworks() {
            let id = &framework.id;
            let has_scheduler = self
                .schedulers
                .iter()
                .any(|scheduler| !scheduler.has_exited && scheduler.id.as_ref() == Some(id));
            let command = match state.stack_of(id) {
                Some(stack) if stack.is_detached_run && !stack.is_removing => {
                    self.change(&stack.name, StackChange::Remove)
                }
                Some(stack) if stack.pause.is_some() && !has_services(stack) => {
                    self.change(&stack.name, StackChange::Resume)
                }
                None if !has_scheduler => Some(Command::Teardown(Teardown { framework: id.clone() })),
                _ => None,
            };
            if let Some(command) = command {
                self.send_request(Request { step: None, consents: true }, command);
            }
        }
    }

    fn deploy_files(&mut self, spare: usize) {
        for (name, services) in self.people.files.clone() {
            let Some(stack) = self.master.state.stack(name).filter(|stack| !stack.is_removing) else {
                continue;
            };
            let newest = stack
                .revisions
                .values()
                .next_back()
                .into_iter()
                .flat_map(|revision| revision.services.values());
            let is_final = newest
                .filter_map(|spec| convert::Program::of(&spec.template.task))
                .any(|program| services.iter().any(|service| service.command() == program.command));

            // An agent that returns after a restore can report data that needs a further consent.
            let mut slots = stack.services.values().flat_map(|service| service.slots.values());
            let lacks_consent = slots.any(|slot| matches!(slot.wait, Some((WaitReason::Consent, _))));

            let is_blocked = !self.master.state.writers_blocking_stack(stack).is_empty();

            if is_final && !lacks_consent {
                if is_blocked {
                    self.repair(Step::Resume { stack: name });
                }
                self.give_up_lost_data(name, spare);
            } else {
                // The role counts only for a new stack.
                self.repair(Step::Deploy { stack: name, role: "", services, consents: true });
            }
        }
    }

    /// Uses `stack volume assign --empty` for the data of gone agents.
    ///
    /// A backup may also record a volume that no instance has ever written. The restored masters cannot tell
    /// it from lost data.
    fn give_up_lost_data(&mut self, stack: &str, spare: usize) {
        let state = self.master.state.clone();
        for (id, volume) in state.volumes().filter(|(_, volume)| volume.stack == stack) {
            let Some(agent) = volume.location.agent() else { continue };
            let is_empty = self.hosts.iter().all(|host| host.data.get(id).is_none_or(Content::is_empty));
            let new_agent = match &volume.location {
                _ if state.gone_agent(agent).is_some() => self.hosts[spare].id.clone(),
                Location::Restored(_) if is_empty => Some(agent.clone()),
                _ => None,
            };

            let assign = new_agent.map(|agent| StackChange::AssignVolume(id.clone(), Location::Local(agent)));
            if let Some(command) = assign.and_then(|assign| self.change(stack, assign)) {
                self.send_request(Request { step: None, consents: true }, command);
            }
        }
    }

    /// Checks the masters' log and state at the end of a run.
    fn check_masters(&mut self) {
        if self.watch.violation.is_some() {
            return;
        }

        self.check_index();
        self.watch.note(check_replicas(&self.master.state, self.master.base.as_ref(), &self.master.log));
        self.watch.note(self.watch.accepted.check(&self.master.state));
        self.watch.note(handover::play(self.seed));

        // The replicas start empty, so they cannot apply the log of a restored cluster.
        if self.is_thorough() && self.master.base.is_none() {
            for is_damaged in [false, true] {
                self.watch.note(comparison::play(&self.master.log, self.seed, is_damaged));
            }
        }
    }
}
