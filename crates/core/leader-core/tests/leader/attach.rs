//! Tests how agents attach, replace their links and disconnect.

use mesarch_leader_core::{
    Attach, AttachMethod, CloseReason, Config, FromAgent, Input, LinkHandshake, Output, ProposalFailure,
    ToAgent,
};
use mesarch_state::{
    Command, Effect,
    command::{AcceptOffers, Inventory, Launch, Operation, Refuse, RequestKill, TaskSpec, ValidatedTask},
    model::Attachment,
};
use mesarch_types::{
    AgentId, ClusterId, Conversion, FencingToken, FrameworkCapabilities, FrameworkCapability, LaunchId,
    Millis, TaskId, TaskKey, TaskState, UpdateUuid,
    digest::{DIGEST_FORM, SetHash},
};

use crate::{
    cluster::{CLUSTER, Cluster, agent_spec, resources, subscription},
    scene::{Scene, accept},
};

/// An agent knows the capabilities that the framework had at the launch.
#[test]
fn a_resubscription_changes_which_task_states_a_framework_gets() {
    let mut scene = Scene::new();
    let mut changed = subscription("eng", 600);
    changed.framework = Some(scene.framework.clone());
    changed.stream = "another".into();
    changed.spec.capabilities = FrameworkCapabilities::NONE.with(FrameworkCapability::MultiRole);
    scene.cluster.subscribe(changed);
    scene.update(TaskState::Gone, UpdateUuid([2; 16]));
    let task = scene.cluster.state.task(&scene.framework, &scene.task).expect("not acknowledged yet");
    assert_eq!(task.state, TaskState::Lost);
}

#[test]
fn a_launch_right_before_an_attachment_is_sent_once() {
    // The reservation also changes the agent. The leader therefore checks the agent, and finds it already
    // attached.
    let reserve = Operation {
        before: 0,
        id: None,
        uuid: UpdateUuid([2; 16]),
        info: Default::default(),
        validated: Ok(Conversion::Reserve(resources("mem(ops,op):64"))),
    };
    let mut scene = Scene::new();
    let (framework, _) = scene.cluster.subscribe(subscription("ops", 600));
    scene.cluster.pass(2000);
    let link = scene.cluster.link();
    let hello = LinkHandshake::Attach(scene.hello());
    scene.link = link;
    scene.cluster.step(Input::LinkOpened { link, hello });
    let (_, attach) = scene.cluster.queue.pop_front().expect("its attachment is proposed");
    let accept = accept(&scene.cluster, &framework, &TaskId::from("t2"), vec![reserve]);
    scene.cluster.commands_at_once([accept, attach]);
    let said = scene.said();
    let runs = said.iter().filter(|message| matches!(message, ToAgent::Effect(Effect::RunTask { .. })));
    assert_eq!(runs.count(), 1, "{said:?}");
}

#[test]
fn an_agent_that_repeats_its_nonce_gets_the_same_id() {
    let mut cluster = Cluster::new(Config::default());
    let (first, link) = cluster.register(1);
    let (again, newer) = cluster.register(1);
    let (other, _) = cluster.register(2);
    assert_eq!(first, again);
    assert_ne!(first, other);
    let replaced = Output::CloseLink { link, reason: CloseReason::Replaced };
    assert!(cluster.outputs.contains(&replaced));
    assert_eq!(cluster.state.agent(&first).expect("known").link, newer);
}

