//! Tests of the states, problems and pages of stacks. They write the scheduler's steps by hand, to stop
//! between any two.

use std::sync::Arc;

use mesarch_cluster_view::{StackState, View, framework_in_path};
use mesarch_proto::{
    cluster::{
        self, EventsRequest, Kind, ListRequest, problem::Code, stack_service::Rollout,
        stack_slot::State as SlotState,
    },
    mesos::v1,
};
use mesarch_state::{
    Command, Outcome,
    command::{ServiceAction::*, *},
    model::Connection,
    model::stack::{
        Condition, JobSpec, Overlap, Pause, Port, Revision, RunState, ServiceSpec, SlotId, StopReason,
        VolumeUse, WaitReason,
    },
};
use mesarch_types::{
    AgentCondition, AgentId, FrameworkCapabilities, FrameworkCapability, Millis, Role, TaskId, TaskState,
    WallMillis,
};
use mesarch_web_ui::ProblemKind;
use prost::Message;

use crate::{
    allowing,
    cluster::{Cluster, NOW, resources},
    model::{codes, healthy, named, view_at, with_condition},
};

const FRAMEWORK: &str = "stack-0123456789abcdef0123456789abcdef";
const SLOT: SlotId = SlotId { run: 0, number: 1 };
const MISSING: [Code; 1] = [Code::InstancesMissing];

/// A service with one replica and a health check.
pub(crate) fn service(version: u32) -> ServiceSpec {
    let variable = v1::environment::Variable {
        name: "KEY".into(),
        value: Some(format!("swordfish{version}")),
        ..Default::default()
    };
    let command = v1::CommandInfo {
        environment: Some(v1::Environment { variables: vec![variable] }),
        ..Default::default()
    };
    let task =
        v1::TaskInfo { command: Some(command), health_check: Some(Default::default()), ..Default::default() };
    let mut spec = ServiceSpec::default();
    spec.template.task = task.encode_to_vec().into();
    spec.template.resources = resources("cpus:1;mem:64").quantities();
    spec.template.ports = vec![Port { host: Some(80), ..Port::default() }];
    spec.template.volumes = [("data".to_owned(), VolumeUse::Own)].into();
    spec.template.update_fingerprint();
    (spec.update.parallelism, spec.update.deadline) = (1, Millis::from_secs(600));
    (spec.restart.delay, spec.restart.backoff_max) = (Millis::from_secs(1), Millis::from_secs(60));
    spec
}

pub(crate) fn job(schedule: Option<&str>) -> ServiceSpec {
    let job = JobSpec {
        schedule: schedule.map(str::to_owned),
        time_zone: "Europe/Berlin".into(),
        overlap: Overlap::Skip,
        start_within: Millis::ZERO,
        timeout: None,
        max_attempts: 1,
        max_concurrent: 1000,
        retry_unreachable: true,
        is_gang: false,
    };
    ServiceSpec { job: Some(job), ..service(1) }
}

pub(crate) fn revision(spec: ServiceSpec) -> Revision {
    Revision { services: [("web".to_owned(), Arc::new(spec))].into(), ..Revision::default() }
}

/// A cluster with the stack `shop`, whose only service is `web`.
pub(crate) struct Shop {
    pub(crate) cluster: Cluster,
    agent: AgentId,
}

impl Shop {
    pub(crate) fn new(spec: ServiceSpec, is_detached_run: bool) -> Self {
        let mut cluster = Cluster::new();
        let mut shop = Self { agent: cluster.agent("node1", "z", "cpus:8;mem:1024"), cluster };
        let framework = FrameworkSpec {
            info: Default::default(),
            name: "shop".into(),
            user: "ann".into(),
            principal: Some("stack:shop".into()),
            roles: [Role::any()].into(),
            capabilities: FrameworkCapabilities::NONE.with(FrameworkCapability::PartitionAware),
            checkpoint: true,
            failover_timeout: Millis::FOREVER,
            rules: Arc::default(),
        };
        shop.change(StackChange::Create { framework, revision: revision(spec), is_detached_run });
        shop.step(StepStack {
            offers: Some(OfferRequest::Revive(0, Default::default(), None, None)),
            ..Default::default()
        });
        // The run of a detached one has started already.
        if !is_detached_run {
            shop.act([BeginRollout]);
        }
        shop
    }

    /// Returns a stack whose first rollout is done, and its instance.
    pub(crate) fn running() -> (Self, TaskId) {
        let mut shop = Self::new(service(1), false);
        let task = shop.launch(Some(true));
        shop.act([CompleteSlot(SLOT), CompleteRollout]);
        (shop, task)
    }

    pub(crate) fn change(&mut self, change: StackChange) {
        let base = self.cluster.state.stack("shop").map_or(0, |stack| stack.revision());
        let change = ChangeStack {
            stack: "shop".into(),
            framework: FRAMEWORK.into(),
            base,
            allow: [].into(),
            idempotency_key: String::new(),
            request_hash: 0,
            change,
        };
        self.cluster.operate("ann", Command::ChangeStack(change));
    }

    pub(crate) fn step(&mut self, step: StepStack) {
        let version = self.cluster.state.stack("shop").expect("created").version;
        let outcome =
            self.cluster.apply(Command::StepStack(StepStack { stack: "shop".into(), version, ..step }));
        assert_eq!(outcome, Outcome::Done);
    }

    pub(crate) fn act<const N: usize>(&mut self, actions: [ServiceAction; N]) {
        self.step(StepStack {
            actions: actions.map(|action| ("web".to_owned(), action)).into(),
            ..Default::default()
        });
    }

