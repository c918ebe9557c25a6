//! Tests for shared volumes, which stay available while tasks hold copies of them.

use std::sync::Arc;

use mesarch_types::{AgentId, Conversion, Disk, FrameworkId, OfferId, Resource, Resources, TaskState};

use crate::{
    Applied, Change, Command, Outcome, Released,
    command::*,
    outcome::OperatorError,
    testing::{World, agent_spec, launch_on_nothing, link, refuse, resources, role, task, uuid},
};

const FREE: &str = "cpus:8;disk(eng,op):70;disk(eng,op)[v]{SHARED}:30";

fn volume() -> Resources {
    let disk = Disk { persistence_id: Some("v".into()), ..Disk::default() };
    let below = resources("disk(eng,op):30");
    let below = below.iter().next().expect("one").clone();
    Resources::new([Resource { disk: Some(Arc::new(disk)), shared: true, ..below }]).expect("one")
}

fn convert(world: &mut World, agent: &AgentId, conversion: Conversion) -> Outcome {
    world.apply(Command::ConvertResources(ConvertResources { agent: agent.clone(), conversion })).outcome
}

/// Creates an agent with the volume, and two frameworks in the volume's role.
fn scene() -> (World, AgentId, [FrameworkId; 2]) {
    let mut world = World::new();
    let spec = AgentSpec { total: resources("cpus:8;disk(eng,op):100"), ..agent_spec() };
    let register = RegisterAgent { nonce: [1; 16], spec, link: link(1) };
    let Outcome::AgentAttached { agent } = world.apply(Command::RegisterAgent(register)).outcome else {
        panic!("attached")
    };
    assert_eq!(convert(&mut world, &agent, Conversion::Create(volume())), Outcome::Changed { rescinded: 0 });
    let frameworks = [world.framework(), world.framework()];
    (world, agent, frameworks)
}

fn offer(world: &mut World, framework: &FrameworkId, agent: &AgentId) -> Result<OfferId, String> {
    let mut item = world.offer_item(framework, agent, "cpus:2");
    item.resources = item.resources.saturating_add(&volume());
    let policy = world.state.policy_version();
    match world.apply(Command::IssueOffers(IssueOffers { policy, items: vec![item] })).outcome {
        Outcome::Issued(results) => results[0].clone().map_err(|refusal| refusal.to_string()),
        other => panic!("{other:?}"),
    }
}

fn accept(world: &mut World, framework: &FrameworkId, offers: &[OfferId], tasks: &[&str]) -> Applied {
    let with_volume = |id: &&str| TaskSpec {
        resources: resources("cpus:1").saturating_add(&volume()).allocated_to(&role()),
        ..task(id, "cpus:1")
    };
    let launches = tasks.iter().map(with_volume).map(launch_on_nothing).collect();
    let framework = framework.clone();
    let offers = offers.to_vec();
    let operations = Vec::new();
    world.apply(Command::AcceptOffers(AcceptOffers {
        framework,
        offers,
        launches,
        operations,
        refuse: refuse(0),
    }))
}

/// Returns by how many copies a command changes the holdings of the volume.
fn copies(applied: &Applied) -> i64 {
    let count = |resources: &Resources| resources.shared().iter().count() as i64;
    let of = |change: &Change| match change {
        Change::Taken(holding) => count(&holding.resources),
        Change::Released { holding, .. } => -count(&holding.resources),
        _ => 0,
    };
    applied.changes.iter().map(of).sum()
}

#[test]
fn several_frameworks_and_tasks_can_use_a_shared_volume() {
    let (mut world, agent, [one, other]) = scene();
    let offers =
        [&one, &one, &other].map(|framework| offer(&mut world, framework, &agent).expect("available"));
    assert_eq!(world.free(&agent), FREE.replace("cpus:8", "cpus:2"), "offered three times, and still there");
    let applied = accept(&mut world, &one, &offers[..2], &["a", "b", "c"]);
    assert_eq!(copies(&applied), 1, "two offers held it, and now three tasks do");
    accept(&mut world, &other, &offers[2..], &["d"]);
    let used = |world: &World, framework: &FrameworkId| {
        let used = world.state.agent(&agent).expect("known").ledger.used();
        used.get(&(framework.clone(), role())).map_or(0, |used| used.shared().iter().count())
    };
    assert_eq!((used(&world, &one), used(&world, &other)), (3, 1));
    let ended = world.record(&one, "b", TaskState::Finished, 1);
    assert_eq!((copies(&ended), used(&world, &one)), (-1, 2));
    assert_eq!(world.free(&agent), FREE.replace("cpus:8", "cpus:5"));
}

#[test]
fn destroying_an_unused_shared_volume_rescinds_its_offers() {
    let (mut world, agent, [one, other]) = scene();
    let held = offer(&mut world, &one, &agent).expect("available");
    accept(&mut world, &one, &[held], &["a"]);
    let rest = offer(&mut world, &other, &agent).expect("available");
    let destroy = || Conversion::Destroy(volume());
    let Outcome::Denied(OperatorError::Conversion(error)) = convert(&mut world, &agent, destroy()) else {
        panic!("a task uses it")
    };
    assert_eq!(error.to_string(), "disk(eng,op)[v]{SHARED}:30 is in use");
    // The framework cannot destroy the volume either, even if it was offered.
    let operation =
        |validated| Operation { before: 0, id: None, uuid: uuid(1), info: Default::default(), validated };
    let mut own = AcceptOffers {
        framework: other.clone(),
        offers: vec![rest],
        launches: Vec::new(),
        operations: vec![operation(Ok(destroy()))],
        refuse: refuse(0),
    };
    world.apply(Command::AcceptOffers(own.clone()));
    assert_eq!(world.free(&agent), FREE.replace("cpus:8", "cpus:7"));
    world.record(&one, "a", TaskState::Finished, 1);
    let theirs = offer(&mut world, &one, &agent);
    let mine = offer(&mut world, &other, &agent);
    own.offers = vec![mine.expect("available")];
    let applied = world.apply(Command::AcceptOffers(own));
    assert!(world.state.offer(&theirs.expect("available")).is_none(), "its offer is rescinded");
    assert_eq!(copies(&applied), -1, "the other copy was converted");
    assert_eq!(world.free(&agent), "cpus:8;disk(eng,op):100");
    let freed = |change: &Change| matches!(change, Change::Released { how: Released::Freed, .. });
    assert!(applied.changes.iter().any(freed), "{:?}", applied.changes);
}

#[test]
fn an_operator_can_destroy_an_offered_shared_volume() {
    let (mut world, agent, [one, other]) = scene();
    let named = |resource: &Resource| {
        let disk = Disk { persistence_id: Some("own".into()), ..Disk::default() };
        Resource { disk: Some(Arc::new(disk)), ..resource.clone() }
    };
    let own = Resources::new(resources("disk(eng,op):20").iter().map(named)).expect("one");
    convert(&mut world, &agent, Conversion::Create(own.clone()));
    let both = own.saturating_add(&volume());
    let mut item = world.offer_item(&one, &agent, "cpus:1");
    item.resources = both.clone();
    let policy = world.state.policy_version();
    world.apply(Command::IssueOffers(IssueOffers { policy, items: vec![item] }));
    offer(&mut world, &other, &agent).expect("available");
    assert_eq!(convert(&mut world, &agent, Conversion::Destroy(both)), Outcome::Changed { rescinded: 2 });
    assert_eq!(world.free(&agent), "cpus:8;disk(eng,op):100");
}
