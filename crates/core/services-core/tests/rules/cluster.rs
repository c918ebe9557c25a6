//! A cluster with the stack `shop`. The command of a task decides what its program does.

use std::{collections::BTreeMap, sync::Arc};

use mesarch_proto::{
    instructions::Instructions,
    mesos::v1::{AgentInfo, TaskInfo, TaskStatus},
    report::InstanceReport,
    stack as pb,
};
use mesarch_services_core::{
    Inputs, Simulation, TagOutcome, UserNamespaces, carry_over, check_tags, compile, framework_spec,
};
use mesarch_state::{
    Command, FEATURE_LEVEL_MAX, Outcome, State,
    command::*,
    model::{Excuse, Silence, Task, stack::*},
    outcome::{OperatorError, StackError},
    snapshot,
};
use mesarch_types::{
    AgentCapabilities, AgentId, ClusterId, Millis, Role, TaskState, WallMillis, parse_attributes,
    parse_resources,
};
use prost::Message;
use serde_json::{Value, json};

pub(crate) const SHOP: &str = "shop";

pub(crate) fn time(text: &str) -> WallMillis {
    WallMillis(text.parse::<jiff::Timestamp>().unwrap().as_millisecond() as u64)
}

pub(crate) fn status_with(report: InstanceReport, healthy: Option<bool>) -> TaskStatus {
    TaskStatus { data: Some(report.encode_to_vec().into()), healthy, ..TaskStatus::default() }
}

/// A service with a check. `crash` fails at once, `hang` never gets ready, `sick` is unhealthy, `exit`
/// succeeds, and `mute` reports nothing. Other programs run until they are killed. Unhealthy instances are
/// replaced without a delay. Even a single instance starts first.
pub(crate) fn service(name: &str, program: &str, replicas: u32) -> pb::Service {
    let task = json!({
        "name": "", "task_id": {"value": ""}, "agent_id": {"value": ""}, "command": {"value": program},
        "resources": [{"name": "cpus", "type": "SCALAR", "scalar": {"value": 1}}],
        "health_check": {"type": "COMMAND", "command": {"value": "true"}},
    });
    pb::Service {
        name: name.into(),
        task: serde_json::from_value(task).unwrap(),
        replicas: Some(replicas),
        replace_unhealthy_after_ms: Some(0),
        update: Some(pb::Update { stop_first: Some(false), ..Default::default() }),
        ..Default::default()
    }
}

pub(crate) fn web(program: &str) -> pb::Service {
    service("web", program, 3)
}

pub(crate) fn job(name: &str, program: &str, job: pb::Job) -> pb::Service {
    pb::Service { job: Some(job), ..service(name, program, 1) }
}

/// Removes the check of a service, and lets the exit status 0 complete its slots.
pub(crate) fn script(mut service: pb::Service) -> pb::Service {
    service.task.as_mut().unwrap().health_check = None;
    pb::Service { restart_only_on_failure: true, ..service }
}

pub(crate) fn global(service: pb::Service) -> pb::Service {
    pb::Service { is_global: true, replicas: None, ..service }
}

/// Adds `failure_action: rollback`.
pub(crate) fn rolling_back(mut service: pb::Service) -> pb::Service {
    service.update.get_or_insert_default().roll_back_on_failure = true;
    service
}

pub(crate) fn in_docker(mut service: pb::Service, volumes: Value) -> pb::Service {
    let container =
        json!({"type": "DOCKER", "docker": {"image": "app:1", "network": "BRIDGE"}, "volumes": volumes});
    service.task.as_mut().unwrap().container = serde_json::from_value(container).unwrap();
    service
}

/// Declares that the replicas of a service share their data, if it has several.
pub(crate) fn sharing(service: pb::Service) -> pb::Service {
    pb::Service { replicas_share_data: service.replicas() > 1, ..service }
}

pub(crate) fn with_volume(service: pb::Service) -> pb::Service {
    let source = json!({"type": "DOCKER_VOLUME", "docker_volume": {"name": "data"}});
    in_docker(service, json!([{"mode": "RW", "container_path": "/data", "source": source}]))
}

pub(crate) fn info(task: &Task) -> TaskInfo {
    TaskInfo::decode(task.spec.info.clone()).unwrap()
}

pub(crate) fn instructions(task: &Task) -> Instructions {
    Instructions::of_task(&task.spec.info)
}

pub(crate) fn program(task: &Task) -> String {
    info(task).command.unwrap().value.unwrap()
}