    pub(crate) fn launch(&mut self, healthy: Option<bool>) -> TaskId {
        let id = self.stage();
        self.report(&id, healthy);
        id
    }

    fn stage(&mut self) -> TaskId {
        let stack = self.cluster.state.stack("shop").expect("created");
        self.stage_in(*stack.services["web"].slots.keys().next().expect("a slot"))
    }

    fn stage_in(&mut self, slot: SlotId) -> TaskId {
        let stack = self.cluster.state.stack("shop").expect("created").clone();
        let id =
            stack.task_id("web", slot, stack.current_spec("web").expect("defined").template.fingerprint, 0);
        let overlay = v1::TaskInfo {
            name: format!("shop_web.{}", slot.number),
            task_id: v1::TaskId { value: id.to_string() },
            ..Default::default()
        };
        self.cluster.offer(&stack.framework, &self.agent, 1);
        let launch = InstanceLaunch {
            service: "web".into(),
            slot,
            revision: stack.revision(),
            agent: self.agent.clone(),
            resources: resources("cpus:1;mem:64").allocated_to(&stack.role),
            ports: vec![80],
            overlay: overlay.encode_to_vec().into(),
            keeps_anonymous_volumes: false,
        };
        self.step(StepStack { launches: vec![launch], ..Default::default() });
        id
    }

    fn report(&mut self, task: &TaskId, healthy: Option<bool>) {
        let status = v1::TaskStatus { healthy, ..Default::default() };
        self.cluster.update(&FRAMEWORK.into(), task.as_str(), TaskState::Running, &status);
    }

    pub(crate) fn crash(&mut self, task: &TaskId) {
        self.cluster.fail(&FRAMEWORK.into(), task.as_str(), "<xss>boom");
        self.act([SetWait(SLOT, Some(WaitReason::RestartDelay))]);
    }

    fn view_after(&self, seconds: u64) -> View {
        view_at(&self.cluster, WallMillis(NOW.0 + seconds * 1000), &Default::default())
    }

    /// Returns the problems of the stack, on which the status and the metrics must agree.
    fn problems_after(&self, seconds: u64) -> Vec<Code> {
        let view = self.view_after(seconds);
        let mut codes = codes(&view, &healthy());
        codes.retain(|code| *code != Code::AgentsUnreachable);
        assert_eq!(codes, view.stacks().next().expect("a stack").problems().collect::<Vec<_>>());
        codes
    }

    fn get(&self) -> cluster::Stack {
        self.view_after(0).get(&named(Kind::Stack, "shop"), &healthy()).expect("created").stacks.remove(0)
    }

    pub(crate) fn web(&self) -> cluster::StackService {
        self.get().services.remove(0)
    }

    fn slots(&self) -> Vec<SlotState> {
        self.web().slots.iter().map(|slot| slot.state()).collect()
    }

    #[track_caller]
    fn expect(&self, state: StackState, rollout: Rollout, problems: &[Code]) {
        assert_eq!(
            (self.get().state(), self.web().rollout(), &*self.problems_after(0)),
            (state, rollout, problems)
        );
    }
}

#[test]
fn a_start_that_waits_for_a_hanging_engine_is_not_taken_for_a_pull() {
    let mut task = v1::TaskInfo::default();
    task.container.get_or_insert_default().docker.get_or_insert_default().image = "web:1".into();
    let mut spec = service(1);
    spec.template.task = task.encode_to_vec().into();
    let mut shop = Shop::new(spec, false);
    shop.stage();
    assert_contains(&shop.web().slots[0].reason, "pull the image");
    let view = view_at(&shop.cluster, NOW, &with_condition(&shop.agent, AgentCondition::EngineHangs));
    let stack = view.get(&named(Kind::Stack, "shop"), &healthy()).expect("created").stacks.remove(0);
    assert_contains(&stack.services[0].slots[0].reason, "Docker Engine of node1 does not answer");
}

#[test]
fn a_service_tells_a_waiting_command_that_it_keeps_failing() {
    let mut shop = Shop::new(service(1), false);
    for expected in [(false, false), (true, false), (true, true)] {
        let task = shop.launch(None);
        shop.crash(&task);
        let web = shop.web();
        assert_eq!((web.is_degraded, web.keeps_failing), expected);
    }
}

#[test]
fn a_service_tells_a_waiting_command_that_it_is_outdated_and_blocked() {
    let (mut shop, _) = Shop::running();
    assert_eq!((shop.web().outdated, shop.web().is_blocked), (0, false));

    shop.change(StackChange::Deploy(revision(service(2))));
    shop.act([BeginRollout, SetBlocked(true)]);
    assert_eq!((shop.web().outdated, shop.web().is_blocked), (1, true));
}

#[test]
fn an_update_that_keeps_a_service_down_names_its_deadline_and_the_way_back() {
    let mut first_start = Shop::new(service(1), false);
    first_start.launch(None);
    assert!(!first_start.web().slots[0].reason.contains("rollback"));

    let (mut shop, old) = Shop::running();
    shop.crash(&old);
    shop.change(StackChange::Deploy(revision(service(2))));
    shop.act([BeginRollout]);
    shop.act([UpdateSlot(SLOT), SetWait(SLOT, None)]);
    shop.launch(None);
    for text in ["answer on $PORT0", "up to 10 min", "`mesarch stack rollback shop 1`"] {
        assert_contains(&shop.web().slots[0].reason, text);
    }
}

