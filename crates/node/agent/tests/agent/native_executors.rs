//! Executors with Mesos' old driver. The test is the driver, and writes its requests as Apache's C++ driver
//! does.

use std::{net::SocketAddr, path::Path, time::Duration};

use mesarch_agent::Options;
use mesarch_libprocess::{Message, Named, Pid};
use mesarch_proto::{
    link::{SchedulerMessage, ShutdownExecutor, from_agent, to_agent},
    mesos::{
        internal::*,
        v1::{ExecutorId, FrameworkId, TaskId, TaskInfo, TaskState, TaskState::*, TaskStatus},
    },
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    time::timeout,
};

use crate::{
    executor_api::{custom, environment_file, open, variable},
    master::{AGENT, DEADLINE, FRAMEWORK, Master},
    process::{Process, executor_of, kill_session, session, shell, until},
};

type Connection = BufReader<TcpStream>;

struct Driver {
    pid: Pid,
    /// The value of `MESOS_SLAVE_PID`.
    agent: Pid,
    listener: TcpListener,
    outgoing: Option<Connection>,
    incoming: Option<Connection>,
}

/// Reads the head and the body of a request or a response.
async fn read(connection: &mut Connection) -> (String, Vec<u8>) {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        let bytes = timeout(DEADLINE, connection.read_line(&mut head)).await.expect("a head").unwrap();
        assert!(bytes > 0, "the agent has closed the connection");
    }
    let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: ")).unwrap();
    let mut body = vec![0; length.parse().unwrap()];
    connection.read_exact(&mut body).await.unwrap();
    (head, body)
}

async fn connect(address: SocketAddr) -> Connection {
    BufReader::new(TcpStream::connect(address).await.unwrap())
}

fn request(from: &Pid, to: &str, message: impl Into<Message>) -> Vec<u8> {
    let Message { name, body } = message.into();
    let head = format!(
        "POST /{to}/{name} HTTP/1.1\r\nUser-Agent: libprocess/{from}\r\nLibprocess-From: {from}\r\nConnection: Keep-Alive\r\nHost: \r\n\
         Transfer-Encoding: chunked\r\n\r\n{:x}\r\n",
        body.len()
    );
    [head.as_bytes(), &body, b"\r\n0\r\n\r\n"].concat()
}

/// Sends a message, and returns the status of the response.
async fn post(connection: &mut Connection, from: &Pid, to: &str, message: impl Into<Message>) -> u16 {
    connection.write_all(&request(from, to, message)).await.unwrap();
    read(connection).await.0.split(' ').nth(1).unwrap().parse().unwrap()
}

impl Driver {
    async fn of_executor_in(work_dir: &Path) -> Self {
        let agent = variable(&environment_file(work_dir), "MESOS_SLAVE_PID").await.unwrap().parse().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let pid = Pid::new("executor(1)", listener.local_addr().unwrap()).unwrap();
        Self { pid, agent, listener, outgoing: None, incoming: None }
    }

    async fn send(&mut self, message: impl Into<Message>) {
        if self.outgoing.is_none() {
            self.outgoing = Some(connect(self.agent.address()).await);
        }
        assert_eq!(post(self.outgoing.as_mut().unwrap(), &self.pid, self.agent.id(), message).await, 202);
    }

    /// Sends a message on a connection of its own, and returns the status of the response.
    async fn send_as(&self, from: &Pid, to: &str, message: impl Into<Message>) -> u16 {
        post(&mut connect(self.agent.address()).await, from, to, message).await
    }

    /// Reads the next message, which must have this type. Skips repeated requests to reconnect.
    async fn receive<T: Named>(&mut self) -> T {
        if self.incoming.is_none() {
            let (socket, _) = timeout(DEADLINE, self.listener.accept()).await.expect("a link").unwrap();
            self.incoming = Some(BufReader::new(socket));
        }
        loop {
            let (head, body) = read(self.incoming.as_mut().unwrap()).await;
            assert!(head.contains(&format!("Libprocess-From: {}\r\n", self.agent)), "{head}");
            if head.starts_with(&format!("POST /executor(1)/{} ", T::NAME)) {
                return T::decode(&*body).unwrap();
            }
            assert!(head.contains(ReconnectExecutorMessage::NAME), "instead of {}: {head}", T::NAME);
        }
    }