#[test]
fn a_returning_agent_attaches_by_digest() {
    type Edit = fn(&Scene, &mut Attach);
    let table: &[(&str, Edit, AttachMethod)] = &[
        ("it knows what the masters know", |_, _| {}, AttachMethod::Digest),
        (
            "it changed its attributes",
            |_, hello| hello.spec = agent_spec("h1", "cpus:5;mem:4096"),
            AttachMethod::Digest,
        ),
        (
            "it lists the task",
            |scene, hello| (hello.digest, hello.listed) = (SetHash(0), vec![scene.key()]),
            AttachMethod::Digest,
        ),
        ("it lost the task", |_, hello| hello.digest = SetHash(0), AttachMethod::Differed),
        (
            "it lists what it also sums",
            |scene, hello| hello.listed = vec![scene.key()],
            AttachMethod::Differed,
        ),
        (
            "it lists another life of the task",
            |scene, hello| {
                hello.digest = SetHash(0);
                hello.listed = vec![TaskKey { launch: LaunchId { index: 1, position: 0 }, ..scene.key() }];
            },
            AttachMethod::Differed,
        ),
        ("it has too much to list", |_, hello| hello.inventory_wanted = true, AttachMethod::Wanted),
        ("it sums in another way", |_, hello| hello.digest_form = DIGEST_FORM + 1, AttachMethod::Wanted),
        (
            "it is a stranger",
            |_, hello| (hello.agent, hello.nonce) = (AgentId::from("stranger"), [7; 16]),
            AttachMethod::Unknown,
        ),
    ];
    for (what, edit, how) in table {
        for failover in [false, true] {
            let mut scene = Scene::new();
            if failover {
                scene.cluster.fail_over();
            }
            let mut hello = scene.hello();
            edit(&scene, &mut hello);
            let said = scene.attach(hello.clone());
            if *how == AttachMethod::Digest {
                assert_eq!(said.first(), Some(&scene.attached(AttachMethod::Digest)), "{what}");
                assert_eq!(
                    *scene.cluster.state.agent(&scene.agent).expect("known").spec,
                    hello.spec,
                    "{what}"
                );
                continue;
            }
            assert_eq!(said, [ToAgent::InventoryRequest], "{what}");
            let link = scene.link;
            scene.cluster.input(Input::LinkInventory { link, inventory: Inventory::default() });
            let attached = ToAgent::Attached { agent: hello.agent, how: *how };
            assert_eq!(scene.said().first(), Some(&attached), "{what}");
        }
    }
}

#[test]
fn pending_messages_follow_the_attachment() {
    let mut scene = Scene::new();
    scene.cluster.input(Input::LinkClosed { link: scene.link });
    let framework = scene.framework.clone();
    let task = scene.task.clone();
    let kill = RequestKill { framework: framework.clone(), task: task.clone(), agent: None, policy: None };
    scene.cluster.command(Command::RequestKill(kill));
    scene.cluster.fail_over();
    let second = TaskId::from("t2");
    let more = TaskSpec {
        id: second.clone(),
        info: "info".to_owned().into(),
        resources: resources("cpus:1"),
        executor: None,
    };
    // The framework is back and launches a task on an agent that has not returned, so the launch cannot be
    // sent yet.
    scene.cluster.subscribe(mesarch_state::command::Subscribe {
        framework: Some(framework.clone()),
        stream: "another".into(),
        ..subscription("eng", 600)
    });
    scene.cluster.pass(2000);
    let offer = scene.cluster.state.offers().next().expect("offered").id.clone();
    scene.cluster.command(Command::AcceptOffers(AcceptOffers {
        framework: framework.clone(),
        offers: vec![offer],
        launches: vec![Launch { agent: None, group: None, task: ValidatedTask::Valid(more) }],
        operations: Vec::new(),
        refuse: Refuse { duration: Millis(0) },
    }));
    let launch = scene.launch;
    let hello = scene.hello();
    let said = scene.attach(hello);
    assert_eq!(said[0], scene.attached(AttachMethod::Digest));
    let agent = scene.agent.clone();
    let kill = Effect::KillTask { agent: agent.clone(), framework: framework.clone(), task, launch };
    assert!(said.contains(&ToAgent::Effect(kill)), "{said:?}");
    let launch = scene.cluster.state.task(&framework, &second).expect("launched").launch;
    let run = Effect::RunTask { agent, framework, task: second, launch };
    assert!(said.contains(&ToAgent::Effect(run)), "{said:?}");
}

#[test]
fn owed_launches_are_sent_in_launch_order_not_by_task_id() {
    let mut scene = Scene::new();
    let framework = scene.framework.clone();
    scene.cluster.input(Input::LinkClosed { link: scene.link });
    scene.cluster.fail_over();
    scene.cluster.subscribe(mesarch_state::command::Subscribe {
        framework: Some(framework.clone()),
        stream: "another".into(),
        ..subscription("eng", 600)
    });
    scene.cluster.pass(2000);
    let [first, second] = ["t9", "t2"].map(TaskId::from);
    let Command::AcceptOffers(mut both) = accept(&scene.cluster, &framework, &first, Vec::new()) else {
        unreachable!("an ACCEPT")
    };
    let Command::AcceptOffers(more) = accept(&scene.cluster, &framework, &second, Vec::new()) else {
        unreachable!("an ACCEPT")
    };
    both.launches.extend(more.launches);
    scene.cluster.command(Command::AcceptOffers(both));
    let hello = scene.hello();
    let runs = scene.attach(hello).into_iter().filter_map(|message| match message {
        ToAgent::Effect(Effect::RunTask { task, .. }) => Some(task),
        _ => None,
    });
    assert_eq!(runs.collect::<Vec<_>>(), [first, second]);
}

