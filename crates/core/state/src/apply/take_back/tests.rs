use mesarch_types::{AgentId, Conversion, FrameworkId, OfferId, Quota, Resources, Role, TaskState};

use crate::{
    Command, Outcome,
    command::*,
    outcome::{LaunchRefusal, LaunchResult, OfferRefusal},
    testing::*,
};

const REGULAR: &str = "eng";
const BORROWER: &str = "eng/preemptible";
const OTHER_BORROWER: &str = "ops/preemptible";

/// One agent, and one framework with all three roles.
struct Cluster {
    world: World,
    agent: AgentId,
    framework: FrameworkId,
}

impl Cluster {
    fn new(total: &str) -> Self {
        Self::in_world(World::new(), total)
    }

    /// Like [`Self::new`], and [`REGULAR`] is a team that may borrow.
    fn with_team(total: &str) -> Self {
        let mut world = World::new();
        world.apply(Command::Secure(SecurityChange::AddTeam { name: REGULAR.into(), unix_user: None }));
        world.apply(set_borrowing(true));
        Self::in_world(world, total)
    }

    fn in_world(mut world: World, total: &str) -> Self {
        let spec = AgentSpec { total: resources(total), ..agent_spec() };
        world.apply(Command::RegisterAgent(RegisterAgent { nonce: [1; 16], spec, link: link(1) }));
        let agent = world.state.agents().next().unwrap().id.clone();
        let framework = world.framework_with(|command| {
            command.spec.roles = [REGULAR, BORROWER, OTHER_BORROWER].map(Role::from).into()
        });
        Self { world, agent, framework }
    }

    fn offer(&mut self, role: &str, text: &str) -> Result<OfferId, OfferRefusal> {
        let item =
            OfferItem { role: role.into(), ..self.world.offer_item(&self.framework, &self.agent, text) };
        let policy = self.world.state.policy_version();
        match self.world.apply(Command::IssueOffers(IssueOffers { policy, items: vec![item] })).outcome {
            Outcome::Issued(mut results) => results.remove(0),
            other => panic!("{other:?}"),
        }
    }

    fn accept(&mut self, offer: OfferId, tasks: &[TaskSpec]) -> Outcome {
        self.world.accept(&self.framework, &[offer], tasks).outcome
    }

    fn launch(&mut self, role: &str, id: &str, text: &str) {
        let offer = self.offer(role, text).unwrap();
        let spec = TaskSpec { resources: resources(text).allocated_to(&role.into()), ..task(id, text) };
        self.accept(offer, &[spec]);
    }

    fn message(&self, id: &str) -> &str {
        self.world.state.task(&self.framework, &id.into()).unwrap().preemption.as_deref().unwrap()
    }

    fn victims(&self) -> Vec<&str> {
        self.world.state.tasks().filter(|task| task.is_victim()).map(|task| task.spec.id.as_str()).collect()
    }
}

fn set_borrowing(may_borrow: bool) -> Command {
    Command::Secure(SecurityChange::SetBorrowing(REGULAR.into(), may_borrow))
}

fn refused(refusal: LaunchRefusal) -> Outcome {
    Outcome::Accepted(vec![LaunchResult::Refused(refusal)])
}

#[test]
fn only_plain_resources_and_the_upper_half_of_the_ports_are_lent() {
    let mut cluster = Cluster::new("cpus:4;cpus(eng):2;cpus{REV}:1;ports:[1-2,11-16]");
    for text in ["cpus(eng):1", "cpus{REV}:1", "ports:[12-12]"] {
        assert_eq!(cluster.offer(BORROWER, text), Err(OfferRefusal::Resources), "{text}");
    }
    assert!(cluster.offer(BORROWER, "cpus:4;ports:[13-16]").is_ok());
}

#[test]
fn borrowers_have_their_own_share_of_the_masters_memory() {
    let mut cluster = Cluster::with_team("cpus:4");
    cluster.launch(BORROWER, "borrower", "cpus:1");

    let free = |role: &str| cluster.world.state.free_task_bytes(&role.into());
    assert_eq!(free(REGULAR), crate::model::TASK_BYTES_PER_TEAM_MAX);
    assert!(free(BORROWER) < free(REGULAR));
}

