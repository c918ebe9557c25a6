//! Property tests with random histories of one agent.
//!
//! Messages are late, duplicated or lost. Executors exit, subscribe again and repeat updates. The agent
//! crashes before its records are stored, or between any two outputs.

#![allow(clippy::unwrap_used, reason = "in a test a panic is the report")]

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use mesarch_agent_core::*;
use mesarch_types::{
    AgentId, ClusterId, ContainerId, ExecutorId, FencingToken, FrameworkId, LaunchId, Millis, Reason,
    Resources, Role, TaskId, TaskKey, TaskState, UpdateUuid, WallMillis, parse_resources,
};
use proptest::prelude::*;

#[derive(Clone, Debug)]
enum Step {
    Run { launch: u64, custom: bool },
    RunGroup { launch: u64, size: u8 },
    Kill { launch: u64 },
    Preempt { launch: u64 },
    PreemptExecutor { executor: u8 },
    Acknowledge { task: u8 },
    Subscribe { executor: u8 },
    Update { executor: u8, task: u8, number: u8, state: u8 },
    Exit { executor: u8 },
    ShutdownExecutor { executor: u8 },
    ShutdownFramework,
    Relink,
    Wait { ms: u16 },
    Crash { keep: u8 },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (1..40u64, any::<bool>()).prop_map(|(launch, custom)| Step::Run { launch, custom }),
        3 => (1..40u64, any::<u8>()).prop_map(|(launch, size)| Step::RunGroup { launch, size }),
        2 => (1..40u64).prop_map(|launch| Step::Kill { launch }),
        2 => (1..40u64).prop_map(|launch| Step::Preempt { launch }),
        2 => (0..6u8).prop_map(|executor| Step::PreemptExecutor { executor }),
        5 => (0..5u8).prop_map(|task| Step::Acknowledge { task }),
        4 => (0..6u8).prop_map(|executor| Step::Subscribe { executor }),
        6 => (0..6u8, 0..5u8, 0..20u8, 0..4u8)
            .prop_map(|(executor, task, number, state)| Step::Update { executor, task, number, state }),
        3 => (0..6u8).prop_map(|executor| Step::Exit { executor }),
        1 => (0..6u8).prop_map(|executor| Step::ShutdownExecutor { executor }),
        1 => Just(Step::ShutdownFramework),
        2 => Just(Step::Relink),
        3 => (0..20_000u16).prop_map(|ms| Step::Wait { ms }),
        2 => any::<u8>().prop_map(|keep| Step::Crash { keep }),
    ];
    prop::collection::vec(step, 1..120)
}

/// Uses only five task ids, so that several launches share a task id. Later launches have higher numbers.
fn key(launch: u64) -> TaskKey {
    let task = TaskId::from(format!("t{}", launch % 5));
    TaskKey { framework: FrameworkId::from("F"), task, launch: LaunchId { index: launch, position: 0 } }
}

/// Number of tasks that fit on the agent.
const CPUS: usize = 3;

fn cpus(count: usize) -> Resources {
    parse_resources(&format!("cpus:{count}"), &Role::any()).unwrap()
}

fn config() -> Config {
    Config { total: cpus(CPUS), ..Config::default() }
}