    /// Restarts the agent, and forgets all connections of the old one.
    async fn outlive(&mut self, mut agent: Process) -> Process {
        agent.die();
        self.outgoing = None;
        self.incoming = None;
        // The tasks of the agent's runtime end in any order, so one of them can still have asked the driver
        // to reconnect.
        while timeout(Duration::from_millis(20), self.listener.accept()).await.is_ok() {}
        agent.restart().await
    }

    /// Registers, and returns the first task.
    async fn register(&mut self) -> TaskInfo {
        self.send(registration("E")).await;
        let registered: ExecutorRegisteredMessage = self.receive().await;
        assert_eq!((&*registered.agent_id.value, &*registered.framework_id.value), (AGENT, FRAMEWORK));
        assert_eq!(registered.executor_info.executor_id.value, "E");
        self.receive::<RunTaskMessage>().await.task
    }

    /// Reports a state of the task `t`. Expects the acknowledgement as the next message, and the update as
    /// the master's next one.
    async fn report(&mut self, master: &mut Master, state: TaskState) {
        self.send(update("E", state)).await;
        let acknowledgement: StatusUpdateAcknowledgementMessage = self.receive().await;
        assert_eq!(Some(acknowledgement.uuid), update("E", state).update.uuid);
        master.goes_through(&[state]).await;
    }
}

fn ids(executor: &str) -> (FrameworkId, ExecutorId) {
    (FrameworkId { value: FRAMEWORK.into() }, ExecutorId { value: executor.into() })
}

fn registration(executor: &str) -> RegisterExecutorMessage {
    let (framework_id, executor_id) = ids(executor);
    RegisterExecutorMessage { framework_id, executor_id }
}

fn reregistration(tasks: Vec<TaskInfo>, updates: Vec<StatusUpdate>) -> ReregisterExecutorMessage {
    let (framework_id, executor_id) = ids("E");
    ReregisterExecutorMessage { executor_id, framework_id, tasks, updates }
}

fn update(executor: &str, state: TaskState) -> StatusUpdateMessage {
    let (framework_id, executor_id) = ids(executor);
    let status =
        TaskStatus { task_id: TaskId { value: "t".into() }, state: state as i32, ..Default::default() };
    let uuid = Some(vec![state as u8; 16].into());
    let update =
        StatusUpdate { framework_id, executor_id: Some(executor_id), status, uuid, ..Default::default() };
    StatusUpdateMessage { update, pid: None }
}

fn second_task() -> TaskInfo {
    TaskInfo { task_id: TaskId { value: "second".into() }, ..custom() }
}

async fn tell_executor(master: &Master, data: Vec<u8>) {
    let message = SchedulerMessage { framework: FRAMEWORK.into(), executor: "E".into(), data: data.into() };
    master.send(to_agent::Kind::Message(message)).await;
}

fn native(options: &mut Options) {
    options.native_executors = true;
}

/// Starts an agent, and launches the task `t` on a custom executor.
async fn start(change: fn(&mut Options)) -> (TempDir, Master, Process, Driver) {
    let dir = tempfile::tempdir().unwrap();
    let mut master = Master::leading(1).await;
    let agent = Process::start_with(dir.path(), &[&master], change).await;
    master.attach().await;
    master.run(&custom(), 1).await;
    let driver = Driver::of_executor_in(dir.path()).await;
    (dir, master, agent, driver)
}

#[tokio::test]
async fn an_old_driver_runs_from_registration_to_shutdown() {
    let (dir, mut master, _agent, mut driver) = start(native).await;
    assert_eq!(variable(&environment_file(dir.path()), "LIBPROCESS_IP").await.unwrap(), "127.0.0.1");
    assert_eq!(driver.register().await.task_id.value, "t");
    driver.report(&mut master, TaskRunning).await;

    let (framework_id, executor_id) = ids("E");
    driver
        .send(ExecutorToFrameworkMessage {
            framework_id,
            executor_id,
            data: "hi".into(),
            ..Default::default()
        })
        .await;
    assert!(matches!(master.next().await, from_agent::Kind::Message(message) if message.data == "hi"));
    tell_executor(&master, "yo".into()).await;
    assert_eq!(driver.receive::<FrameworkToExecutorMessage>().await.data, "yo");

    master.run_group(&second_task(), 2).await;
    let failed = master.goes_through(&[TaskFailed]).await;
    assert!(
        failed.task_id.value == "second" && failed.message().contains("cannot receive task groups"),
        "{failed:?}"
    );

    master.kill("t", 1, Default::default()).await;
    assert_eq!(driver.receive::<KillTaskMessage>().await.task_id.value, "t");
    driver.report(&mut master, TaskKilled).await;
    let shutdown = ShutdownExecutor { framework: FRAMEWORK.into(), executor: "E".into(), preemption: None };
    master.send(to_agent::Kind::ShutdownExecutor(shutdown)).await;
    driver.receive::<ShutdownExecutorMessage>().await;
}

