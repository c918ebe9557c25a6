//! Tests two processes with copies of one work directory.

use mesarch_leader_core::{Attach, CloseReason, Config, Input, LinkHandshake, Output, Process, ToAgent};
use mesarch_state::command::{Inventory, Link};
use mesarch_types::{
    AgentId, FencingToken, Millis,
    digest::{DIGEST_FORM, SetHash},
};

use crate::cluster::{CLUSTER, Cluster, agent_spec};

/// Time for which a leader waits for the answer of the known process, in ms.
const ANSWER_MS_MAX: u64 = 5000;
const NONCE: [u8; 16] = [1; 16];

/// Process number `id` on its link number `link`.
fn process(id: u8, link: u64) -> Process {
    Process { id: [id; 16], link, has_moved: false }
}

/// An agent without tasks. Each of its processes may have an open link.
struct Scene {
    cluster: Cluster,
    agent: AgentId,
}

impl Scene {
    /// Registers the agent from process 1.
    fn new() -> (Self, Link) {
        let mut scene = Self { cluster: Cluster::new(Config::default()), agent: "".into() };
        let link = scene.register(process(1, 1));
        scene.agent = scene.cluster.state.agents().next().expect("registered").id.clone();
        (scene, link)
    }

    fn open(&mut self, hello: LinkHandshake) -> Link {
        let link = self.cluster.link();
        self.cluster.input(Input::LinkOpened { link, hello });
        link
    }

    fn register(&mut self, process: Process) -> Link {
        let spec = agent_spec(&format!("h{}", process.id[0]), "cpus:4");
        self.open(LinkHandshake::Register { nonce: NONCE, spec, process })
    }

    /// Attaches `process`, and sends an empty inventory if requested.
    fn attach(&mut self, process: Process) -> Link {
        let link = self.open(LinkHandshake::Attach(Attach {
            nonce: NONCE,
            agent: self.agent.clone(),
            spec: agent_spec(&format!("h{}", process.id[0]), "cpus:4"),
            digest_form: DIGEST_FORM,
            digest: SetHash::default(),
            listed: Vec::new(),
            inventory_wanted: false,
            highest: Some(FencingToken { cluster: CLUSTER, incarnation: 1, term: 1 }),
            obeyed: Default::default(),
            stored: Default::default(),
            process,
        }));
        self.cluster.input(Input::LinkInventory { link, inventory: Inventory::default() });
        link
    }

    /// Answers all pings to the process behind `link`.
    fn answer(&mut self, link: Link) {
        let asked = self.cluster.outputs.iter().filter_map(|output| match output {
            Output::Send { link: to, message: ToAgent::Ping { number } } if *to == link => Some(*number),
            _ => None,
        });
        for number in asked.collect::<Vec<_>>() {
            self.cluster.input(Input::Pong { link, number, conditions: Default::default() });
        }
    }

    /// Returns the attached link of the agent.
    fn attached(&self) -> Option<Link> {
        let agent = self.cluster.state.agent(&self.agent).expect("known");
        self.cluster.state.is_attached(agent).then_some(agent.link)
    }

    /// Returns the reason for which the leader closed a link.
    fn end(&self, link: Link) -> Option<CloseReason> {
        self.cluster.outputs.iter().find_map(|output| match output {
            Output::CloseLink { link: ended, reason } if *ended == link => Some(reason.clone()),
            _ => None,
        })
    }
}

fn copied(host: &str) -> Option<CloseReason> {
    Some(CloseReason::Copied { host: host.into(), port: 5051 })
}

#[test]
fn a_copied_agent_is_rejected_while_the_original_answers() {
    for registers in [false, true] {
        let (mut scene, original) = Scene::new();
        let copy = if registers { scene.register(process(2, 1)) } else { scene.attach(process(2, 1)) };
        assert_eq!(
            (scene.attached(), scene.end(copy)),
            (Some(original), None),
            "the original is asked first"
        );
        scene.answer(original);
        assert_eq!((scene.attached(), scene.end(copy)), (Some(original), copied("h1")));
        scene.cluster.pass(ANSWER_MS_MAX);
        assert_eq!((scene.attached(), scene.end(original)), (Some(original), None));
    }
}