#[test]
fn a_further_start_is_a_problem_only_if_it_takes_too_long() {
    let mut spec = service(1);
    spec.template.volumes.clear();
    let mut shop = Shop::new(spec, false);
    shop.launch(Some(true));
    shop.act([CompleteSlot(SLOT), CompleteRollout]);

    shop.change(StackChange::Scale("web".into(), 2));
    let second = SlotId { number: 2, ..SLOT };
    for (reason, seconds) in [(WaitReason::Offer, 60), (WaitReason::Digest, 600)] {
        shop.act([SetWait(second, Some(reason))]);
        assert_eq!(shop.problems_after(seconds), []);
        assert_eq!(shop.problems_after(seconds + 1), MISSING);
    }

    shop.agent = shop.cluster.agent("node2", "z", "cpus:8;mem:1024");
    let task = shop.stage_in(second);
    shop.report(&task, None);
    assert_eq!(shop.problems_after(600), []);
    assert_eq!(shop.problems_after(601), MISSING);
}

#[test]
fn a_new_service_is_a_problem_if_it_is_not_ready_after_a_minute() {
    let mut shop = Shop::new(service(1), false);
    shop.expect(StackState::Updating, Rollout::Updating, &[]);
    assert_eq!(shop.web().slots[0].reason, "waits for an offer");
    assert_eq!(shop.problems_after(60), []);
    assert_eq!(shop.problems_after(61), MISSING);

    let task = shop.launch(None);
    assert_eq!((shop.slots(), shop.problems_after(60)), (vec![SlotState::Starting], vec![]));
    assert_eq!(shop.problems_after(61), MISSING);

    shop.report(&task, Some(true));
    shop.act([CompleteSlot(SLOT), CompleteRollout]);
    assert_eq!(shop.problems_after(601), []);
    shop.change(StackChange::Scale("web".into(), 3));
    shop.expect(StackState::Running, Rollout::Done, &[]);
    let web = shop.web();
    assert_eq!((web.ready, web.updated, web.desired, &*web.summary), (1, 1, 3, "its data data is on node1"));
}

#[test]
fn a_service_that_stalls_its_machines_is_named_even_beside_a_ready_instance() {
    let mut shop = Shop::new(service(1), false);
    let task = shop.launch(None);
    shop.report(&task, Some(true));
    shop.act([SetWait(SLOT, Some(WaitReason::Stalls))]);
    assert_eq!(shop.problems_after(0), MISSING);

    let problem = shop.view_after(0).problems(&healthy()).remove(0);
    assert_contains(&problem.cause, "Service shop/web may stall");
    assert_contains(&problem.remedy, "`mesarch service restart shop/web`");
}

#[test]
fn a_slot_without_an_agent_says_what_it_needs() {
    let mut spec = service(1);
    spec.template.volumes.clear();
    spec.template.resources = resources("cpus:1;mem:2048").quantities();
    let mut shop = Shop::new(spec, false);
    for (reason, text) in [
        (WaitReason::Constraints, "placement"),
        (WaitReason::Resources, "memory: needs 2 GB, the most free is 1 GB (1 agent)"),
        (WaitReason::Ports, "port 80: in use"),
    ] {
        shop.act([SetWait(SLOT, Some(reason))]);
        assert_eq!(shop.problems_after(0), MISSING);
        assert!(
            shop.web().slots[0].reason.contains(text) && shop.get().reason.contains(text),
            "{:?}",
            shop.get()
        );
    }
    // In an update, the last instance may not have released the port yet.
    shop.act([UpdateSlot(SLOT)]);
    assert_eq!(shop.problems_after(60), []);
    assert_eq!(shop.problems_after(61), MISSING);
}

#[test]
fn a_crash_loop_is_a_problem_until_an_instance_is_stable() {
    let (mut shop, first) = Shop::running();
    shop.crash(&first);
    shop.expect(StackState::Running, Rollout::Done, &[]);
    let second = shop.launch(Some(true));
    shop.crash(&second);
    shop.expect(StackState::Degraded, Rollout::Done, &MISSING);
    let slot = shop.web().slots.remove(0);
    assert_eq!(slot.reason, "waits for the restart delay of 2.0 s; failed 2 times: <xss>boom");
    assert_eq!(slot.task_id, second.as_str());
    shop.launch(Some(true));
    assert_eq!(shop.problems_after(9), MISSING);
    assert_eq!(shop.view_after(9).stacks().next().unwrap().ready_and_desired(), (1, 1));
    assert_contains(&shop.cluster.browser(None).open("/ui/stacks/shop").html, "has 1 unstable instance");
    assert_eq!(shop.problems_after(10), []);
}

#[test]
fn a_service_is_down_from_a_minute_after_its_last_ready_instance_until_the_next_one() {
    let (mut shop, first) = Shop::running();
    shop.crash(&first);

    // A start that does not become ready must not restart the minute.
    shop.cluster.at.now = Millis(shop.cluster.at.now.0 + 30_000);
    shop.cluster.at.wall = WallMillis(NOW.0 + 30_000);
    let second = shop.launch(None);
    assert_eq!(shop.problems_after(59), []);
    assert_eq!(shop.problems_after(60), [Code::ServiceDown]);
    let view = shop.view_after(60);
    assert_eq!(view.stacks().next().unwrap().state, StackState::Down);
    let (name, outage) = view.stacks().next().unwrap().down_services().next().unwrap();
    assert_eq!((name, outage.began), ("web", NOW));

    shop.report(&second, Some(true));
    assert_eq!(shop.problems_after(600), []);
}

