//! The agents, frameworks and tasks of a cluster at one moment, in the form that commands show.
//!
//! The names of the fields are those of the masters' `/state`, and are the keys of `-o json`. Times are seconds since 1970.

pub(super) mod fetch;
#[cfg(test)]
pub(super) mod fixture;
pub(super) mod history;
mod lookup;
pub(super) mod problems;
mod task;

use std::collections::{BTreeMap, HashMap, HashSet};

use mesarch_client::v1::master::response::{GetState, get_agents, get_frameworks};
use mesarch_client::v1::{self, DrainState, FrameworkInfo, Resource, TimeInfo, agent_info::capability};
use mesarch_mesos_api::convert::attributes_from_v1;
use mesarch_state::{DETACHED, RUN_LABEL};
use serde::{Deserialize, Serialize};

use crate::commands::format;

pub(super) use lookup::without_cluster;
pub(super) use task::{Task, state_name};

/// All objects that the caller may see.
#[derive(Debug, Default)]
pub(super) struct ClusterView {
    /// Time from which ages are counted.
    pub(super) now: f64,
    /// Sorted by host name.
    pub(super) agents: Vec<Agent>,
    /// With removed ones, oldest first.
    pub(super) frameworks: Vec<Framework>,
    /// With ended ones, oldest first.
    pub(super) tasks: Vec<Task>,
    pub(super) offers: Vec<Offer>,
}

/// Amounts of scalar resources by name: cores for `cpus`, MB for `mem` and `disk`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Amounts(pub(super) BTreeMap<String, f64>);

impl Amounts {
    fn of(resources: &[Resource]) -> Self {
        let mut amounts = Self(["cpus", "mem", "disk", "gpus"].map(|name| (name.to_owned(), 0.0)).into());
        for resource in resources {
            resource.scalar.iter().for_each(|scalar| amounts.add(&resource.name, scalar.value));
        }
        amounts
    }

    pub(super) fn sum<'a>(all: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut sum = Self::default();
        all.into_iter().flat_map(|amounts| &amounts.0).for_each(|(name, amount)| sum.add(name, *amount));
        sum
    }

    fn add(&mut self, name: &str, amount: f64) {
        let sum = self.0.entry(name.to_owned()).or_default();
        // Amounts have three decimals.
        *sum = ((*sum + amount) * 1000.0).round() / 1000.0;
    }

    pub(super) fn get(&self, name: &str) -> f64 {
        self.0.get(name).copied().unwrap_or_default()
    }

    /// Formats one amount with its unit.
    pub(super) fn show(&self, name: &str) -> String {
        format::amount(name, self.get(name))
    }

    /// The names of the resources with an amount above zero.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter(|(_, amount)| **amount > 0.0).map(|(name, _)| name.as_str())
    }

    /// Formats all amounts above zero, such as `cpus 2, mem 4G`.
    pub(super) fn summary(&self) -> String {
        self.names().map(|name| format!("{name} {}", self.show(name))).collect::<Vec<_>>().join(", ")
    }
}

/// The possible use of an agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum AgentCondition {
    #[default]
    Active,
    Draining,
    Drained,
    Deactivated,
    Disconnected,
    Unreachable,
}

impl AgentCondition {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Drained => "drained",
            Self::Deactivated => "deactivated",
            Self::Disconnected => "disconnected",
            Self::Unreachable => "unreachable",
        }
    }
}

/// A registered or unreachable agent. Of an unreachable agent, only id and host name are known.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Agent {
    pub(super) id: String,
    pub(super) short_id: String,
    pub(super) hostname: String,
    /// `host:port`
    pub(super) address: Option<String>,
    pub(super) condition: AgentCondition,
    /// Start of the drain, or time at which the agent became unreachable.
    pub(super) condition_time: Option<f64>,
    pub(super) active: bool,
    pub(super) version: String,
    pub(super) resources: Amounts,
    pub(super) used_resources: Amounts,
    pub(super) offered_resources: Amounts,
    /// By role.
    pub(super) reserved_resources: BTreeMap<String, Amounts>,
    pub(super) attributes: BTreeMap<String, String>,
    /// `region/zone`
    pub(super) domain: Option<String>,
    /// True if the agent limits what its tasks use.
    pub(super) has_limits: bool,
    pub(super) registered_time: Option<f64>,
    pub(super) reregistered_time: Option<f64>,
    /// Number of tasks that have not ended.
    pub(super) tasks: usize,
}

