//! The problems of stacks.

use std::collections::BTreeMap;

use mesarch_proto::cluster::{Kind, Problem, problem::Code};
use mesarch_services_core::SinglePoint;
use mesarch_state::model::stack::{Outage, Pause, Phase};
use mesarch_types::text::{first_few, reports_full_disk};

use super::{ServiceRow, StackRow, stalls_machines};
use crate::{
    AgentState, ForwarderFault, View,
    format::{count, counted, duration},
    problems::{SAME_CODE_MAX, about, problem},
};

/// The problems that a service or job can have.
const SERVICE_CODES: [Code; 7] = [
    Code::ServiceDown,
    Code::DataConflict,
    Code::InstancesMissing,
    Code::RolloutFailed,
    Code::RunFailed,
    Code::RunMissed,
    Code::RedundancyLost,
];

impl StackRow {
    /// Returns the codes of the stack's problems.
    pub fn problems(&self) -> impl Iterator<Item = Code> {
        let of_services = SERVICE_CODES.into_iter().filter(|code| self.services_with(*code).next().is_some());
        of_services.chain(self.unwanted_pause().map(|_| Code::StackPaused))
    }

    /// Returns the name of each service that is down, with its outage.
    pub fn down_services(&self) -> impl Iterator<Item = (&str, Outage)> {
        self.services_with(Code::ServiceDown)
            .filter_map(|service| Some((service.name.as_str(), service.outage?)))
    }

    /// Returns true if the stack needs attention.
    pub fn has_problems(&self) -> bool {
        self.problems().next().is_some()
    }

    /// The result of `mesarch run` concerns only its user.
    fn is_monitored(&self) -> bool {
        !self.stack.is_detached_run && !self.stack.is_removing
    }

    /// A paused detached run counts too: it does not end until somebody resumes it.
    fn unwanted_pause(&self) -> Option<Pause> {
        let is_over = self.stack.is_removing || (self.stack.is_detached_run && self.stack.has_ended());
        self.stack.pause.filter(|pause| *pause != Pause::User && !is_over)
    }

    fn services_with(&self, code: Code) -> impl Iterator<Item = &ServiceRow> {
        self.services.iter().filter(|_| self.is_monitored()).filter(move |service| match code {
            Code::ServiceDown => service.outage.is_some(),
            // The outage already reports the missing instances, but not the harm to machines.
            Code::InstancesMissing if service.outage.is_some() => {
                service.record.slots.values().any(|slot| stalls_machines(slot))
            }
            Code::InstancesMissing => service.lacks_instances(),
            Code::RolloutFailed => service.failed_rollout().is_some(),
            Code::RunFailed => service.failed_run().is_some(),
            Code::DataConflict => service.conflict.is_some(),
            Code::RedundancyLost => service.single_point.is_some(),
            _ => service.missed_run().is_some(),
        })
    }
}

impl View {
    /// Returns the problems of these stacks. Each stack has at most one per code, so that no stack can hide
    /// the others.
    pub fn stack_problems(&self, rows: &[&StackRow]) -> Vec<Problem> {
        let with_code =
            |code| rows.iter().filter_map(move |row| self.of_services(row, code)).take(SAME_CODE_MAX);
        let pauses = [Pause::Panic, Pause::Restore, Pause::LostHistory]
            .into_iter()
            .filter_map(|pause| of_pause(rows, pause));
        SERVICE_CODES.into_iter().flat_map(with_code).chain(pauses).collect()
    }

    /// Returns one problem for all agents with the same fault.
    pub(crate) fn forwarder_problems(&self, faults: &[ForwarderFault]) -> Vec<Problem> {
        use AgentState::{Disconnected, Replaced, Unreachable, Unresponsive};
        // An agent that is away is a problem of its own.
        let present = |id: &str| {
            self.agent(id)
                .filter(|row| !matches!(row.state, Disconnected | Replaced | Unreachable | Unresponsive))
        };
        let mut by_text = BTreeMap::<_, Vec<_>>::new();
        for fault in
            faults.iter().filter(|fault| fault.peer.as_deref().is_none_or(|peer| present(peer).is_some()))
        {
            by_text.entry((fault.peer.is_some(), &fault.text)).or_default().extend(present(&fault.agent));
        }
        by_text.retain(|_, rows| !rows.is_empty());
        let describe = |((is_of_peer, text), rows): ((bool, &String), Vec<&crate::AgentRow>)| {
            let found = problem(
                Code::ForwarderFault,
                format!(
                    "The forwarder of {} {text}",
                    first_few(rows.iter().map(|row| self.agent_label(row)))
                ),
                "Some connections to services fail there",
                if is_of_peer {
                    "Let agents reach each other at their --forwarder-port"
                } else {
                    "Remove the cause on that machine"
                },
            );
            about(found, Kind::Agent, rows.iter().map(|row| &row.agent.id), None)
        };
        by_text.into_iter().take(SAME_CODE_MAX).map(describe).collect()
    }