#[test]
fn borrowers_count_in_no_quota() {
    let mut cluster = Cluster::new("cpus:4");
    let quota = Quota::new(role(), "cpus:1".parse().unwrap(), "cpus:1".parse().unwrap()).unwrap();
    cluster.world.apply(Command::SetQuota(SetQuota { quotas: vec![quota], force: false, must_exist: None }));

    cluster.launch(BORROWER, "borrower", "cpus:4");
    assert!(cluster.offer(REGULAR, "cpus:1").is_ok());
}

/// Kubernetes 130429 and 72124, YARN-5829.
#[test]
fn nobody_else_takes_the_freed_room() {
    let mut cluster = Cluster::new("cpus:4");
    cluster.launch(BORROWER, "victim", "cpus:4");
    cluster.launch(REGULAR, "regular", "cpus:3");
    assert_eq!(cluster.offer(BORROWER, "cpus:1"), Err(OfferRefusal::Resources), "the victim still runs");

    cluster.world.record(&cluster.framework, "victim", TaskState::Killed, 1);
    for role in [REGULAR, BORROWER] {
        assert_eq!(cluster.offer(role, "cpus:2"), Err(OfferRefusal::Resources));
        assert!(cluster.offer(role, "cpus:1").is_ok());
    }
}

#[test]
fn a_new_executor_is_not_preempted_for_the_task_of_its_predecessor() {
    let launch_with_executor = |cluster: &mut Cluster, id: &str, offered: &str, used: &str| {
        let mut spec = task_with_executor(id, "e");
        spec.resources = resources(used).allocated_to(&BORROWER.into());
        spec.executor.as_mut().unwrap().resources = resources("cpus:1").allocated_to(&BORROWER.into());
        let offer = cluster.offer(BORROWER, offered).unwrap();
        cluster.accept(offer, &[spec]);
    };
    let mut cluster = Cluster::new("cpus:8;mem:1024");
    launch_with_executor(&mut cluster, "old", "cpus:2;mem:1024", "cpus:1;mem:1024");
    cluster.launch(REGULAR, "regular", "cpus:1;mem:1024");

    // The exit of the executor arrives before the end of its task.
    let executor = cluster.world.state.executors().next().unwrap().key.clone();
    cluster.world.apply(Command::ExecutorExited(ExecutorExited { executor, newest: None, status: 0 }));
    launch_with_executor(&mut cluster, "new", "cpus:2", "cpus:1");

    assert!(cluster.world.state.task(&cluster.framework, &"new".into()).is_some());
    assert_eq!(cluster.victims(), ["old"]);
}

#[test]
fn a_task_whose_executor_has_exited_is_not_spared_before_a_running_one() {
    let mut cluster = Cluster::new("cpus:5");
    let mut spec = task_with_executor("old", "e");
    spec.resources = resources("cpus:2").allocated_to(&BORROWER.into());
    spec.executor.as_mut().unwrap().resources = resources("cpus:1").allocated_to(&BORROWER.into());
    let offer = cluster.offer(BORROWER, "cpus:3").unwrap();
    cluster.accept(offer, &[spec]);

    let executor = cluster.world.state.executors().next().unwrap().key.clone();
    cluster.world.apply(Command::ExecutorExited(ExecutorExited { executor, newest: None, status: 0 }));
    cluster.launch(BORROWER, "young", "cpus:2");
    cluster.launch(REGULAR, "regular", "cpus:2");

    assert_eq!(cluster.victims(), ["old"]);
}

/// Kueue 3779, Volcano 377.
#[test]
fn two_tenants_never_evict_each_other() {
    let mut cluster = Cluster::new("cpus:4");
    cluster.launch(BORROWER, "first", "cpus:4");
    assert_eq!(cluster.offer(OTHER_BORROWER, "cpus:1"), Err(OfferRefusal::Resources));
}