#[derive(Clone)]
pub(crate) struct Cluster {
    pub(crate) simulation: Simulation,
    pub(crate) agents: Vec<AgentId>,
    /// Starts (`+web.1 v2`) and kills (`-web.1 v1`), with their cluster times in seconds.
    pub(crate) log: Vec<(u64, String)>,
    /// Replaces the leader and its state before each step.
    pub(crate) fails_over: bool,
}

impl Cluster {
    /// Agents have four CPUs. The first is in rack 1, and all others are in rack 2.
    pub(crate) fn new(agents: u8) -> Self {
        let mut cluster = Self::at_level_1(agents);
        cluster.raise_level();
        cluster
    }

    pub(crate) fn raise_level(&mut self) {
        assert_eq!(self.apply(Command::SetLevel(SetLevel { level: FEATURE_LEVEL_MAX })), Outcome::Done);
    }

    pub(crate) fn at_level_1(agents: u8) -> Self {
        let simulation = Simulation {
            conditions: Default::default(),
            survey: Default::default(),
            state: State::new(),
            index: 0,
            now: Millis::ZERO,
            wall: time("2027-01-01T00:00:00Z"),
        };
        let mut cluster = Self { simulation, agents: Vec::new(), log: Vec::new(), fails_over: false };
        cluster.begin_term(1);
        for _ in 0..agents {
            cluster.add_agent();
        }
        cluster
    }

    /// A cluster with three agents in which these services are rolled out.
    pub(crate) fn with(services: &[pb::Service]) -> Self {
        let mut cluster = Self::new(3);
        cluster.deploy(services).run(60);
        cluster
    }

    pub(crate) fn state(&self) -> &State {
        &self.simulation.state
    }

    pub(crate) fn apply(&mut self, command: Command) -> Outcome {
        self.simulation.apply(command)
    }

    pub(crate) fn begin_term(&mut self, incarnation: u64) {
        self.apply(Command::BeginTerm(BeginTerm {
            cluster: ClusterId([1; 16]),
            incarnation,
            level: 1,
            policy: None,
            election: None,
        }));
    }

    pub(crate) fn add_agent(&mut self) {
        self.add_agent_with("cpus:4;mem:4096;ports:[80-80,31000-31009]");
    }

    pub(crate) fn add_agent_with(&mut self, resources: &str) {
        self.add_agent_at(&format!("node{}", self.agents.len()), resources);
    }

    pub(crate) fn add_agent_at(&mut self, hostname: &str, resources: &str) {
        self.register(hostname, resources, Vec::new());
    }

    pub(crate) fn add_agent_in(&mut self, zone: char) {
        let domain = json!({"fault_domain": {"region": {"name": "eu"}, "zone": {"name": zone}}});
        let info = AgentInfo { domain: serde_json::from_value(domain).unwrap(), ..AgentInfo::default() };
        self.register(&format!("node{}", self.agents.len()), "cpus:4;mem:4096", info.encode_to_vec());
    }

    fn register(&mut self, hostname: &str, resources: &str, info: Vec<u8>) {
        let number = self.agents.len() as u8;
        let spec = AgentSpec {
            info: info.into(),
            hostname: hostname.into(),
            port: 5051,
            total: parse_resources(resources, &Role::any()).unwrap(),
            attributes: parse_attributes(&format!("rack:{}", 1 + number.min(1))).unwrap().into(),
            capabilities: AgentCapabilities::all(),
            version: "1".into(),
            ip: None,
            forwarder_port: 0,
            architecture: Some("x86_64".into()),
            cluster_ip: Some([10, 0, 0, number].into()),
            feature_level: 0,
        };
        let register = RegisterAgent { nonce: [number; 16], spec, link: Link::default() };
        let Outcome::AgentAttached { agent } = self.apply(Command::RegisterAgent(register)) else { panic!() };
        self.agents.push(agent);
    }

    pub(crate) fn inventory(&self, agent: &AgentId) -> Inventory {
        let item = |task: &Task| InventoryTask {
            framework: task.framework.clone(),
            launch: task.launch,
            spec: task.spec.clone(),
            state: task.state,
            acknowledged: task.acknowledged,
        };
        Inventory {
            tasks: self
                .state()
                .tasks()
                .filter(|task| task.agent == *agent && task.reported)
                .map(item)
                .collect(),
            frameworks: self
                .state()
                .frameworks()
                .map(|known| (known.id.clone(), known.spec.info.clone()))
                .collect(),
            ..Inventory::default()
        }
    }