#[test]
fn a_good_moment_neither_resets_nor_ends_an_outage() {
    let (mut shop, task) = Shop::running();
    let report_at = |shop: &mut Shop, second: u64, is_healthy| {
        shop.cluster.at.wall = WallMillis(NOW.0 + second * 1000);
        shop.report(&task, Some(is_healthy));
    };
    for (second, is_healthy) in [(0, false), (50, true), (60, false)] {
        report_at(&mut shop, second, is_healthy);
    }
    assert_eq!(shop.problems_after(69), MISSING);
    assert_eq!(shop.problems_after(70), [Code::ServiceDown]);

    report_at(&mut shop, 110, true);
    let view = shop.view_after(169);
    assert_eq!(view.stacks().next().unwrap().state, StackState::Degraded);
    assert_eq!(view.problems(&healthy())[0].cause, "Service shop/web was down for 100 s");
    assert_eq!(shop.problems_after(170), []);
}

#[test]
fn a_service_that_is_down_comes_first_as_long_as_it_should_run() {
    let (mut shop, _) = Shop::running();
    shop.cluster.lose(&shop.agent);
    let view = shop.view_after(60);
    assert_eq!(codes(&view, &healthy()), [Code::ServiceDown, Code::AgentsUnreachable]);
    let problem = view.problems(&healthy()).remove(0);
    assert_eq!((&*problem.cause, problem.is_critical), ("Service shop/web is down", true));

    shop.change(StackChange::Scale("web".into(), 0));
    assert_eq!(shop.problems_after(60), []);
}

#[test]
fn unhealthy_and_unreachable_instances_are_missing() {
    let (mut shop, task) = Shop::running();
    shop.report(&task, Some(false));
    assert_eq!((shop.slots(), shop.problems_after(0)), (vec![SlotState::Unhealthy], MISSING.into()));
    shop.report(&task, Some(true));
    assert_eq!(shop.problems_after(0), []);
    shop.cluster.lose(&shop.agent);
    assert_eq!(shop.slots(), [SlotState::Unreachable, SlotState::Waiting]);
    assert_eq!(shop.problems_after(0), MISSING);
}

#[test]
fn a_rollout_shows_each_phase_and_its_failure_lasts_until_the_next_deploy() {
    let (mut shop, _) = Shop::running();
    shop.change(StackChange::Deploy(revision(service(2))));
    shop.expect(StackState::Updating, Rollout::Waiting, &[]);
    shop.act([BeginRollout, UpdateSlot(SLOT), SetWait(SLOT, Some(WaitReason::Constraints))]);
    shop.expect(StackState::Updating, Rollout::Updating, &[]);
    assert_eq!(shop.slots(), [SlotState::Ready, SlotState::Waiting]);
    let new = shop.launch(Some(true));
    assert_eq!((shop.web().ready, shop.web().updated), (1, 0));
    shop.act([RollBack("too slow".into()), Retire(new, StopReason::Outdated)]);
    shop.expect(StackState::Updating, Rollout::RollingBack, &[Code::RolloutFailed]);
    assert!(shop.web().slots.iter().any(|slot| slot.reason == "another revision replaces it"));
    shop.act([CompleteRollout]);
    shop.expect(StackState::RolledBack, Rollout::RolledBack, &[Code::RolloutFailed]);
    assert_eq!(shop.get().reason, "web: revision 2 rolled back just now: too slow");
    shop.change(StackChange::Deploy(revision(service(3))));
    shop.expect(StackState::Updating, Rollout::Waiting, &[]);
    shop.act([BeginRollout, FailRollout("again".into())]);
    shop.expect(StackState::Failed, Rollout::Failed, &[Code::RolloutFailed]);
    shop.change(StackChange::Remove);
    shop.expect(StackState::Removing, Rollout::Removing, &[]);
}

#[test]
fn a_service_that_serves_after_a_cancelled_update_has_not_failed() {
    let (mut shop, _) = Shop::running();
    shop.change(StackChange::Deploy(revision(service(2))));
    shop.act([CancelRollout("db has failed".into())]);
    shop.expect(StackState::RolledBack, Rollout::Failed, &[Code::RolloutFailed]);
}

#[test]
fn a_failed_run_lasts_until_a_success_and_an_omitted_one_until_a_start() {
    let mut shop = Shop::new(job(Some("30 2 * * *")), false);
    shop.act([CompleteRollout, StartRun(None), EndRun(1, RunState::Failed, "boom".into())]);
    assert_eq!(shop.web().summary, "failed just now: boom; next at 2027-01-16 02:30 CET");
    shop.act([StartRun(None), SetWait(SlotId { run: 2, number: 1 }, Some(WaitReason::Resources))]);
    shop.expect(StackState::Failed, Rollout::Done, &[Code::RunFailed]);
    shop.act([EndRun(2, RunState::Succeeded, String::new())]);
    for (ms, state) in [(1, RunState::Missed), (2, RunState::Skipped)] {
        shop.act([OmitRun(WallMillis(NOW.0 + ms), state, String::new())]);
        let stack_state = if state == RunState::Missed { StackState::Running } else { StackState::Queued };
        shop.expect(stack_state, Rollout::Done, &[Code::RunMissed]);
        shop.act([StartRun(None)]);
        shop.expect(StackState::Queued, Rollout::Done, &[]);
    }
}

