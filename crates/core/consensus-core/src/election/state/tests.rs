use std::collections::BTreeSet;

use super::*;
use crate::reachability::Blockage;

/// A node of a cluster with three voters, and a clock in ms.
struct Node {
    state: ElectionState,
    began: MonotonicTime,
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn view(term: u64, leader: Option<u64>) -> RaftView {
    RaftView { term, leader, voters: vec![BTreeSet::from([1, 2, 3])], is_voter: true }
}

/// Returns the term and the index of a last log entry.
fn last(index: u64) -> Option<(u64, u64)> {
    Some((1, index))
}

impl Node {
    /// Creates node `me`. Node 1 leads in term 1, and all nodes have answered at the time 0.
    fn new(me: u64, timing: Timing) -> Self {
        let began = MonotonicTime::ORIGIN;
        let mut node = Self { state: ElectionState::new(me, timing, true, None, began), began };
        node.state.observe(view(1, Some(1)), began);
        for other in (1..=3).filter(|other| *other != me) {
            node.answer(other, 0, Duration::ZERO);
        }
        node
    }

    /// Creates a follower whose leader has crashed at the time 10.
    fn after_crash(me: u64) -> Self {
        let mut node = Self::new(me, Timing::default());
        node.state.peers.refused(1, node.at(10));
        node
    }

    fn at(&self, time: u64) -> MonotonicTime {
        self.began + ms(time)
    }

    fn answer(&mut self, node: u64, time: u64, delay: Duration) {
        let heartbeat =
            Heartbeat { term: 1, vitals: Vitals { delay, ..Vitals::default() }, ..Heartbeat::default() };
        self.state.peers.answered(node, &heartbeat, self.at(time), self.at(time));
    }

    fn hear(&mut self, claim: Claim, time: u64) {
        self.state.heard(1, &Heartbeat { term: 1, claim, ..Heartbeat::default() }, self.at(time));
    }

    fn campaigns_at(&self, time: u64) -> u128 {
        self.state.campaign_at(self.at(time)).unwrap().duration_since(self.began).as_millis()
    }

