//! The resources that preemptible work may borrow, and the choice of victims when regular work needs them.
//!
//! Each agent has two ledgers. Regular work is checked only against its own, as if there were no borrowers.
//! A command can therefore leave an agent with more work than fits. `apply/take_back.rs` corrects that at the
//! end of the same command, with the queries of this module.

use std::{borrow::Cow, collections::BTreeMap};

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{LaunchId, OfferId, Ranges, Resource, Resources, Role, Value};

use crate::{
    machine::State,
    model::{Agent, Executor, Holder, Ledger, Task},
};

/// Preemptible work that ends as a whole: an executor with its tasks, or a single task.
#[derive(Clone, Debug)]
pub struct Borrower<'a> {
    /// The executor; `None` for a task of the agent's built-in executor.
    pub executor: Option<&'a Executor>,
    /// The tasks that have not ended, and are no victims yet.
    pub tasks: Vec<&'a Task>,
}

impl Borrower<'_> {
    fn resources(&self) -> Resources {
        let of_tasks = self.tasks.iter().map(|task| &task.spec.resources);
        let of_executor = self.executor.map(|executor| &executor.spec.resources);
        Resources::sum(of_tasks.chain(of_executor)).without_allocation()
    }

    fn roles(&self) -> impl Iterator<Item = &Role> {
        self.tasks.iter().map(|task| &task.role).chain(self.executor.map(|executor| &executor.role))
    }

    fn first_launch(&self) -> Option<LaunchId> {
        let of_tasks = self.tasks.iter().map(|task| task.launch).min();
        of_tasks.or(self.executor.map(|executor| executor.launch))
    }

    /// Returns true if a preemption would destroy no work that the framework still wants.
    fn is_dispensable(&self) -> bool {
        self.executor.is_some_and(|executor| executor.shutdown_requested)
            || self.tasks.iter().all(|task| task.kill.is_some())
    }

    /// Returns true for a task whose executor has exited. Only its last update is missing.
    fn has_exited(&self) -> bool {
        self.executor.is_none() && self.tasks.iter().all(|task| task.spec.executor.is_some())
    }
}

impl Agent {
    /// The ledger that accounts for the work of a role.
    pub fn ledger_of(&self, role: &Role) -> &Ledger {
        if role.is_preemptible() { &self.borrowed } else { &self.ledger }
    }

    pub(crate) fn ledger_mut(&mut self, role: &Role) -> &mut Ledger {
        if role.is_preemptible() { &mut self.borrowed } else { &mut self.ledger }
    }

    /// Returns true if preemptible tasks or executors use resources of the agent.
    pub fn has_borrowers(&self) -> bool {
        !self.borrowed.used().is_empty()
    }

    /// Resources that borrowers could get if the agent were empty. Regular work usually takes the lowest free
    /// ports, so the lower half of the ports is left out.
    pub fn lendable(&self) -> Resources {
        let plain = self.spec.total.filter(is_plain);
        let kept = Resources::new(plain.iter().filter_map(lower_ports)).unwrap_or_default();
        self.total().filter(is_plain).saturating_sub(&kept)
    }

    /// The lendable resources that regular work does not use. Empty while the agent is overcommitted.
    pub fn spare(&self) -> Resources {
        if self.ledger.is_overcommitted() || self.borrowed.is_overcommitted() {
            return Resources::default();
        }
        without(&self.lendable(), self.ledger.used())
    }

    /// The lendable resources that no work uses, whether they are offered or not. A victim uses its resources
    /// until it has ended.
    pub fn room_for_borrowers(&self) -> Resources {
        without(&self.spare(), self.borrowed.used())
    }

    /// Resources that a new offer to a role may contain.
    pub fn available_to(&self, role: &Role) -> Resources {
        if role.is_preemptible() {
            without(&self.room_for_borrowers(), self.borrowed.offered())
        } else {
            self.available().clone()
        }
    }

    /// The use of regular and preemptible work, for display. Resources that pass from a victim to regular
    /// work count only for the regular work.
    pub fn shown_used(&self) -> Cow<'_, BTreeMap<Holder, Resources>> {
        if !self.has_borrowers() {
            return Cow::Borrowed(self.ledger.used());
        }

        let mut shown = cut_to(without(&self.total(), self.ledger.used()), self.borrowed.used());
        shown.extend(self.ledger.used().clone());
        Cow::Owned(shown)
    }

    /// The offered resources that no work uses, for display. Resources in a regular and in a preemptible
    /// offer count only for the regular one.
    pub fn shown_offered(&self) -> Cow<'_, BTreeMap<Holder, Resources>> {
        if self.borrowed.is_empty() {
            return Cow::Borrowed(self.ledger.offered());
        }

        let unused = without(&self.total(), &self.shown_used());
        Cow::Owned(cut_to(unused, self.ledger.offered().iter().chain(self.borrowed.offered())))
    }
}