struct World {
    agent: Agent,
    now: Millis,
    link: u64,
    /// Records on disk.
    stored: Vec<Record>,
    /// Number of LAUNCH events per launch, over all restarts.
    launched: BTreeMap<TaskKey, u32>,
    /// Containers that were started, over all restarts.
    started: BTreeSet<ContainerId>,
    /// Updates in the order in which a master first received them.
    heard: BTreeMap<TaskKey, Vec<UpdateUuid>>,
    acknowledged: BTreeMap<TaskKey, Vec<UpdateUuid>>,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            agent: Agent::new(config()),
            now: Millis(0),
            link: 0,
            stored: Vec::new(),
            launched: BTreeMap::new(),
            started: BTreeSet::new(),
            heard: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
        };
        world.relink();
        world
    }

    fn now(&self) -> Now {
        Now { mono: self.now, wall: WallMillis(self.now.0) }
    }

    fn input(&mut self, input: Input) {
        let victims = self.running_victims();
        let outputs = self.agent.step(self.now(), input);
        for output in &outputs {
            if let Output::Persist(Record::Update(key, update)) = output
                && update.state.is_terminal()
                && victims.contains(key)
            {
                assert!(matches!(update.body, Body::Agent { reason: Some(Reason::ContainerPreempted), .. }));
            }
        }
        self.perform(outputs, usize::MAX);
    }

    /// Returns the tasks that a preempted executor has received and reported.
    fn running_victims(&self) -> BTreeSet<TaskKey> {
        let durable = self.agent.durable();
        let mut victims = BTreeSet::new();
        for (executor, facts) in durable.runs.iter().filter(|(_, facts)| facts.preemption.is_some()) {
            for (key, task) in durable.tasks_of(&executor.run(&facts.container)) {
                if self.launched.contains_key(key) && task.state != TaskState::Staging {
                    victims.insert(key.clone());
                }
            }
        }
        victims
    }

    /// Stores all records at once and then performs the outputs. The agent crashes after `most` outputs.
    fn perform(&mut self, outputs: Vec<Output>, most: usize) {
        for output in &outputs {
            if let Output::Persist(record) = output {
                self.stored.push(record.clone());
            }
        }
        for output in outputs.into_iter().filter(|output| !matches!(output, Output::Persist(_))).take(most) {
            match output {
                Output::StartExecutor(start) => self.start(&start),
                Output::ToExecutor(run, ExecutorEvent::Launch(info)) => self.launch(&run, &info),
                Output::ToExecutor(run, ExecutorEvent::LaunchGroup(infos)) => {
                    self.launch_group(&run, &infos);
                }
                Output::ToMaster(ToMaster::Update { key, update, .. }) => self.hear(key, &update),
                Output::ToMaster(ToMaster::Forgot { key, uuid }) => self.check_forgot(&key, uuid),
                _ => {}
            }
        }
    }

    /// Asserts that a run starts once, and only after the run and its tasks are on disk.
    fn start(&mut self, start: &StartExecutor) {
        assert!(self.started.insert(start.run.container.clone()), "a container starts twice");
        let stored = self.durable();
        assert_eq!(stored.runs[&start.run.key()].container, start.run.container);
        assert!(stored.tasks_of(&start.run).next().is_some(), "a run starts for a stored task");
    }

    /// Asserts that each launch is delivered at most once.
    fn launch(&mut self, run: &Run, info: &Bytes) {
        let launch = String::from_utf8(info.to_vec()).unwrap().parse().unwrap();
        let count = self.launched.entry(key(launch)).or_default();
        *count += 1;
        assert_eq!(*count, 1, "{:?} is launched twice", key(launch));
        assert!(self.durable().tasks_of(run).any(|(stored, _)| *stored == key(launch)));
    }

    /// Asserts that a group is delivered as a whole, exactly as it is on disk.
    fn launch_group(&mut self, run: &Run, infos: &[Bytes]) {
        for info in infos {
            self.launch(run, info);
        }
        let launch = String::from_utf8(infos[0].to_vec()).unwrap().parse().unwrap();
        assert_eq!(self.durable().together(&key(launch)).len(), infos.len(), "a part of a group");
    }

    /// Asserts that a master receives the updates of a launch in order, after they are stored and before they
    /// are acknowledged.
    fn hear(&mut self, key: TaskKey, update: &Update) {
        let stored = self.durable();
        assert_eq!(stored.tasks[&key].updates.front().map(|head| head.uuid), Some(update.uuid));
        let done = self.acknowledged.entry(key.clone()).or_default();
        assert!(!done.contains(&update.uuid), "an acknowledged update is told again");
        let heard = self.heard.entry(key).or_default();
        if heard.last() != Some(&update.uuid) {
            assert!(!heard.contains(&update.uuid), "updates out of order");
            heard.push(update.uuid);
        }
    }

    fn check_forgot(&self, key: &TaskKey, uuid: UpdateUuid) {
        let stored = self.durable();
        let kept =
            stored.tasks.get(key).is_some_and(|task| task.updates.iter().any(|update| update.uuid == uuid));
        assert!(!kept, "told as forgotten, but kept");
    }

    fn durable(&self) -> DurableState {
        let mut durable = DurableState::default();
        for record in &self.stored {
            durable.apply(record);
        }
        durable
    }

    fn master(&mut self, message: MasterMessage) {
        let fence = FencingToken { cluster: ClusterId([1; 16]), incarnation: 1, term: 1 };
        self.input(Input::Master { link: self.link, fence, index: 0, message });
    }

    fn relink(&mut self) {
        self.link += 1;
        self.input(Input::LinkOpened { link: self.link });
        self.master(MasterMessage::Attached(AgentId::from("S")));
    }

    fn executor(&self, number: u8) -> ExecutorKey {
        let name = if number == 5 { "E".to_owned() } else { format!("t{number}") };
        ExecutorKey { framework: FrameworkId::from("F"), executor: ExecutorId::from(name) }
    }

    fn run(&self, number: u8) -> Option<Run> {
        let executor = self.executor(number);
        self.agent.run(&executor.framework, &executor.executor).map(|view| view.run)
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Run { launch, custom } => {
                self.master(MasterMessage::RunTask(Box::new(run_task(launch, custom))))
            }
            Step::RunGroup { launch, size } => self.master(run_group(launch, size)),
            Step::Kill { launch } => {
                self.master(MasterMessage::KillTask { key: key(launch), policy: Bytes::new(), grace: None });
            }
            Step::Preempt { launch } => {
                self.master(MasterMessage::PreemptTask { key: key(launch), message: "preempted".into() });
            }
            Step::PreemptExecutor { executor } => {
                let executor = self.executor(executor);
                self.master(MasterMessage::PreemptExecutor { executor, message: "preempted".into() });
            }
            Step::Acknowledge { task } => self.acknowledge(task),
            Step::Subscribe { executor } => self.subscribe(executor),
            Step::Update { executor, task, number, state } => self.update(executor, task, number, state),
            Step::Exit { executor } => {
                if let Some(run) = self.run(executor) {
                    self.input(Input::ExecutorExited { run, status: 0 });
                }
            }
            Step::ShutdownExecutor { executor } => {
                self.master(MasterMessage::ShutdownExecutor(self.executor(executor)));
            }
            Step::ShutdownFramework => self.master(MasterMessage::ShutdownFramework(FrameworkId::from("F"))),
            Step::Relink => self.relink(),
            Step::Wait { ms } => self.wait(Millis(u64::from(ms))),
            Step::Crash { keep } => self.crash(keep),
        }
        self.check();
    }

    fn acknowledge(&mut self, task: u8) {
        let mut heads = self
            .agent
            .durable()
            .tasks
            .iter()
            .filter_map(|(key, task)| task.updates.front().map(|head| (key.clone(), head.uuid)));
        let named = |(key, _): &(TaskKey, UpdateUuid)| key.task.as_str() == format!("t{task}");
        let Some((key, uuid)) = heads.find(named) else {
            return;
        };
        if self.heard.get(&key).is_some_and(|heard| heard.contains(&uuid)) {
            self.acknowledged.entry(key.clone()).or_default().push(uuid);
            self.master(MasterMessage::Acknowledged { key: key.clone(), uuid });
            self.master(MasterMessage::Acknowledged { key, uuid });
        }
    }

    /// Subscribes an executor that correctly lists every task it has received.
    fn subscribe(&mut self, executor: u8) {
        let Some(run) = self.run(executor) else { return };
        let given = self.agent.durable().tasks_of(&run).filter(|(key, _)| self.launched.contains_key(*key));
        let tasks = given.map(|(key, _)| key.task.clone()).collect();
        self.input(Input::ExecutorSubscribed { run, resume: Resume { tasks, updates: Vec::new() } });
    }

    fn update(&mut self, executor: u8, task: u8, number: u8, state: u8) {
        let Some(run) = self.run(executor) else { return };
        let states = [TaskState::Starting, TaskState::Running, TaskState::Finished, TaskState::Failed];
        let update = ExecutorUpdate {
            task: TaskId::from(format!("t{task}")),
            uuid: UpdateUuid([number; 16]),
            state: states[usize::from(state)],
            status: Bytes::from_static(b"status"),
        };
        self.input(Input::ExecutorUpdate { run, update });
    }

    fn wait(&mut self, ms: Millis) {
        let until = self.now.saturating_add(ms);
        while let Some(wake) = self.agent.next_wake().filter(|wake| *wake <= until) {
            self.now = self.now.max(wake);
            self.input(Input::Timer);
        }
        self.now = until;
    }

    /// Simulates a crash in the middle of a launch and a restart from the records on disk.
    fn crash(&mut self, keep: u8) {
        let launch = u64::from(keep) % 40;
        let fence = FencingToken { cluster: ClusterId([1; 16]), incarnation: 1, term: 1 };
        let message = MasterMessage::RunTask(Box::new(run_task(launch, false)));
        let outputs =
            self.agent.step(self.now(), Input::Master { link: self.link, fence, index: 0, message });
        if !keep.is_multiple_of(3) {
            self.perform(outputs, usize::from(keep) % 4);
        }
        let (agent, outputs) = Agent::recover(config(), self.now(), self.stored.clone());
        self.agent = agent;
        self.perform(outputs, usize::MAX);
        self.relink();
    }

    /// Asserts that the records on disk rebuild the agent's state, and that a snapshot does so too.
    fn check(&self) {
        let stored = self.durable();
        assert_eq!(&stored, self.agent.durable());
        let mut again = DurableState::default();
        for record in &self.agent.snapshot() {
            again.apply(record);
        }
        assert_eq!(stored, again);

        let started =
            stored.tasks.values().filter(|task| task.container.is_some() && !task.state.is_terminal());
        let has_borrowers = started.clone().any(|task| task.executor.is_preemptible);
        assert!(!has_borrowers || started.count() <= CPUS, "overcommitted beside borrowers");

        let mut live = BTreeSet::new();
        for (key, task) in &stored.tasks {
            assert!(task.updates.iter().rev().skip(1).all(|update| !update.state.is_terminal()));
            if !task.state.is_terminal() {
                assert!(live.insert((&key.framework, &key.task)), "two live lives of {key:?}");
            }
        }
    }
}

