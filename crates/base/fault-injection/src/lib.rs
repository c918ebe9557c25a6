//! Known bugs that can be enabled, to verify that the chaos suite or the simulator detects them.
//!
//! Each [`Fault`] breaks one guarantee of the design with a single `if` at the place that normally ensures
//! it. Call [`on`] to check for a fault, and `switch_on` to enable one.
//!
//! Invariants:
//! - Without the feature `on`, the function [`on`] is a constant `false`, and the binary has neither the
//!   faults nor a flag for them. No build enables the feature by default.
//! - With the feature, no fault is active until `switch_on` is called.
//! - This crate has no dependencies.

#[cfg(feature = "on")]
use std::sync::atomic::{AtomicU64, Ordering};

/// A guarantee that can be broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Fault {
    /// The log acknowledges entries that are only in the memory of the process, up to 64 at a time.
    AckBeforeSync,
    /// The log is not synced to disk. A power failure loses acknowledged entries.
    SyncSkipped,
    /// A master votes without storing its vote.
    VoteUnsaved,
    /// A leader answers reads without confirming its leadership with a quorum.
    BarrierIgnored,
    /// A framework's call is answered when its command is queued, before the command is committed.
    AnswerBeforeCommit,
    /// The conditions of a quota change are checked when the request arrives, but not when the command is
    /// applied.
    QuotaAtTheEdge,
    /// An agent may delete a status update before the framework's acknowledgement is committed.
    UpdateAcknowledgedEarly,
    /// The leader does not send pending effects to an agent that reconnects, for example after a failover.
    OpenWorkForgotten,
    /// A leader may send a launch twice. The agent starts the running task a second time.
    DuplicateLaunch,
    /// An agent starts tasks before their launch is stored on disk.
    LaunchUnstored,
    /// Resources in open offers count as free and are offered again.
    OverOffer,
    /// A master adds a local value to the replicated state, so that the masters' states differ.
    ReplicaDiffers,
    /// The response to a stale read reports the index of the newest log entry, although the state does not
    /// include all entries.
    IndexUnapplied,
    /// A leader stays in office as long as its heartbeats are answered.
    HandoverSkipped,
    /// Every election gets the time that it needs on a fast network with fast disks.
    ElectionTimeFixed,
    /// One refused connection to the leader starts an election, without a pre-vote.
    RefusalTrusted,
    /// An instance may start on another agent than the one with its data.
    IgnoreVolumeLocation,
    /// An instance with data starts beside its predecessor, or beside an unreachable writer of shared data.
    IgnorePredecessor,
    /// The removal of an agent counts as the end of its writers of data.
    ForgetWriter,
    /// A replica that may not share data starts beside the first one.
    IgnoreSingleWriter,
    /// The resources of a slot are free while it has no instance.
    ReleaseVacantPlace,
    /// A run of a job starts while the instances of the previous run are still stopping.
    OverlapRuns,
    /// A change of a stack is accepted although it does not name the data that it puts at risk.
    IgnoreConsent,
    /// An agent starts a task although it does not fit beside the victims that are still ending.
    StartBesideVictims,
    /// Regular tasks are chosen as victims.
    PreemptRegular,
    /// A preemption also kills the borrowers that still fit.
    PreemptAll,
    /// No waiting framework gets a hold, so small tasks starve large ones.
    NoHolds,
    /// A gang is launched although only some of its tasks have room.
    PartialGang,
    /// A slot of a service owns no quota, and competes as new work after a loss or in a drain.
    ReleaseSlotQuota,
    /// An agent that joins or returns is offered before the stacks have seen it.
    OfferArrivalsAtOnce,
    /// A new service does not pass the hold of a job.
    ServicesAwaitHolds,
    /// A hold waits for any task that belongs to no service.
    EndlessPatience,
    /// A hold for new work gathers room although the limit of its team does not let it start.
    GatherBeyondLimit,
    /// A task with any time limit may use held room.
    BackfillAnyLimit,
    /// No task may use held room.
    NoBackfill,
}

