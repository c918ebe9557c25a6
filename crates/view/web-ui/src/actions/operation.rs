//! Parses the form of a confirmation.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

use jiff::Timestamp;
use mesarch_proto::{
    cluster::{KillTasksRequest, TaskLaunch},
    stack::ChangeRequest,
};
use mesarch_state::{
    command::{DrainAgent, Window},
    model::MachineId,
};
use mesarch_types::{
    AgentId, FrameworkId, NodeId, Quantities, Quota, ReservationKind, Resource, Resources, Role,
    Unavailability, Weight, address::parse_member, host_name::full_host, parse_resources, valid_host_name,
};

use super::{Action, ActionKind};
use crate::{Parameters, View, format::shortened, pages::releasable};

/// A change that the user has confirmed. The master checks the permission and executes it.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "the variants have the names of the master's operations")]
pub enum Operation {
    DrainAgent(DrainAgent),
    DeactivateAgent(AgentId),
    ReactivateAgent(AgentId),
    MarkAgentGone(AgentId),
    Reserve(AgentId, Resources),
    Unreserve(AgentId, Resources),
    Teardown(FrameworkId),
    KillTasks(KillTasksRequest),
    ChangeStack(ChangeRequest),
    SetQuota { quota: Quota, force: bool },
    SetWeight(Role, Weight),
    SetPolicy(String),
    AddWindow(Window),
    CancelMaintenance(Vec<MachineId>),
    StartMaintenance(Vec<MachineId>),
    StopMaintenance(Vec<MachineId>),
    AddMember { node: NodeId, raft: String, client: String },
    PromoteMember(NodeId),
    TransferLeader(NodeId),
    RemoveMember(NodeId),
}

/// Reason why a form is rejected. Names the field.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FormError(pub(super) String);

/// Returns a function that adds the name of a field to an error.
fn in_field<E: Display>(field: &str) -> impl Fn(E) -> FormError {
    move |error| FormError(format!("{field}: {error}"))
}

