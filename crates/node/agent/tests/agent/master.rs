//! A simulated master that is controlled by the test and uses the real gRPC link.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use mesarch_proto::{
    grpc::{Outgoing, routes},
    instructions::Instructions,
    link::{
        Acknowledged, Attached, CheckInReply, CheckInRequest, FromAgent, KillTask, LaunchId, LeaderChange,
        ReportShutdownReply, ReportShutdownRequest, ResourceVersion, Resources, RunTask, RunTaskGroup,
        SecretValue, TaskKey, ToAgent, Update, WatchLeaderRequest,
        agent_link_server::{self, AgentLink},
        from_agent, secret_value, to_agent,
    },
    mesos::v1::{FrameworkInfo, Resource, TaskInfo, TaskState, TaskStatus},
};
use prost::Message;
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};
use tokio_stream::{
    StreamExt,
    wrappers::{ReceiverStream, TcpListenerStream, WatchStream},
};
use tonic::{Request, Response, Status, Streaming};

/// Maximum silence that the master announces to the agent, in ms.
const SILENCE_MS_MAX: u32 = 60_000;
/// Interval between pings on an idle link.
const PING_EVERY: Duration = Duration::from_secs(15);
pub(crate) const DEADLINE: Duration = Duration::from_secs(30);
pub(crate) const AGENT: &str = "cluster-1-S0";
pub(crate) const FRAMEWORK: &str = "cluster-1-0001";

type MessageSender = mpsc::Sender<Result<ToAgent, Status>>;

/// The server side of one link.
struct Opened {
    incoming: Streaming<FromAgent>,
    outgoing: MessageSender,
}

struct Service {
    change: watch::Receiver<LeaderChange>,
    opened: mpsc::Sender<Opened>,
    reports: mpsc::Sender<ReportShutdownRequest>,
}

impl AgentLink for Service {
    async fn connect(
        &self,
        request: Request<Streaming<FromAgent>>,
    ) -> Result<Response<Outgoing<ToAgent>>, Status> {
        let (outgoing, receiver) = mpsc::channel(64);
        let opened = Opened { incoming: request.into_inner(), outgoing };
        self.opened.send(opened).await.map_err(|_| Status::unavailable("the test is over"))?;
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }

    async fn check_in(&self, _: Request<CheckInRequest>) -> Result<Response<CheckInReply>, Status> {
        Ok(Response::new(CheckInReply { next_ms: 60_000, ..CheckInReply::default() }))
    }

    async fn report_shutdown(
        &self,
        request: Request<ReportShutdownRequest>,
    ) -> Result<Response<ReportShutdownReply>, Status> {
        if !self.change.borrow().here {
            return Err(Status::failed_precondition("this master does not lead"));
        }
        self.reports.send(request.into_inner()).await.map_err(|_| Status::unavailable("the test is over"))?;
        Ok(Response::new(ReportShutdownReply {}))
    }

    async fn watch_leader(
        &self,
        _: Request<WatchLeaderRequest>,
    ) -> Result<Response<Outgoing<LeaderChange>>, Status> {
        Ok(Response::new(Box::pin(WatchStream::new(self.change.clone()).map(Ok))))
    }
}

pub(crate) struct Master {
    pub(crate) address: SocketAddr,
    change: watch::Sender<LeaderChange>,
    links: mpsc::Receiver<Opened>,
    link: Option<Opened>,
    reports: mpsc::Receiver<ReportShutdownRequest>,
    pub(crate) term: u64,
}