/// Creates a group launch. In some cases the masters know only a part of the group.
fn run_group(launch: u64, size: u8) -> MasterMessage {
    let left = usize::from(size / 64);
    let size = usize::from(size % 4) + 1;
    let tasks = (launch..).take(size).skip(left).map(|launch| run_task(launch, true)).collect();
    MasterMessage::RunTaskGroup(RunTaskGroup { tasks, size })
}

fn run_task(launch: u64, custom: bool) -> RunTask {
    let key = key(launch);
    let id = if custom { ExecutorId::from("E") } else { ExecutorId::from(key.task.as_str()) };
    let info = if custom { Bytes::from_static(b"own") } else { Bytes::from(format!("command {launch}")) };
    let executor = ExecutorSpec {
        id,
        info,
        command: !custom,
        shutdown_grace: Millis(5_000),
        resources: Resources::default(),
        is_preemptible: custom || launch.is_multiple_of(2),
    };
    let framework = FrameworkSpec {
        id: FrameworkId::from("F"),
        info: Bytes::from_static(b"framework"),
        checkpoint: true,
    };
    RunTask {
        key,
        info: Bytes::from(launch.to_string()),
        framework,
        executor,
        resources: cpus(1),
        converted: Default::default(),
        refused: None,
        unavailable: None,
    }
}