    /// Makes an agent unreachable, and returns what it runs.
    pub(crate) fn lose(&mut self, agent: &AgentId) -> Inventory {
        let inventory = self.inventory(agent);
        self.apply(Command::MarkUnreachable(MarkUnreachable {
            agents: vec![(agent.clone(), Link { term: 9, serial: 0 })],
        }));
        inventory
    }

    /// Records that an agent has not been heard for five seconds.
    pub(crate) fn silence(&mut self, agent: &AgentId, is_excused: bool) -> &mut Self {
        let since = self.simulation.now.saturating_sub(Millis::from_secs(5));
        let excuse = if is_excused { Some(Excuse::Majority) } else { None };
        self.set_silence(agent, Some(Silence { since, excuse }))
    }

    pub(crate) fn set_silence(&mut self, agent: &AgentId, silence: Option<Silence>) -> &mut Self {
        let link = self.state().agent(agent).unwrap().link;
        self.apply(Command::SetSilence(SetSilence { agent: agent.clone(), link, silence }));
        self
    }

    pub(crate) fn attach(&mut self, agent: &AgentId, inventory: Inventory) {
        let link = Link { term: 1, serial: self.simulation.index };
        let attach = AttachAgent {
            agent: agent.clone(),
            link,
            spec: None,
            inventory: Some(inventory),
            stored: Default::default(),
            nonce: None,
        };
        assert!(matches!(self.apply(Command::AttachAgent(attach)), Outcome::AgentAttached { .. }));
    }

    pub(crate) fn drain(&mut self, agent: &AgentId) -> &mut Self {
        self.apply(Command::DrainAgent(DrainAgent {
            agent: agent.clone(),
            max_grace_ns: None,
            mark_gone: false,
            deadline: None,
        }));
        self
    }

    pub(crate) fn stack(&self) -> &Arc<Stack> {
        self.state().stack(SHOP).unwrap()
    }

    pub(crate) fn phase(&self, service: &str) -> Phase {
        self.stack().services[service].rollout.phase
    }

    pub(crate) fn waits(&self, service: &str) -> Vec<WaitReason> {
        self.stack().services[service].slots.values().filter_map(|slot| Some(slot.wait?.0)).collect()
    }

    /// The tasks whose names begin with `prefix`, such as `web` or `web.1`.
    pub(crate) fn tasks(&self, prefix: &str) -> Vec<Task> {
        self.state()
            .tasks()
            .filter(|task| task.spec.id.as_str().starts_with(&format!("shop_{prefix}")))
            .cloned()
            .collect()
    }

    pub(crate) fn task(&self, prefix: &str) -> Task {
        self.tasks(prefix).remove(0)
    }

    pub(crate) fn programs(&self, prefix: &str) -> Vec<String> {
        self.tasks(prefix).iter().map(program).collect()
    }

    /// The command for a change, with all consents that it needs now.
    pub(crate) fn command(&self, name: &str, change: StackChange) -> ChangeStack {
        let (framework, base) = match self.state().stack(name) {
            Some(stack) => (stack.framework.clone(), stack.revision()),
            None => (format!("{name}-{}", self.state().counts().removed_frameworks).into(), 0),
        };
        let command = ChangeStack {
            stack: name.into(),
            framework,
            base,
            allow: [].into(),
            idempotency_key: String::new(),
            request_hash: 0,
            change,
        };
        let allow = self.missing_consents(&command).into_iter().map(|consent| consent.name).collect();
        ChangeStack { allow, ..command }
    }

    pub(crate) fn missing_consents(&self, command: &ChangeStack) -> Vec<Consent> {
        match self.simulation.clone().apply(Command::ChangeStack(command.clone())) {
            Outcome::Denied(OperatorError::Stack(StackError::NeedsConsent(missing))) => missing,
            _ => Vec::new(),
        }
    }

    pub(crate) fn try_change(&mut self, change: StackChange) -> Outcome {
        self.apply(Command::ChangeStack(self.command(SHOP, change)))
    }

    pub(crate) fn change(&mut self, change: StackChange) -> &mut Self {
        let outcome = self.try_change(change);
        assert!(matches!(outcome, Outcome::StackChanged(_)), "{outcome:?}");
        self
    }

    /// Returns a deploy for which every tag has moved.
    pub(crate) fn deployment(&self, services: &[pb::Service], pull: bool) -> StackChange {
        self.deployment_with_digest(services, pull, "moved")
    }

