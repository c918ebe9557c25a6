//! Converts rows to the messages of the API.

use std::collections::BTreeMap;

use mesarch_proto::{cluster, fields};
use mesarch_state::model::{Offer, Report};
use mesarch_types::{Quantities, RUN_LABEL, Resource, Role, TaskState, WallMillis, resource::Value};
use strum::VariantArray;

use crate::{AgentRow, FrameworkRow, FrameworkState, TaskRow, View, format::shortened, reports};

/// Maximum number of the labels, and of the ranges of ports, of a task, and of the volumes of an agent. Users
/// choose how many there are.
const ITEMS_MAX: usize = 100;

pub(crate) fn seconds(at: WallMillis) -> f64 {
    at.0 as f64 / 1000.0
}

pub(crate) fn task_state(state: TaskState) -> cluster::task::State {
    cluster::task::State::VARIANTS[state as usize]
}

/// Sums the scalar resources by name. Omits revocable ones, because they are a second use of other resources.
fn amounts<'a>(resources: impl IntoIterator<Item = &'a Resource>) -> BTreeMap<String, f64> {
    let mut sums = BTreeMap::new();
    for resource in resources {
        add(&mut sums, resource);
    }
    sums
}

fn add(sums: &mut BTreeMap<String, f64>, resource: &Resource) {
    if let Some(amount) = resource.value.as_scalar().filter(|_| !resource.revocable) {
        let sum = sums.entry(resource.name.to_string()).or_default();
        *sum = ((*sum + amount.to_f64()) * 1000.0).round() / 1000.0;
    }
}

pub(crate) fn quantities(quantities: &Quantities) -> BTreeMap<String, f64> {
    quantities.iter().map(|(name, amount)| (name.to_string(), amount.to_f64())).collect()
}

fn status(report: &Report) -> cluster::TaskStatus {
    cluster::TaskStatus {
        state: task_state(report.state).into(),
        time: seconds(report.at),
        message: reports::message(report).into_owned(),
        healthy: fields::TaskStatus(&report.status).healthy(),
    }
}

impl View {
    pub(crate) fn agent_message(&self, row: &AgentRow) -> cluster::Agent {
        let agent = &row.agent;
        let total = row.agent.total();
        let mut reserved = BTreeMap::<String, cluster::Amounts>::new();
        for resource in total.iter() {
            if let Some(role) = resource.reserved_role() {
                add(&mut reserved.entry(role.to_string()).or_default().amounts, resource);
            }
        }
        let attributes = agent.spec.attributes.iter();
        cluster::Agent {
            id: agent.id.to_string(),
            short_id: self.short_id(&agent.id).to_owned(),
            hostname: agent.spec.hostname.to_string(),
            address: row.address(),
            state: row.state.into(),
            state_time: row.since.map(seconds),
            is_connected: row.absence.is_none(),
            has_drain: agent.administration.drain.is_some(),
            version: agent.spec.version.to_string(),
            feature_level: agent.spec.feature_level,
            resources: amounts(row.unrestricted_agent.total().iter()),
            used_resources: amounts(
                row.unrestricted_agent.shown_used().values().flat_map(|held| held.iter()),
            ),
            offered_resources: amounts(
                row.unrestricted_agent.shown_offered().values().flat_map(|held| held.iter()),
            ),
            reserved_resources: reserved,
            attributes: attributes
                .map(|attribute| (attribute.name.to_string(), attribute.value.to_string()))
                .collect(),
            domain: row.zone.clone(),
            has_limits: row.has_limits(),
            registered_time: seconds(agent.registered),
            reregistered_time: agent.reregistered.map(seconds),
            tasks: row.tasks as u64,
            volumes: self.volumes_on(&agent.id).iter().take(ITEMS_MAX).map(ToString::to_string).collect(),
            blocked_data: Vec::new(),
        }
    }

    /// Like [`Self::agent_message`], with the parts that are too expensive for a list.
    pub(crate) fn agent_details(&self, row: &AgentRow) -> cluster::Agent {
        let mut blocked_data = self.blocked_data_on(&row.agent.id);
        blocked_data.truncate(ITEMS_MAX);
        cluster::Agent { blocked_data, ..self.agent_message(row) }
    }

    pub(crate) fn framework_message(&self, row: &FrameworkRow) -> cluster::Framework {
        let framework = &row.framework;
        let spec = &row.framework.spec;
        let info = fields::FrameworkInfo(&spec.info);
        cluster::Framework {
            id: framework.id.to_string(),
            short_id: self.short_id(&framework.id).to_owned(),
            name: shortened(&spec.name),
            state: row.state.into(),
            roles: spec.roles.iter().map(Role::to_string).collect(),
            user: shortened(&spec.user),
            principal: spec.principal.as_deref().map(str::to_owned),
            hostname: shortened(info.hostname().unwrap_or_default()),
            webui_url: reports::web_address(framework).unwrap_or_default().to_owned(),
            failover_timeout: spec.failover_timeout.0 as f64 / 1000.0,
            is_run: info.label(RUN_LABEL).is_some()
                || self.state.stack_of(&framework.id).is_some_and(|stack| stack.is_detached_run),
            is_stack: framework.is_built_in(),
            used_resources: row.usage.used.by_name(),
            offered_resources: row.usage.offered.by_name(),
            registered_time: seconds(framework.registered),
            reregistered_time: framework.reregistered.map(seconds),
            unregistered_time: row.since.filter(|_| row.state == FrameworkState::Removed).map(seconds),
            tasks: row.live_tasks as u64,
        }
    }

