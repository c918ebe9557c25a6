//! A cluster with one task, whose agent and framework the test plays.

use mesarch_leader_core::{Attach, AttachMethod, Config, FromAgent, Input, LinkHandshake, Output, ToAgent};
use mesarch_state::{
    Command, Effect,
    command::{
        AcceptOffers, AcknowledgeUpdates, Acknowledgement, Launch, Link, Operation, Refuse, StatusUpdate,
        TaskSpec, ValidatedTask,
    },
};
use mesarch_types::{
    AgentId, FencingToken, FrameworkId, LaunchId, Millis, Source, TaskId, TaskKey, TaskState, UpdateUuid,
    digest::{DIGEST_FORM, SetHash, task_hash},
};

use crate::cluster::{CLUSTER, Cluster, agent_spec, resources, subscription};

/// A cluster with one agent that runs one task, whose first update is acknowledged.
pub(crate) struct Scene {
    pub(crate) cluster: Cluster,
    pub(crate) agent: AgentId,
    pub(crate) link: Link,
    pub(crate) framework: FrameworkId,
    pub(crate) task: TaskId,
    pub(crate) launch: LaunchId,
    pub(crate) acknowledged: UpdateUuid,
}

impl Scene {
    pub(crate) fn new() -> Self {
        let mut cluster = Cluster::new(Config::default());
        let (agent, link) = cluster.register(1);
        let (framework, _) = cluster.subscribe(subscription("eng", 600));
        let task = TaskId::from("t1");
        launch(&mut cluster, &framework, &task);
        let launch = cluster.state.task(&framework, &task).expect("launched").launch;
        let acknowledged = UpdateUuid([1; 16]);
        let mut scene = Self { cluster, agent, link, framework, task, launch, acknowledged };
        scene.update(TaskState::Running, acknowledged);
        scene.acknowledge(acknowledged);
        scene.cluster.take_outputs();
        scene
    }

    pub(crate) fn update(&mut self, state: TaskState, uuid: UpdateUuid) {
        let update = StatusUpdate {
            framework: self.framework.clone(),
            task: self.task.clone(),
            launch: self.launch,
            status: uuid.0.to_vec().into(),
            state,
            latest: state,
            uuid,
            source: Source::Executor,
            reason: None,
        };
        let link = self.link;
        let message = FromAgent::Updates(vec![update]);
        self.cluster.input(Input::FromAgent { link, message });
    }

    pub(crate) fn acknowledge(&mut self, uuid: UpdateUuid) {
        let framework = self.framework.clone();
        let agent = self.agent.clone();
        let task = self.task.clone();
        let items = vec![Acknowledgement { framework, agent, task, uuid }];
        self.cluster.command(Command::AcknowledgeUpdates(AcknowledgeUpdates { items }));
    }

    pub(crate) fn key(&self) -> TaskKey {
        TaskKey { framework: self.framework.clone(), task: self.task.clone(), launch: self.launch }
    }

    /// The first message of an agent that knows the same tasks as the masters.
    pub(crate) fn hello(&self) -> Attach {
        let mut digest = SetHash::default();
        digest.insert(task_hash(&self.framework, &self.task, self.launch, Some(self.acknowledged)));
        Attach {
            agent: self.agent.clone(),
            nonce: [1; 16],
            spec: agent_spec("h1", "cpus:4;mem:4096"),
            digest_form: DIGEST_FORM,
            digest,
            listed: Vec::new(),
            inventory_wanted: false,
            highest: Some(FencingToken { cluster: CLUSTER, incarnation: 1, term: 1 }),
            obeyed: Default::default(),
            stored: Default::default(),
            process: crate::cluster::next_link(),
        }
    }

    /// Attaches with `hello` on a new link. Returns the messages sent on that link.
    pub(crate) fn attach(&mut self, hello: Attach) -> Vec<ToAgent> {
        self.cluster.take_outputs();
        self.link = self.cluster.link();
        let link = self.link;
        self.cluster.input(Input::LinkOpened { link, hello: LinkHandshake::Attach(hello) });
        self.said()
    }

    pub(crate) fn said(&mut self) -> Vec<ToAgent> {
        let said = |output| match output {
            Output::Send { link, message } if link == self.link => Some(message),
            _ => None,
        };
        self.cluster.outputs.drain(..).filter_map(said).collect()
    }

    pub(crate) fn attached(&self, how: AttachMethod) -> ToAgent {
        ToAgent::Attached { agent: self.agent.clone(), how }
    }

    pub(crate) fn acknowledgement(&self, uuid: UpdateUuid) -> ToAgent {
        ToAgent::Effect(Effect::SendAcknowledgement {
            agent: self.agent.clone(),
            framework: self.framework.clone(),
            task: self.task.clone(),
            launch: self.launch,
            uuid,
        })
    }
}

pub(crate) fn launch(cluster: &mut Cluster, framework: &FrameworkId, task: &TaskId) {
    cluster.pass(2000);
    let accept = accept(cluster, framework, task, Vec::new());
    cluster.command(accept);
}

/// Accepts the framework's first offer.
pub(crate) fn accept(
    cluster: &Cluster,
    framework: &FrameworkId,
    task: &TaskId,
    operations: Vec<Operation>,
) -> Command {
    let offer =
        cluster.state.framework(framework).expect("known").offers.iter().next().expect("offered").clone();
    let spec = TaskSpec {
        id: task.clone(),
        info: "info".to_owned().into(),
        resources: resources("cpus:1"),
        executor: None,
    };
    Command::AcceptOffers(AcceptOffers {
        framework: framework.clone(),
        offers: vec![offer],
        launches: vec![Launch { agent: None, group: None, task: ValidatedTask::Valid(spec) }],
        operations,
        refuse: Refuse { duration: Millis::from_secs(3600) },
    })
}
