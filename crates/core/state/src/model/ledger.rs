//! Accounting of one agent's resources by framework and role.

use std::collections::BTreeMap;

use mesarch_fault_injection::{Fault, on};
use mesarch_types::{FrameworkId, Role, resource::Resources};

/// A framework in one of its roles, as holder of resources.
pub type Holder = (FrameworkId, Role);

/// Accounting of one agent's resources. Resources are stored without an allocated role, because the holder
/// contains the role.
///
/// As long as the holdings fit, `available = total − used − offered` holds exactly. Shared resources always
/// stay available, and each holder has a copy. If tasks and executors hold more than the agent has, the agent
/// is *overcommitted*. This happens when its resources shrink, or when it returns with tasks that the masters
/// did not know. Nothing is then available, and the ledger is rebuilt whenever a holding is released.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ledger {
    pub(crate) used: BTreeMap<Holder, Resources>,
    pub(crate) offered: BTreeMap<Holder, Resources>,
    pub(crate) available: Resources,
    pub(crate) overcommitted: bool,
}

/// Selects the holdings of tasks and executors or those of offers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LedgerKind {
    /// Held by tasks, executors and slots.
    Used,
    /// Held by outstanding offers.
    Offered,
}

impl Ledger {
    /// Creates a ledger in which all of `total` is available.
    pub(crate) fn new(total: &Resources) -> Self {
        Self { available: total.clone(), ..Self::default() }
    }

    /// Resources held by running tasks, by executors, and by the slots of stacks.
    pub fn used(&self) -> &BTreeMap<Holder, Resources> {
        &self.used
    }

    /// Resources held by outstanding offers.
    pub fn offered(&self) -> &BTreeMap<Holder, Resources> {
        &self.offered
    }

    /// The used resources, and then the offered ones.
    pub fn holdings(&self) -> impl Iterator<Item = (&Holder, &Resources)> {
        self.used.iter().chain(&self.offered)
    }

    /// Returns true if nothing is used or offered.
    pub fn is_empty(&self) -> bool {
        self.used.is_empty() && self.offered.is_empty()
    }

    /// Resources that are neither used nor offered.
    pub fn available(&self) -> &Resources {
        &self.available
    }

    /// Returns true if the holders have more than the agent's total.
    pub fn is_overcommitted(&self) -> bool {
        self.overcommitted
    }

    /// Builds the ledger from all holdings. If they do not fit into `total`, the agent is overcommitted.
    pub(crate) fn draw_up(
        total: &Resources,
        holdings: impl IntoIterator<Item = (LedgerKind, Holder, Resources)>,
    ) -> Self {
        let mut ledger = Self::new(total);
        for (side, holder, resources) in holdings {
            match ledger.available.checked_take(&resources) {
                Some(rest) => ledger.available = rest,
                None => ledger.overcommitted = true,
            }
            add(ledger.book(side), holder, &resources);
        }
        if ledger.overcommitted {
            ledger.available = Resources::default();
        }
        ledger
    }

    /// Adds a holding. Returns `false` without a change if the ledger must be rebuilt.
    #[must_use]
    pub(crate) fn hold(&mut self, side: LedgerKind, holder: Holder, resources: &Resources) -> bool {
        if self.overcommitted {
            // An overcommitted agent stays overcommitted when a holding is added. Without this shortcut, an
            // agent that returns with thousands of tasks would have its ledger rebuilt for each of them.
            add(self.book(side), holder, resources);
            return true;
        }
        let Some(rest) = self.available.checked_take(resources) else {
            return false;
        };
        // Injected fault: offered resources stay available.
        if !(on(Fault::OverOffer) && side == LedgerKind::Offered) {
            self.available = rest;
        }
        add(self.book(side), holder, resources);
        true
    }

    /// Removes a holding. Returns `false` without a change if the ledger must be rebuilt.
    #[must_use]
    pub(crate) fn release(&mut self, side: LedgerKind, holder: &Holder, resources: &Resources) -> bool {
        if self.overcommitted {
            return false;
        }
        if resources.is_empty() {
            return true;
        }
        let Some(available) = self.available.checked_add(&resources.non_shared()) else {
            return false;
        };
        let book = self.book(side);
        let Some(rest) = book.get(holder).and_then(|held| held.checked_sub(resources)) else {
            return false;
        };
        if rest.is_empty() {
            book.remove(holder);
        } else {
            book.insert(holder.clone(), rest);
        }
        if !(on(Fault::OverOffer) && side == LedgerKind::Offered) {
            self.available = available;
        }
        true
    }

    fn book(&mut self, side: LedgerKind) -> &mut BTreeMap<Holder, Resources> {
        match side {
            LedgerKind::Used => &mut self.used,
            LedgerKind::Offered => &mut self.offered,
        }
    }
}

fn add(book: &mut BTreeMap<Holder, Resources>, holder: Holder, resources: &Resources) {
    if resources.is_empty() {
        return;
    }
    let held = book.entry(holder).or_default();
    *held = held.saturating_add(resources);
}