    pub(crate) fn task_messages(&self, rows: &[&TaskRow]) -> Vec<cluster::Task> {
        rows.iter()
            .zip(self.short_task_ids(rows))
            .map(|(row, short_id)| self.task_message(row, short_id))
            .collect()
    }

    fn task_message(&self, row: &TaskRow, short_id: &str) -> cluster::Task {
        let task = &row.task;
        let info = fields::TaskInfo(&row.task.spec.info);
        let reason = match row.state {
            TaskState::Running if reports::is_healthy(task) == Some(false) => "unhealthy".to_owned(),
            TaskState::Running | TaskState::Finished => String::new(),
            _ => reports::last_message(task).into_owned(),
        };
        let ports = task.spec.resources.iter().filter_map(|resource| match &resource.value {
            Value::Ranges(ranges) if &*resource.name == "ports" => Some(ranges.iter()),
            _ => None,
        });
        let (container, nested) = reports::containers(task).unwrap_or_default();
        let agent = row.agent.map(|position| &self.agents[position]);
        let key = agent.and_then(|row| self.state.security().key_of(&row.agent));
        cluster::Task {
            id: row.id().to_owned(),
            short_id: short_id.to_owned(),
            launch: task.launch.to_string(),
            name: row.name().to_owned(),
            state: task_state(row.state).into(),
            reason,
            framework_id: task.framework.to_string(),
            framework_name: self.frameworks[row.framework].name.clone(),
            agent_id: task.agent.to_string(),
            hostname: self.host_of(row).to_owned(),
            agent_key: key.into_iter().flatten().map(|byte| format!("{byte:02x}")).collect(),
            agent_address: agent.filter(|agent| !agent.is_removed()).map(AgentRow::address),
            executor_id: task
                .spec
                .executor
                .as_ref()
                .map(|executor| executor.id.to_string())
                .unwrap_or_default(),
            container_id: container.to_owned(),
            nested_container_id: nested.unwrap_or_default().to_owned(),
            resources: amounts(task.spec.resources.iter()),
            ports: ports
                .flatten()
                .take(ITEMS_MAX)
                .map(|range| cluster::PortRange { begin: range.begin, end: range.end })
                .collect(),
            image: shortened(info.image().unwrap_or_default()),
            command: String::new(),
            labels: info
                .labels()
                .take(ITEMS_MAX)
                .map(|(key, value)| (shortened(key), shortened(value)))
                .collect(),
            start_time: row.started().map(seconds),
            end_time: row.ended().map(seconds),
            statuses: task.statuses.iter().map(|report| status(report)).collect(),
        }
    }

    pub(crate) fn offer_message(&self, offer: &Offer) -> cluster::Offer {
        cluster::Offer {
            id: offer.id.to_string(),
            short_id: self.short_id(&offer.id).to_owned(),
            framework_id: offer.framework.to_string(),
            framework_name: self
                .framework(offer.framework.as_str())
                .map(|row| row.name.clone())
                .unwrap_or_default(),
            role: offer.role.to_string(),
            agent_id: offer.agent.to_string(),
            hostname: self
                .agent(offer.agent.as_str())
                .map(|row| row.agent.spec.hostname.to_string())
                .unwrap_or_default(),
            resources: amounts(offer.resources.iter()),
        }
    }

    /// Returns the roles that have frameworks, resources, reservations, a weight or a quota, and their
    /// parents, by name.
    pub(crate) fn role_messages(&self) -> BTreeMap<String, cluster::Role> {
        let mut roles = BTreeMap::<Role, cluster::Role>::new();
        for framework in self.state.frameworks() {
            for role in &framework.spec.roles {
                roles.entry(role.clone()).or_default().frameworks.push(framework.id.to_string());
            }
        }
        for (role, usage) in &self.role_usage {
            let message = roles.entry(role.clone()).or_default();
            (message.used_resources, message.offered_resources) =
                (usage.used.by_name(), usage.offered.by_name());
        }
        for total in self.state.agents().map(|agent| agent.total()) {
            for (resource, role) in
                total.iter().filter_map(|resource| Some((resource, resource.reserved_role()?)))
            {
                add(&mut roles.entry(role.clone()).or_default().reserved_resources, resource);
            }
        }
        for quota in self.state.quotas() {
            let message = roles.entry(quota.role().clone()).or_default();
            (message.guarantee, message.limit) = (quantities(quota.guarantees()), quantities(quota.limits()));
        }
        let mut others: Vec<Role> = self.state.weights().map(|(role, _)| role.clone()).collect();
        let ancestors: Vec<_> =
            roles.keys().chain(&others).flat_map(|role| role.ancestors().map(Role::from)).collect();
        others.extend(ancestors);
        for role in others {
            roles.entry(role).or_default();
        }
        let complete = |(role, message): (Role, cluster::Role)| {
            let weight = self.state.weight(&role).thousandths() as f64 / 1000.0;
            let consumed = quantities(&self.consumption(&role));
            (role.to_string(), cluster::Role { name: role.to_string(), weight, consumed, ..message })
        };
        roles.into_iter().filter(|(role, _)| self.sees_role(role)).map(complete).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_states_keep_their_names() {
        for state in TaskState::ALL {
            assert_eq!(format!("TASK_{}", task_state(state).as_str_name()), state.name());
        }
    }
}