impl Agent {
    fn of(agent: get_agents::Agent) -> Self {
        let info = agent.agent_info;
        let condition = match agent.drain_info.map(|drain| drain.state()) {
            Some(DrainState::Draining) => AgentCondition::Draining,
            Some(DrainState::Drained) => AgentCondition::Drained,
            _ if agent.deactivated == Some(true) => AgentCondition::Deactivated,
            _ if agent.active => AgentCondition::Active,
            _ => AgentCondition::Disconnected,
        };
        let mut reserved = BTreeMap::<String, Amounts>::new();
        for resource in &agent.total_resources {
            if let (Some(reservation), Some(scalar)) = (resource.reservations.last(), &resource.scalar) {
                reserved.entry(reservation.role().to_owned()).or_default().add(&resource.name, scalar.value);
            }
        }
        let attributes = attributes_from_v1(&info.attributes).into_iter();
        let domain = info.domain.and_then(|domain| domain.fault_domain);
        Self {
            id: info.id.unwrap_or_default().value,
            hostname: info.hostname,
            address: agent.pid.and_then(|pid| Some(pid.split_once('@')?.1.to_owned())),
            condition,
            condition_time: agent.estimated_drain_start_time.map(seconds),
            active: agent.active,
            version: agent.version,
            resources: Amounts::of(&agent.total_resources),
            used_resources: Amounts::of(&agent.allocated_resources),
            offered_resources: Amounts::of(&agent.offered_resources),
            reserved_resources: reserved,
            attributes: attributes.map(|it| (it.name.to_string(), it.value.to_string())).collect(),
            domain: domain.map(|domain| format!("{}/{}", domain.region.name, domain.zone.name)),
            has_limits: agent
                .capabilities
                .iter()
                .any(|it| it.r#type() == capability::Type::TaskResourceLimits),
            registered_time: agent.registered_time.map(seconds),
            reregistered_time: agent.reregistered_time.map(seconds),
            ..Self::default()
        }
    }

    /// Host name and short id, for messages.
    pub(super) fn label(&self) -> String {
        format!("{} ({})", self.hostname, self.short_id)
    }
}

/// The connection of a framework.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum FrameworkCondition {
    #[default]
    Active,
    /// A run of `mesarch run --detach` without a client.
    Detached,
    /// A detached run whose tasks have ended. It stays registered, so that the masters keep these tasks.
    Ended,
    Disconnected,
    Removed,
}

impl FrameworkCondition {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Detached => "detached",
            Self::Ended => "ended",
            Self::Disconnected => "disconnected",
            Self::Removed => "removed",
        }
    }

    pub(super) fn is_over(self) -> bool {
        matches!(self, Self::Ended | Self::Removed)
    }
}

/// A registered or removed framework.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Framework {
    pub(super) id: String,
    pub(super) short_id: String,
    pub(super) name: String,
    pub(super) condition: FrameworkCondition,
    pub(super) active: bool,
    pub(super) roles: Vec<String>,
    pub(super) user: String,
    pub(super) principal: Option<String>,
    pub(super) used_resources: Amounts,
    pub(super) offered_resources: Amounts,
    pub(super) registered_time: Option<f64>,
    pub(super) reregistered_time: Option<f64>,
    pub(super) unregistered_time: Option<f64>,
    /// Number of tasks that have not ended.
    pub(super) tasks: usize,
    #[serde(skip)]
    pub(super) info: FrameworkInfo,
}

impl Framework {
    fn of(framework: get_frameworks::Framework) -> Self {
        let info = framework.framework_info;
        let condition = match framework.connected || framework.recovered {
            _ if framework.unregistered_time.is_some() => FrameworkCondition::Removed,
            true => FrameworkCondition::Active,
            false if run_label(&info) == Some(DETACHED) => FrameworkCondition::Detached,
            false => FrameworkCondition::Disconnected,
        };
        Self {
            id: info.id.clone().unwrap_or_default().value,
            name: info.name.clone(),
            condition,
            active: framework.active,
            roles: if info.roles.is_empty() { vec![info.role().to_owned()] } else { info.roles.clone() },
            user: info.user.clone(),
            principal: info.principal.clone(),
            used_resources: Amounts::of(&framework.allocated_resources),
            offered_resources: Amounts::of(&framework.offered_resources),
            registered_time: framework.registered_time.map(seconds),
            reregistered_time: framework.reregistered_time.map(seconds),
            unregistered_time: framework.unregistered_time.map(seconds),
            info,
            ..Self::default()
        }
    }

    /// Returns true if `mesarch run` has created this framework.
    pub(super) fn is_run(&self) -> bool {
        run_label(&self.info).is_some()
    }

    /// Name and short id, for messages.
    pub(super) fn label(&self) -> String {
        format!("{} ({})", self.name, self.short_id)
    }
}

fn run_label(info: &FrameworkInfo) -> Option<&str> {
    info.labels.as_ref()?.labels.iter().find(|label| label.key == RUN_LABEL)?.value.as_deref()
}

/// An offer that its framework has not answered.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Offer {
    pub(super) id: String,
    pub(super) short_id: String,
    pub(super) framework_id: String,
    pub(super) framework_name: String,
    pub(super) role: String,
    pub(super) slave_id: String,
    pub(super) hostname: String,
    pub(super) resources: Amounts,
}