#[test]
fn a_detached_run_has_no_problems_and_leaves_the_list_at_its_end() {
    for is_detached_run in [false, true] {
        let mut shop = Shop::new(job(None), is_detached_run);
        let listed = |shop: &Shop, all| {
            let request = ListRequest { kind: Kind::Stack.into(), all, ..Default::default() };
            shop.view_after(0).list(&request, &healthy()).unwrap().stacks.len()
        };
        if !is_detached_run {
            shop.act([StartRun(None)]);
        }
        shop.expect(StackState::Queued, Rollout::Updating, &[]);
        assert_eq!(listed(&shop, false), 1);
        shop.act([EndRun(1, RunState::Failed, "boom".into()), FailRollout("boom".into())]);
        shop.expect(
            StackState::Failed,
            Rollout::Failed,
            if is_detached_run { &[] } else { &[Code::RunFailed] },
        );
        assert_eq!((listed(&shop, false), listed(&shop, true)), (usize::from(!is_detached_run), 1));
        shop.act([StartRun(None), EndRun(2, RunState::Succeeded, String::new()), CompleteRollout]);
        shop.expect(StackState::Ended, Rollout::Done, &[]);
        let framework =
            shop.view_after(0).resolve(&named(Kind::Framework, "shop")).unwrap().frameworks.remove(0);
        assert_eq!((framework.is_stack, framework.is_run), (true, is_detached_run));
    }
}

#[test]
fn a_detached_run_that_a_restore_has_paused_is_a_problem() {
    let mut shop = Shop::new(job(None), true);
    shop.change(StackChange::Pause(Pause::Restore));
    assert_eq!(shop.problems_after(0), [Code::StackPaused]);
    assert_eq!(shop.view_after(0).problems(&healthy())[0].remedy, "Run `mesarch stack resume shop`");
}

#[test]
fn a_job_that_the_backup_lacks_has_lost_its_queued_tasks() {
    let mut cluster = Cluster::new();
    let framework = cluster.framework("run-late", "ann", "eng");
    let connection = &cluster.state.framework(&framework).unwrap().connection;
    let Connection::Connected { epoch: stream, .. } = *connection else { panic!("{connection:?}") };
    cluster.apply(Command::Disconnect(Disconnect { framework, stream }));

    // No scheduler may subscribe with the principal of a stack.
    let mut view = view_at(&cluster, NOW, &Default::default());
    let record = Arc::make_mut(&mut view.frameworks[0].framework);
    Arc::make_mut(&mut record.spec).principal = Some("stack:run-late".into());

    let problems = view.problems(&healthy());
    assert!(problems.iter().any(|problem| problem.remedy.contains("queued tasks are lost")), "{problems:?}");
}

#[test]
fn a_queued_task_no_longer_waits_after_a_restore() {
    let mut shop = Shop::new(job(None), true);
    shop.act([SetWait(SlotId::of_task(1, 0), Some(WaitReason::Resources))]);
    let _dropped = shop.cluster.state.drop_outdated_requests();

    let slot = shop.web().slots.remove(0);
    assert!(!slot.is_unplaceable);
    assert_contains(&slot.reason, "may have run since the restored backup");
}

#[test]
fn a_pause_is_a_problem_unless_a_user_wants_it() {
    for pause in [Pause::User, Pause::Restore, Pause::Panic] {
        let (mut shop, task) = Shop::running();
        shop.change(StackChange::Pause(pause));
        shop.expect(
            StackState::Paused,
            Rollout::Done,
            if pause == Pause::User { &[] } else { &[Code::StackPaused] },
        );
        shop.crash(&task);
        assert_eq!(shop.web().slots[0].reason, format!("the stack is {pause}"));
        assert!(shop.problems_after(0).contains(&Code::InstancesMissing));
    }
}

#[test]
fn the_overview_warns_if_the_loss_of_an_agent_would_leave_no_room() {
    let mut spec = service(1);
    spec.template.volumes.clear();
    spec.template.update_fingerprint();
    let mut shop = Shop::new(spec, false);
    shop.launch(Some(true));
    shop.act([CompleteSlot(SLOT), CompleteRollout]);

    let spare = shop.cluster.agent("node2", "z", "cpus:1;mem:1024;ports:[80-80]");
    let warning = "guarantees of other roles would keep shop/web from returning";
    assert!(!shop.cluster.browser(None).open("/").html.contains(warning));
    crate::queue::guarantee(&mut shop.cluster, "ops", "cpus:1");
    assert_contains(&shop.cluster.browser(None).open("/").html, warning);
    assert_eq!(shop.view_after(0).summary(&healthy()).services_blocked_by_guarantees, ["shop/web"]);

    let batch = shop.cluster.framework("batch", "bob", "batch");
    shop.cluster.launch(&batch, &spare, &["task".into()], None);
    assert_contains(&shop.cluster.browser(None).open("/").html, "would leave no room for shop/web");
}

#[test]
fn a_stack_has_an_exact_name_and_its_framework_a_short_id_and_no_problems() {
    let mut shop = Shop::new(service(1), false);
    let view = shop.view_after(0);
    let mut health = healthy();
    assert_eq!(view.complete(&named(Kind::Stack, "sh")).unwrap().names, ["shop"]);
    assert_eq!(["sh", "shop"].map(|name| view.resolve(&named(Kind::Stack, name)).unwrap().total), [0, 1]);
    health.allocation.order = Some(crate::queue::order(&shop.cluster, &["shop"]));
    assert_eq!(codes(&view, &health), []);

    let spec = FrameworkSpec { principal: None, ..(*view.frameworks[0].framework.spec).clone() };
    let framework = Some("stack-01234567".into());
    let suppressed = Default::default();
    shop.cluster.apply(Command::Subscribe(Subscribe {
        framework,
        spec,
        suppressed,
        stream: "s".into(),
        resume: None,
    }));
    shop.change(StackChange::Remove);
    shop.act([Remove]);
    for view in [view, shop.view_after(0)] {
        assert_eq!(view.short_id(FRAMEWORK), "stack-01234567");
        for id in view.frameworks.iter().map(|row| &row.framework.id) {
            assert_eq!(&framework_in_path(&view.state, view.short_id(id)).unwrap().id, id);
        }
    }
}