/// YARN-3769, Volcano 4925.
#[test]
fn nobody_is_evicted_for_work_that_cannot_start() {
    let mut cluster = Cluster::new("cpus:4");
    cluster.launch(BORROWER, "borrower", "cpus:4");
    let offer = cluster.offer(REGULAR, "cpus:4").unwrap();
    assert_eq!(cluster.accept(offer, &[task("large", "cpus:5")]), refused(LaunchRefusal::Resources));
    assert!(cluster.victims().is_empty());
}

/// YUNIKORN-1988.
#[test]
fn regular_work_is_never_preempted_even_if_its_agent_shrinks() {
    let mut cluster = Cluster::new("cpus:4");
    cluster.launch(BORROWER, "borrower", "cpus:1");
    cluster.launch(REGULAR, "regular", "cpus:3");

    cluster.world.apply(Command::AttachAgent(AttachAgent {
        agent: cluster.agent.clone(),
        link: link(2),
        spec: Some(AgentSpec { total: resources("cpus:2"), ..agent_spec() }),
        inventory: None,
        stored: Default::default(),
        nonce: None,
    }));
    assert_eq!(cluster.victims(), ["borrower"]);
    assert!(cluster.message("borrower").contains("its agent no longer has"));
}

/// Volcano 5994.
#[test]
fn one_victim_is_chosen_where_one_is_enough() {
    let mut cluster = Cluster::new("cpus:8");
    for (id, size) in [("old", "cpus:2"), ("large", "cpus:4"), ("young", "cpus:1"), ("youngest", "cpus:1")] {
        cluster.launch(BORROWER, id, size);
    }

    cluster.launch(REGULAR, "first", "cpus:3");
    assert_eq!(cluster.victims(), ["large"]);
    cluster.launch(REGULAR, "second", "cpus:1");
    assert_eq!(cluster.victims(), ["large"], "two tasks share one victim");
    cluster.launch(REGULAR, "third", "cpus:1");
    assert_eq!(cluster.victims(), ["large", "youngest"]);
}

/// Nomad 27820.
#[test]
fn a_gpu_or_a_port_never_keeps_two_users() {
    for scarce in ["cpus:1;gpus:1", "cpus:1;ports:[9-9]"] {
        let mut cluster = Cluster::new("cpus:4;gpus:1;ports:[1-10]");
        cluster.launch(BORROWER, "old", scarce);
        cluster.launch(BORROWER, "young", "cpus:1");
        cluster.launch(REGULAR, "regular", scarce);
        assert_eq!(cluster.victims(), ["old"], "{scarce}");
    }
}

#[test]
fn a_regular_launch_rescinds_only_the_offers_that_no_longer_fit() {
    let mut cluster = Cluster::new("cpus:4");
    let old = cluster.offer(BORROWER, "cpus:2").unwrap();
    let young = cluster.offer(BORROWER, "cpus:2").unwrap();
    cluster.launch(REGULAR, "regular", "cpus:1");

    assert!(cluster.world.state.offer(&old).is_some());
    assert_eq!(cluster.accept(young, &[task("late", "cpus:2")]), refused(LaunchRefusal::InvalidOffers));
}

#[test]
fn an_executor_is_preempted_with_all_its_tasks_and_takes_no_regular_task() {
    let mut cluster = Cluster::new("cpus:4;mem:1024");
    let offer = cluster.offer(BORROWER, "cpus:4;mem:1024").unwrap();
    cluster.accept(offer, &[task_with_executor("a", "e"), task_with_executor("b", "e")]);

    let offer = cluster.offer(REGULAR, "cpus:4;mem:1024").unwrap();
    assert_eq!(
        cluster.accept(offer, &[task_with_executor("c", "e")]),
        refused(LaunchRefusal::ExecutorDiffers)
    );

    cluster.launch(REGULAR, "regular", "cpus:2");
    assert_eq!(cluster.victims(), ["a", "b"]);
}