/// Number of test cases; `PROPTEST_CASES` overrides the default.
#[expect(clippy::disallowed_methods, reason = "tests may look at their environment")]
fn cases(default: u32) -> u32 {
    std::env::var("PROPTEST_CASES").ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(150), ..ProptestConfig::default() })]

    #[test]
    fn every_random_history_keeps_the_invariants(steps in steps()) {
        let mut world = World::new();
        for step in steps {
            world.take(step);
        }
    }

    /// After any history, no state is left when all executors have ended and all updates are acknowledged.
    #[test]
    fn every_random_history_can_be_completed(steps in steps()) {
        let mut world = World::new();
        for step in steps {
            world.take(step);
        }
        world.relink();
        for _ in 0..400 {
            if world.agent.durable().tasks.is_empty() && world.agent.durable().runs.is_empty() {
                break;
            }
            for executor in 0..6 {
                world.take(Step::Exit { executor });
            }
            // A group that is larger than the agent is blocked until it is dropped.
            world.take(Step::Wait { ms: 20_000 });
            for task in 0..5 {
                world.take(Step::Acknowledge { task });
            }
        }
        prop_assert!(world.agent.durable().tasks.is_empty(), "{:?}", world.agent.durable().tasks);
        prop_assert!(world.agent.durable().runs.is_empty());
        prop_assert!(world.agent.durable().frameworks.is_empty());
    }
}