impl Offer {
    fn of(offer: &v1::Offer, framework: &FrameworkInfo) -> Self {
        Self {
            id: offer.id.value.clone(),
            short_id: lookup::without_cluster(&offer.id.value).to_owned(),
            framework_id: offer.framework_id.value.clone(),
            framework_name: framework.name.clone(),
            role: offer.allocation_info.as_ref().map_or("*", |info| info.role()).to_owned(),
            slave_id: offer.agent_id.value.clone(),
            hostname: offer.hostname.clone(),
            resources: Amounts::of(&offer.resources),
        }
    }
}

/// A role, as in the masters' `/roles`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Role {
    pub(super) name: String,
    pub(super) weight: f64,
    pub(super) quota: Quota,
    pub(super) resources: Amounts,
    pub(super) allocated: Amounts,
    pub(super) offered: Amounts,
    pub(super) reserved: Amounts,
    /// Ids of the subscribed frameworks.
    pub(super) frameworks: Vec<String>,
}

/// The quota of a role, and the resources that count against it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Quota {
    pub(super) guarantee: Amounts,
    pub(super) limit: Amounts,
    pub(super) consumed: Amounts,
}

impl ClusterView {
    /// Converts the response to GET_STATE, which does not list `unreachable` agents.
    pub(super) fn new(state: GetState, unreachable: Vec<Agent>, now: f64) -> Self {
        let agents = state.get_agents.unwrap_or_default().agents.into_iter().map(Agent::of);
        let frameworks = state.get_frameworks.unwrap_or_default();
        let offers = frameworks.frameworks.iter().flat_map(|framework| {
            framework.offers.iter().map(|offer| Offer::of(offer, &framework.framework_info))
        });
        let offers = offers.collect();
        let frameworks = frameworks.completed_frameworks.into_iter().chain(frameworks.frameworks);
        let tasks = state.get_tasks.unwrap_or_default();
        let completed = tasks.completed_tasks.into_iter().map(|task| Task::of(task, true));
        let open = tasks.unreachable_tasks.into_iter().chain(tasks.tasks).map(|task| Task::of(task, false));
        let mut view = Self {
            now,
            agents: agents.chain(unreachable).collect(),
            frameworks: frameworks.map(Framework::of).collect(),
            tasks: completed.chain(open).collect(),
            offers,
        };
        let time = |time: Option<f64>| time.unwrap_or(f64::MAX);
        view.agents.sort_by_cached_key(|agent| (agent.hostname.clone(), agent.id.len(), agent.id.clone()));
        view.frameworks
            .sort_by(|one, other| time(one.registered_time).total_cmp(&time(other.registered_time)));
        view.tasks.sort_by(|one, other| {
            time(one.start_time).total_cmp(&time(other.start_time)).then_with(|| one.id.cmp(&other.id))
        });
        view.remove_repeated_tasks();
        view.link_tasks();
        view.shorten_ids();
        view
    }

    /// The masters list an ended task once more whenever its agent returns before the end is acknowledged. The last entry
    /// is the current one.
    fn remove_repeated_tasks(&mut self) {
        self.tasks.dedup_by(|later, earlier| {
            let is_same = (&later.id, &later.framework_id, later.start_time)
                == (&earlier.id, &earlier.framework_id, earlier.start_time);
            let is_repeated = is_same && later.start_time.is_some();
            if is_repeated {
                std::mem::swap(later, earlier);
            }
            is_repeated
        });
    }

    /// Copies names to the tasks, counts the tasks of agents and frameworks, and finds the ended runs.
    fn link_tasks(&mut self) {
        let mut agents: HashMap<String, &mut Agent> =
            self.agents.iter_mut().map(|it| (it.id.clone(), it)).collect();
        let mut frameworks: HashMap<String, &mut Framework> =
            self.frameworks.iter_mut().map(|it| (it.id.clone(), it)).collect();
        for task in &mut self.tasks {
            let is_live = usize::from(!task.has_ended());
            if let Some(agent) = agents.get_mut(&task.slave_id) {
                task.hostname = Some(agent.hostname.clone());
                agent.tasks += is_live;
            }
            if let Some(framework) = frameworks.get_mut(&task.framework_id) {
                task.framework_name.clone_from(&framework.name);
                framework.tasks += is_live;
            }
        }
        let with_tasks: HashSet<&str> = self.tasks.iter().map(|task| task.framework_id.as_str()).collect();
        for run in self.frameworks.iter_mut().filter(|it| it.condition == FrameworkCondition::Detached) {
            // A caller who sees none of its tasks cannot tell.
            if run.tasks == 0 && with_tasks.contains(run.id.as_str()) {
                run.condition = FrameworkCondition::Ended;
            }
        }
    }
}

fn seconds(time: TimeInfo) -> f64 {
    (time.nanoseconds / 1_000_000) as f64 / 1000.0
}