    /// Returns a deploy for which the registry names `digest` for every tag.
    pub(crate) fn deployment_with_digest(
        &self,
        services: &[pb::Service],
        pull: bool,
        digest: &str,
    ) -> StackChange {
        let stack = self.state().stack(SHOP).map(|stack| &**stack);
        let mut services = compile(services, |_, _| Ok(())).unwrap();
        UserNamespaces { state: self.state(), stack: SHOP, role: &SHOP.into() }.choose(&mut services);
        carry_over(stack, &mut services, &Default::default());

        let Simulation { now, wall, conditions, .. } = &self.simulation;
        let inputs = Inputs { now: *now, wall: *wall, conditions, last_shortage: None, pulls: None };
        let mut check = check_tags(self.state(), stack, inputs, &services, pull);
        for query in check.queries.into_values() {
            if let TagOutcome::Pull(moved) = query.outcome(Ok(vec![digest.to_owned()])) {
                check.pulled.extend(moved);
            }
        }
        carry_over(stack, &mut services, &check.pulled);

        let revision = Revision { services, ..Revision::default() };
        match stack {
            Some(_) => StackChange::Deploy(revision),
            None => StackChange::Create {
                framework: framework_spec(SHOP, &SHOP.into(), "nobody"),
                revision,
                is_detached_run: false,
            },
        }
    }

    pub(crate) fn deploy(&mut self, services: &[pb::Service]) -> &mut Self {
        self.change(self.deployment(services, false))
    }

    pub(crate) fn report(&mut self, task: &Task, state: TaskState, healthy: Option<bool>) -> &mut Self {
        self.simulation.report(
            task,
            state,
            TaskStatus { healthy, message: Some(state.name().into()), ..TaskStatus::default() },
        );
        self
    }

    pub(crate) fn crash(&mut self, prefix: &str) -> &mut Self {
        self.report(&self.task(prefix), TaskState::Failed, None)
    }

    /// Lets time pass. Returns the starts and kills, each after its second from now.
    pub(crate) fn run(&mut self, seconds: u64) -> Vec<String> {
        let (began, known) = (self.simulation.now, self.log.len());
        let end = began.saturating_add(Millis::from_secs(seconds));
        loop {
            let next = self.settle().min(end);
            if self.simulation.now == end {
                return self.log[known..]
                    .iter()
                    .map(|(at, line)| format!("{} {line}", at - began.0 / 1000))
                    .collect();
            }
            self.simulation.wall.0 += next.0 - self.simulation.now.0;
            self.simulation.now = next;
        }
    }

    /// Runs scheduler and programs until both wait. Returns the next wake time.
    fn settle(&mut self) -> Millis {
        let first = self.simulation.index;
        for _ in 0..1000 {
            let Some(stack) = self.state().stack(SHOP).cloned() else { return Millis::FOREVER };
            let before = self.state().clone();
            let (decision, has_changed) = self.simulation.step(SHOP);
            if let Some(step) = &decision.step {
                assert!(
                    self.state().stack(SHOP).is_none_or(|after| after.version > stack.version),
                    "refused: {step:?}"
                );
                self.record(&before);
                self.check_bounds(&stack, step);
                self.fail_over();
            }
            if !has_changed && !self.run_programs() {
                if self.simulation.index > first {
                    mesarch_state::check(self.state()).unwrap();
                    self.check_reasons();
                }
                self.check_sleep(decision.wake());

                // Agents change only between two calls, so frequent polls would find nothing.
                let poll = decision.poll.map(|at| Millis(at.0.next_multiple_of(10_000)));
                return decision.timer.into_iter().chain(poll).min().unwrap_or(Millis::FOREVER);
            }
        }
        panic!("the stack never waits: {:?}", self.next_step());
    }

    /// Checks that no step becomes due before the stack wakes.
    fn check_sleep(&self, wake: Option<Millis>) {
        const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;
        let now = self.simulation.now;
        let sleep_ms = wake.map_or(YEAR_MS, |at| at.0 - now.0 - 1);

        let mut later = self.simulation.clone();
        later.now.0 += sleep_ms;
        later.wall.0 += sleep_ms;
        assert_eq!(
            later.decide(self.stack()).step,
            None,
            "wakeup.rs lets the stack sleep from {now:?} to {wake:?}"
        );
    }

    pub(crate) fn next_step(&self) -> Option<StepStack> {
        self.simulation.decide(self.stack()).step
    }