#[test]
fn a_stranger_with_the_id_of_an_agent_does_not_disturb_its_link() {
    let mut scene = Scene::new();
    scene.cluster.take_outputs();
    let link = scene.cluster.link();
    let hello = Attach { nonce: [9; 16], ..scene.hello() };
    scene.cluster.input(Input::LinkOpened { link, hello: LinkHandshake::Attach(hello) });
    assert_eq!(scene.cluster.take_outputs(), [Output::CloseLink { link, reason: CloseReason::WrongNonce }]);
}

#[test]
fn an_agent_that_is_missing_from_a_backup_keeps_the_nonce_of_its_first_attachment() {
    let mut scene = Scene::new();
    let agent = AgentId::from("registered-later");
    let link = scene.cluster.link();
    let hello = Attach { agent: agent.clone(), nonce: [9; 16], ..scene.hello() };
    scene.cluster.input(Input::LinkOpened { link, hello: LinkHandshake::Attach(hello) });
    scene.cluster.input(Input::LinkInventory { link, inventory: Default::default() });
    assert_eq!(scene.cluster.state.check_nonce(&agent, &[9; 16]), Ok(()));
    assert!(scene.cluster.state.check_nonce(&agent, &[8; 16]).is_err());
}

#[test]
fn a_newer_or_foreign_fencing_token_closes_the_link() {
    let fence = |cluster, incarnation, term| FencingToken { cluster, incarnation, term };
    for (highest, reason) in [
        (fence(ClusterId([8; 16]), 1, 1), CloseReason::ForeignCluster),
        (fence(CLUSTER, 1, 2), CloseReason::StaleLeader),
        (fence(CLUSTER, 2, 0), CloseReason::StaleLeader),
    ] {
        let mut scene = Scene::new();
        let mut hello = scene.hello();
        hello.highest = Some(highest);
        let link = scene.cluster.link();
        scene.cluster.input(Input::LinkOpened { link, hello: LinkHandshake::Attach(hello) });
        assert_eq!(scene.cluster.take_outputs(), [Output::CloseLink { link, reason }]);
    }
}

#[test]
fn repeated_updates_are_answered_without_a_proposal() {
    let mut scene = Scene::new();
    let proposed = scene.cluster.proposed.len();
    scene.update(TaskState::Running, scene.acknowledged);
    let acknowledgement = scene.acknowledgement(scene.acknowledged);
    assert_eq!(scene.said(), [acknowledgement]);
    let news = UpdateUuid([2; 16]);
    scene.update(TaskState::Finished, news);
    scene.cluster.take_outputs();
    scene.update(TaskState::Finished, news);
    let framework = scene.framework.clone();
    let task = scene.task.clone();
    let forwarded = Output::Perform(Effect::SendUpdate { framework, task, uuid: news });
    assert_eq!(
        scene.cluster.take_outputs(),
        [forwarded],
        "an unacknowledged one goes to the framework again"
    );
    let updates = |command: &&Command| matches!(command, Command::RecordUpdates(_));
    assert_eq!(scene.cluster.proposed[proposed..].iter().filter(updates).count(), 1);
}

#[test]
fn repeated_confirmations_are_logged_once() {
    let mut scene = Scene::new();
    let forgot = |scene: &Scene| {
        let acknowledged =
            vec![(scene.framework.clone(), scene.task.clone(), scene.launch, scene.acknowledged)];
        FromAgent::Forgot { acknowledged, frameworks: Vec::new() }
    };
    let recorded = |scene: &Scene| {
        let forgot = |command: &&Command| matches!(command, Command::AgentForgot(_));
        scene.cluster.proposed.iter().filter(forgot).count()
    };
    for (again, expect) in [("at once", 1), ("to the same leader", 1)] {
        let link = scene.link;
        let message = forgot(&scene);
        scene.cluster.input(Input::FromAgent { link, message });
        scene.cluster.pass(60);
        assert_eq!(recorded(&scene), expect, "{again}");
    }
    scene.cluster.fail_over();
    let hello = scene.hello();
    let said = scene.attach(hello);
    assert_eq!(said, [scene.attached(AttachMethod::Digest)], "nothing is owed any more");
    let link = scene.cluster.state.agent(&scene.agent).expect("known").link;
    let before = recorded(&scene);
    let message = forgot(&scene);
    scene.cluster.input(Input::FromAgent { link, message });
    scene.cluster.pass(60);
    assert_eq!(recorded(&scene), before, "to the next leader");
}

