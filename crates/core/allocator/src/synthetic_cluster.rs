//! Synthetic clusters of any size for benchmarks. This module reads no clock; the caller measures the time.

use mesarch_types::{
    AgentCapabilities, AgentId, AgentView, FrameworkCapability, FrameworkId, FrameworkView, Millis,
    Quantities, Quota, RefuseFilter, Reservation, ReservationKind, Resource, Resources, Role, Scalar,
    parse_resources,
};

use crate::{Allocator, Config, PlannedOffer, Policy, RecoveryCause};

/// Size and properties of a synthetic cluster. All agents are alike, and so are all frameworks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Shape {
    /// Number of agents.
    pub agents: usize,
    /// Number of frameworks.
    pub frameworks: usize,
    /// Number of roles, assigned to frameworks in turn; at least one.
    pub roles: usize,
    /// Number of levels in the role hierarchy; zero counts as one.
    pub role_levels: usize,
    /// Number of roles with quota. Together, their guarantees and limits are half of the cluster, in equal
    /// parts.
    pub quota_roles: usize,
    /// Number of reservations per agent, with distinct labels, assigned to roles in turn.
    pub reservations_per_agent: usize,
    /// Number of frameworks of which every second one suppresses its roles.
    pub suppressed: usize,
}

/// A synthetic cluster and its allocator.
#[derive(Debug)]
pub struct SyntheticCluster {
    /// The allocator.
    pub allocator: Allocator,
    shape: Shape,
    offers: Vec<PlannedOffer>,
    tick: u64,
}

/// Maximum number of offers in one log command, as in a leader.
const OFFERS_PER_COMMAND_MAX: usize = 256;
/// Time between two ticks, in ms of cluster time.
const TICK_MS: u64 = 1000;
const AGENT: &str = "cpus:16;mem:65536;disk:1000000;ports:[31000-32000]";

impl SyntheticCluster {
    /// Creates a cluster of this shape without any offers.
    pub fn new(shape: Shape, policy: Policy) -> Self {
        let shape = Shape { roles: shape.roles.max(1), role_levels: shape.role_levels.max(1), ..shape };
        let mut allocator =
            Allocator::new(Config { offers_per_second_max: u32::MAX, policy, ..Config::default() });

        for number in 0..shape.quota_roles {
            allocator.set_quota(quota(shape, number));
        }
        for number in 0..shape.frameworks {
            allocator.set_framework(framework(shape, number));
        }
        let total = parse_resources(AGENT, &Role::any()).expect("a constant");
        for number in 0..shape.agents {
            allocator.set_agent(agent(shape, number, &total));
        }

        Self { allocator, shape, offers: Vec::new(), tick: 0 }
    }

    /// Advances to the next tick and plans all possible offers. The offers are not taken yet.
    pub fn plan(&mut self) -> Vec<PlannedOffer> {
        self.tick += 1;
        self.allocator.plan(Millis(self.tick * TICK_MS), usize::MAX)
    }

    /// Plans without waiting for a tick.
    pub fn plan_now(&mut self) -> Vec<PlannedOffer> {
        self.allocator.plan(self.now(), usize::MAX)
    }

    /// Records a plan as the state does: the resources are decoded from the log and share no memory with the
    /// plan. Within one log command, equal neighbouring resources share their memory.
    pub fn take(&mut self, mut plans: Vec<PlannedOffer>) {
        let mut last_planned = Resources::default();
        let mut last_decoded = Resources::default();
        for (number, plan) in plans.iter_mut().enumerate() {
            if number % OFFERS_PER_COMMAND_MAX == 0 || plan.resources != last_planned {
                last_planned = plan.resources.clone();
                last_decoded = decoded(&plan.resources);
            }
            plan.resources = last_decoded.clone();
        }

        self.take_as_it_is(plans);
    }

    /// Records a plan without copying its resources.
    pub fn take_as_it_is(&mut self, plans: Vec<PlannedOffer>) {
        for plan in &plans {
            self.allocator.track_allocation(&plan.framework, &plan.role, &plan.agent, &plan.resources);
        }
        self.offers.extend(plans);
    }

    /// Declines every outstanding offer, with a filter of `refuse_ms` or without one.
    pub fn decline_all(&mut self, refuse_ms: Option<u64>) {
        let now = Millis(self.tick * TICK_MS + 1);
        for plan in std::mem::take(&mut self.offers) {
            let why = RecoveryCause::Declined { now };
            self.allocator.recover_resources(&plan.framework, &plan.role, &plan.agent, &plan.resources, why);
            if let Some(refuse_ms) = refuse_ms {
                let until = now.saturating_add(Millis(refuse_ms));
                let filter = RefuseFilter { refused: plan.resources, until };
                self.allocator.add_offer_filter(&plan.framework, &plan.role, &plan.agent, filter);
            }
        }
    }