#[test]
fn a_drain_is_stuck_if_an_instance_has_no_successor_for_a_minute() {
    let (mut shop, _) = Shop::running();
    assert!(shop.cluster.browser(None).open("/ui/agents/node1/drain").html.contains("move first"));
    let drain =
        DrainAgent { agent: shop.agent.clone(), max_grace_ns: None, mark_gone: false, deadline: None };
    shop.cluster.operate("ann", Command::DrainAgent(drain));
    shop.act([SetWait(SLOT, Some(WaitReason::NoAgent))]);
    assert_eq!(shop.problems_after(59), []);

    let problem = shop.view_after(61).problems(&healthy()).remove(0);
    assert_eq!((problem.code(), &problem.ids), (Code::DrainStuck, &vec![shop.agent.to_string()]));
    assert_contains(&problem.cause, "shop/web");
    assert_contains(&problem.consequence, "no agent is active");

    // An instance that cannot move waits for the other tasks, such as jobs that may finish.
    shop.act([SetWait(SLOT, Some(WaitReason::DrainOrder))]);
    assert_eq!(shop.problems_after(300), []);
}

#[test]
fn an_agent_is_blamed_only_if_the_same_template_works_elsewhere() {
    let movable = |version| {
        let mut spec = service(version);
        spec.template.volumes.clear();
        spec
    };
    for (version, is_blamed) in [(1, true), (2, false)] {
        let mut shop = Shop::new(movable(1), false);
        shop.launch(Some(true));
        if version > 1 {
            shop.change(StackChange::Deploy(revision(movable(version))));
            shop.act([BeginRollout]);
        }
        shop.agent = shop.cluster.agent("node2", "z", "cpus:8;mem:1024");
        for _ in 0..3 {
            let task = shop.launch(None);
            shop.crash(&task);
        }
        assert_eq!(codes(&shop.view_after(0), &healthy()).contains(&Code::AgentFailing), is_blamed);
    }
}

fn broken_shop() -> Shop {
    let (mut shop, first) = Shop::running();
    shop.crash(&first);
    let second = shop.launch(None);
    shop.crash(&second);
    shop.act([FailRollout("<xss>boom".into())]);
    shop
}

#[test]
fn the_confirmation_says_that_a_stopped_instance_comes_back() {
    let pages = Shop::running().0.cluster.browser(None).crawl();
    assert!(pages.iter().any(|(_, page)| page.html.contains("mesarch service scale shop/web 0")));
}

#[test]
fn the_pages_link_a_stack_with_its_problems_tasks_and_framework() {
    let browser = broken_shop().cluster.browser(None);
    for (url, page) in browser.crawl() {
        assert_eq!(page.problem, None, "{url}");
        assert!(["<xss", "Tear down"].iter().all(|text| !page.html.contains(text)), "{url}");
        assert_eq!(page.html.contains("swordfish"), url.contains("/definition"), "{url}");
    }
    for url in ["/", "/ui/stacks?state=problems", "/ui/search?q=web", "/ui/frameworks/stack-01234567"] {
        assert!(browser.open(url).html.contains("href=\"/ui/stacks/shop\""), "{url}");
    }
    let html = browser.open("/ui/stacks/shop").html;
    for text in [
        "lacks 1 of 1 instance",
        ">web.1</a>",
        "/ui/tasks/stack-01234567/shop_web.1",
        "Volumes",
        "Revisions",
        "starting revision 1",
    ] {
        assert!(html.contains(text), "{text} is not in {html}");
    }
    assert_eq!(browser.open("/ui/frameworks/shop/teardown").problem, Some(ProblemKind::Invalid));
}

#[test]
fn the_acls_hide_stacks_and_their_instances() {
    let shop = broken_shop();
    let answers = |frameworks, tasks| {
        let browser =
            shop.cluster.browser(Some(allowing(&[("view_frameworks", frameworks), ("view_tasks", tasks)])));
        let view = &browser.context.view;
        let events = view.events(
            &EventsRequest { kind: Kind::Stack.into(), id: "shop".into(), ..Default::default() },
            false,
        );
        let stack = view.get(&named(Kind::Stack, "shop"), &healthy());
        let text = format!(
            "{stack:?} {events:?} {:?} {}",
            view.problems(&healthy()),
            browser.open("/ui/stacks/shop").html
        );
        ["shop/web", "boom", "shop_web.1", "node1", "swordfish"].map(|part| text.contains(part))
    };
    assert_eq!(answers("ann", "ann"), [true, true, true, true, false]);
    assert_eq!(answers("ann", "bob"), [true, false, false, false, false]);
    assert_eq!(answers("bob", "ann"), [false; 5]);
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in {text:?}");
}

#[test]
fn a_global_service_without_agents_is_a_problem() {
    let mut shop = Shop::new(ServiceSpec { is_global: true, ..service(1) }, false);
    shop.expect(StackState::Updating, Rollout::Updating, &[]);
    shop.act([CompleteRollout]);
    shop.expect(StackState::Degraded, Rollout::Done, &MISSING);
    assert_contains(&shop.get().reason, "matches the placement");
}