#[test]
fn an_agent_may_still_list_an_acknowledged_terminal_task() {
    for forgotten in [false, true] {
        let mut scene = Scene::new();
        let end = UpdateUuid([2; 16]);
        scene.update(TaskState::Finished, end);
        scene.acknowledge(end);
        scene.cluster.fail_over();
        let mut hello = scene.hello();
        hello.digest = SetHash(0);
        if !forgotten {
            hello.listed = vec![scene.key()];
        }
        let said = scene.attach(hello);
        assert_eq!(said[0], scene.attached(AttachMethod::Digest));
        assert!(said.contains(&scene.acknowledgement(end)), "{said:?}");
    }
}

#[test]
fn a_lost_link_detaches_the_agent_after_a_second() {
    for back in [false, true] {
        let mut scene = Scene::new();
        scene.cluster.input(Input::LinkClosed { link: scene.link });
        scene.cluster.pass(900);
        if back {
            let hello = scene.hello();
            scene.attach(hello);
        }
        scene.cluster.pass(200);
        let agent = scene.cluster.state.agent(&scene.agent).expect("known");
        let attachment = scene.cluster.state.attachment(agent);
        assert_eq!(matches!(attachment, Attachment::Detached { .. }), !back);
    }
}

#[test]
fn a_link_closed_before_its_attachment_applies_is_detached() {
    let mut scene = Scene::new();
    let hello = scene.hello();
    let link = scene.cluster.link();
    scene.cluster.step(Input::LinkOpened { link, hello: LinkHandshake::Attach(hello) });
    scene.cluster.step(Input::LinkClosed { link });
    scene.cluster.settle();
    let is_attached = |scene: &Scene| {
        let state = &scene.cluster.state;
        state.is_attached(state.agent(&scene.agent).expect("known"))
    };
    assert!(is_attached(&scene));
    scene.cluster.pass(2500);
    assert!(!is_attached(&scene));
}

#[test]
fn expected_agents_are_detached_after_the_timeout() {
    let mut scene = Scene::new();
    let (other, _) = scene.cluster.register(2);
    scene.cluster.fail_over();
    let hello = scene.hello();
    scene.attach(hello);
    scene.cluster.pass(4900);
    let is_active = |scene: &Scene, agent| scene.cluster.state.agent(agent).expect("known").is_active();
    assert!(is_active(&scene, &other), "it may be offered until then");
    scene.cluster.pass(200);
    assert!(!is_active(&scene, &other));
    assert!(is_active(&scene, &scene.agent));
}

/// Tens of thousands of agents need longer than the timeout for a single one. Detaching the last ones would
/// rescind their offers, and kill tasks of frameworks that do not checkpoint.
#[test]
fn returning_agents_extend_the_timeout_for_the_others() {
    let mut scene = Scene::new();
    let others: Vec<AgentId> = (2..6).map(|nonce| scene.cluster.register(nonce).0).collect();
    scene.cluster.fail_over();
    let is_there =
        |scene: &Scene, agent: &AgentId| scene.cluster.state.agent(agent).expect("known").is_present();
    scene.cluster.pass(4300);
    for (other, nonce) in others[..3].iter().zip(2..) {
        let hello =
            Attach { agent: other.clone(), nonce: [nonce; 16], digest: SetHash::default(), ..scene.hello() };
        scene.attach(hello);
        scene.cluster.pass(900);
        assert!(is_there(&scene, &scene.agent) && is_there(&scene, &others[3]));
    }
    scene.cluster.pass(200);
    assert!(!is_there(&scene, &scene.agent) && !is_there(&scene, &others[3]));
    assert!(others[..3].iter().all(|other| is_there(&scene, other)));
}

/// The agent has returned in this term, so the normal timeout for a lost link protects its tasks and offers.
#[test]
fn a_link_lost_near_the_timeout_gets_the_normal_grace_period() {
    let mut scene = Scene::new();
    scene.cluster.fail_over();
    scene.cluster.pass(4900);
    let hello = scene.hello();
    let link = scene.cluster.link();
    scene.cluster.step(Input::LinkOpened { link, hello: LinkHandshake::Attach(hello) });
    scene.cluster.step(Input::LinkClosed { link });
    scene.cluster.settle();
    let is_there = |scene: &Scene| scene.cluster.state.agent(&scene.agent).expect("known").is_present();
    scene.cluster.pass(200);
    assert!(is_there(&scene));
    scene.cluster.pass(2500);
    assert!(!is_there(&scene));
}