    fn grants(&mut self, candidate: u64, time: u64) -> bool {
        self.state.grant_pre_vote(candidate, last(5), last(5), self.at(time))
    }
}

#[test]
fn long_timeouts_do_not_delay_the_first_election() {
    let timing = Timing { election_min: ms(30_000), election_max: ms(40_000), ..Timing::default() };
    let began = MonotonicTime::ORIGIN;
    let mut node = Node { state: ElectionState::new(2, timing, true, None, began), began };
    node.state.observe(view(0, None), began);
    assert!(node.campaigns_at(0) <= Timing::default().election_max.as_millis());
    assert!(Node::new(2, timing).campaigns_at(0) >= 70_000, "a known leader gets all the time");
    let mut deposed = Node::new(1, timing);
    deposed.state.observe(view(2, None), deposed.began);
    assert!(deposed.campaigns_at(0) >= 30_000, "the successor gets the time for its election");
}

#[test]
fn a_voter_refuses_candidates_while_it_hears_its_leader() {
    for election_max in [250, 500, 4000] {
        let timing = Timing { election_min: ms(200), election_max: ms(election_max), ..Timing::default() };
        let mut node = Node::new(2, timing);
        node.hear(Claim::Leads, 100);

        let refuses_until = (100..).find(|time| node.state.clone().admit_vote(2, node.at(*time))).unwrap();
        assert_eq!(refuses_until, 100 + election_max);
    }
}

#[test]
fn a_restarted_voter_refuses_candidates_only_after_it_has_heard_its_leader() {
    let began = MonotonicTime::ORIGIN;
    let mut node = Node { state: ElectionState::new(2, Timing::default(), true, Some((1, 1)), began), began };
    node.state.observe(view(1, Some(1)), began);
    assert!(node.grants(3, 0));

    node.hear(Claim::Leads, 1);
    assert!(!node.grants(3, 1));
}

#[test]
fn followers_of_a_crashed_leader_run_in_order_and_sick_ones_last() {
    assert_eq!([2, 3].map(|me| Node::after_crash(me).campaigns_at(10)), [10, 90]);
    let mut sick = Node::after_crash(2);
    let mut other = Node::after_crash(3);
    sick.state.vitals.delay = ms(3000);
    other.answer(2, 0, ms(3000));
    assert_eq!([sick.campaigns_at(10), other.campaigns_at(10)], [90, 10]);
}

#[test]
fn a_leader_that_refuses_connections_but_sends_heartbeats_is_alive() {
    let mut node = Node::after_crash(2);
    node.hear(Claim::Leads, 20);
    assert!(node.state.crashed_term().is_some(), "this heartbeat was on its way");
    node.hear(Claim::Leads, 600);
    node.state.peers.refused(1, node.at(610));
    assert!(node.state.crashed_term().is_none() && !node.grants(3, 610));
}

#[test]
fn a_voter_needs_its_own_sign_of_the_crash() {
    assert!(!Node::new(3, Timing::default()).grants(2, 10));
    assert!(Node::after_crash(3).grants(2, 10));
    let mut disabled = Node::after_crash(3);
    disabled.state.detects_crashes = false;
    assert!(!disabled.grants(2, 10));
}

#[test]
fn of_two_simultaneous_candidates_one_continues() {
    let stands = [(2, 3), (3, 2)].map(|(me, other)| {
        let mut node = Node::after_crash(me);
        assert_eq!(node.state.begin_pre_vote(node.at(10)), Some(vec![other]));
        assert!(node.grants(other, 11));
        let stands = node.state.end_pre_vote(true, node.at(12));
        assert_eq!(node.grants(other, 13), !stands, "a candidate grants no pre-vote");
        stands
    });
    assert_eq!(stands, [true, false]);
}

#[test]
fn a_voter_with_a_longer_log_runs_at_once_if_it_is_needed() {
    let mut node = Node::after_crash(3);
    assert!(!node.state.grant_pre_vote(2, last(4), last(5), node.at(11)));
    assert_eq!(node.campaigns_at(11), 11);
    let mut of_five = Node::after_crash(3);
    of_five.state.observe(RaftView { voters: vec![(1..=5).collect()], ..view(1, Some(1)) }, of_five.began);
    assert!(!of_five.state.grant_pre_vote(2, last(4), last(5), of_five.at(11)));
    assert_eq!(of_five.campaigns_at(11), 90);
}

#[test]
fn a_candidate_that_never_wins_postpones_another_one_only_once() {
    let mut node = Node::after_crash(3);
    assert!(node.grants(2, 10));
    let postponed = node.campaigns_at(10);
    assert!(postponed >= 260);
    assert!(node.grants(2, 200));
    assert_eq!(node.campaigns_at(200), postponed);
}

#[test]
fn an_election_gets_more_time_with_slow_disks_and_after_failures() {
    let mut node = Node::after_crash(3);
    node.grants(2, 10);
    let fast = node.campaigns_at(10);
    node.answer(2, 10, ms(600));
    assert_eq!(node.campaigns_at(10), fast + 4 * 600);
    node.answer(2, 10, Duration::ZERO);
    for (term, at_least) in (2..).zip([250, 500, 1000, 2000, 2000]) {
        node.state.observe(view(term, None), node.at(10));
        assert!((at_least..2 * at_least).contains(&(node.campaigns_at(10) - 10)), "term {term}");
    }
}

#[test]
fn a_leader_without_a_quorum_stops_its_claim_and_its_appends() {
    let mut leader = Node::new(1, Timing::default());
    let leads = |leader: &Node, time| {
        let claim = leader.state.heartbeat(leader.at(time)).claim;
        let now = leader.at(time);
        assert_eq!(
            [leader.state.accepts_entries(now), leader.state.has_leader(now)],
            [claim == Claim::Leads; 2]
        );
        claim == Claim::Leads
    };
    assert!(leads(&leader, 499) && !leads(&leader, 500));
    leader.answer(3, 600, Duration::ZERO);
    assert!(leads(&leader, 600));
}

#[test]
fn a_resignation_lets_the_successor_run_at_once() {
    let mut leader = Node::new(1, Timing::default());
    leader.state.set_handover(1, Some(Handover::Preparing));
    assert!(!leader.state.accepts_entries(leader.at(0)));
    leader.state.set_handover(1, Some(Handover::Resigned(3)));
    let claim = leader.state.heartbeat(leader.at(0)).claim;
    let [mut other, mut successor] = [2, 3].map(|me| Node::new(me, Timing::default()));
    other.hear(claim, 50);
    successor.hear(claim, 50);
    assert!(successor.campaigns_at(50) == 50 && other.campaigns_at(50) >= 350 && other.grants(3, 51));
    leader.state.set_handover(1, None);
    assert!(leader.state.accepts_entries(leader.at(0)));
}

#[test]
fn only_one_process_of_a_node_gets_a_vote_in_a_term() {
    let mut state = Node::after_crash(2).state;
    let requests = [(3, 5, 70), (3, 5, 70), (3, 5, 71), (1, 5, 71), (3, 6, 71), (3, 5, 70), (3, 6, 70)];
    let admitted = requests.map(|(node, term, process)| state.admit_process(node, term, process));
    assert_eq!(admitted, [true, true, false, true, true, false, false]);
}

#[test]
fn a_misplaced_node_runs_only_if_no_other_one_has_won_for_seconds() {
    let mut node = Node::after_crash(2);
    node.state.is_misplaced = true;
    let stands = |node: &mut Node, time, is_won| {
        node.answer(3, time, Duration::ZERO);
        assert!(node.state.begin_pre_vote(node.at(time)).is_some());
        node.state.end_pre_vote(is_won, node.at(time))
    };
    assert!(!stands(&mut node, 10, true));
    assert!(node.campaigns_at(10) >= 3010);
    assert!(!stands(&mut node, 3100, false));
    assert!(!stands(&mut node, 6200, true));
    assert!(stands(&mut node, 9300, true));
}

#[test]
fn a_node_reports_the_voters_that_do_not_answer_it() {
    let mut node = Node::new(3, Timing::default());
    let unreached = |node: &Node, time| Vec::from_iter(node.state.heartbeat(node.at(time)).unreached);
    node.state.peers.probe_sent(2, node.at(0));
    assert_eq!(unreached(&node, 2900), []);
    node.hear(Claim::Leads, 3000);
    node.answer(2, 3000, Duration::ZERO);
    node.state.peers.probe_sent(2, node.at(3000));
    assert_eq!(unreached(&node, 3100), [(NodeId(1), Blockage::All), (NodeId(2), Blockage::LargePackets)]);
    let runs = |time| node.state.report_of(1, node.at(time)).is_some();
    assert_eq!([3100, 4100].map(runs), [true, false], "its own heartbeats show that node 1 runs");
    node.answer(1, 3100, Duration::ZERO);
    node.state.peers.probe_answered(2);
    assert_eq!(unreached(&node, 3100), []);
}

#[test]
fn a_leader_does_not_work_without_a_quorum_in_a_stall_or_in_a_handover() {
    let mut node = Node::new(1, Timing::default());
    node.state.record_serving(node.at(50));
    node.state.record_serving(node.at(1000));
    assert_eq!(node.state.heartbeat(node.at(1000)).leaderless, Some(ms(950)));

    node.answer(2, 2000, Duration::ZERO);
    node.state.vitals.stall = ms(700);
    node.state.record_serving(node.at(2000));
    assert_eq!(node.state.leaderless(node.at(2000)), Some(ms(700)));

    node.state.set_handover(1, Some(Handover::Preparing));
    node.state.record_serving(node.at(2050));
    assert_eq!(node.state.leaderless(node.at(2050)), Some(ms(750)));
}

#[test]
fn an_outage_begins_with_a_crash_only_if_the_leader_worked_until_then() {
    for (age, expected) in [(50, 20), (5000, 5030)] {
        let mut node = Node::after_crash(2);
        node.state.record_leader_work(ms(age), node.at(0));
        node.state.record_leader_work(ms(9000), node.at(5));
        node.state.record_work_until_crash();
        assert_eq!(node.state.leaderless(node.at(30)), Some(ms(expected)));
    }
}
