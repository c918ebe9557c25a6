//! The election state of one node, and the rules for its roles as leader, voter and candidate.

mod leaderless;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesarch_fault_injection::{Fault, on};
use mesarch_types::NodeId;

use super::MonotonicTime;
use super::peers::{Answer, Peers, Voters, is_quorum, lowest_of_quorum};
use crate::election_cause::ElectionCause;
use crate::handover::{Trouble, Vitals};
use crate::reachability::Unreached;

/// Time between the candidacies of two followers of a crashed leader, in addition to one round trip.
///
/// A pre-vote rarely takes longer, even while the clients and agents of the dead leader reconnect and load
/// the processors.
const RANK_WAIT: Duration = Duration::from_millis(80);
/// Additional wait of a node that would not keep the leadership. It still runs for election, because it may
/// be the only one with all entries.
const UNFIT_WAIT: Duration = Duration::from_secs(1);
/// Time between the two pre-votes that a [misplaced](ElectionState::is_misplaced) node must win. Another node
/// wins meanwhile if it can.
const MISPLACED_WAIT: Duration = Duration::from_secs(3);
/// Timeout for a pre-vote, in addition to two round trips. Voters answer it from memory.
const PRE_VOTE_DEADLINE: Duration = Duration::from_secs(1);
/// Maximum time for which a candidate's request waits while this node has a leader. The candidate may have
/// noticed the leader's end or its resignation a moment earlier.
pub const VOTE_WAIT: Duration = Duration::from_millis(100);
/// Pause after a lost pre-vote.
const RETRY_PAUSE: Duration = Duration::from_millis(80);
/// Time for an election on a fast network with fast disks.
const ELECTION_TIME: Duration = Duration::from_millis(250);
/// Maximum number of failed elections that each double [`ELECTION_TIME`].
const DOUBLINGS_MAX: u32 = 3;
/// Replication rounds that an election may take in addition. The candidate and then its voters store their
/// votes, each after the write that is already running.
const ELECTION_ROUNDS: u32 = 4;
/// Maximum time for an election.
pub const ELECTION_TIME_MAX: Duration = Duration::from_secs(15);
/// Minimum time without an answer after which a member does not count as responsive.
const RESPONSIVE_MIN: Duration = Duration::from_secs(1);
/// Minimum time without an answer after which this node reports a voter as unreached. A voter that is down
/// counts as unhealthy before that.
const UNREACHED_MIN: Duration = Duration::from_secs(3);

/// Heartbeat interval and election timeouts on a fast network. Measured round trips and syncs extend the
/// timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Interval between two heartbeats.
    pub heartbeat: Duration,
    /// Minimum time between the moment at which the leader counts as silent and an election. Each election
    /// uses a random time between the minimum and the maximum.
    pub election_min: Duration,
    /// Time without a heartbeat after which the leader counts as silent. Until then, this node refuses all
    /// candidates. Also the maximum time from then until an election.
    pub election_max: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        let ms = Duration::from_millis;
        Self { heartbeat: ms(100), election_min: ms(300), election_max: ms(500) }
    }
}

/// Facts for operators that a node sends in its heartbeats. No decision of consensus depends on them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Annotations {
    /// Host name of the node's machine.
    pub hostname: Option<Arc<str>>,
    /// The fault domain, as `region/zone`.
    pub domain: Option<Arc<str>>,
    /// The invariant that the node's state violated at its last check.
    pub violated_invariant: Option<Arc<str>>,
    /// Index of the node's last committed entry, if the cluster has lost entries that the node has.
    pub kept_history: Option<u64>,
}

/// The position of a heartbeat's sender on the leadership of its term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Claim {
    /// The sender does not lead, or no quorum answers it.
    #[default]
    None,
    /// The sender leads, and a quorum answers it.
    Leads,
    /// The sender has resigned, and asks this voter to run for election.
    Resigns(u64),
}

/// A heartbeat, or the answer to one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// The sender's term.
    pub term: u64,
    /// The sender's position on the leadership of this term.
    pub claim: Claim,
    /// The sender's vitals.
    pub vitals: Vitals,
    /// The voters that the sender does not reach.
    pub unreached: Unreached,
    /// See [`ElectionState::trouble`].
    pub trouble: Option<Trouble>,
    /// The sender's annotations.
    pub annotations: Annotations,
    /// See [`ElectionState::leaderless`].
    pub leaderless: Option<Duration>,
}

