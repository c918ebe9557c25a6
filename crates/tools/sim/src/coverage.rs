//! Counts the situations that runs have reached. A check proves nothing about one that never occurs.

use std::{collections::BTreeMap, fmt};

use mesarch_leader_core::Counters;
use mesarch_state::model::stack::WaitReason;
use mesarch_types::HoldPrecedence;
use strum::{VariantArray, VariantNames};

use crate::scenario::Step;

/// The reasons that scenarios can cause. The others need Docker, images, constraints or permissions.
const WAITS: [WaitReason; 17] = [
    WaitReason::Offer,
    WaitReason::OtherSlots,
    WaitReason::RestartDelay,
    WaitReason::Predecessor,
    WaitReason::Unreachable,
    WaitReason::Availability,
    WaitReason::DrainOrder,
    WaitReason::Survey,
    WaitReason::NoAgent,
    WaitReason::Volume,
    WaitReason::LimitPerAgent,
    WaitReason::Resources,
    WaitReason::Ports,
    WaitReason::Quota,
    WaitReason::GangTooLarge,
    WaitReason::Stalls,
    WaitReason::AbandonedWriter,
];
const HOLDS: [HoldPrecedence; 3] =
    [HoldPrecedence::Owed, HoldPrecedence::Guarantee, HoldPrecedence::Ordinary];

/// A consequence of steps.
#[derive(Clone, Copy, Debug, VariantArray)]
pub(crate) enum Situation {
    AttachWithDigest,
    AttachWithOtherDigest,
    AttachWithInventory,
    AttachAfterRemoval,
    LateMessage,
    ReusedTaskId,
    OperationEnded,
    Preemption,
    ReplacedInstance,
    AutomaticRollback,
    MissingConsent,
    GivenConsent,
}

/// The number of occurrences of each kind of step, wait, hold and other situation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage(BTreeMap<String, u64>);

fn step_key(kind: &str) -> String {
    format!("step {kind}")
}

fn wait_key(reason: WaitReason) -> String {
    format!("wait {reason:?}")
}

fn hold_key(precedence: HoldPrecedence) -> String {
    format!("hold {precedence:?}")
}

fn situation_key(situation: Situation) -> String {
    format!("situation {situation:?}")
}

impl Coverage {
    /// Adds the counts of another run.
    pub fn add(&mut self, more: &Self) {
        for (key, count) in &more.0 {
            self.increase(key.clone(), *count);
        }
    }

    /// The kinds that should occur in a long campaign, and have not.
    pub fn missing(&self) -> Vec<String> {
        let mut expected: Vec<_> = Step::VARIANTS.iter().copied().map(step_key).collect();
        expected.extend(WAITS.map(wait_key));
        expected.extend(HOLDS.map(hold_key));
        expected.extend(Situation::VARIANTS.iter().copied().map(situation_key));

        expected.retain(|key| !self.0.contains_key(key));
        expected
    }

    fn increase(&mut self, key: String, count: u64) {
        if count > 0 {
            *self.0.entry(key).or_default() += count;
        }
    }

    /// Counts a fault that has hit something, or a request that was accepted.
    pub(crate) fn count_step(&mut self, kind: &str) {
        self.increase(step_key(kind), 1);
    }

    pub(crate) fn count_wait(&mut self, reason: WaitReason) {
        self.increase(wait_key(reason), 1);
    }

    pub(crate) fn count_hold(&mut self, precedence: HoldPrecedence) {
        self.increase(hold_key(precedence), 1);
    }

    pub(crate) fn count(&mut self, situation: Situation) {
        self.add_count(situation, 1);
    }

    pub(crate) fn add_count(&mut self, situation: Situation, count: u64) {
        self.increase(situation_key(situation), count);
    }

    /// Counts the agents that have returned to a leader that died.
    pub(crate) fn count_returns(&mut self, counters: &Counters) {
        self.add_count(Situation::AttachWithDigest, counters.attached_digest);
        self.add_count(Situation::AttachWithOtherDigest, counters.attached_differed);
        self.add_count(Situation::AttachWithInventory, counters.attached_inventory_requested);
        self.add_count(Situation::AttachAfterRemoval, counters.attached_unknown);
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (key, count) in &self.0 {
            writeln!(f, "{count:>10}  {key}")?;
        }
        Ok(())
    }
}
