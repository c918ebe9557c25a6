//! Applies the policy, and keeps a bad script from hurting the leader.
//!
//! - A call that fails ranks only its contender last. A tenant's label thus cannot switch the policy off.
//! - All calls share a budget of operations, which cluster time refills. When it is used up, DRF decides for
//!   a second. Plans can be a millisecond apart, so a budget for each plan would bound nothing.

use std::{cell::RefCell, sync::Arc};

use mesarch_types::{Millis, TokenBucket};

use super::{Contender, Policy, Rank, Ranking, Script};

/// Maximum number of operations of a script in one second of cluster time, and in one plan.
pub const OPERATIONS_PER_SECOND_MAX: u32 = 1_000_000;
/// Time for which DRF stands in for a script that has used up its budget. The budget is full again by then.
const PAUSE: Millis = Millis::from_secs(1);
/// Time after a failure at which all ranks are computed again. A cached rank would otherwise keep its
/// contender last without any further report.
const RECHECK_AFTER: Millis = Millis::from_secs(20);
/// The tier of a contender whose call has failed. It is above all that a script can return.
const LAST_TIER: i64 = 1 << 40;

/// The work of a script since this allocator began to use it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScriptCost {
    /// Number of calls, including failed ones.
    pub calls: u64,
    /// Number of operations in all calls.
    pub operations: u64,
    /// Number of failed calls.
    pub failures: u64,
    /// Number of times that the budget was used up.
    pub overruns: u64,
}

/// The work and the faults of a script. Empty for a built-in policy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScriptReport {
    /// The sums of the work.
    pub cost: ScriptCost,
    /// The cluster time and the description of the last failed call.
    pub last_failure: Option<(Millis, String)>,
    /// The cluster time at which the budget was last used up.
    pub last_overrun: Option<Millis>,
}

impl ScriptReport {
    /// Combines the reports of two allocators that use the same script.
    pub fn merge(self, other: Self) -> Self {
        let cost = ScriptCost {
            calls: self.cost.calls + other.cost.calls,
            operations: self.cost.operations + other.cost.operations,
            failures: self.cost.failures + other.cost.failures,
            overruns: self.cost.overruns + other.cost.overruns,
        };
        Self {
            cost,
            last_failure: self.last_failure.max(other.last_failure),
            last_overrun: self.last_overrun.max(other.last_overrun),
        }
    }
}

/// The policy in force.
#[derive(Clone, Debug)]
pub(crate) struct Ranker {
    policy: Policy,
    /// The end of the time in which DRF stands in for the script.
    paused_until: Option<Millis>,
    meter: RefCell<Meter>,
}

/// The part of a ranker that each call of a script changes.
#[derive(Clone, Debug)]
struct Meter {
    now: Millis,
    budget: TokenBucket,
    /// True if a call has found the budget empty, and the pause has not begun yet.
    is_overrun: bool,
    recheck_at: Option<Millis>,
    report: ScriptReport,
}

impl Ranker {
    pub(crate) fn new(policy: Policy) -> Self {
        let meter = Meter {
            now: Millis::ZERO,
            budget: TokenBucket::new(OPERATIONS_PER_SECOND_MAX),
            is_overrun: false,
            recheck_at: None,
            report: ScriptReport::default(),
        };
        Self { policy, paused_until: None, meter: RefCell::new(meter) }
    }

    /// Returns true if this ranker has that very policy.
    pub(crate) fn applies(&self, policy: &Policy) -> bool {
        match (&self.policy, policy) {
            (Policy::Script(own), Policy::Script(other)) => Arc::ptr_eq(own, other),
            (own, other) => std::mem::discriminant(own) == std::mem::discriminant(other),
        }
    }

    pub(crate) fn report(&self) -> ScriptReport {
        self.meter.borrow().report.clone()
    }

    pub(crate) fn ranking(&self) -> Ranking {
        match &self.policy {
            Policy::Random => Ranking::Drawn,
            Policy::Script(script) if script.reads_agent() && self.paused_until.is_none() => {
                Ranking::PerAgent
            }
            Policy::Drf | Policy::Priority | Policy::Script(_) => Ranking::Cached,
        }
    }

    pub(crate) fn rank(&self, contender: &Contender<'_>) -> Rank {
        match &self.policy {
            Policy::Script(script) if self.paused_until.is_none() => {
                self.meter.borrow_mut().call(script, contender)
            }
            Policy::Drf | Policy::Script(_) => Rank::of_drf(contender),
            Policy::Priority => Rank::of_priority(contender),
            Policy::Random => Rank::of_random(contender),
        }
    }

    /// Begins and ends the pauses of a script. Returns true if all cached ranks are outdated.
    pub(crate) fn advance(&mut self, now: Millis) -> bool {
        let meter = self.meter.get_mut();
        meter.now = now;

        if std::mem::take(&mut meter.is_overrun) {
            meter.report.cost.overruns += 1;
            meter.report.last_overrun = Some(now);
            self.paused_until = Some(now.saturating_add(PAUSE));
            return true;
        }

        let resumes = self.paused_until.take_if(|end| *end <= now).is_some();
        let rechecks = meter.recheck_at.take_if(|at| *at <= now).is_some();
        resumes || rechecks
    }
}

impl Meter {
    fn call(&mut self, script: &Script, contender: &Contender<'_>) -> Rank {
        if self.budget.available(self.now) == 0 {
            self.is_overrun = true;
            return Rank::of_drf(contender);
        }

        let (result, operations) = script.call(contender);
        self.budget.spend(operations as usize);
        self.report.cost.calls += 1;
        self.report.cost.operations += operations;

        result.unwrap_or_else(|error| {
            self.report.cost.failures += 1;
            self.report.last_failure = Some((self.now, error.to_string()));
            self.recheck_at.get_or_insert(self.now.saturating_add(RECHECK_AFTER));
            Rank { tier: LAST_TIER, ..Rank::of_drf(contender) }
        })
    }
}