#[tokio::test]
async fn the_last_update_of_an_old_driver_counts_although_its_executor_has_exited() {
    let (dir, mut master, _agent, mut driver) = start(native).await;
    driver.register().await;
    driver.send(update("E", TaskRunning)).await;
    let executor = executor_of(dir.path(), &master.goes_through(&[TaskRunning]).await);
    kill_session(executor);
    until(|| session(executor).is_empty().then_some(())).await;

    // These messages stand for those that wait in the socket of a slow agent. The connection closes with
    // unread responses.
    let Driver { pid, agent, outgoing, listener, incoming } = driver;
    drop((listener, incoming));
    let unknown = request(&pid, agent.id(), Message { name: "mesos.internal.Unknown", body: vec![0] });
    let last = [unknown.repeat(20), request(&pid, agent.id(), update("E", TaskFinished))];
    outgoing.unwrap().write_all(&last.concat()).await.unwrap();
    master.goes_through(&[TaskFinished]).await;
}

#[tokio::test]
async fn an_old_driver_that_cannot_be_served_fails_its_task_with_the_reason() {
    let (_dir, mut master, _agent, driver) = start(|_| {}).await;
    assert_eq!(driver.send_as(&driver.pid, driver.agent.id(), registration("E")).await, 501);
    assert!(master.goes_through(&[TaskFailed]).await.message().contains("--native-executors"));

    let (_dir, mut master, _agent, driver) = start(native).await;
    let elsewhere = "executor(1)@192.0.2.1:80".parse().unwrap();
    assert_eq!(driver.send_as(&elsewhere, driver.agent.id(), registration("E")).await, 403);
    assert!(master.goes_through(&[TaskFailed]).await.message().contains("192.0.2.1:80"));
}

#[tokio::test]
async fn forged_and_malformed_messages_of_old_drivers_change_nothing() {
    let (dir, mut master, _agent, mut driver) = start(native).await;
    let id = driver.agent.id().to_owned();
    let other = "other@127.0.0.1:1".parse().unwrap();
    let malformed = |name| Message { name, body: vec![0xff] };
    for wrong in ["slave(1)", &id.replace('.', ".0")] {
        assert_eq!(driver.send_as(&other, wrong, registration("E")).await, 403);
    }
    assert_eq!(driver.send_as(&other, &id, malformed(RegisterExecutorMessage::NAME)).await, 400);
    assert_eq!(driver.send_as(&other, &id, reregistration(Vec::new(), Vec::new())).await, 403);
    driver.register().await;

    for sender in [&other, &"other@192.0.2.1:80".parse().unwrap()] {
        assert_eq!(driver.send_as(sender, &id, registration("E")).await, 403);
        assert_eq!(driver.send_as(sender, &id, update("E", TaskFailed)).await, 403);
    }
    assert_eq!(driver.send_as(&driver.pid, "slave(1)", update("E", TaskFailed)).await, 403);
    assert_eq!(driver.send_as(&driver.pid, &id, malformed(StatusUpdateMessage::NAME)).await, 400);
    driver.send(malformed("mesos.internal.UnknownMessage")).await;
    driver.send(update("E", TaskStaging)).await;
    driver.report(&mut master, TaskRunning).await;

    master.run(&shell("victim", "env > env; exec sleep 1000"), 2).await;
    master.goes_through(&[TaskStarting, TaskRunning]).await;
    let file = environment_file(dir.path()).to_str().unwrap().replace("/executors/E/", "/executors/victim/");
    let inherited = variable(file.as_ref(), "MESOS_SLAVE_PID").await.unwrap();
    assert!(inherited.starts_with("slave(1)@"), "tasks of built-in executors get no secret");
    let mut forged = update("victim", TaskFailed);
    forged.update.status.task_id.value = "victim".into();
    driver.send(forged).await;
    driver.report(&mut master, TaskFinished).await;
}