impl Action {
    /// Returns the operation that a submitted form asks for.
    ///
    /// # Errors
    /// Fails if a field is invalid, if the typed name is wrong, or if `view` does not have the object.
    pub fn operation(&self, view: &View, form: &Parameters) -> Result<Operation, FormError> {
        if let Some(name) = self.name_to_type(view)
            && name != form.get("confirm").trim()
        {
            return Err(FormError(format!("Type “{name}” to confirm.")));
        }

        let missing = |noun| FormError(format!("There is no {noun} {}.", shortened(&self.object)));
        let agent =
            || view.find_agent(&self.object).ok().map(|row| &row.agent).ok_or_else(|| missing("agent"));
        let agent_id = || agent().map(|agent| agent.id.clone());
        let node =
            || self.object.parse().ok().filter(|node| *node > 0).map(NodeId).ok_or_else(|| missing("master"));
        let role = || Role::parse(form.get("role").trim_ascii()).map_err(in_field("Role"));

        Ok(match self.kind {
            ActionKind::Drain => {
                // A second drain would replace the settings of the first one.
                if agent()?.administration.drain.is_some() {
                    return Err(FormError("Somebody has already drained this agent.".to_owned()));
                }
                let grace = Some(form.get("grace")).filter(|grace| !grace.is_empty());
                let max_grace_ns = grace.map(nanoseconds).transpose().map_err(in_field("Grace period"))?;
                let max_grace_ns = max_grace_ns.map(i64::cast_unsigned);
                Operation::DrainAgent(DrainAgent {
                    agent: agent_id()?,
                    max_grace_ns,
                    mark_gone: false,
                    deadline: None,
                })
            }
            ActionKind::Deactivate => Operation::DeactivateAgent(agent_id()?),
            ActionKind::Reactivate => Operation::ReactivateAgent(agent_id()?),
            ActionKind::MarkGone => Operation::MarkAgentGone(agent_id()?),
            ActionKind::Reserve => Operation::Reserve(agent_id()?, reservation(form.get("resources"))?),
            ActionKind::Unreserve => {
                let reserved = releasable(&agent()?.total(), form.get("role"));
                if reserved.is_empty() || reserved.to_string() != form.get("resources") {
                    return Err(FormError("The reservation has changed. Check it again.".to_owned()));
                }
                Operation::Unreserve(agent_id()?, reserved)
            }
            ActionKind::Teardown => Operation::Teardown(
                view.present_framework(&self.object).ok_or_else(|| missing("framework"))?.id.clone(),
            ),
            ActionKind::StopTask => {
                let task = &view.find_task_object(&self.object).ok_or_else(|| missing("task"))?.task;
                // The form names the launch that the user has seen, because a successor can have the same id.
                let launch =
                    TaskLaunch { id: task.spec.id.to_string(), launch: form.get("launch").to_owned() };
                Operation::KillTasks(KillTasksRequest {
                    framework: task.framework.to_string(),
                    tasks: vec![launch],
                    grace_period_ms: None,
                })
            }
            ActionKind::Scale
            | ActionKind::Restart
            | ActionKind::RunJob
            | ActionKind::RetryJob
            | ActionKind::StopJob
            | ActionKind::RollBack
            | ActionKind::Pause
            | ActionKind::Resume => Operation::ChangeStack(self.confirmed_stack_request(view, form)?),
            ActionKind::SetQuota => {
                let quota = quota(role()?, form)?;
                let present = quota_text(view, quota.role());
                if present != form.get("present") {
                    let present =
                        if present.is_empty() { "no quota".to_owned() } else { shortened(&present) };
                    return Err(FormError(format!(
                        "The role now has {present}. Save again to replace this."
                    )));
                }
                Operation::SetQuota { quota, force: !form.get("force").is_empty() }
            }
            ActionKind::SetWeight => {
                let weight =
                    form.get("weight").trim().parse().map_err(|_| in_field("Weight")("expected a number"))?;
                Operation::SetWeight(role()?, Weight::from_f64(weight).map_err(in_field("Weight"))?)
            }
            ActionKind::SetPolicy => Operation::SetPolicy(form.get("policy").to_owned()),
            ActionKind::PlanWindow => Operation::AddWindow(window(view, form)?),
            ActionKind::CancelWindow => Operation::CancelMaintenance(scheduled_machines(view, form)),
            ActionKind::TakeDown => Operation::StartMaintenance(self.machines_of_window(view, form)?),
            ActionKind::BringUp => Operation::StopMaintenance(scheduled_machines(view, form)),
            ActionKind::AddMaster => new_member(form.get("member"))
                .ok_or_else(|| in_field("Master")("expected number=host:raftport/clientport"))?,
            ActionKind::PromoteMaster => Operation::PromoteMember(node()?),
            ActionKind::TransferLeadership => Operation::TransferLeader(node()?),
            ActionKind::RemoveMaster => Operation::RemoveMember(node()?),
        })
    }

    /// Returns the machines of the form. The confirmation has counted only the tasks of one window.
    fn machines_of_window(&self, view: &View, form: &Parameters) -> Result<Vec<MachineId>, FormError> {
        let has_object =
            |window: &&Window| window.machines.iter().any(|machine| machine.to_string() == self.object);
        let windows = view.state.schedule().iter().filter(has_object);
        let allowed: BTreeSet<_> = windows.flat_map(|window| &window.machines).collect();

        let machines = scheduled_machines(view, form);
        match machines.iter().find(|machine| !allowed.contains(machine)) {
            Some(other) => {
                Err(in_field("Machines")(format!("{} is not in this window", shortened(&other.to_string()))))
            }
            None => Ok(machines),
        }
    }
}

fn reservation(text: &str) -> Result<Resources, FormError> {
    let resources = parse_resources(text.trim(), &Role::any()).map_err(in_field("Resources"))?;
    let is_dynamic = |resource: &Resource| {
        resource.reservations.last().is_some_and(|reservation| reservation.kind == ReservationKind::Dynamic)
    };
    if resources.is_empty() || !resources.iter().all(is_dynamic) {
        return Err(in_field("Resources")("expected name(role,principal):amount, such as cpus(web,):2"));
    }
    Ok(resources)
}

/// Describes the quota of a role; empty without one. The form repeats the text, so that it replaces only what
/// the user has seen.
pub(super) fn quota_text(view: &View, role: &Role) -> String {
    let Some(quota) = view.state.quota(role) else { return String::new() };
    format!("the guarantee “{}” and the limit “{}”", quota.guarantees(), quota.limits())
}