impl Heartbeat {
    /// Returns true if this heartbeat must follow `last` without waiting for the interval.
    pub fn is_urgent_after(&self, last: &Self) -> bool {
        self.term != last.term || self.claim != last.claim || self.unreached != last.unreached
    }
}

/// The part of Raft's state that elections depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftView {
    /// The current term.
    pub term: u64,
    /// The leader of this term, if Raft knows it.
    pub leader: Option<u64>,
    /// The voters of the newest membership.
    pub voters: Voters,
    /// True if this node votes. A voter that is being removed does so until its removal is committed.
    pub is_voter: bool,
}

/// Another node that leads, or did so last.
#[derive(Clone, Copy, Debug)]
struct Leader {
    term: u64,
    node: u64,
    /// End of the time in which this node refuses candidates.
    expires_at: MonotonicTime,
    /// The successor of a leader that has resigned at `expires_at`.
    successor: Option<u64>,
    /// The trouble because of which it has resigned.
    trouble: Option<Trouble>,
}

/// Progress of this node's own candidacy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Candidacy {
    None,
    PreVote,
    /// During its pre-vote, this node has granted one to a better candidate.
    Withdrawn,
    Vote,
}

/// Progress of a handover on the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handover {
    /// No new entries are appended, so that the successor can catch up.
    Preparing,
    /// The heartbeats ask this successor to run for election.
    Resigned(u64),
}

/// The election state of one node.
#[derive(Clone, Debug)]
pub struct ElectionState {
    me: u64,
    timing: Timing,
    detects_crashes: bool,
    /// Time of the start of this node.
    pub started_at: MonotonicTime,
    /// The other members.
    pub peers: Peers,
    /// This node's last measurements.
    pub vitals: Vitals,
    /// The annotations that this node sends.
    pub annotations: Annotations,
    /// True if this process runs at other addresses than those in the membership, so that agents and clients
    /// would not find it. It still runs for election as the last resort, because only a leader can change the
    /// addresses.
    pub is_misplaced: bool,
    /// The trouble because of which this node is handing over.
    pub trouble: Option<Trouble>,
    /// Reason for this node's last candidacy.
    pub election_cause: ElectionCause,
    /// True if this process leads, or has done so.
    has_led: bool,
    /// True if this node has won its last pre-vote, and no leader has appeared since.
    has_won_pre_vote: bool,
    /// For each node, the last term for which it has asked for a vote, and the process that has asked first.
    candidates: BTreeMap<u64, (u64, u128)>,
    raft: RaftView,
    /// Time of the last change of the term or its leader, or of becoming a voter.
    changed_at: MonotonicTime,
    leader: Option<Leader>,
    /// The newest term in which another node has claimed to lead, and this node.
    newest_claim: Option<(u64, u64)>,
    handover: Option<Handover>,
    candidacy: Candidacy,
    /// Start of the election, of any node, that may still be under way.
    election_began: Option<MonotonicTime>,
    /// True if a pre-vote of another node has postponed this node's candidacy. This happens once between two
    /// own attempts, so that a node that cannot win does not block one that can.
    has_deferred: bool,
    /// True if a candidate with a shorter log needed this node's vote, so that only this node can win.
    is_outrun: bool,
    /// Number of terms that have begun since the last known leader.
    failed_elections: u32,
    attempts: u64,
    retry_at: MonotonicTime,
    /// The last time at which a leader is known to have worked.
    leader_worked_at: Option<MonotonicTime>,
}

impl ElectionState {
    /// Creates the state at the start of a process. `vote` has the term and the node of the stored vote.
    pub fn new(
        me: u64,
        timing: Timing,
        detects_crashes: bool,
        vote: Option<(u64, u64)>,
        now: MonotonicTime,
    ) -> Self {
        // This process has not heard the leader yet, and therefore refuses no candidate.
        let leader = vote.filter(|(_, node)| *node != me);
        Self {
            me,
            timing,
            detects_crashes,
            started_at: now,
            peers: Peers::default(),
            vitals: Vitals::default(),
            annotations: Annotations::default(),
            is_misplaced: false,
            trouble: None,
            election_cause: ElectionCause::default(),
            has_led: false,
            has_won_pre_vote: false,
            candidates: BTreeMap::new(),
            raft: RaftView::default(),
            changed_at: now,
            leader: leader.map(|(term, node)| Leader {
                term,
                node,
                expires_at: now,
                successor: None,
                trouble: None,
            }),
            newest_claim: None,
            handover: None,
            candidacy: Candidacy::None,
            election_began: None,
            has_deferred: false,
            is_outrun: false,
            failed_elections: 0,
            attempts: 0,
            retry_at: now,
            leader_worked_at: None,
        }
    }

