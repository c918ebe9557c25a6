//! The simulated cluster of a scenario: the state that a master would keep in addition to its allocator.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use mesarch_types::{
    AgentId, AgentView, Conversion, FrameworkCapability, FrameworkId, FrameworkView, Millis, Priority, Quota,
    Resources, Role, Unavailability, Weight,
};
use serde::{Deserialize, Serialize, Serializer};

use super::{
    Scenario,
    json::FromJson,
    step::{AddAgent, Framework, SetQuota, Step, UpdateAgent},
};
use crate::{Allocator, Config, PlannedOffer, Policy, RecoveryCause};

/// Maximum number of agents that one step adds.
const AGENTS_PER_STEP_MAX: u64 = 1_000_000;

/// Key of held resources: framework, role and agent.
pub(super) type Holding = (FrameworkId, Role, AgentId);

/// An offer made in a scenario.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Offer {
    /// The framework that receives the offer.
    #[serde(deserialize_with = "FromJson::from_json", serialize_with = "as_text")]
    pub framework: FrameworkId,
    /// The framework's role.
    #[serde(deserialize_with = "FromJson::from_json", serialize_with = "as_text")]
    pub role: Role,
    /// The agent that provides the resources.
    #[serde(deserialize_with = "FromJson::from_json", serialize_with = "as_text")]
    pub agent: AgentId,
    /// The offered resources.
    #[serde(deserialize_with = "FromJson::from_json", serialize_with = "as_text")]
    pub resources: Resources,
}

impl Offer {
    pub(super) fn holding(&self) -> Holding {
        (self.framework.clone(), self.role.clone(), self.agent.clone())
    }
}

/// An inverse offer made in a scenario.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct InverseOffer {
    /// The framework that receives the inverse offer.
    #[serde(deserialize_with = "FromJson::from_json", serialize_with = "as_text")]
    pub framework: FrameworkId,
    /// The agent that the framework must leave.
    #[serde(deserialize_with = "FromJson::from_json", serialize_with = "as_text")]
    pub agent: AgentId,
}