fn quota(role: Role, form: &Parameters) -> Result<Quota, FormError> {
    let quantities = |name, label| form.get(name).trim().parse::<Quantities>().map_err(in_field(label));
    Quota::new(role, quantities("guarantee", "Guarantee")?, quantities("limit", "Limit")?)
        .map_err(in_field("Quota"))
}

fn window(view: &View, form: &Parameters) -> Result<Window, FormError> {
    let hosts =
        view.agents.iter().filter(|row| !row.is_removed()).map(|row| &*row.agent.spec.hostname).collect();
    let mut machines = Vec::new();
    for name in machine_lines(form) {
        if !valid_host_name(name) {
            return Err(in_field("Host names")(format!("{} is not a host name", shortened(name))));
        }
        // Lists show hosts without their domains, and users copy them from there.
        let host = full_host(name, &hosts).map_err(in_field("Host names"))?;
        machines.push(MachineId { hostname: host.to_lowercase().into(), ip: "".into() });
    }

    let start = instant(form.get("start").trim());
    let start_ns = start.ok_or_else(|| in_field("Start")("expected a time such as 2030-01-31T22:00:00Z"))?;
    let duration_ns = Some(nanoseconds(form.get("duration").trim()).map_err(in_field("Length"))?);
    Ok(Window { machines, unavailability: Unavailability { start_ns, duration_ns } })
}

fn machine_lines(form: &Parameters) -> impl Iterator<Item = &str> {
    form.get("machines").lines().map(str::trim).filter(|line| !line.is_empty())
}

/// Returns the machines that the lines name. The operation rejects those that are not in the schedule.
fn scheduled_machines(view: &View, form: &Parameters) -> Vec<MachineId> {
    let scheduled: BTreeMap<_, _> = view.state.machines().map(|(id, _)| (id.to_string(), id)).collect();
    machine_lines(form)
        .map(|line| match scheduled.get(&line.to_lowercase()) {
            Some(known) => (*known).clone(),
            None => MachineId { hostname: line.into(), ip: "".into() },
        })
        .collect()
}

/// Parses a duration such as `90m`.
fn nanoseconds(text: &str) -> Result<i64, &'static str> {
    let duration = mesarch_types::duration::parse(text).ok();
    duration
        .and_then(|duration| duration.as_nanos().try_into().ok())
        .ok_or("expected a duration such as 90m, 2h or 1d")
}

/// Parses a time such as `2030-01-31T22:00:00Z` to nanoseconds since 1970.
fn instant(text: &str) -> Option<i64> {
    text.parse::<Timestamp>().ok()?.as_nanosecond().try_into().ok()
}

/// Parses `number=host:raftport/clientport`.
fn new_member(text: &str) -> Option<Operation> {
    let (node, address) = parse_member(text).filter(|(node, _)| *node > 0)?;
    Some(Operation::AddMember { node: NodeId(node), raft: address.raft, client: address.client })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_times_and_members_are_parsed() {
        assert_eq!(nanoseconds("90m"), Ok(5_400_000_000_000));
        for wrong in ["", "m", "-1h", "5", "4294967295d"] {
            assert!(nanoseconds(wrong).is_err(), "{wrong}");
        }
        assert_eq!(instant("2026-12-21T22:35:49Z"), Some(1_797_892_549_000_000_000));
        for wrong in [
            "",
            "2026-02-30T00:00:00Z",
            "2026-12-21T22:35:49",
            "2026-12-21T24:00:00Z",
            "9999-01-01T00:00:00Z",
        ] {
            assert_eq!(instant(wrong), None, "{wrong}");
        }
        let added =
            Operation::AddMember { node: NodeId(4), raft: "[::1]:2".into(), client: "[::1]:1".into() };
        assert_eq!(new_member("4=[::1]:2/1"), Some(added));
        for wrong in ["", "0=h:2/1", "4=:2/1", "4=h:0/1", "4=h:2", "4=h/x:2/1"] {
            assert_eq!(new_member(wrong), None, "{wrong}");
        }
    }
}