    /// Returns the last observed state of Raft.
    pub fn raft(&self) -> &RaftView {
        &self.raft
    }

    /// Handles a change in Raft.
    pub fn observe(&mut self, raft: RaftView, now: MonotonicTime) {
        let old = std::mem::replace(&mut self.raft, raft);
        let RaftView { term, leader, is_voter, .. } = self.raft;
        if is_voter && !old.is_voter {
            self.changed_at = now;
        }
        if (term, leader) == (old.term, old.leader) {
            return;
        }

        self.changed_at = now;
        self.handover = None;
        match leader {
            Some(node) if node == self.me => {
                self.leader = None;
                self.has_led = true;
                self.end_election();
            }
            // The first append of a leader can arrive before its first heartbeat.
            Some(node) if self.leader.is_none_or(|known| known.term < term) => self.follow(term, node, now),
            Some(_) => {}
            None if self.leader.is_some_and(|known| known.term >= term) => {}
            // The term has no known leader, so an election is under way.
            None => {
                self.failed_elections += 1;
                self.election_began = Some(now);
            }
        }
    }

    /// Handles a heartbeat of `node`.
    pub fn heard(&mut self, node: u64, heartbeat: &Heartbeat, now: MonotonicTime) {
        self.peers.heard(node, heartbeat, now);

        // Claims of earlier terms are out of date.
        let term = heartbeat.term;
        if term < self.raft.term || self.newest_claim.is_some_and(|(newest, _)| term < newest) {
            return;
        }

        match (heartbeat.claim, &mut self.leader) {
            (Claim::Leads, _) => {
                self.newest_claim = Some((term, node));
                self.follow(term, node, now);
            }
            (Claim::Resigns(successor), Some(leader))
                if leader.term == term && leader.successor != Some(successor) =>
            {
                leader.expires_at = now;
                leader.successor = Some(successor);
                leader.trouble = heartbeat.trouble;
            }
            _ => {}
        }
    }

    fn follow(&mut self, term: u64, node: u64, now: MonotonicTime) {
        let expires_at = now + self.timing.election_max;
        self.leader = Some(Leader { term, node, expires_at, successor: None, trouble: None });
        self.end_election();
    }

    fn end_election(&mut self) {
        self.candidacy = Candidacy::None;
        self.election_began = None;
        self.failed_elections = 0;
        self.has_deferred = false;
        self.is_outrun = false;
        self.has_won_pre_vote = false;
    }

    /// Returns the newest term in which another node has claimed to lead, and this node. Raft learns it
    /// later, or not at all while the disk hangs.
    pub fn newest_claim(&self) -> Option<(u64, u64)> {
        self.newest_claim
    }

    /// Returns the heartbeat that this node sends now.
    pub fn heartbeat(&self, now: MonotonicTime) -> Heartbeat {
        Heartbeat {
            term: self.raft.term,
            claim: self.claim(now),
            vitals: self.vitals,
            unreached: self.unreached(now),
            trouble: self.trouble,
            annotations: self.annotations.clone(),
            leaderless: self.leaderless(now),
        }
    }

    fn claim(&self, now: MonotonicTime) -> Claim {
        if let Some(Handover::Resigned(successor)) = self.handover {
            return Claim::Resigns(successor);
        }
        if self.has_quorum(now) { Claim::Leads } else { Claim::None }
    }

    // The leader.

    /// Returns the time since the election, if this node leads and knows of no later leader.
    pub fn term_age(&self, now: MonotonicTime) -> Option<Duration> {
        let is_replaced = self.newest_claim.is_some_and(|(term, _)| term > self.raft.term);
        if self.raft.leader != Some(self.me) || is_replaced {
            return None;
        }
        Some(now.duration_since(self.changed_at))
    }

    /// Returns the time by which the answers of a quorum are overdue, if this node leads.
    pub fn quorum_silence(&self, now: MonotonicTime) -> Option<Duration> {
        let age = self.term_age(now)?;
        let silence = lowest_of_quorum(&self.raft.voters, |node| self.voter_silence(node, now));
        Some(silence.map_or(age, |silence| silence.min(age)))
    }

