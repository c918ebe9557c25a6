//! Decides when a leader that runs, but cannot work, hands its leadership over.
//!
//! The rule looks at progress, not at causes. Each master measures its [`Vitals`] and sends them to the
//! others. A leader hands over if it has a [`Trouble`], and another voter would do better:
//!
//! - Most troubles can be compared between the masters. If all have the same one, no master is better, and
//!   the leader stays.
//! - A leader with a slow disk commits through its followers. While it does, it hands over only if the disk
//!   seems to hang, and waits longer each time. Disks that all stop now and then would otherwise move the
//!   leadership in a circle.
//! - Some troubles appear only while a master leads. A master that handed over because of one is *on
//!   probation*, and is no successor for such a trouble. If all masters have it, each leads once, and the
//!   last one stays until a probation ends. Probations grow up to a minute.
//!
//! A [`HandoverRule`] lives as long as the process.

use std::time::Duration;

use mesarch_types::{NodeId, backoff::doubled, herd::herd_delay};

/// Delay above which a master counts as sick. An fsync of one second stays below it.
pub const DELAY_MAX: Duration = Duration::from_secs(2);
/// Stall above which a long delay holds up the work.
const WORK_WAITS_AFTER: Duration = Duration::from_secs(1);
/// First delay above which a leader hands over although no work waits. It doubles with each such handover.
const HANG_LIMIT_MIN: Duration = Duration::from_secs(4);
/// Highest value of the hang limit.
const HANG_LIMIT_MAX: Duration = Duration::from_secs(64);
/// Time after such a handover at which the hang limit returns to [`HANG_LIMIT_MIN`].
const HANG_REMEMBERED_FOR: Duration = Duration::from_secs(600);
/// Factor by which a successor must be faster than a leader with a long delay.
const FASTER_BY: u32 = 3;
/// Maximum time without a commit while entries wait, on a fast network with fast disks.
const STALL_MAX: Duration = Duration::from_millis(2500);
/// Number of replication rounds by which [`STALL_MAX`] is extended.
const STALL_ROUNDS: u32 = 3;
/// Minimum number of agents that reach another master but not this one. One agent alone must not move the
/// leadership.
const MISSING_AGENTS_MIN: u32 = 2;
/// Time for which a trouble must last. After a pause of the process, all measurements are wrong for a moment.
const CONFIRM_AFTER: Duration = Duration::from_millis(500);
/// Minimum time for agents to connect to a new leader.
const AGENTS_GRACE: Duration = Duration::from_millis(2500);
/// Minimum time between two attempts of a master to hand over. The leader accepts no commands during an
/// attempt.
const RETRY_AFTER: Duration = Duration::from_secs(5);
/// Minimum time after an attempt for lack of resources. Free resources may vary around the reserve on all
/// masters.
const RETRY_RESOURCES_AFTER: Duration = Duration::from_secs(10);
/// A trouble that begins within this time after the election has probably come with the leadership.
const YOUNG_TERM: Duration = Duration::from_secs(5);
/// Shortest probation of a master that had worked as the leader.
const PROBATION_MIN: Duration = Duration::from_secs(15);
/// Longest probation, and that of a master whose trouble began in a young term. If the trouble ends on the
/// other masters only, a sick leader stays for this long. By default, it would mark agents unreachable after
/// 75 s.
const PROBATION_MAX: Duration = Duration::from_secs(60);
/// Time after the end of a probation within which the next one is twice as long.
const PROBATION_REMEMBERED_FOR: Duration = Duration::from_secs(120);

/// Measurements of one master that show whether it could lead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vitals {
    /// Time that local work takes: the running or the last write to the log, or a request to Raft, whichever
    /// is longest.
    pub delay: Duration,
    /// Longest [`delay`](Self::delay) in the fastest quorum that this master reaches. [`Duration::MAX`] if it
    /// reaches none.
    pub quorum_delay: Duration,
    /// Time for which log entries have waited to be committed or applied, while none was, or a request has
    /// waited for Raft. Followers count only entries that they know to be committed.
    pub stall: Duration,
    /// True if disk space, memory or file descriptors have reached their reserve.
    pub lacks_resources: bool,
    /// The agents that reach this master.
    pub agents: AgentContacts,
    /// True if this master has recently handed over because of a trouble that only a leader can notice.
    pub is_on_probation: bool,
    /// True if agents and clients look for this master at another address. Such a master is always on
    /// probation, so it is no successor for another one.
    pub is_misplaced: bool,
}

