//! The allocation of idle resources to preemptible roles.
//!
//! Borrowers have an allocator of their own, with their own shares, filters, offer timeouts and rate limit.
//! It has the weights, priorities and policy of the regular allocator, but no quotas. Its agents have only
//! their lendable resources, and all regular use appears as one holder that never wants offers.

use mesarch_allocator::{Allocator, RecoveryCause};
use mesarch_state::{
    Change, State,
    model::{Agent, Framework},
};
use mesarch_types::{AgentId, AgentView, FrameworkId, FrameworkView, Millis, Role};

/// Time between two checks whether the allocator is still needed. Building it visits all agents, so it must
/// not come and go with each short job.
const USE_CHECK_INTERVAL: Millis = Millis::from_secs(60);

/// The allocator of preemptible roles. Its owner records their holdings, offers and filters.
#[derive(Clone, Debug)]
pub(crate) struct Borrowers {
    pub(crate) allocator: Allocator,
    /// The holder of all regular use. No framework has an empty id, and `*` has no child roles.
    regular_work: (FrameworkId, Role),
    next_use_check: Millis,
}

impl Borrowers {
    /// Builds an allocator in which borrowers hold nothing yet.
    pub(crate) fn new(regular: &mut Allocator, state: &State, now: Millis) -> Self {
        let mut borrowers = Self {
            allocator: regular.for_borrowers(),
            regular_work: (FrameworkId::from(""), Role::any()),
            next_use_check: now.saturating_add(USE_CHECK_INTERVAL),
        };

        for framework in state.frameworks() {
            set_borrower(&mut borrowers.allocator, state, framework);
        }
        for agent in state.agents() {
            borrowers.follow_agent(regular, agent);
        }
        for (framework, agent, _) in state.inverse_offers() {
            borrowers.allocator.add_inverse_offer(framework, agent);
        }
        borrowers
    }

    /// Returns true if a check is due, and finds no preemptible role in use.
    pub(crate) fn check_unused(&mut self, now: Millis) -> bool {
        if now < self.next_use_check {
            return false;
        }
        self.next_use_check = now.saturating_add(USE_CHECK_INTERVAL);
        !self.allocator.client_roles().any(Role::is_preemptible)
    }

    /// Applies a change that concerns both allocators. The regular one has applied it already.
    pub(crate) fn follow(&mut self, regular: &mut Allocator, change: &Change, state: &State) {
        if let Some(agent) = agent_with_other_use(change).and_then(|id| state.agent(id)) {
            self.follow_agent(regular, agent);
        }

        let allocator = &mut self.allocator;
        match change {
            Change::AgentRemoved(id) => allocator.remove_agent(id),
            Change::Framework(id) => {
                if let Some(framework) = state.framework(id) {
                    set_borrower(allocator, state, framework);
                }
            }
            Change::FrameworkRemoved(id) => allocator.remove_framework(id),
            Change::Revived { framework, roles } => {
                allocator.revive(framework, roles);
                // A stack revives its offers with each new demand.
                if let Some(framework) = state.framework(framework) {
                    set_borrower(allocator, state, framework);
                }
            }
            Change::OfferRemoved { offer, .. } => allocator.offer_ended(offer),
            Change::AnsweredLate(framework) => allocator.mark_responsive(framework),
            Change::InverseOfferAdded { framework, agent } => allocator.add_inverse_offer(framework, agent),
            Change::InverseOfferRemoved { framework, agent, until } => {
                allocator.answer_inverse_offer(framework, agent, *until);
            }
            Change::AllocationSettings => allocator.copy_settings(regular),
            _ => {}
        }
    }

    /// Updates an agent's description and its regular use.
    pub(crate) fn follow_agent(&mut self, regular: &mut Allocator, agent: &Agent) {
        let Some(view) = regular.agent_view(&agent.id).cloned() else { return };
        regular.set_has_borrowers(&agent.id, agent.has_borrowers());

        let total = agent.lendable();
        let used = total.saturating_sub(&agent.spare());
        self.allocator.set_agent(AgentView { total, ..view });

        let (framework, role) = &self.regular_work;
        let before = self.allocator.held(framework, role, &agent.id);
        self.allocator.track_allocation(framework, role, &agent.id, &used.saturating_sub(&before));
        let freed = before.saturating_sub(&used);
        if !freed.is_empty() {
            self.allocator.recover_resources(framework, role, &agent.id, &freed, RecoveryCause::Freed);
        }
    }
}

/// Returns true if a framework has a preemptible role, or still holds resources in one.
pub(crate) fn has_borrowers(state: &State) -> bool {
    state.frameworks().flat_map(|framework| &framework.spec.roles).any(Role::is_preemptible)
        || state.agents().any(Agent::has_borrowers)
}

/// Returns true if a change may be the first use of a preemptible role.
pub(crate) fn adds_borrower(change: &Change, state: &State) -> bool {
    match change {
        Change::Framework(id) => {
            state.framework(id).is_some_and(|framework| framework.spec.roles.iter().any(Role::is_preemptible))
        }
        Change::Taken(holding) => holding.role.is_preemptible(),
        _ => false,
    }
}

/// Returns the framework with only its regular roles.
pub(crate) fn regular_part(mut view: FrameworkView) -> FrameworkView {
    view.roles.retain(|role| !role.is_preemptible());
    view
}

/// Sets a framework with only its preemptible roles. Its demand decides the order within a role.
fn set_borrower(allocator: &mut Allocator, state: &State, framework: &Framework) {
    let mut view = framework.view();
    view.roles.retain(Role::is_preemptible);
    set_framework(allocator, state, view, framework, state.now());
}

/// Passes a framework to one of the two allocators. `view` has the roles of that allocator.
pub(crate) fn set_framework(
    allocator: &mut Allocator,
    state: &State,
    view: FrameworkView,
    framework: &Framework,
    now: Millis,
) {
    if let Some(stack) = state.stack_of(&framework.id).filter(|stack| stack.is_detached_run) {
        allocator.set_user(&framework.id, &stack.creator);
    }
    allocator.set_framework(view);
    allocator.set_demands(&framework.id, &framework.claims(), now);
}

fn agent_with_other_use(change: &Change) -> Option<&AgentId> {
    match change {
        Change::Taken(holding) | Change::Released { holding, .. } => Some(&holding.agent),
        // The offer may have become a task or the place of a slot.
        Change::OfferRemoved { agent, .. } => Some(agent),
        _ => None,
    }
}