    /// Returns the time by which a voter's answer is overdue; `None` if the voter has never answered, or
    /// is in a later term.
    fn voter_silence(&self, node: u64, now: MonotonicTime) -> Option<Duration> {
        if node == self.me {
            return Some(Duration::ZERO);
        }

        let answer = self.peers.answer(node)?;
        if answer.term > self.raft.term {
            return None;
        }
        Some(now.duration_since(answer.at).saturating_sub(2 * answer.round_trip))
    }

    /// Returns true if this node leads, and a quorum answers its heartbeats.
    pub fn has_quorum(&self, now: MonotonicTime) -> bool {
        self.quorum_silence(now).is_some_and(|silence| silence < self.timing.election_max)
    }

    /// Returns true if this node may append new entries.
    pub fn accepts_entries(&self, now: MonotonicTime) -> bool {
        self.handover.is_none() && self.has_quorum(now)
    }

    /// Returns true if a leader sends an empty append after each heartbeat interval. Without a quorum,
    /// appends would only make the state of followers look fresh. But they also tell Raft of a higher term.
    pub fn sends_empty_appends(&self, now: MonotonicTime) -> bool {
        self.has_quorum(now) || self.responsive_voters(now).any(|(_, answer)| answer.term > self.raft.term)
    }

    /// Advances a handover of the leadership in `term`, or ends it. Has no effect if this term is over.
    pub fn set_handover(&mut self, term: u64, handover: Option<Handover>) {
        if (self.raft.term, self.raft.leader) == (term, Some(self.me)) {
            self.handover = handover;
        }
    }

    // The voter.

    /// Returns true if this node refuses all candidates, because it has a leader or is one.
    pub fn has_leader(&self, now: MonotonicTime) -> bool {
        match self.leader {
            Some(leader) => now < leader.expires_at && self.crashed_at(leader).is_none(),
            None => self.claim(now) == Claim::Leads,
        }
    }

    /// Returns true if this node has a leader, and that is not `node`.
    pub fn has_other_leader(&self, node: u64, now: MonotonicTime) -> bool {
        self.has_leader(now) && self.leader.is_none_or(|leader| leader.node != node)
    }

    fn crashed_at(&self, leader: Leader) -> Option<MonotonicTime> {
        if self.detects_crashes { self.peers.dead_since(leader.node) } else { None }
    }

    /// Answers the pre-vote of `candidate`. The log ids are those of the last entries of both nodes.
    pub fn grant_pre_vote<LogId: PartialOrd>(
        &mut self,
        candidate: u64,
        theirs: Option<LogId>,
        ours: Option<LogId>,
        now: MonotonicTime,
    ) -> bool {
        let is_candidate =
            self.candidacy == Candidacy::Vote && self.election_ends(now).is_some_and(|end| now < end);
        if self.has_leader(now) || is_candidate {
            return false;
        }

        if theirs < ours {
            // With five voters, the candidate may win all the same. A second candidate could then split the
            // vote.
            let is_other = |node| node != self.me && self.leader.is_none_or(|leader| leader.node != node);
            self.is_outrun = !is_quorum(&self.raft.voters, is_other);
            return false;
        }

        if self.candidacy == Candidacy::PreVote {
            // Both nodes grant each other's pre-vote, and exactly one of them continues.
            if theirs == ours && candidate > self.me {
                return true;
            }
            self.candidacy = Candidacy::Withdrawn;
        }

        // Postpone this node's own candidacy, so that the candidate has time for its election.
        if !self.has_deferred {
            self.has_deferred = true;
            self.election_began = Some(now);
        }
        true
    }

    /// Returns true if Raft may decide about a vote in `term`.
    pub fn admit_vote(&mut self, term: u64, now: MonotonicTime) -> bool {
        if self.has_leader(now) {
            return false;
        }

        if term > self.raft.term {
            self.election_began = Some(now);
        }
        true
    }

    /// Returns false if another process has asked for a vote as this node in this term or a later one. Raft
    /// would repeat its vote, so a node and a copy of its disk would both lead in one term.
    pub fn admit_process(&mut self, node: u64, term: u64, process: u128) -> bool {
        let first = self.candidates.entry(node).or_insert((term, process));
        let (first_term, _) = *first;
        if first_term < term {
            *first = (term, process);
        }
        *first == (term, process)
    }

    // The candidate.