    /// Ends a task with one CPU on the agent of the offer at index `number`. Does nothing if there are fewer
    /// offers.
    pub fn free_one(&mut self, number: usize) {
        let Some(plan) = self.offers.get_mut(number) else { return };
        let task = parse_resources("cpus:1;mem:1024", &Role::any()).expect("a constant");
        plan.resources = plan.resources.saturating_sub(&task);
        self.allocator.recover_resources(
            &plan.framework,
            &plan.role,
            &plan.agent,
            &task,
            RecoveryCause::Freed,
        );
    }

    /// Revives the framework with index `number`.
    pub fn revive(&mut self, number: usize) {
        self.allocator.revive(&framework_id(number), &[]);
    }

    /// Adds a filter of `refuse_ms` for each framework on each agent.
    pub fn refuse_everything(&mut self, refuse_ms: u64) {
        let until = self.now().saturating_add(Millis(refuse_ms));
        let total = parse_resources(AGENT, &Role::any()).expect("a constant");
        for number in 0..self.shape.frameworks {
            let id = framework_id(number);
            let role = role(self.shape, number);
            for agent in 0..self.shape.agents {
                let filter = RefuseFilter { refused: total.clone(), until };
                self.allocator.add_offer_filter(&id, &role, &agent_id(agent), filter);
            }
        }
    }

    /// The shape of the cluster.
    pub fn shape(&self) -> Shape {
        self.shape
    }

    /// The outstanding offers.
    pub fn outstanding(&self) -> &[PlannedOffer] {
        &self.offers
    }

    /// Returns an additional agent like the others, without adding it.
    pub fn another_agent(&self) -> AgentView {
        let total = parse_resources(AGENT, &Role::any()).expect("a constant");
        agent(self.shape, self.shape.agents, &total)
    }

    /// The number of outstanding offers.
    pub fn offers(&self) -> usize {
        self.offers.len()
    }

    fn now(&self) -> Millis {
        Millis(self.tick * TICK_MS + 2)
    }
}

fn agent_id(number: usize) -> AgentId {
    AgentId::from(format!("5b3c2d1e-7a64-4f0b-9c58-1d2e3f4a5b6c-1-S{number}"))
}

fn framework_id(number: usize) -> FrameworkId {
    FrameworkId::from(format!("5b3c2d1e-7a64-4f0b-9c58-1d2e3f4a5b6c-1-{number:04}"))
}

/// The path of a role: `team-7`, or with more levels `team-7/part-1/part-0`.
fn role(shape: Shape, number: usize) -> Role {
    let mut path = format!("team-{}", number % shape.roles);
    for level in 1..shape.role_levels {
        path += &format!("/part-{}", (number / shape.roles + level) % 3);
    }
    Role::from(path)
}

fn agent(shape: Shape, number: usize, plain: &Resources) -> AgentView {
    let reserved = (0..shape.reservations_per_agent).map(|place| Resource {
        reservations: [Reservation {
            kind: ReservationKind::Dynamic,
            role: role(shape, number + place),
            principal: Some("ops".into()),
            labels: format!("\u{a}\u{4}\u{a}\u{2}{place:02}").into_bytes().into(),
        }]
        .into_iter()
        .collect(),
        ..Resource::new("cpus", Scalar::from_units(1))
    });
    let reserved = Resources::new(reserved).expect("amounts of one");

    AgentView {
        id: agent_id(number),
        hostname: format!("host-{number}").into(),
        attributes: [].into(),
        total: plain + &reserved,
        capabilities: AgentCapabilities::all(),
        active: true,
        region: None,
        zone: None,
        unavailability: None,
        version: 1,
    }
}

fn framework(shape: Shape, number: usize) -> FrameworkView {
    let roles = std::collections::BTreeSet::from([role(shape, number)]);
    let is_suppressed = number % 2 == 1 && number < shape.suppressed;
    let capabilities = [FrameworkCapability::MultiRole, FrameworkCapability::ReservationRefinement];
    FrameworkView {
        id: framework_id(number),
        name: framework_id(number).as_str().into(),
        labels: Default::default(),
        suppressed: if is_suppressed { roles.clone() } else { Default::default() },
        roles,
        capabilities: capabilities.into_iter().collect(),
        active: true,
        is_built_in: false,
        min_allocatable: Default::default(),
        constraints: Default::default(),
        version: 1,
    }
}

fn quota(shape: Shape, number: usize) -> Quota {
    let units = shape.agents as i64 / (2 * shape.quota_roles as i64);
    let part = |whole: i64| Scalar::from_units(whole * units.max(1));
    let amounts: Quantities = [("cpus".into(), part(16)), ("mem".into(), part(65_536))].into_iter().collect();
    Quota::new(Role::from(format!("team-{number}")), amounts.clone(), amounts)
        .expect("a limit like its guarantee")
}

fn decoded(resources: &Resources) -> Resources {
    let copied = resources.iter().map(|resource| {
        let mut copy = resource.clone();
        copy.name = (&*resource.name).into();
        copy
    });
    Resources::new(copied).expect("was valid")
}