impl Master {
    /// Starts a master that does not lead.
    pub(crate) async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (change, receiver) = watch::channel(LeaderChange::default());
        let (opened, links) = mpsc::channel(8);
        let (reported, reports) = mpsc::channel(8);
        let service = agent_link_server::server(Service { change: receiver, opened, reports: reported });
        let server = tonic::transport::Server::builder().add_routes(routes(&[service]));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        Self { address, change, links, link: None, reports, term: 0 }
    }

    pub(crate) async fn leading(term: u64) -> Self {
        let mut master = Self::start().await;
        master.lead(term);
        master
    }

    pub(crate) fn lead(&mut self, term: u64) {
        self.term = term;
        self.change.send_replace(LeaderChange {
            term,
            leader: self.address.to_string(),
            here: true,
            ..LeaderChange::default()
        });
    }

    pub(crate) fn follow(&self, term: u64) {
        self.change.send_replace(LeaderChange { term, ..LeaderChange::default() });
    }

    /// Makes this master a follower that reports `leader`.
    pub(crate) fn follow_after(&self, leader: &Self, term: u64) {
        let leader = leader.address.to_string();
        self.change.send_replace(LeaderChange { term, leader, ..LeaderChange::default() });
    }

    /// Waits for the next link and returns its first message.
    pub(crate) async fn hello(&mut self) -> from_agent::Kind {
        self.link =
            Some(timeout(DEADLINE, self.links.recv()).await.expect("a link").expect("the server runs"));
        self.next().await
    }

    pub(crate) async fn shutdown_report(&mut self) -> ReportShutdownRequest {
        timeout(DEADLINE, self.reports.recv()).await.expect("a report").expect("the server runs")
    }

    /// Accepts the next link.
    pub(crate) async fn attach(&mut self) -> from_agent::Kind {
        self.attach_for(SILENCE_MS_MAX).await
    }

    /// Accepts the next link and announces the given maximum silence, in ms.
    pub(crate) async fn attach_for(&mut self, silence_ms_max: u32) -> from_agent::Kind {
        let hello = self.hello().await;
        let attached = Attached { agent: AGENT.into(), silence_ms_max, wall_ms: 0 };
        self.send(to_agent::Kind::Attached(attached)).await;
        hello
    }

    pub(crate) async fn next(&mut self) -> from_agent::Kind {
        let link = self.link.as_mut().expect("a link is open");
        let message = timeout(DEADLINE, link.incoming.message()).await.expect("a message").expect("no error");
        message.expect("the link lives").kind.expect("a kind")
    }

    /// Returns true if the agent closes the link in time.
    pub(crate) async fn ends(&mut self) -> bool {
        let link = self.link.as_mut().expect("a link is open");
        let ended = async { while let Ok(Some(_)) = link.incoming.message().await {} };
        timeout(DEADLINE, ended).await.is_ok()
    }

    /// Waits for `other` and meanwhile sends pings like an idle leader.
    pub(crate) async fn idle_during<T>(&mut self, other: impl Future<Output = T>) -> T {
        let mut other = std::pin::pin!(other);
        for number in 1.. {
            if let Ok(done) = timeout(PING_EVERY, &mut other).await {
                return done;
            }
            self.send(to_agent::Kind::Ping(mesarch_proto::link::Ping { number })).await;
            let from_agent::Kind::Pong(pong) = self.next().await else { panic!("it answers a ping") };
            assert_eq!(pong.number, number);
        }
        unreachable!("numbers last")
    }

    pub(crate) fn hang_up(&mut self) {
        self.link = None;
    }

    /// Closes the link with an error status, like a leader that rejects its agent.
    pub(crate) async fn send_away(&mut self, status: Status) {
        let link = self.link.take().expect("a link is open");
        link.outgoing.send(Err(status)).await.expect("the link lives");
    }

    pub(crate) async fn send(&self, kind: to_agent::Kind) {
        self.send_in(self.term, kind).await;
    }

    /// Sends what remains of a newer version's message after decoding.
    pub(crate) async fn send_unknown(&self) {
        let link = self.link.as_ref().expect("a link is open");
        link.outgoing.send(Ok(ToAgent::default())).await.expect("the link lives");
    }

    pub(crate) async fn send_in(&self, term: u64, kind: to_agent::Kind) {
        let cluster = Bytes::from_static(&[7; 16]);
        let fence = Some(mesarch_proto::link::Fence { cluster, incarnation: 1, term });
        let message = ToAgent { fence, level: 4, index: 1, kind: Some(kind) };
        self.link.as_ref().expect("a link is open").outgoing.send(Ok(message)).await.expect("the link lives");
    }

    pub(crate) async fn run(&self, task: &TaskInfo, launch: u64) {
        self.run_with(task, &Instructions::default(), launch, &[]).await;
    }

    pub(crate) async fn run_with(
        &self,
        task: &TaskInfo,
        instructions: &Instructions,
        launch: u64,
        values: &[&'static [u8]],
    ) {
        let secrets = values
            .iter()
            .map(|&value| SecretValue { value: Some(secret_value::Value::Text(value.into())) })
            .collect();
        let info = instructions.attach(task.encode_to_vec().into());
        let framework_info = Some(framework().encode_to_vec().into());
        let key = Some(key(&task.task_id.value, launch));
        self.send(to_agent::Kind::RunTask(RunTask {
            secrets,
            key,
            info,
            framework_info,
            ..RunTask::default()
        }))
        .await;
    }

    /// Launches a task group with one task.
    pub(crate) async fn run_group(&self, task: &TaskInfo, launch: u64) {
        let info = task.encode_to_vec().into();
        let framework_info = Some(framework().encode_to_vec().into());
        let key = Some(key(&task.task_id.value, launch));
        let tasks = vec![RunTask { key, info, framework_info, ..RunTask::default() }];
        self.send(to_agent::Kind::RunTaskGroup(RunTaskGroup { tasks, size: 1 })).await;
    }

    pub(crate) async fn kill(&self, task: &str, launch: u64, policy: Bytes) {
        let kill = KillTask { key: Some(key(task, launch)), policy, preemption: None, draining: false };
        self.send(to_agent::Kind::KillTask(kill)).await;
    }

    /// Kills a task with the mark that its agent is drained.
    pub(crate) async fn drain(&self, task: &str, launch: u64) {
        let kill =
            KillTask { key: Some(key(task, launch)), policy: Bytes::new(), preemption: None, draining: true };
        self.send(to_agent::Kind::KillTask(kill)).await;
    }

    /// Replaces the resource `taken` of the agent with `made`, as an operation does.
    pub(crate) async fn convert(&self, taken: &Resource, made: &Resource) {
        let version = Some(ResourceVersion { incarnation: 1, epoch: 1 });
        let list = |resource: &Resource| vec![resource.encode_to_vec().into()];
        let resources = Resources { version, taken: list(taken), made: list(made) };
        self.send(to_agent::Kind::Resources(resources)).await;
    }

    pub(crate) async fn acknowledge(&self, update: &Update) {
        let uuid = status(update).uuid.unwrap();
        self.send(to_agent::Kind::Acknowledged(Acknowledged { key: update.key.clone(), uuid })).await;
    }

    /// Waits for the next update and ignores other messages.
    pub(crate) async fn update(&mut self) -> Update {
        loop {
            if let from_agent::Kind::Updates(updates) = self.next().await {
                assert_eq!(updates.updates.len(), 1, "one task, one update");
                return updates.updates[0].clone();
            }
        }
    }

    /// Acknowledges updates until the task has passed through these states.
    pub(crate) async fn goes_through(&mut self, expect: &[TaskState]) -> TaskStatus {
        let mut last = TaskStatus::default();
        for state in expect {
            let update = self.update().await;
            last = status(&update);
            assert_eq!(last.state(), *state, "{last:?}");
            self.acknowledge(&update).await;
            self.forgot(&update).await;
        }
        last
    }

    /// Waits until the agent has stored the acknowledgement.
    async fn forgot(&mut self, update: &Update) {
        let uuid = status(update).uuid.unwrap();
        loop {
            if let from_agent::Kind::Forgot(forgot) = self.next().await {
                assert!(forgot.updates.iter().any(|it| it.key == update.key && it.uuid == uuid));
                return;
            }
        }
    }
}

pub(crate) fn status(update: &Update) -> TaskStatus {
    TaskStatus::decode(update.status.clone()).expect("a status")
}

pub(crate) fn key(task: &str, launch: u64) -> TaskKey {
    let launch = Some(LaunchId { index: launch, position: 0 });
    TaskKey { framework: FRAMEWORK.into(), task: task.into(), launch }
}

pub(crate) fn framework() -> FrameworkInfo {
    FrameworkInfo {
        user: "root".into(),
        name: "test".into(),
        id: Some(mesarch_proto::mesos::v1::FrameworkId { value: FRAMEWORK.into() }),
        checkpoint: Some(true),
        ..Default::default()
    }
}