    /// Returns the time at which this node runs for election, unless something happens before; `None` if it
    /// does not.
    pub fn campaign_at(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        if !self.raft.is_voter || self.raft.leader == Some(self.me) {
            return None;
        }

        let is_alone = is_quorum(&self.raft.voters, |node| node == self.me);
        // Long timeouts protect a leader and its successor. Before the first leader, they would only delay
        // the start.
        let is_starting = self.leader.is_none() && !self.has_led;
        let timing = if is_starting { Timing::default() } else { self.timing };
        let timeout = if is_alone { Duration::ZERO } else { self.election_timeout(timing, now) };

        let due = match self.leader {
            _ if self.is_outrun => now,
            None => self.changed_at + timeout,
            Some(leader) if leader.successor == Some(self.me) => leader.expires_at,
            Some(leader) => {
                let round_trip = self.peers.round_trip(leader.node);
                let after_crash = self.crashed_at(leader).map(|at| at + self.rank_wait(round_trip, now));
                let after_silence = leader.expires_at + timeout + 2 * round_trip;
                after_crash.map_or(after_silence, |after_crash| after_crash.min(after_silence))
            }
        };
        let due = due.max(self.retry_at);

        // Wait for the election that is under way. A single voter waits only for its own election.
        let is_first = is_alone && self.candidacy == Candidacy::None;
        match self.election_ends(now) {
            Some(election_ends) if !is_first => Some(due.max(election_ends)),
            _ => Some(due),
        }
    }

    /// Starts a pre-vote. Returns the voters to ask, or `None` if they are too few.
    pub fn begin_pre_vote(&mut self, now: MonotonicTime) -> Option<Vec<u64>> {
        self.attempts += 1;
        self.candidacy = Candidacy::PreVote;
        self.has_deferred = false;
        self.is_outrun = false;

        let others: Vec<u64> = self.responsive_voters(now).map(|(node, _)| node).collect();
        if !is_quorum(&self.raft.voters, |node| node == self.me || others.contains(&node)) {
            return None;
        }
        Some(others)
    }

    /// Returns the maximum wait for the answer of `voter` to a pre-vote.
    pub fn pre_vote_timeout(&self, voter: u64) -> Duration {
        PRE_VOTE_DEADLINE + 2 * self.peers.round_trip(voter)
    }

    /// Ends a pre-vote. Returns true if this node starts an election.
    pub fn end_pre_vote(&mut self, is_won: bool, now: MonotonicTime) -> bool {
        // Injected fault: one node's refused connection is enough for an election.
        let is_won = is_won || (on(Fault::RefusalTrusted) && self.crashed_term().is_some());

        // A misplaced node must win two pre-votes in a row, unless it is the only voter.
        let yields = self.is_misplaced && !is_quorum(&self.raft.voters, |node| node == self.me);
        let is_confirmed = self.has_won_pre_vote || !yields;
        self.has_won_pre_vote = is_won;

        let pause = if yields { MISPLACED_WAIT } else { RETRY_PAUSE };
        self.retry_at = now + pause + self.jitter(RETRY_PAUSE);

        // `admit_vote` comes last, because it records the start of the election.
        let may_run = is_won && is_confirmed && self.candidacy == Candidacy::PreVote;
        if !may_run || !self.admit_vote(self.raft.term + 1, now) {
            self.candidacy = Candidacy::None;
            return false;
        }

        self.candidacy = Candidacy::Vote;
        self.election_cause = self.cause_of_vacancy();
        self.record_work_until_crash();
        true
    }

    fn cause_of_vacancy(&self) -> ElectionCause {
        match self.leader {
            None if self.has_led => ElectionCause::NoSuccessor,
            Some(leader) if leader.successor.is_some() => ElectionCause::Handover(leader.trouble),
            Some(leader) if self.crashed_at(leader).is_some() => ElectionCause::Crash,
            Some(_) if self.newest_claim.is_some() => ElectionCause::Silence,
            _ => ElectionCause::Start,
        }
    }

    /// Returns the term of the last leader, if its process has ended.
    pub fn crashed_term(&self) -> Option<u64> {
        self.leader.filter(|leader| self.crashed_at(*leader).is_some()).map(|leader| leader.term)
    }

    fn election_timeout(&self, timing: Timing, now: MonotonicTime) -> Duration {
        let Timing { election_min, election_max, .. } = timing;
        let unfit = if self.is_fit(&self.vitals, now) { Duration::ZERO } else { UNFIT_WAIT };
        election_min + self.jitter(election_max - election_min) + unfit
    }

    /// Returns the wait after a crash of the leader. Fit voters run first, in the order of their ids.
    fn rank_wait(&self, round_trip: Duration, now: MonotonicTime) -> Duration {
        let rank = |node, vitals: &Vitals| (!self.is_fit(vitals, now), node);
        let own = rank(self.me, &self.vitals);
        let ahead = self.responsive_voters(now).filter(|(node, answer)| rank(*node, &answer.vitals) < own);
        (RANK_WAIT + round_trip) * ahead.count() as u32
    }