    fn of_services(&self, row: &StackRow, code: Code) -> Option<Problem> {
        let service = row.services_with(code).next()?;
        // Stalled machines are the probable cause if other instances are missing too.
        if code == Code::InstancesMissing
            && let Some(mut found) = of_stalls(row)
        {
            let stalls = |other: &&ServiceRow| other.record.slots.values().any(|slot| stalls_machines(slot));
            name_others(&mut found, row.services_with(code).filter(|other| !stalls(other)));
            return Some(found);
        }

        let stack = &row.stack.name;
        let name = format!("{}/{}", row.stack.name, service.name);
        let (mut found, since) = match code {
            Code::ServiceDown => {
                let outage = service.outage?;
                let (cause, consequence) = if outage.is_ready {
                    let cause =
                        format!("Service {name} was down for {}", duration(outage.downtime(self.built).0));
                    (cause, "It is ready now, and has recovered when it stays so for a minute".to_owned())
                } else {
                    let obstacle = self.obstacle(row, service).map(|obstacle| format!("; {obstacle}"));
                    (
                        format!("Service {name} is down"),
                        format!("No instance is ready{}", obstacle.unwrap_or_default()),
                    )
                };
                let remedy = format!("`mesarch stack status {stack}` has the reason for each slot");
                (problem(code, cause, consequence, remedy), Some(outage.began))
            }
            Code::InstancesMissing => {
                let noun = if service.is_job() { "Job" } else { "Service" };
                let cause = match service.missing.len() {
                    0 => format!("{noun} {name} runs on no agent"),
                    _ if service.has_several_copies() => {
                        format!("{noun} {name} has several copies of its data")
                    }
                    // An instance in a crash loop is ready between two crashes.
                    unstable if !service.is_job() && service.ready + unstable > service.desired => {
                        format!("{noun} {name} has {}", counted(unstable, "unstable instance"))
                    }
                    missing => format!(
                        "{noun} {name} lacks {} of {}",
                        count(missing),
                        counted(service.desired, "instance")
                    ),
                };
                let remedy = format!("`mesarch stack status {stack}` has the reason for each slot");
                (problem(code, cause, self.obstacle(row, service).unwrap_or_default(), remedy), None)
            }
            Code::RolloutFailed => {
                let (revision, reason) = service.failed_rollout()?;
                let rollout = &service.record.rollout;
                let result = match rollout.phase {
                    Phase::RollingBack => "It is being rolled back",
                    Phase::RolledBack => "It was rolled back",
                    _ => "The rollout has stopped",
                };
                let cause = format!("Revision {revision} of {name} failed");
                let remedy = match service.record.completed {
                    _ if reports_full_disk(reason) => {
                        "Free disk space on the agent, and deploy the same file again".to_owned()
                    }
                    _ if service.record.may_have_migrated => format!(
                        "Read the service's log. If it is migrating its data, wait with `mesarch stack resume {stack}`; \
                         a corrected file or `mesarch stack rollback {stack}` interrupts that"
                    ),
                    Some(_) => format!(
                        "Remove the cause and deploy again, or return to the last good revision with `mesarch stack rollback {stack}`"
                    ),
                    None => {
                        format!(
                            "Remove the cause, and deploy a corrected file or try again with `mesarch stack resume {stack}`"
                        )
                    }
                };
                (problem(code, cause, row.with_detail(result, reason), remedy), Some(rollout.since))
            }
            Code::DataConflict => {
                let id = service.conflict.as_ref()?;
                let volume = self.state.volume(id)?;
                let own = self.state.host_of(volume.location.agent()?);
                let others = first_few(volume.conflicts.iter().map(|agent| self.state.host_of(agent)));
                let hosts = format!("it uses the copy on {own}, not that on {others}");

                let cause = format!("The data {id} of {name} has several copies");
                let remedy = format!(
                    "Compare them, and choose one with `mesarch stack volume assign {stack} {id} HOST`"
                );
                (problem(code, cause, row.with_detail("It may run on the wrong data", &hosts), remedy), None)
            }
            Code::RedundancyLost => (lost_redundancy(&name, service, service.single_point.as_ref()?), None),
            _ => {
                let (run, verb) = if code == Code::RunFailed {
                    (service.failed_run()?, "failed")
                } else {
                    (service.missed_run()?, "did not start")
                };
                let consequence = row.with_detail(format!("Run {} {}", run.number, run.state), &run.reason);
                let action = match service.record.active_runs().next() {
                    Some(_) => format!("`mesarch job stop {name}` stops the active ones"),
                    None => format!("`mesarch job run {name}` starts one"),
                };
                let remedy = format!("`mesarch job history {name}` lists its runs, and {action}");
                (problem(code, format!("Job {name} {verb}"), consequence, remedy), run.end_time)
            }
        };
        name_others(&mut found, row.services_with(code).skip(1));
        Some(about(found, Kind::Stack, [stack], since))
    }
}