/// Numbers of the agents that reach a master. In a large cluster, all masters count the same sample of the
/// agents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AgentContacts {
    /// Agents that have reached the master in the last seconds.
    pub recent: u32,
    /// Those of them that have done so for some seconds. They have had the time to reach the other masters
    /// too.
    pub steady: u32,
    /// All agents of the cluster. Masters do not send this number to each other, so it is 0 for the others.
    pub registered: usize,
}

impl Vitals {
    /// Returns true if this master would probably keep the leadership. Other masters run for election first.
    pub fn is_fit<'a>(&self, mut others: impl Iterator<Item = &'a Self>) -> bool {
        self.works()
            && !self.lacks_resources
            && !self.is_on_probation
            && !others.any(|other| self.misses_agents_of(other))
    }

    /// Returns the longer one of this master's delay and that of its quorum.
    fn longest_delay(&self) -> Duration {
        self.delay.max(self.quorum_delay)
    }

    fn works(&self) -> bool {
        self.delay <= DELAY_MAX && self.stall <= DELAY_MAX
    }

    /// Returns the number of agents that reach `other`, but not this master. There may be more.
    pub fn missing_agents(&self, other: &Self) -> u32 {
        other.agents.steady.saturating_sub(self.agents.recent)
    }

    /// Returns true if most of the agents that reach `other` do not reach this master.
    pub fn is_cut_off(&self, other: &Self) -> bool {
        self.missing_agents(other) > self.agents.recent
    }

    /// Returns true if this master is cut off from enough agents to move the leadership.
    fn misses_agents_of(&self, other: &Self) -> bool {
        self.is_cut_off(other) && self.missing_agents(other) >= MISSING_AGENTS_MIN
    }
}

/// Reason for a handover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Trouble {
    /// [`Vitals::delay`] or [`Vitals::quorum_delay`] is too long.
    #[error(
        "a write to the disk takes more than {} s, on this node or in each majority that it reaches",
        DELAY_MAX.as_secs()
    )]
    Slow,
    /// [`Vitals::stall`] is too long.
    #[error("log entries wait, and this node commits or applies none")]
    Stalled,
    /// Most agents reach another master, but not the leader.
    #[error("most agents reach another master, but not this node")]
    CutOff,
    /// See [`Vitals::lacks_resources`].
    #[error("this node lacks resources")]
    LacksResources,
    /// See [`Vitals::is_misplaced`].
    #[error("this node runs at another address than the one in the membership")]
    Misplaced,
}

impl Trouble {
    /// Returns the trouble with this [`label`](Self::label).
    pub fn from_label(label: &str) -> Option<Self> {
        let all = [Self::Slow, Self::Stalled, Self::CutOff, Self::LacksResources, Self::Misplaced];
        all.into_iter().find(|trouble| trouble.label() == label)
    }

    /// Returns the label of the trouble in metrics and heartbeats.
    pub fn label(self) -> &'static str {
        match self {
            Self::Slow => "slow",
            Self::Stalled => "stalled",
            Self::CutOff => "cut_off",
            Self::LacksResources => "lacks_resources",
            Self::Misplaced => "misplaced",
        }
    }

    /// Returns true if leading itself can cause the trouble, so that a successor may get it too. Agents also
    /// fail to reach a leader that is overloaded.
    fn can_follow_leadership(self) -> bool {
        matches!(self, Self::Stalled | Self::CutOff)
    }
}

/// The cluster as its leader sees it.
#[derive(Clone, Copy, Debug)]
pub struct LeaderView<'a> {
    /// Time since the election of this leader.
    pub term_age: Duration,
    /// The leader's vitals.
    pub own: Vitals,
    /// The other voters that respond and could take over, the one with the longest log first.
    pub others: &'a [(NodeId, Vitals)],
    /// Expected time to replicate an entry to a quorum: one round trip and one sync.
    pub round: Duration,
}

/// Decision of the [`HandoverRule`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HandoverDecision {
    /// The leader works, or it is too early to say.
    Lead,
    /// The leader has a trouble, but no other master would do better.
    NoSuccessor(Trouble),
    /// The leader hands over to this voter.
    HandOver(Trouble, NodeId),
}

/// The handover rule of one master. All times count from any fixed point, such as the start of the process.
#[derive(Clone, Debug, Default)]
pub struct HandoverRule {
    troubled_since: Option<Duration>,
    retry_at: Duration,
    probation_ends: Duration,
    /// Length of the last probation.
    probation: Duration,
    /// The hang limit that replaces [`HANG_LIMIT_MIN`], and the time until which it applies.
    raised_hang_limit: Duration,
    raised_until: Duration,
}

impl HandoverRule {
    /// Returns the value of [`Vitals::is_on_probation`].
    pub fn is_on_probation(&self, now: Duration) -> bool {
        now < self.probation_ends
    }