#[test]
fn a_restarted_agent_waits_until_the_old_link_is_closed() {
    let (mut scene, half_open) = Scene::new();
    let second = scene.attach(process(2, 1));
    scene.cluster.pass(ANSWER_MS_MAX - 1);
    assert_eq!(scene.attached(), Some(half_open));
    scene.cluster.pass(1);
    assert_eq!((scene.attached(), scene.end(half_open)), (Some(second), Some(CloseReason::Unanswered)));

    let third = scene.attach(process(3, 1));
    assert_eq!(scene.attached(), Some(second));
    scene.cluster.input(Input::LinkClosed { link: second });
    assert_eq!(scene.attached(), Some(third), "the end of the old link is an answer, too");

    scene.cluster.input(Input::LinkClosed { link: third });
    let fourth = scene.attach(process(4, 1));
    assert_eq!(scene.attached(), Some(fourth));
}

#[test]
fn a_new_link_of_the_same_process_replaces_the_old_one() {
    let (mut scene, first) = Scene::new();
    let second = scene.attach(process(1, 2));
    assert_eq!((scene.attached(), scene.end(first)), (Some(second), Some(CloseReason::Replaced)));
    // A virtual machine was copied while it ran, so the same process exists twice.
    let copy = scene.attach(process(1, 2));
    scene.answer(second);
    assert_eq!((scene.attached(), scene.end(copy)), (Some(second), copied("h1")));
}

#[test]
fn the_challenge_moves_to_a_new_link_of_the_original() {
    let (mut scene, first) = Scene::new();
    let copy = scene.attach(process(2, 1));
    let second = scene.attach(process(1, 2));
    assert_eq!((scene.attached(), scene.end(first)), (Some(second), Some(CloseReason::Replaced)));
    scene.answer(second);
    assert_eq!((scene.attached(), scene.end(copy)), (Some(second), copied("h1")));
}

#[test]
fn one_of_two_copies_that_start_together_is_accepted() {
    let (mut scene, original) = Scene::new();
    scene.cluster.input(Input::LinkClosed { link: original });
    let first = scene.attach(process(2, 1));
    let second = scene.attach(process(3, 1));
    scene.answer(first);
    assert_eq!((scene.attached(), scene.end(second)), (Some(first), copied("h2")));
}

#[test]
fn a_copy_on_another_machine_waits_for_the_agent_timeout() {
    let moved = |link| Process { has_moved: true, ..process(2, link) };
    let silence_max = Config::default().silence_max();
    for fails_over in [false, true] {
        let (mut scene, original) = Scene::new();
        if fails_over {
            scene.cluster.fail_over();
        } else {
            scene.cluster.input(Input::LinkClosed { link: original });
        }
        let copy = scene.attach(moved(1));
        assert_eq!(scene.end(copy), Some(CloseReason::Moved));
        let back = scene.attach(process(1, 2));
        assert_eq!(scene.attached(), Some(back), "the original is back in time");

        scene.cluster.input(Input::LinkClosed { link: back });
        scene.cluster.pass(silence_max.0 - 1);
        let early = scene.attach(moved(2));
        assert_eq!(scene.end(early), Some(CloseReason::Moved), "the original may still return");
        scene.cluster.pass(Config::default().detach_after.0);
        let copy = scene.attach(moved(3));
        assert_eq!(scene.attached(), Some(copy));
        let late = scene.attach(process(1, 3));
        scene.answer(copy);
        assert_eq!((scene.attached(), scene.end(late)), (Some(copy), copied("h2")));
    }
    assert!(silence_max > Millis::from_secs(60), "longer than a restart takes");
}