fn name_others<'a>(problem: &mut Problem, services: impl Iterator<Item = &'a ServiceRow>) {
    let others = first_few(services.map(|other| &other.name));
    if !others.is_empty() {
        problem.cause += &format!(" (also affected: {others})");
    }
}

/// Names the services of a stack that wait because they may stall their machines.
fn of_stalls(row: &StackRow) -> Option<Problem> {
    let stack = &row.stack.name;
    let waits = |service: &&ServiceRow| service.record.slots.values().any(|slot| stalls_machines(slot));
    let services: Vec<_> = row.services.iter().filter(waits).collect();
    let first = services.first()?;

    let names: Vec<_> = services.iter().map(|service| format!("{stack}/{}", service.name)).collect();
    let cause = match &names[..] {
        [name] => format!("Service {name} may stall its machines"),
        _ => format!("Services {} may stall their machines", first_few(&names)),
    };
    let consequence = "Agents fell silent within a minute of a start. Until an instance has lived for a minute, \
                       only one starts at a time, after five minutes or more";
    let remedy = format!(
        "Deploy a fix, such as a memory limit. If the agents failed for another reason, \
         `mesarch service restart {stack}/{}` ends the wait",
        first.name
    );
    Some(about(problem(Code::InstancesMissing, cause, consequence, remedy), Kind::Stack, [stack], None))
}

fn lost_redundancy(name: &str, service: &ServiceRow, point: &SinglePoint) -> Problem {
    let replicas = service.desired;
    let (location, part) = match point {
        SinglePoint::Agent(_) => ("on one agent".to_owned(), "machine"),
        SinglePoint::Zone(zone) => (format!("in the zone {zone}"), "zone"),
    };
    let cause = format!("All {} of service {name} run {location}", counted(replicas, "instance"));

    // An instance that stops first keeps its place in a restart.
    let remedy = if service.spec.is_always_stop_first() {
        format!(
            "`mesarch service scale {name} 1`, and then `mesarch service scale {name} {replicas}`, spreads them"
        )
    } else {
        format!("`mesarch service restart {name}` spreads them")
    };
    problem(
        Code::RedundancyLost,
        cause,
        format!("The service is down if that {part} fails"),
        format!("{remedy}, if another {part} has room"),
    )
}

fn of_pause(rows: &[&StackRow], pause: Pause) -> Option<Problem> {
    let mut paused = rows.iter().filter(|row| row.unwanted_pause() == Some(pause));
    let names: Vec<&str> = paused.clone().map(|row| &*row.stack.name).collect();
    let (cause, name) = match names[..] {
        [] => return None,
        [name] => (format!("Stack {name} is {pause}"), name),
        _ => (format!("Stacks {} are {pause}", first_few(&names)), "NAME"),
    };
    let remedy = if pause == Pause::LostHistory {
        format!(
            "Restore the masters first. `mesarch stack resume {name}` would continue with an outdated definition"
        )
    } else if paused.all(|row| row.stack.is_detached_run) {
        format!("Run `mesarch stack resume {name}`")
    } else {
        format!("Deploy the newest file, or run `mesarch stack resume {name}`")
    };
    let found =
        problem(Code::StackPaused, cause, "No failed instance is replaced, and no job starts", remedy);
    Some(about(found, Kind::Stack, names, None))
}