#[test]
fn a_running_instance_names_the_check_that_has_not_passed() {
    use v1::container_info::docker_info::Network::{Bridge, Host};
    use v1::health_check::{TcpCheckInfo, Type};
    for (kind, network, text) in [
        (Some(Type::Command), Host, "health check"),
        (Some(Type::Tcp), Host, "must answer on $PORT0"),
        (Some(Type::Tcp), Bridge, "must answer on 0.0.0.0:80"),
        (None, Bridge, "HEALTHCHECK of its image or, without one, answer on 0.0.0.0:80"),
    ] {
        let mut spec = service(1);
        let mut task = v1::TaskInfo::default();
        let check = task.health_check.get_or_insert_default();
        check.r#type = kind.map(i32::from);
        check.tcp = (kind == Some(Type::Tcp)).then_some(TcpCheckInfo { port: 80, protocol: None });
        task.container.get_or_insert_default().docker.get_or_insert_default().image = "web:1".into();
        task.container.get_or_insert_default().docker.get_or_insert_default().set_network(network);
        (spec.template.task, spec.template.ports[0].target) = (task.encode_to_vec().into(), Some(80));
        let mut shop = Shop::new(spec, false);
        shop.launch(None);
        assert_contains(&shop.web().slots[0].reason, text);
    }
}

#[test]
fn a_stopping_instance_names_its_delay() {
    let mut shop = Shop::new(ServiceSpec { shutdown_delay: Millis::from_secs(3600), ..service(1) }, false);
    let task = shop.launch(Some(true));
    shop.act([Retire(task, StopReason::Removed)]);
    assert_contains(&shop.web().slots[0].reason, "`shutdown_delay` ends at 2027-");
    let (mut shop, task) = Shop::running();
    shop.act([Retire(task.clone(), StopReason::Removed)]);
    shop.step(StepStack { kills: vec![task], ..Default::default() });
    assert_contains(&shop.web().slots[0].reason, "--grace-period");
}

#[test]
fn a_pinned_slot_names_its_agent_and_advises_no_move_while_it_can_return() {
    let (mut shop, task) = Shop::running();
    shop.crash(&task);
    shop.act([SetWait(SLOT, Some(WaitReason::Volume))]);
    shop.cluster.lose(&shop.agent);
    assert_eq!(
        shop.web().slots[0].reason,
        "its data data is on node1, which is unreachable; the instance starts when it returns"
    );
}

#[test]
fn a_removal_names_the_unreachable_agent_for_which_it_waits() {
    let (mut shop, _) = Shop::running();
    shop.cluster.lose(&shop.agent);
    shop.change(StackChange::Remove);
    assert_contains(&shop.web().slots[0].reason, "unreachable agent node1");
}

#[test]
fn scaling_down_awaits_a_silent_instance_only_if_it_writes_data() {
    for writes_data in [false, true] {
        let mut spec = service(1);
        spec.template.writes_data = writes_data;
        let mut shop = Shop::new(spec, false);
        shop.launch(Some(true));
        shop.act([CompleteSlot(SLOT), CompleteRollout]);
        shop.cluster.silence(&shop.agent);
        assert!(!shop.web().slots[0].is_awaited, "the instance still has its slot");
        shop.change(StackChange::Scale("web".into(), 0));
        let silent = shop.web().slots.remove(0);
        assert_eq!(silent.is_awaited, writes_data, "{silent:?}");
        assert_eq!(silent.reason.contains("may still run on node1"), writes_data, "{silent:?}");
        shop.cluster.lose(&shop.agent);
        let unreachable = shop.web().slots.remove(0);
        assert_eq!(unreachable.is_awaited, writes_data, "{unreachable:?}");
        assert_eq!(unreachable.reason.contains("mesarch gone"), writes_data, "{unreachable:?}");
    }
}

#[test]
fn the_name_of_an_instance_means_the_successor_of_a_silent_one() {
    let find = |shop: &Shop, name: &str| {
        shop.view_after(0).get(&named(Kind::Task, name), &healthy()).unwrap().tasks.remove(0).id
    };
    let mut spec = service(1);
    spec.template.volumes.clear();
    let mut shop = Shop::new(spec, false);
    let old = shop.launch(Some(true));
    let old_agent = shop.agent.clone();
    shop.cluster.silence(&old_agent);
    assert_eq!(find(&shop, "shop_web.1"), old.as_str());
    shop.agent = shop.cluster.agent("node2", "z", "cpus:8;mem:1024");
    let new = shop.launch(Some(true));
    assert_eq!(find(&shop, "shop_web.1"), new.as_str());
    shop.cluster.lose(&old_agent);
    assert_eq!(find(&shop, "shop_web.1"), new.as_str());
    assert_eq!(find(&shop, old.as_str()), old.as_str());
}

#[test]
fn a_queued_job_is_a_problem_only_if_it_lacks_more_than_room() {
    for (reason, problems) in [(WaitReason::Resources, &[][..]), (WaitReason::Constraints, &MISSING[..])] {
        let mut shop = Shop::new(job(None), false);
        shop.act([StartRun(None), SetWait(SlotId::of_task(1, 0), Some(reason))]);
        assert_eq!(shop.web().runs[0].state(), cluster::stack_run::State::Queued);
        assert_contains(&shop.get().reason, "run 1 queued just now; index 0: ");
        assert_eq!(shop.problems_after(86_400), problems);
    }
}

#[test]
fn a_job_and_its_framework_are_queued_whenever_no_task_has_room() {
    let mut shop = Shop::new(ServiceSpec { replicas: Some(2), ..job(None) }, false);
    let states = |shop: &Shop| {
        let framework = shop.view_after(0).frameworks[0].state;
        format!("{} {} {framework}", shop.get().state(), shop.web().runs[0].state())
    };
    shop.act([StartRun(None), SetWait(SlotId::of_task(1, 1), Some(WaitReason::Resources))]);
    assert_eq!(states(&shop), "queued queued queued");

    let task = shop.launch(Some(true));
    assert_eq!(states(&shop), "running running active");
    shop.cluster.fail(&FRAMEWORK.into(), task.as_str(), "boom");
    assert_eq!(states(&shop), "queued queued queued");
}