#[tokio::test]
async fn an_old_driver_gets_each_task_once_across_restarts_of_the_agent() {
    let (_dir, mut master, mut agent, mut driver) = start(native).await;
    let task = driver.register().await;
    master.run(&second_task(), 2).await;
    // The driver does not list this task below, as if the message had been lost.
    driver.receive::<RunTaskMessage>().await;

    agent = driver.outlive(agent).await;
    master.attach().await;
    assert_eq!(driver.receive::<ReconnectExecutorMessage>().await.agent_id.value, AGENT);
    // The second answer is that to a repeated request.
    for _ in 0..2 {
        driver.send(reregistration(vec![task.clone()], Vec::new())).await;
    }
    driver.receive::<ExecutorReregisteredMessage>().await;
    assert_eq!(driver.receive::<RunTaskMessage>().await.task.task_id.value, "second");
    driver.report(&mut master, TaskRunning).await;

    let _agent = driver.outlive(agent).await;
    master.attach().await;
    driver.receive::<ReconnectExecutorMessage>().await;
    driver.send(reregistration(vec![second_task()], vec![update("E", TaskFinished).update])).await;
    driver.receive::<ExecutorReregisteredMessage>().await;
    driver.receive::<StatusUpdateAcknowledgementMessage>().await;
    master.goes_through(&[TaskFinished]).await;
    tell_executor(&master, "no task comes before this".into()).await;
    driver.receive::<FrameworkToExecutorMessage>().await;
}

#[tokio::test]
async fn an_old_driver_that_does_not_read_delays_nobody_and_is_asked_to_reconnect() {
    let (_dir, mut master, _agent, mut driver) = start(native).await;
    let task = driver.register().await;
    // More than the buffers of a socket take.
    for _ in 0..24 {
        tell_executor(&master, vec![0; 1 << 20]).await;
    }
    master.run(&shell("other", "exit 0"), 2).await;
    master.goes_through(&[TaskStarting, TaskRunning, TaskFinished]).await;
    driver.send(update("E", TaskRunning)).await;
    master.goes_through(&[TaskRunning]).await;

    driver.incoming = None;
    driver.receive::<ReconnectExecutorMessage>().await;
    driver.send(reregistration(vec![task], vec![update("E", TaskRunning).update])).await;
    driver.receive::<ExecutorReregisteredMessage>().await;
    driver.receive::<StatusUpdateAcknowledgementMessage>().await;
    driver.report(&mut master, TaskFinished).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_connection_of_an_old_driver_has_no_idle_timeout() {
    let (_dir, mut master, agent, mut driver) = start(|options| {
        native(options);
        (options.port.first_request_timeout_ms, options.port.idle_timeout_ms) = (3000, 3000);
    })
    .await;
    driver.register().await;
    let mut younger = connect(agent.address).await;
    timeout(DEADLINE, younger.read_to_end(&mut Vec::new())).await.expect("the agent closes it").unwrap();
    driver.report(&mut master, TaskRunning).await;
}

#[tokio::test]
async fn the_executor_api_is_served_below_the_secret_id_and_the_state_does_not_show_it() {
    let (_dir, _master, agent, mut driver) = start(native).await;
    driver.register().await;
    let path = format!("/{}/api/v1/executor", driver.agent.id());
    let call = format!(
        r#"{{"type":"HEARTBEAT","executor_id":{{"value":"E"}},"framework_id":{{"value":"{FRAMEWORK}"}}}}"#
    );
    assert_eq!(open(agent.address, "POST", &path, "Content-Type: application/json\r\n", &call).await.0, 202);
    let (container, secret) = driver.agent.id().strip_prefix("slave-").unwrap().split_once('.').unwrap();
    for path in ["/state", "/containers"] {
        let mut text = String::new();
        open(agent.address, "GET", path, "", "").await.1.read_to_string(&mut text).await.unwrap();
        assert!(text.contains(container) && !text.contains(secret), "{text}");
    }
}
