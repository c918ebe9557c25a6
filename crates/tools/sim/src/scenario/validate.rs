//! Rejects the scenarios that the simulator cannot judge. Otherwise a mistake in a file would look like a
//! fault of the product.

use std::collections::BTreeSet;

use mesarch_types::Role;

use super::{Kind, Scenario, Service, Step, Work};
use crate::stacks::SCHEDULED_JOB;

/// The latest time of a step, and the longest outage, in seconds.
const SECONDS_MAX: u64 = 86_400;
/// The highest number of a host.
const HOST_MAX: usize = 200;

/// The reason why a text is no valid scenario.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidScenario {
    /// The text has a mistake at this line and column.
    #[error(transparent)]
    Syntax(#[from] Box<ron::error::SpannedError>),
    /// A step has a value that the simulator does not support.
    #[error("step {number}: {reason}")]
    Step {
        /// The position of the step, from 1.
        number: usize,
        /// The field and its limit.
        reason: String,
    },
}

/// The hosts and names that earlier steps have used.
#[derive(Default)]
struct Seen {
    hosts: BTreeSet<usize>,
    stacks: BTreeSet<&'static str>,
    works: BTreeSet<&'static str>,
}

pub(super) fn check(scenario: &Scenario) -> Result<(), InvalidScenario> {
    let mut seen = Seen::default();
    let mut previous = 0;
    for (number, (at, step)) in (1..).zip(&scenario.steps) {
        let is_in_order = (previous..=SECONDS_MAX * 1000).contains(at);
        previous = *at;

        require(is_in_order, "its time must be from that of the previous step to one day")
            .and_then(|()| check_step(step, &mut seen))
            .map_err(|reason| InvalidScenario::Step { number, reason })?;
    }
    Ok(())
}

fn require(holds: bool, reason: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(reason.to_owned()) }
}

fn check_step(step: &Step, seen: &mut Seen) -> Result<(), String> {
    require(step.outage_seconds() <= SECONDS_MAX, "`seconds` must be at most one day")?;

    match *step {
        Step::AddAgent { host, cpus, .. } => {
            require(host <= HOST_MAX && seen.hosts.insert(host), "`host` must be new, and at most 200")?;
            require((1..=1000).contains(&cpus), "`cpus` must be from 1 to 1000")
        }
        Step::SetQuota { guarantee, limit, .. } => {
            require(limit.is_none_or(|limit| guarantee <= limit), "`guarantee` must not exceed `limit`")
        }
        Step::SetPolicy { name } => {
            require(["drf", "priority", "random"].contains(&name), "`name` must be drf, priority or random")
        }
        Step::Deploy { stack, role, ref services, .. } => {
            seen.stacks.insert(stack);
            require(!seen.works.contains(stack), "`stack` is the name of a job or a framework")?;
            check_name(stack)?;
            require(!parse_role(role)?.is_preemptible(), "the checks do not cover a preemptible stack")?;
            check_services(services)
        }
        Step::Submit(work) => {
            require(!seen.stacks.contains(work.name) && seen.works.insert(work.name), "`name` must be new")?;
            check_work(&work)
        }
        _ => Ok(()),
    }
}

/// The checks find the stack and the service in the id of a task.
fn check_name(name: &str) -> Result<(), String> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    let reason = format!(
        "the name \"{name}\" must have only lower-case letters and digits, and not be {SCHEDULED_JOB}"
    );
    require(is_plain && !name.is_empty() && name != SCHEDULED_JOB, &reason)
}

fn parse_role(role: &str) -> Result<Role, String> {
    Role::parse(role).map_err(|error| format!("`role`: {error}"))
}

fn check_services(services: &[Service]) -> Result<(), String> {
    for service in services {
        check_name(service.name)?;
        require((0.001..=1000.0).contains(&service.cpus), "`cpus` must be from 0.001 to 1000")?;
    }

    let definitions: Vec<_> = services.iter().map(Service::definition).collect();
    mesarch_services_core::compile(&definitions, |_, _| Ok(()))
        .map(drop)
        .map_err(|errors| format!("{errors:?}"))
}

fn check_work(work: &Work) -> Result<(), String> {
    check_name(work.name)?;
    parse_role(work.role)?;
    require(work.kind != Kind::Service, "a scenario starts services with Deploy")?;
    require(work.cpus > 0 && work.tasks > 0, "`cpus` and `tasks` must be above zero")?;

    let tasks_max = if work.is_gang { 100 } else { 10_000 };
    require(
        !work.is_job() || work.tasks <= tasks_max,
        "`tasks` of a job must be at most 10000, or 100 in a gang",
    )?;
    let (shortest, longest) = work.seconds;
    require(
        shortest <= longest && longest <= super::ENDLESS.1,
        "`seconds` must ascend, and be at most 1000000",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_the_step_and_the_field() {
        for (step, field) in [
            ("(0, AddAgent(host: 1, cpus: 4))", "time"),
            ("(9, AddAgent(host: 0, cpus: 4))", "`host`"),
            ("(9, AddAgent(host: 1, cpus: 0))", "`cpus`"),
            ("(9, LosePower(host: 0, seconds: Some(100000)))", "`seconds`"),
            (r#"(9, SetQuota(team: "a", guarantee: 2, limit: Some(1)))"#, "`guarantee`"),
            (r#"(9, Deploy(stack: "my_shop", role: "a", services: []))"#, "my_shop"),
            (r#"(9, Deploy(stack: "shop", role: "a", services: []))"#, "services"),
            (r#"(9, Deploy(stack: "shop", role: "a", services: [(name: "web", cpus: -1.0)]))"#, "`cpus`"),
        ] {
            let text = format!("(seed: 1, steps: [(5, AddAgent(host: 0, cpus: 4)), {step}])");
            let error = Scenario::parse(text.leak()).expect_err(step).to_string();
            assert!(error.starts_with("step 2: ") && error.contains(field), "{error}");
        }
    }
}