#[test]
fn a_reservation_takes_resources_back() {
    let mut cluster = Cluster::new("cpus:4");
    cluster.launch(BORROWER, "old", "cpus:2");
    cluster.launch(BORROWER, "young", "cpus:2");

    let conversion = Conversion::Reserve(resources("cpus(eng,op):1"));
    cluster
        .world
        .apply(Command::ConvertResources(ConvertResources { agent: cluster.agent.clone(), conversion }));
    assert_eq!(cluster.victims(), ["young"]);
}

#[test]
fn a_borrower_that_returns_to_a_used_agent_is_preempted() {
    let mut cluster = Cluster::new("cpus:4");
    cluster.launch(REGULAR, "regular", "cpus:3");

    let mut inventory = cluster.world.inventory(&cluster.agent);
    let mut unknown = inventory.tasks[0].clone();
    unknown.spec.id = "unknown".into();
    unknown.spec.resources = resources("cpus:2").allocated_to(&BORROWER.into());
    unknown.launch.position += 1;
    unknown.state = TaskState::Running;
    inventory.tasks.push(unknown);

    cluster.world.attach(&cluster.agent, Some(inventory));
    assert_eq!(cluster.victims(), ["unknown"]);
}

#[test]
fn a_team_that_loses_its_permission_is_preempted_and_cannot_use_its_offers() {
    let mut cluster = Cluster::with_team("cpus:4");
    for (role, id) in [(REGULAR, "regular"), (BORROWER, "own"), (OTHER_BORROWER, "other")] {
        cluster.launch(role, id, "cpus:1");
    }
    let offer = cluster.offer(BORROWER, "cpus:1").unwrap();

    cluster.world.apply(set_borrowing(false));
    assert_eq!(cluster.victims(), ["own"]);
    assert_eq!(cluster.message("own"), "Preempted because the team eng may no longer borrow");
    assert_eq!(cluster.accept(offer, &[task("late", "cpus:1")]), refused(LaunchRefusal::Unauthorized));
}

#[test]
fn a_borrower_that_returns_without_a_permission_is_preempted() {
    let mut cluster = Cluster::with_team("cpus:4");
    cluster.launch(BORROWER, "away", "cpus:1");
    cluster.world.record(&cluster.framework, "away", TaskState::Running, 1);
    let inventory = cluster.world.inventory(&cluster.agent);
    cluster.world.give_up(&cluster.agent);

    cluster.world.apply(set_borrowing(false));
    cluster.world.attach(&cluster.agent, Some(inventory));
    assert_eq!(cluster.victims(), ["away"]);
}

#[test]
fn a_borrower_that_returns_with_the_port_of_another_one_is_preempted() {
    let mut cluster = Cluster::new("cpus:4;ports:[1-10]");
    cluster.launch(BORROWER, "known", "cpus:1;ports:[9-9]");

    let mut inventory = cluster.world.inventory(&cluster.agent);
    let mut unknown = inventory.tasks[0].clone();
    unknown.spec.id = "unknown".into();
    unknown.launch.position += 1;
    unknown.state = TaskState::Running;
    inventory.tasks.push(unknown);

    cluster.world.attach(&cluster.agent, Some(inventory));
    assert_eq!(cluster.victims(), ["unknown"]);
}

#[test]
fn shown_resources_include_borrowers_and_never_exceed_the_total() {
    let mut cluster = Cluster::new("cpus:4;mem:100");
    cluster.launch(BORROWER, "victim", "cpus:3;mem:10");
    cluster.launch(REGULAR, "regular", "cpus:2");
    cluster.offer(REGULAR, "cpus:2;mem:100").unwrap();
    cluster.offer(BORROWER, "mem:90").unwrap();

    let agent = cluster.world.state.agent(&cluster.agent).unwrap();
    assert_eq!(Resources::sum(agent.shown_used().values()), resources("cpus:4;mem:10"));
    assert_eq!(Resources::sum(agent.shown_offered().values()), resources("mem:90"));
}