    fn fail_over(&mut self) {
        if self.fails_over {
            let mut bytes = Vec::new();
            snapshot::encode(self.state(), &mut bytes).unwrap();
            self.simulation.state = snapshot::decode(&mut &bytes[..]).unwrap();
            self.begin_term(1);
            let agents: Vec<_> = self.state().agents().map(|agent| agent.id.clone()).collect();
            for agent in agents {
                self.attach(&agent, self.inventory(&agent));
            }
        }
    }

    fn record(&mut self, before: &State) {
        for task in self.tasks("") {
            let sign = match before.task(&task.framework, &task.spec.id) {
                None => '+',
                Some(known) if known.kill != task.kill => '-',
                Some(_) => continue,
            };
            self.log.push((
                self.simulation.now.0 / 1000,
                format!("{sign}{} {}", &info(&task).name["shop_".len()..], program(&task)),
            ));
        }
    }

    fn run_programs(&mut self) -> bool {
        let before = self.simulation.index;
        for task in
            self.tasks("").iter().filter(|task| task.kill.is_some() || task.state == TaskState::Staging)
        {
            match program(task).as_str() {
                _ if task.kill.is_some() => self.report(task, TaskState::Killed, None),
                "mute" => continue,
                "crash" => self.report(task, TaskState::Failed, None),
                "exit" => self.report(task, TaskState::Finished, None),
                "hang" => self.report(task, TaskState::Running, None),
                other => self.report(task, TaskState::Running, Some(other != "sick")),
            };
        }
        self.simulation.index > before
    }

    fn is_heard(&self, task: &Task) -> bool {
        self.state().agent(&task.agent).is_some_and(|agent| agent.silence.is_none())
    }

    fn is_out_of_service(&self, agent: &AgentId) -> bool {
        self.simulation.conditions.contains_key(agent.as_str())
            || self.state().agent(agent).is_some_and(|agent| !agent.accepts_tasks())
    }

    /// Rules 2 and 3.
    fn check_bounds(&self, before: &Stack, step: &StepStack) {
        for launch in step.launches.iter().filter(|launch| launch.slot.run == 0) {
            let (name, spec) = (&launch.service, before.current_spec(&launch.service).unwrap());
            // Instances that are newer than a restored backup count only if they must stop first.
            let known = |prefix: &str| {
                self.tasks(prefix)
                    .iter()
                    .filter(|task| self.stack().instance(&task.spec.id).is_some() && self.is_heard(task))
                    .count()
            };
            let slot = format!("{name}.{}.", launch.slot.number);
            assert!(if spec.is_always_stop_first() {
                self.tasks(&slot).iter().filter(|task| self.is_heard(task)).count() == 1
            } else {
                known(&slot) <= 2
            });
            let instances = self.stack().services[name].instances.values();
            let in_delay = instances.filter(|instance| {
                instance.is_reachable
                    && instance.retirement.is_some_and(|(_, kill_at)| kill_at > self.simulation.now)
            });
            assert!(
                known(&format!("{name}."))
                    <= in_delay.count()
                        + before.services[name].slots.len()
                        + spec.update.parallelism as usize
            );
        }
        let mut retired = BTreeMap::<_, usize>::new();
        for (name, action) in &step.actions {
            if let ServiceAction::Retire(
                task,
                StopReason::Outdated | StopReason::Maintenance | StopReason::PacketRules,
            ) = action
                && !before.services[name].instances[task].keeps_anonymous_volumes
            {
                *retired.entry(name).or_default() +=
                    usize::from(before.services[name].instances[task].is_ready());
            }
        }
        for (name, count) in retired.into_iter().filter(|(_, count)| *count > 0) {
            let (service, spec) = (&before.services[name], before.current_spec(name).unwrap());
            let may_lack = if spec.is_always_stop_first() || spec.limit_per_agent().is_some() {
                spec.update.parallelism
            } else {
                0
            };
            let agents = service.slots.values().filter_map(|slot| slot.agent.as_ref());
            let deferred = agents.filter(|agent| self.is_out_of_service(agent)).count();
            assert!(service.ready() - count + may_lack as usize + deferred >= service.desired(), "{step:?}");
        }
    }

    /// Rule 21.
    fn check_reasons(&self) {
        let stack = self.stack();
        for (name, service) in stack
            .services
            .iter()
            .filter(|(name, _)| stack.pause.is_none() && !stack.is_removing_service(name))
        {
            for (id, slot) in service.slots.iter().filter(|(id, slot)| id.run == 0 && !slot.is_complete) {
                assert!(
                    slot.wait.is_some() || !self.tasks(&format!("{name}.{}.", id.number)).is_empty(),
                    "{name}: {slot:?}"
                );
            }
        }
    }
}