    /// Decides whether to hand over. Call it several times per second; `view` is `None` while this master
    /// does not lead.
    pub fn decide(&mut self, now: Duration, view: Option<&LeaderView<'_>>) -> HandoverDecision {
        let hang_limit = if now < self.raised_until { self.raised_hang_limit } else { HANG_LIMIT_MIN };
        let troubles = view.map(|view| view.troubles(hang_limit)).unwrap_or_default();
        let (Some(view), Some(first)) = (view, troubles.first()) else {
            self.troubled_since = None;
            return HandoverDecision::Lead;
        };

        let troubled_for = now.saturating_sub(*self.troubled_since.get_or_insert(now));
        if troubled_for < CONFIRM_AFTER || now < self.retry_at {
            return HandoverDecision::Lead;
        }

        let Some((trouble, successor)) =
            troubles.iter().find_map(|trouble| Some((*trouble, view.successor(*trouble)?)))
        else {
            return HandoverDecision::NoSuccessor(*first);
        };

        self.retry_at =
            now + if trouble == Trouble::LacksResources { RETRY_RESOURCES_AFTER } else { RETRY_AFTER };
        if trouble == Trouble::Slow && view.own.stall <= WORK_WAITS_AFTER {
            self.raised_hang_limit = doubled(hang_limit, HANG_LIMIT_MAX);
            self.raised_until = now + HANG_REMEMBERED_FOR;
        }
        if trouble.can_follow_leadership() {
            let worked_for = view.term_age.saturating_sub(troubled_for.max(view.own.stall));
            self.begin_probation(now, worked_for);
        }
        HandoverDecision::HandOver(trouble, successor)
    }

    fn begin_probation(&mut self, now: Duration, worked_for: Duration) {
        let shortest = if worked_for < YOUNG_TERM { PROBATION_MAX } else { PROBATION_MIN };
        let is_repeated = now < self.probation_ends + PROBATION_REMEMBERED_FOR;
        self.probation =
            if is_repeated { doubled(self.probation, PROBATION_MAX).max(shortest) } else { shortest };
        self.probation_ends = now + self.probation;
    }
}

impl LeaderView<'_> {
    /// Returns the leader's troubles, the most serious one first.
    fn troubles(&self, hang_limit: Duration) -> Vec<Trouble> {
        let misses_agents = self.others.iter().any(|(_, other)| self.own.misses_agents_of(other));
        let agents_grace = AGENTS_GRACE.max(herd_delay(self.own.agents.registered));
        // A round includes the running writes. Without a limit, it would grow faster than the stall that they
        // cause.
        let round = self.round.min(DELAY_MAX);
        let delay_max = if self.own.stall > WORK_WAITS_AFTER { DELAY_MAX } else { hang_limit };
        // Without a quorum, the leader ends its claim and the others elect a leader.
        let has_quorum = self.own.quorum_delay != Duration::MAX;

        let all = [
            (Trouble::Slow, has_quorum && self.own.longest_delay() > delay_max),
            (Trouble::Stalled, self.own.stall > STALL_MAX + STALL_ROUNDS * round),
            (Trouble::CutOff, misses_agents && self.term_age > agents_grace),
            (Trouble::LacksResources, self.own.lacks_resources),
            (Trouble::Misplaced, self.own.is_misplaced),
        ];
        all.into_iter().filter(|(_, is_present)| *is_present).map(|(trouble, _)| trouble).collect()
    }

    /// Returns the best voter without this trouble that reaches a working quorum. The leader need not reach
    /// that quorum.
    fn successor(&self, trouble: Trouble) -> Option<NodeId> {
        let delay_max =
            if trouble == Trouble::Slow { self.own.longest_delay() / FASTER_BY } else { DELAY_MAX };
        let works = |other: &Vitals| other.longest_delay().max(other.stall) <= delay_max;
        let is_better = |other: &Vitals| match trouble {
            Trouble::Slow => true,
            Trouble::Stalled | Trouble::Misplaced => !other.is_on_probation,
            Trouble::CutOff => !other.is_on_probation && self.own.misses_agents_of(other),
            // A leader without resources still serves its clients from the reserve.
            Trouble::LacksResources => !other.lacks_resources && !other.misses_agents_of(&self.own),
        };

        let all = || self.others.iter().map(|(_, other)| other).chain([&self.own]);
        let better = self.others.iter().filter(|(_, other)| works(other) && is_better(other));
        // Prefer a fit voter. Among equal ones, the first has the longest log.
        better.min_by_key(|(_, other)| !other.is_fit(all())).map(|(node, _)| *node)
    }
}

#[cfg(test)]
mod tests;