#[test]
fn the_inventory_is_requested_if_an_attachment_needs_it() {
    let mut scene = Scene::new();
    let hello = scene.hello();
    // The decision is made while the agent is known, but applied when it is unreachable.
    let link = scene.cluster.link();
    let unreachable = Command::MarkUnreachable(mesarch_state::command::MarkUnreachable {
        agents: vec![(scene.agent.clone(), scene.link)],
    });
    scene.cluster.step(Input::LinkOpened { link, hello: LinkHandshake::Attach(hello) });
    let attach = std::mem::take(&mut scene.cluster.queue);
    scene.cluster.command(unreachable);
    scene.cluster.queue = attach;
    scene.cluster.take_outputs();
    scene.cluster.settle();
    assert_eq!(scene.cluster.take_outputs(), [Output::Send { link, message: ToAgent::InventoryRequest }]);
}

#[test]
fn a_missing_inventory_closes_the_link() {
    let mut scene = Scene::new();
    let hello = Attach { inventory_wanted: true, ..scene.hello() };
    scene.attach(hello);
    scene.cluster.pass(Config::default().inventory_timeout.0);
    let link = scene.link;
    let closed = Output::CloseLink { link, reason: CloseReason::NoInventory };
    assert!(scene.cluster.outputs.contains(&closed));
}

#[test]
fn an_attachment_is_retried_when_the_queue_was_full() {
    let mut scene = Scene::new();
    scene.cluster.lose = 2;
    let hello = scene.hello();
    assert_eq!(scene.attach(hello), []);
    scene.cluster.pass(1000);
    assert_eq!(scene.said().first(), Some(&scene.attached(AttachMethod::Digest)));
}

#[test]
fn messages_of_links_that_are_not_attached_are_ignored() {
    let mut scene = Scene::new();
    let proposed = scene.cluster.proposed.len();
    let old = scene.link;
    let hello = scene.hello();
    scene.attach(hello);
    scene.link = old;
    scene.update(TaskState::Finished, UpdateUuid([9; 16]));
    let recorded =
        scene.cluster.proposed[proposed..].iter().any(|command| matches!(command, Command::RecordUpdates(_)));
    assert!(!recorded);
    assert_eq!(scene.cluster.leader.as_ref().expect("leading").counters().messages_ignored, 1);
}

#[test]
fn an_oversized_attachment_closes_the_link() {
    let mut scene = Scene::new();
    scene.cluster.input(Input::LinkClosed { link: scene.link });
    for _ in 0..5 {
        let mut hello = scene.hello();
        hello.inventory_wanted = true;
        assert_eq!(scene.attach(hello), [ToAgent::InventoryRequest]);
        scene.cluster.loss = ProposalFailure::TooLarge;
        scene.cluster.lose = 1;
        let link = scene.link;
        scene.cluster.input(Input::LinkInventory { link, inventory: Inventory::default() });
        let closed = Output::CloseLink { link, reason: CloseReason::TooLarge };
        assert!(scene.cluster.take_outputs().contains(&closed));
        scene.cluster.pass(400);
    }
    assert!(!scene.cluster.state.agent(&scene.agent).expect("known").is_active());
    let counters = scene.cluster.leader.as_ref().expect("leading").counters();
    assert_eq!((counters.too_large, counters.detached), (5, 1));
}

#[test]
fn an_executor_exit_is_confirmed_after_it_is_applied() {
    let mut scene = Scene::new();
    let framework = scene.framework.clone();
    let link = scene.link;
    let newest = scene.launch;
    let executor = mesarch_types::ExecutorId::from("e");
    let message = FromAgent::ExecutorExited {
        framework: framework.clone(),
        executor: executor.clone(),
        newest,
        status: 0,
    };
    scene.cluster.lose = 1;
    scene.cluster.input(Input::FromAgent { link, message });
    assert_eq!(scene.said(), []);
    scene.cluster.pass(1000);
    let mut said = scene.said();
    said.retain(|message| !matches!(message, ToAgent::Ping { .. }));
    assert_eq!(said, [ToAgent::ExecutorExitNoted { framework, executor, newest }]);
}
