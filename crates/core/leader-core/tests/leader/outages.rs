//! Tests the excuses of agents that fall silent together.

use std::ops::Range;

use mesarch_leader_core::{Attach, Config, Input, LinkHandshake};
use mesarch_state::command::{AgentSpec, Link};
use mesarch_types::{
    AgentId,
    digest::{DIGEST_FORM, SetHash},
};

use crate::{
    cluster::{Cluster, agent_spec, next_link},
    removal::pass,
};

/// The zone of each agent; `-` is none. The first eleven are enough for the guard against mass removals.
const TWO_ZONES: &str = "aaaaaaaaaaabbbbbbbbbb";
const NO_ZONES: &str = "---------------------";
const MAJORITY: Range<usize> = 0..11;
const MINORITY: Range<usize> = 11..21;
const ALL: Range<usize> = 0..21;
const NOBODY: Range<usize> = 0..0;

struct Site {
    cluster: Cluster,
    agents: Vec<AgentId>,
    links: Vec<Link>,
}

impl Site {
    fn new(zones: &str) -> Self {
        let mut cluster = Cluster::new(Config::default());
        let registered = (0..).zip(zones.bytes()).map(|(nonce, zone)| {
            let mut spec = agent_spec(&format!("h{nonce}"), "cpus:4;mem:4096");
            if zone != b'-' {
                // An encoded `AgentInfo` with only `domain.fault_domain.zone.name`.
                spec.info = vec![0x52, 7, 0x0a, 5, 0x12, 3, 0x0a, 1, zone].into();
            }
            cluster.register_spec(nonce, spec)
        });
        let (agents, links) = registered.unzip();

        let mut site = Self { cluster, agents, links };
        site.pass(20, ALL);
        site
    }

    /// Advances the time. The answering agents first attach, if the leader is new.
    fn pass(&mut self, secs: u64, answering: Range<usize>) -> &mut Self {
        for number in answering.clone() {
            let agent = self.cluster.state.agent(&self.agents[number]).expect("the guard keeps the agent");
            if self.cluster.state.is_attached(agent) {
                continue;
            }

            let hello = LinkHandshake::Attach(Attach {
                agent: agent.id.clone(),
                nonce: [number as u8; 16],
                spec: AgentSpec::clone(&agent.spec),
                digest_form: DIGEST_FORM,
                digest: SetHash::default(),
                listed: Vec::new(),
                inventory_wanted: false,
                highest: None,
                obeyed: Default::default(),
                stored: Default::default(),
                process: next_link(),
            });
            self.links[number] = self.cluster.link();
            self.cluster.input(Input::LinkOpened { link: self.links[number], hello });
        }

        pass(&mut self.cluster, secs, &self.links[answering]);
        self
    }

    fn fail_over(&mut self) -> &mut Self {
        self.cluster.fail_over();
        self
    }

    /// The number of agents that are silent without an excuse.
    fn lost(&self) -> usize {
        let silences = self.cluster.state.agents().filter_map(|agent| agent.silence);
        silences.filter(|silence| silence.excuse.is_none()).count()
    }
}

#[test]
fn the_excuse_of_a_majority_ends_after_75_seconds_of_answers() {
    // No zones, no whole zone, no silent zone, no other zone, and too little of another zone.
    for zones in [
        NO_ZONES,
        "aaaaaaaaaaaabbbbbbbbb",
        "-----------bbbbbbbbbb",
        "aaaaaaaaaaa----------",
        "abbbbbbbbbbb---------",
    ] {
        let mut site = Site::new(zones);
        assert_eq!(site.pass(73, MINORITY).lost(), 0, "{zones}");
        assert_eq!(site.pass(5, MINORITY).lost(), 11, "{zones}");
        assert_eq!(site.pass(30, MINORITY).lost(), 11, "the guard keeps them for frameworks");
    }
}

#[test]
fn the_75_seconds_continue_with_a_new_leader() {
    let mut site = Site::new(NO_ZONES);
    assert_eq!(site.pass(40, MINORITY).fail_over().pass(33, MINORITY).lost(), 0);
    assert_eq!(site.pass(5, MINORITY).lost(), 11);
    assert_eq!(site.fail_over().pass(2, MINORITY).lost(), 11);
}

#[test]
fn lost_zones_have_no_excuse() {
    for zones in [TWO_ZONES, "aaaaaacccccbbbbbbbbbb", "aaaaaaaaa--b---------"] {
        let mut site = Site::new(zones);
        for _ in 0..2 {
            assert_eq!(site.pass(8, MINORITY).lost(), 11, "{zones}");
            assert_eq!(site.pass(3, ALL).lost(), 0, "{zones}");
        }
    }
}

#[test]
fn a_zone_that_is_lost_with_the_leader_has_15_seconds() {
    let mut site = Site::new(TWO_ZONES);
    assert_eq!(site.fail_over().pass(15, MINORITY).lost(), 0);
    assert_eq!(site.pass(4, MINORITY).lost(), 11);
}

#[test]
fn a_zone_that_was_silent_too_does_not_shorten_the_excuse() {
    let mut site = Site::new(TWO_ZONES);
    site.pass(100, NOBODY).pass(10, MINORITY).fail_over();
    assert_eq!(site.pass(63, MINORITY).lost(), 0);
    assert_eq!(site.pass(6, MINORITY).lost(), 11);
}

#[test]
fn agents_that_return_within_15_seconds_of_each_other_are_never_lost() {
    for (zones, first) in [(TWO_ZONES, MINORITY), (TWO_ZONES, MAJORITY), (NO_ZONES, MAJORITY)] {
        let mut site = Site::new(zones);
        for (secs, fails_over) in [(3, false), (5, false), (10, false), (100, false), (3, true), (10, true)] {
            if fails_over {
                site.fail_over();
            }
            for second in 0..secs + 15 {
                let answering = if second < secs { NOBODY } else { first.clone() };
                assert_eq!(site.pass(1, answering).lost(), 0, "{zones}, cut for {secs} s, at {second} s");
            }
            site.pass(5, ALL);
        }
    }
}

#[test]
fn agents_have_time_to_reconnect_after_a_short_cut() {
    let mut site = Site::new(NO_ZONES);
    assert_eq!(site.pass(3, NOBODY).pass(28, MAJORITY).lost(), 0);
    assert_eq!(site.pass(6, MAJORITY).lost(), 10);
}