#[test]
fn the_report_of_a_run_counts_and_filters_its_tasks() {
    use cluster::run_task::State;
    let mut shop = Shop::new(ServiceSpec { replicas: Some(20), ..job(None) }, false);
    shop.act([StartRun(None)]);
    let lost = shop.launch(Some(true));
    shop.cluster.lose(&shop.agent);
    shop.act([GiveUp(lost.clone())]);
    let report = |state: State| {
        let query = cluster::RunQuery {
            stack: "shop".into(),
            job: "web".into(),
            limit: 2,
            state: state.into(),
            ..Default::default()
        };
        shop.view_after(0).run_report(&query).unwrap()
    };

    let failed = report(State::Failed);
    let counts = cluster::RunCounts { total: 20, queued: 19, failed: 1, ..Default::default() };
    assert_eq!((failed.run.unwrap().tasks, failed.tasks.len()), (Some(counts), 1));
    assert_eq!((failed.tasks[0].index, failed.tasks[0].attempts), (0, 1));
    assert_eq!(failed.tasks[0].instance.as_ref().unwrap().id, lost.as_str());

    let queued = report(State::Queued);
    assert_eq!((queued.tasks[0].index, queued.next_index), (1, Some(3)));

    let html = shop.cluster.browser(None).open("/ui/stacks/shop").html;
    for text in ["1 failed, 19 queued", "Failed indexes: 0<", "web.0 on node1"] {
        assert_contains(&html, text);
    }
}

#[test]
fn an_unreachable_run_is_a_problem_and_waits_for_no_offer() {
    let mut shop = Shop::new(job(None), false);
    shop.act([StartRun(None)]);
    shop.launch(Some(true));
    shop.cluster.silence(&shop.agent);
    assert_eq!(shop.slots(), [SlotState::Silent]);
    assert_eq!(shop.web().slots[0].reason, "may still run on node1, which does not answer");
    shop.cluster.lose(&shop.agent);
    assert_eq!((shop.slots(), shop.problems_after(0)), (vec![SlotState::Unreachable], MISSING.into()));
    assert_contains(&shop.web().summary, "does not answer");
    assert_contains(&shop.web().slots[0].reason, "mesarch gone");
}

#[test]
fn a_run_that_its_schedule_replaces_has_failed() {
    let mut shop = Shop::new(job(Some("30 2 * * *")), false);
    let stop = |run| EndRun(run, RunState::Stopped, String::new());
    shop.act([CompleteRollout, StartRun(None), stop(1), StartRun(Some(WallMillis(NOW.0 + 1)))]);
    assert_eq!(shop.problems_after(0), [Code::RunFailed]);
    assert_contains(&shop.view_after(0).problems(&healthy())[0].remedy, "job stop");
    shop.act([stop(2), StartRun(None)]);
    assert_eq!(shop.problems_after(0), []);
}

#[test]
fn the_history_marks_failed_revisions() {
    let (mut shop, _) = Shop::running();
    shop.change(StackChange::Deploy(revision(service(2))));
    shop.act([BeginRollout, RollBack("boom".into())]);
    let marks = shop.get().revisions.into_iter().map(|revision| revision.description.contains("failed"));
    assert_eq!(marks.collect::<Vec<_>>(), [false, true]);
}

#[test]
fn a_stack_comes_with_the_problem_of_a_full_leader() {
    let view = Shop::running().0.view_after(0);
    let vitals = Some(mesarch_cluster_view::MemberVitals { lacks_resources: true, ..Default::default() });
    for (node, problems) in [(1, 1), (2, 0)] {
        let mut health = healthy();
        health.members.push(mesarch_cluster_view::Member { node, vitals, ..Default::default() });
        assert_eq!(view.get(&named(Kind::Stack, "shop"), &health).unwrap().problems.len(), problems);
    }
}

#[test]
fn a_full_leader_is_the_reason_for_an_empty_slot() {
    let (mut shop, task) = Shop::running();
    shop.crash(&task);
    let health = mesarch_cluster_view::AgentHealth { leader_has_shortage: true, ..Default::default() };
    let view = view_at(&shop.cluster, NOW, &health);
    assert_eq!(view.stacks().next().unwrap().problems().collect::<Vec<_>>(), MISSING);
    let stack = view.stack_details(view.stacks().next().unwrap());
    assert_eq!(stack.state(), StackState::Degraded);
    for text in [&stack.reason, &stack.services[0].slots[0].reason] {
        assert_contains(text, "disk space");
    }
}

#[test]
fn an_instance_whose_program_has_not_started_says_so() {
    let mut shop = Shop::new(service(1), false);
    shop.stage();
    assert_contains(&shop.web().slots[0].reason, "pull");
}

#[test]
fn a_service_says_how_its_completed_slots_start_again() {
    let mut spec = service(1);
    spec.restart.only_on_failure = true;
    let mut shop = Shop::new(spec.clone(), false);
    let task = shop.launch(Some(true));
    shop.act([CompleteSlot(SLOT), CompleteRollout]);
    shop.cluster.update(&FRAMEWORK.into(), task.as_str(), TaskState::Finished, &Default::default());
    assert_contains(&shop.web().summary, "mesarch service restart");

    let worker =
        ServiceSpec { depends_on: [("web".to_owned(), Condition::Started)].into(), ..ServiceSpec::default() };
    let mut with_dependent = revision(spec);
    with_dependent.services.insert("worker".to_owned(), Arc::new(worker));
    shop.change(StackChange::Deploy(with_dependent));
    assert_contains(&shop.web().summary, "status 0 (needed by worker)");
}