impl State {
    /// Returns the borrowers that must end if regular work also uses `launch` on the agent. Earlier victims
    /// are ending already, and are left out.
    ///
    /// The oldest borrowers that still fit are spared, so no victim would fit beside them. The work of a team
    /// that may not borrow fits nowhere.
    pub fn victims_of(&self, agent: &Agent, launch: &Resources) -> Vec<Borrower<'_>> {
        if !agent.has_borrowers() {
            return Vec::new();
        }

        let is_forbidden = |role: &Role| self.security.forbids_borrowing(role);
        let unused = without(&agent.total().filter(is_plain), agent.ledger.used());
        let mut room = unused.saturating_sub(&launch.without_allocation());
        // A sum hides a port with two users, which overcommits the ledger.
        if !agent.borrowed.is_overcommitted()
            && !agent.borrowed.used().keys().any(|(_, role)| is_forbidden(role))
            && room.contains(&Resources::sum(agent.borrowed.used().values()))
        {
            return Vec::new();
        }

        let mut borrowers = self.borrowers_on(agent);
        borrowers.sort_by_cached_key(|borrower| {
            (borrower.has_exited(), borrower.is_dispensable(), borrower.first_launch())
        });

        let mut victims = Vec::new();
        for borrower in borrowers {
            let may_stay = !borrower.roles().any(is_forbidden) && !on(Fault::PreemptAll);
            match room.checked_sub(&borrower.resources()) {
                Some(rest) if may_stay => room = rest,
                _ => victims.push(borrower),
            }
        }
        victims
    }

    /// Returns the preemptible offers of the agent that do not fit beside all work and the older offers.
    pub(crate) fn displaced_offers(&self, agent: &Agent) -> Vec<OfferId> {
        if agent.borrowed.offered().is_empty() {
            return Vec::new();
        }

        let all = agent.offers.iter().filter_map(|id| self.offer(id));
        let mut offers: Vec<_> = all.filter(|offer| offer.role.is_preemptible()).collect();
        offers.sort_by_key(|offer| offer.issued);

        let mut room = agent.room_for_borrowers();
        let mut displaced = Vec::new();
        for offer in offers {
            match room.checked_sub(&offer.resources.without_allocation()) {
                Some(rest) => room = rest,
                None => displaced.push(offer.id.clone()),
            }
        }
        displaced
    }

    /// Lists the borrowers without earlier victims. The task of a victim can outlast its executor in the
    /// state, and must not count for a new executor with the same id.
    fn borrowers_on(&self, agent: &Agent) -> Vec<Borrower<'_>> {
        let mut by_executor = BTreeMap::new();
        for executor in self.executors_on(&agent.id).filter(|executor| !executor.is_victim()) {
            let borrower = Borrower { executor: self.executor(&executor.key), tasks: Vec::new() };
            by_executor.insert(executor.key.clone(), borrower);
        }

        let mut all = Vec::new();
        let tasks = agent.tasks.iter().filter_map(|(framework, id)| self.task(framework, id));
        for task in tasks.filter(|task| !task.state.is_terminal() && !task.is_victim()) {
            match task.executor_key().and_then(|key| by_executor.get_mut(&key)) {
                Some(borrower) => borrower.tasks.push(task),
                None => all.push(Borrower { executor: None, tasks: vec![task] }),
            }
        }
        all.extend(by_executor.into_values());

        // ACCEPT keeps the two kinds of work in different executors, but an inventory may claim otherwise.
        all.retain(|borrower| borrower.roles().all(Role::is_preemptible));
        all
    }
}

fn is_plain(resource: &Resource) -> bool {
    resource.reservations.is_empty() && !resource.revocable && !resource.is_persistent()
}

/// The lower half of the ports, rounded down; `None` for other resources.
fn lower_ports(resource: &Resource) -> Option<Resource> {
    let ("ports", Value::Ranges(ports)) = (&*resource.name, &resource.value) else { return None };

    let mut missing = ports.count() / 2;
    let mut lower = Vec::new();
    for range in ports.iter() {
        if missing == 0 {
            break;
        }
        let end = range.end.min(range.begin.saturating_add(missing - 1));
        lower.push((range.begin, end));
        missing -= end - range.begin + 1;
    }
    Some(Resource { value: Ranges::new(lower)?.into(), ..resource.clone() })
}

fn without(resources: &Resources, holdings: &BTreeMap<Holder, Resources>) -> Resources {
    resources.saturating_sub(&Resources::sum(holdings.values()))
}

/// Reduces each holding to the part of `room` that the earlier ones have left.
fn cut_to<'a>(
    mut room: Resources,
    holdings: impl IntoIterator<Item = (&'a Holder, &'a Resources)>,
) -> BTreeMap<Holder, Resources> {
    let mut parts = BTreeMap::new();
    for (holder, held) in holdings {
        let part = held.saturating_sub(&held.non_shared().saturating_sub(&room));
        room = room.saturating_sub(&part);
        if !part.is_empty() {
            parts.insert(holder.clone(), part);
        }
    }
    parts
}