impl Fault {
    /// All faults.
    pub const ALL: [Self; 35] = [
        Self::AckBeforeSync,
        Self::SyncSkipped,
        Self::VoteUnsaved,
        Self::BarrierIgnored,
        Self::AnswerBeforeCommit,
        Self::QuotaAtTheEdge,
        Self::UpdateAcknowledgedEarly,
        Self::OpenWorkForgotten,
        Self::DuplicateLaunch,
        Self::LaunchUnstored,
        Self::OverOffer,
        Self::ReplicaDiffers,
        Self::IndexUnapplied,
        Self::HandoverSkipped,
        Self::ElectionTimeFixed,
        Self::RefusalTrusted,
        Self::IgnoreVolumeLocation,
        Self::IgnorePredecessor,
        Self::ForgetWriter,
        Self::IgnoreSingleWriter,
        Self::ReleaseVacantPlace,
        Self::OverlapRuns,
        Self::IgnoreConsent,
        Self::StartBesideVictims,
        Self::PreemptRegular,
        Self::PreemptAll,
        Self::NoHolds,
        Self::PartialGang,
        Self::ReleaseSlotQuota,
        Self::OfferArrivalsAtOnce,
        Self::ServicesAwaitHolds,
        Self::EndlessPatience,
        Self::GatherBeyondLimit,
        Self::BackfillAnyLimit,
        Self::NoBackfill,
    ];

    /// Name of the fault on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::AckBeforeSync => "ack-before-sync",
            Self::SyncSkipped => "sync-skipped",
            Self::VoteUnsaved => "vote-unsaved",
            Self::BarrierIgnored => "barrier-ignored",
            Self::AnswerBeforeCommit => "answer-before-commit",
            Self::QuotaAtTheEdge => "quota-at-the-edge",
            Self::UpdateAcknowledgedEarly => "update-acknowledged-early",
            Self::OpenWorkForgotten => "open-work-forgotten",
            Self::DuplicateLaunch => "duplicate-launch",
            Self::LaunchUnstored => "launch-unstored",
            Self::OverOffer => "over-offer",
            Self::ReplicaDiffers => "replica-differs",
            Self::IndexUnapplied => "index-unapplied",
            Self::HandoverSkipped => "handover-skipped",
            Self::ElectionTimeFixed => "election-time-fixed",
            Self::RefusalTrusted => "refusal-trusted",
            Self::IgnoreVolumeLocation => "ignore-volume-location",
            Self::IgnorePredecessor => "ignore-predecessor",
            Self::ForgetWriter => "forget-writer",
            Self::IgnoreSingleWriter => "ignore-single-writer",
            Self::ReleaseVacantPlace => "release-vacant-place",
            Self::OverlapRuns => "overlap-runs",
            Self::IgnoreConsent => "ignore-consent",
            Self::StartBesideVictims => "start-beside-victims",
            Self::PreemptRegular => "preempt-regular",
            Self::PreemptAll => "preempt-all",
            Self::NoHolds => "no-holds",
            Self::PartialGang => "partial-gang",
            Self::ReleaseSlotQuota => "release-slot-quota",
            Self::OfferArrivalsAtOnce => "offer-arrivals-at-once",
            Self::ServicesAwaitHolds => "services-await-holds",
            Self::EndlessPatience => "endless-patience",
            Self::GatherBeyondLimit => "gather-beyond-limit",
            Self::BackfillAnyLimit => "backfill-any-limit",
            Self::NoBackfill => "no-backfill",
        }
    }

    /// Returns the fault with this name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|fault| fault.name() == name)
    }
}

/// Enabled faults, one bit each.
#[cfg(feature = "on")]
static ENABLED: AtomicU64 = AtomicU64::new(0);

/// Enables a fault in this process.
#[cfg(feature = "on")]
pub fn switch_on(fault: Fault) {
    ENABLED.fetch_or(1 << fault as u8, Ordering::Relaxed);
}

/// Returns true if the fault is enabled in this process.
#[cfg(feature = "on")]
pub fn on(fault: Fault) -> bool {
    ENABLED.load(Ordering::Relaxed) & (1 << fault as u8) != 0
}

/// Always returns false, because the feature `on` is disabled.
#[cfg(not(feature = "on"))]
#[inline(always)]
pub const fn on(_: Fault) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_has_its_own_name() {
        for fault in Fault::ALL {
            assert_eq!(Fault::named(fault.name()), Some(fault));
        }
        assert_eq!(Fault::named(""), None);
    }

    #[cfg(feature = "on")]
    #[test]
    fn a_fault_is_on_once_it_was_switched_on() {
        let are_on = || Fault::ALL.into_iter().filter(|fault| on(*fault)).collect::<Vec<_>>();
        assert_eq!(are_on(), []);
        for (count, fault) in (1..).zip(Fault::ALL) {
            switch_on(fault);
            assert_eq!(are_on(), Fault::ALL[..count]);
        }
    }
}