fn as_text<S: Serializer>(value: &impl fmt::Display, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

/// Error message of a rejected step, which has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Refused(pub(super) String);

impl<E: std::error::Error> From<E> for Refused {
    fn from(error: E) -> Self {
        Self(error.to_string())
    }
}

pub(super) fn refused<T>(message: impl fmt::Display) -> Result<T, Refused> {
    Err(Refused(message.to_string()))
}

/// The agents for which the allocator plans after a step.
pub(super) enum Scope {
    /// No agents.
    Nothing,
    /// The agent with newly freed resources.
    Agent(AgentId),
    /// All agents.
    All,
}

pub(super) struct Cluster {
    pub(super) allocator: Allocator,
    pub(super) now: Millis,
    pub(super) interval: Millis,
    pub(super) agents: BTreeMap<AgentId, AgentView>,
    pub(super) frameworks: BTreeMap<FrameworkId, FrameworkView>,
    /// Outstanding offers.
    pub(super) offered: BTreeMap<Holding, Resources>,
    /// Resources used by tasks.
    pub(super) used: BTreeMap<Holding, Resources>,
    /// Offers made by the current step.
    pub(super) offers: Vec<Offer>,
    pub(super) inverse_offers: Vec<InverseOffer>,
}

impl Cluster {
    pub(super) fn new(scenario: &Scenario, policy: Policy) -> Self {
        let options = &scenario.options;
        let default = Config::default();
        let interval = scenario.allocation_interval_ms.map_or(Millis(1000), |ms| Millis(ms.get()));
        let min_allocatable = options.min_allocatable_resources.clone();
        let config = Config {
            allocation_interval: interval,
            min_allocatable: min_allocatable.unwrap_or(default.min_allocatable.clone()),
            excluded_names: options.fair_sharing_excluded_resource_names.clone(),
            offers_per_second_max: u32::MAX,
            filter_gpus: options.filter_gpu_resources.unwrap_or(default.filter_gpus),
            region: options.region.clone(),
            policy,
            seed: options.seed,
            ..default
        };

        Self {
            allocator: Allocator::new(config),
            now: Millis::ZERO,
            interval,
            agents: BTreeMap::new(),
            frameworks: BTreeMap::new(),
            offered: BTreeMap::new(),
            used: BTreeMap::new(),
            offers: Vec::new(),
            inverse_offers: Vec::new(),
        }
    }

    /// Executes one step and its immediate consequences.
    pub(super) fn step(&mut self, step: &Step) -> Result<(), Refused> {
        let scope = match step {
            Step::AddAgent(step) => return self.add_agents(step),
            Step::AdvanceMs(ms) => {
                self.advance(*ms);
                Scope::Nothing
            }
            Step::UpdateAgent(step) => self.update_agent(step)?,
            Step::RemoveAgent(agent) => self.remove_agent(&agent.id)?,
            Step::DeactivateAgent(agent) => self.set_agent_active(&agent.id, false)?,
            Step::ActivateAgent(agent) => self.set_agent_active(&agent.id, true)?,
            Step::AddFramework(step) => self.add_framework(step)?,
            Step::UpdateFramework(step) => self.update_framework(step)?,
            Step::RemoveFramework(framework) => self.remove_framework(&framework.id)?,
            Step::DeactivateFramework(framework) => self.set_framework_active(&framework.id, false)?,
            Step::ActivateFramework(framework) => self.set_framework_active(&framework.id, true)?,
            Step::Suppress(step) => self.suppress(&step.framework, &step.roles)?,
            Step::Revive(step) => self.revive(&step.framework, &step.roles)?,
            Step::Decline(step) => self.decline(step)?,
            Step::Launch(used) => self.launch(used)?,
            Step::Free(used) => self.free(used)?,
            Step::Reserve(step) => self.convert(step, Conversion::Reserve)?,
            Step::Unreserve(step) => self.convert(step, Conversion::Unreserve)?,
            Step::Create(step) => self.convert(step, Conversion::Create)?,
            Step::Destroy(step) => self.convert(step, Conversion::Destroy)?,
            Step::AnswerInverse(step) => self.answer_inverse(step)?,
            Step::SetQuota(SetQuota { role, guarantees, limits }) => {
                let quota = Quota::new(role.clone(), guarantees.clone(), limits.clone())?;
                self.set(|allocator| allocator.set_quota(quota))
            }
            Step::SetWeight { role, weight } => {
                let weight = Weight::from_f64(*weight)?;
                self.set(|allocator| allocator.set_weight(role, weight))
            }
            Step::SetPriority { role, priority } => {
                let priority = Priority::new(*priority)?;
                self.set(|allocator| allocator.set_role_priority(role, priority))
            }
            Step::SetWhitelist { hosts } => self.set(|allocator| allocator.set_whitelist(hosts.clone())),
            Step::Allocate {} => Scope::All,
            Step::Settle {}
            | Step::Expect(_)
            | Step::ExpectOneOf(_)
            | Step::ExpectTotal(_)
            | Step::ExpectFraction { .. }
            | Step::ExpectInverse(_)
            | Step::ExpectShare(_)
            | Step::ExpectError { .. } => Scope::Nothing,
        };

        self.run(scope);
        Ok(())
    }

    /// Applies an operator setting, which takes effect with the next plan.
    fn set(&mut self, setting: impl FnOnce(&mut Allocator)) -> Scope {
        setting(&mut self.allocator);
        Scope::Nothing
    }

    /// Plans offers and records all of them as taken.
    fn run(&mut self, scope: Scope) {
        let plans = match scope {
            Scope::Nothing => return,
            Scope::Agent(id) => self.allocator.plan_only(&[id], self.now, usize::MAX),
            Scope::All => {
                self.allocator.end_interval();
                self.allocator.plan(self.now, usize::MAX)
            }
        };
        for plan in plans {
            self.take(plan);
        }

        for plan in self.allocator.plan_inverse(self.now, usize::MAX) {
            self.allocator.add_inverse_offer(&plan.framework, &plan.agent);
            self.inverse_offers.push(InverseOffer { framework: plan.framework, agent: plan.agent });
        }
    }

    fn take(&mut self, plan: PlannedOffer) {
        let PlannedOffer { framework, role, agent, resources, .. } = plan;
        self.allocator.track_allocation(&framework, &role, &agent, &resources);
        let holding = (framework.clone(), role.clone(), agent.clone());
        *self.offered.entry(holding).or_default() += &resources;
        self.offers.push(Offer { framework, role, agent, resources });
    }

    /// Advances the time. Ticks without any work are skipped.
    fn advance(&mut self, ms: u64) {
        let end = self.now.saturating_add(Millis(ms));
        let interval = self.interval.0;
        loop {
            let next = Millis((self.now.0 / interval).saturating_add(1).saturating_mul(interval));
            let Some(wake) = self.allocator.next_wake(self.now) else { break };
            let tick = Millis(wake.max(next).0.div_ceil(interval).saturating_mul(interval));
            if tick > end || tick <= self.now {
                break;
            }
            self.now = tick;
            self.run(Scope::All);
        }
        self.now = end;
    }

    fn add_agents(&mut self, step: &AddAgent) -> Result<(), Refused> {
        let Some(count) = step.count else {
            return self.add_agent(step, step.id.clone());
        };
        if count > AGENTS_PER_STEP_MAX {
            return refused(format_args!("cannot add {count} agents: the limit is {AGENTS_PER_STEP_MAX}"));
        }

        // Check all ids first, because a rejected step must change nothing.
        let names: Vec<AgentId> =
            (1..=count).map(|number| AgentId::from(format!("{}{number}", step.id))).collect();
        if let Some(known) = names.iter().find(|id| self.agents.contains_key(*id)) {
            return refused(format_args!("agent {known} is there already"));
        }

        for id in names {
            self.add_agent(step, id)?;
        }
        Ok(())
    }

    fn add_agent(&mut self, step: &AddAgent, id: AgentId) -> Result<(), Refused> {
        if self.agents.contains_key(&id) {
            return refused(format_args!("agent {id} is there already"));
        }

        let view = AgentView {
            id: id.clone(),
            hostname: step.hostname.clone().unwrap_or_else(|| id.as_str().into()),
            attributes: step.attributes.clone(),
            total: step.resources.clone(),
            capabilities: step.capabilities,
            active: true,
            region: step.region.clone(),
            zone: step.zone.clone(),
            unavailability: step.unavailable_from_ms.map(outage),
            version: 1,
        };
        self.allocator.set_agent(view.clone());
        self.agents.insert(id.clone(), view);

        for (framework, by_role) in &step.used {
            for (role, resources) in by_role {
                self.record_used((framework.clone(), role.clone(), id.clone()), resources);
            }
        }

        self.run(Scope::Agent(id));
        Ok(())
    }

    /// Records resources that were in use before the scenario. If both the agent and the framework report
    /// them, they count once.
    fn record_used(&mut self, holding: Holding, resources: &Resources) {
        let used = self.used.entry(holding.clone()).or_default();
        let new = resources.saturating_sub(used);
        *used += &new;
        let (framework, role, agent) = &holding;
        self.allocator.track_allocation(framework, role, agent, &new);
    }

    fn known_agent(&self, id: &AgentId) -> Result<AgentView, Refused> {
        self.agents.get(id).cloned().ok_or_else(|| Refused(format!("there is no agent {id}")))
    }

    pub(super) fn put_agent(&mut self, view: AgentView) {
        self.allocator.set_agent(view.clone());
        self.agents.insert(view.id.clone(), view);
    }

    fn update_agent(&mut self, step: &UpdateAgent) -> Result<Scope, Refused> {
        let old = self.known_agent(&step.id)?;
        let mut new = old.clone();

        let non_revocable = step.resources.clone().unwrap_or_else(|| old.total.non_revocable());
        let revocable = step.oversubscribed.clone().unwrap_or_else(|| old.total.revocable());
        if !non_revocable.revocable().is_empty() || !revocable.non_revocable().is_empty() {
            return refused("resources are not revocable, oversubscribed ones are");
        }
        new.total = non_revocable
            .checked_add(&revocable)
            .ok_or_else(|| Refused(format!("{non_revocable} and {revocable} do not add up")))?;

        new.attributes = step.attributes.clone().unwrap_or(new.attributes);
        new.capabilities = step.capabilities.unwrap_or(new.capabilities);
        if let Some(from) = step.unavailable_from_ms {
            new.unavailability = from.map(outage);
        }

        if new == old {
            return Ok(Scope::Nothing);
        }
        new.version += 1;
        self.put_agent(new);
        Ok(Scope::Agent(step.id.clone()))
    }

    fn remove_agent(&mut self, id: &AgentId) -> Result<Scope, Refused> {
        self.known_agent(id)?;
        self.agents.remove(id);
        self.offered.retain(|(_, _, agent), _| agent != id);
        self.used.retain(|(_, _, agent), _| agent != id);
        self.allocator.remove_agent(id);
        Ok(Scope::Nothing)
    }

    fn set_agent_active(&mut self, id: &AgentId, active: bool) -> Result<Scope, Refused> {
        let view = self.known_agent(id)?;
        self.put_agent(AgentView { active, version: view.version + 1, ..view });
        Ok(Scope::Nothing)
    }

    pub(super) fn known_framework(&self, id: &FrameworkId) -> Result<FrameworkView, Refused> {
        self.frameworks.get(id).cloned().ok_or_else(|| Refused(format!("there is no framework {id}")))
    }

    fn put_framework(&mut self, view: FrameworkView) {
        self.allocator.set_framework(view.clone());
        self.frameworks.insert(view.id.clone(), view);
    }

    fn add_framework(&mut self, step: &Framework) -> Result<Scope, Refused> {
        if self.frameworks.contains_key(&step.id) {
            return refused(format_args!("framework {} is there already", step.id));
        }

        let capabilities = [FrameworkCapability::MultiRole, FrameworkCapability::ReservationRefinement];
        let view = FrameworkView {
            id: step.id.clone(),
            name: step.id.as_str().into(),
            labels: Arc::default(),
            roles: BTreeSet::new(),
            suppressed: BTreeSet::new(),
            capabilities: capabilities.into_iter().collect(),
            active: true,
            is_built_in: false,
            min_allocatable: BTreeMap::new(),
            constraints: BTreeMap::new(),
            version: 0,
        };
        self.change_framework(view, step)?;
        Ok(Scope::All)
    }

    fn update_framework(&mut self, step: &Framework) -> Result<Scope, Refused> {
        let mut view = self.known_framework(&step.id)?;
        if let Some(roles) = &step.roles {
            view.suppressed.retain(|role| roles.contains(role));
        }
        self.change_framework(view, step)?;
        Ok(Scope::Nothing)
    }

    fn change_framework(&mut self, old: FrameworkView, step: &Framework) -> Result<(), Refused> {
        let view = FrameworkView {
            id: old.id,
            name: old.name,
            labels: step.labels.clone().map_or(old.labels, Arc::new),
            roles: step.roles.clone().unwrap_or(old.roles),
            suppressed: step.suppressed_roles.clone().unwrap_or(old.suppressed),
            capabilities: step.capabilities.unwrap_or(old.capabilities),
            active: step.active.unwrap_or(old.active),
            is_built_in: old.is_built_in,
            min_allocatable: step.min_allocatable.clone().unwrap_or(old.min_allocatable),
            constraints: step.constraints.clone().unwrap_or(old.constraints),
            version: old.version + 1,
        };

        if view.roles.len() > 1 && !view.capabilities.has(FrameworkCapability::MultiRole) {
            return refused("a framework with several roles needs the capability MULTI_ROLE");
        }
        if let Some(other) = view.suppressed.iter().find(|role| !view.roles.contains(*role)) {
            return refused(format_args!("suppressed role {other} is not among the framework's roles"));
        }
        for agent in step.used.keys() {
            self.known_agent(agent)?;
        }

        for (agent, by_role) in &step.used {
            for (role, resources) in by_role {
                self.record_used((step.id.clone(), role.clone(), agent.clone()), resources);
            }
        }
        self.put_framework(view);
        Ok(())
    }

    fn remove_framework(&mut self, id: &FrameworkId) -> Result<Scope, Refused> {
        self.known_framework(id)?;

        for holdings in [&mut self.offered, &mut self.used] {
            for ((framework, role, agent), resources) in
                holdings.extract_if(.., |(framework, ..), _| framework == id)
            {
                self.allocator.recover_resources(&framework, &role, &agent, &resources, RecoveryCause::Freed);
            }
        }

        self.frameworks.remove(id);
        self.allocator.remove_framework(id);
        Ok(Scope::Nothing)
    }

    fn set_framework_active(&mut self, id: &FrameworkId, active: bool) -> Result<Scope, Refused> {
        let view = self.known_framework(id)?;
        self.put_framework(FrameworkView { active, version: view.version + 1, ..view });
        Ok(if active { Scope::All } else { Scope::Nothing })
    }

    fn suppress(&mut self, id: &FrameworkId, roles: &BTreeSet<Role>) -> Result<Scope, Refused> {
        let mut view = self.with_roles(id, roles)?;
        let all = view.roles.clone();
        view.suppressed.extend(if roles.is_empty() { all } else { roles.clone() });
        self.put_framework(view);
        Ok(Scope::Nothing)
    }

    fn revive(&mut self, id: &FrameworkId, roles: &BTreeSet<Role>) -> Result<Scope, Refused> {
        let mut view = self.with_roles(id, roles)?;
        // An empty list means all roles.
        view.suppressed.retain(|role| !roles.is_empty() && !roles.contains(role));
        let named: Vec<Role> = roles.iter().cloned().collect();
        self.allocator.revive(id, &named);
        self.put_framework(view);
        Ok(Scope::All)
    }

    /// Returns the next version of a framework, or an error if the framework lacks one of the roles.
    fn with_roles(&self, id: &FrameworkId, roles: &BTreeSet<Role>) -> Result<FrameworkView, Refused> {
        let view = self.known_framework(id)?;
        match roles.iter().find(|role| !view.roles.contains(*role)) {
            Some(other) => refused(format_args!("framework {id} is not in role {other}")),
            None => Ok(FrameworkView { version: view.version + 1, ..view }),
        }
    }
}

/// Creates an outage without end. Its start is given in milliseconds of virtual time.
fn outage(from_ms: u64) -> Unavailability {
    let start_ns = i64::try_from(from_ms).unwrap_or(i64::MAX).saturating_mul(1_000_000);
    Unavailability { start_ns, duration_ns: None }
}