    fn is_fit(&self, vitals: &Vitals, now: MonotonicTime) -> bool {
        let all: Vec<Vitals> = self.responsive_voters(now).map(|(_, answer)| answer.vitals).collect();
        vitals.is_fit(all.iter().chain([&self.vitals]))
    }

    /// Returns the time at which the election that is under way counts as failed.
    fn election_ends(&self, now: MonotonicTime) -> Option<MonotonicTime> {
        if on(Fault::ElectionTimeFixed) {
            return Some(self.election_began? + ELECTION_TIME);
        }

        let base = ELECTION_TIME + self.jitter(ELECTION_TIME);
        let doubled = base * (1 << self.failed_elections.saturating_sub(1).min(DOUBLINGS_MAX));
        let round = self.round(now).max(self.vitals.delay);
        Some(self.election_began? + ELECTION_TIME_MAX.min(doubled + ELECTION_ROUNDS * round))
    }

    /// Returns a time below `range` that differs between nodes and between attempts (multiplication with
    /// 2^64/φ).
    fn jitter(&self, range: Duration) -> Duration {
        let mixed =
            self.me.wrapping_mul(self.attempts + self.raft.term + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        range * (mixed >> 56) as u32 / 256
    }

    // Measurements.

    /// Returns the newest answer of a member that runs and responds.
    pub fn responsive(&self, node: u64, now: MonotonicTime) -> Option<Answer> {
        self.peers.answer(node).filter(|answer| self.is_current(node, answer.at, now))
    }

    /// Returns the newest heartbeat of this node, or of a member that runs. One direction between the two is
    /// enough.
    pub fn report_of(&self, node: u64, now: MonotonicTime) -> Option<Heartbeat> {
        if node == self.me {
            return Some(self.heartbeat(now));
        }

        let (at, heartbeat) = self.peers.newest(node)?;
        if self.is_current(node, *at, now) { Some(heartbeat.clone()) } else { None }
    }

    /// Returns the annotations of this node, or the last ones that a member has sent.
    pub fn annotations_of(&self, node: u64) -> Option<&Annotations> {
        if node == self.me {
            return Some(&self.annotations);
        }
        self.peers.newest(node).map(|(_, heartbeat)| &heartbeat.annotations)
    }

    /// Returns true if a message that arrived at the time `at` shows that the member still runs.
    fn is_current(&self, node: u64, at: MonotonicTime, now: MonotonicTime) -> bool {
        let silence_max = RESPONSIVE_MIN.max(4 * self.timing.heartbeat);
        now < at + silence_max + 2 * self.peers.round_trip(node) && self.peers.dead_since(node).is_none()
    }

    /// Returns the voters that do not answer this node.
    pub fn unreached(&self, now: MonotonicTime) -> Unreached {
        let silence_max = UNREACHED_MIN.max(6 * self.timing.heartbeat);
        let others = self.raft.voters.iter().flatten().filter(|node| **node != self.me);
        others
            .filter_map(|node| Some((NodeId(*node), self.peers.blockage(*node, silence_max, now)?)))
            .collect()
    }

    /// Returns the other voters that run and respond.
    pub fn responsive_voters(&self, now: MonotonicTime) -> impl Iterator<Item = (u64, Answer)> {
        let voters: std::collections::BTreeSet<u64> = self.raft.voters.iter().flatten().copied().collect();
        voters.into_iter().filter_map(move |node| Some((node, self.responsive(node, now)?)))
    }

    /// Returns the value of [`Vitals::quorum_delay`].
    pub fn quorum_delay(&self, now: MonotonicTime) -> Duration {
        let delay = lowest_of_quorum(&self.raft.voters, |node| {
            if node == self.me {
                return Some(self.vitals.delay);
            }
            self.responsive(node, now).map(|answer| answer.vitals.delay)
        });
        delay.unwrap_or(Duration::MAX)
    }

    /// Returns the expected time to store something on a quorum: one round trip and one sync. Zero without a
    /// quorum.
    pub fn round(&self, now: MonotonicTime) -> Duration {
        let time = lowest_of_quorum(&self.raft.voters, |node| {
            if node == self.me {
                return Some(self.vitals.delay);
            }
            self.responsive(node, now).map(|answer| answer.round_trip + answer.vitals.delay)
        });
        time.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
