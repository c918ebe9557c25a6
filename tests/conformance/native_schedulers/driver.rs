//! A scheduler's driver that writes its requests as Apache's C++ driver does.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use mesarch_client::builders::framework;
use mesarch_libprocess::scheduler::{CALL, call_of};
use mesarch_libprocess::{Message, Named};
use mesarch_proto::mesos::internal::*;
use mesarch_proto::mesos::v1::scheduler::{Call, call, call::Type};
use mesarch_proto::mesos::v1::{AgentId, FrameworkId, FrameworkInfo, Offer, TaskId, TaskState, TaskStatus};
use mesarch_security::{Connector, Identity, MachineRole};
use mesarch_testkit::{DEADLINE, RawHttp};
use prost::Message as _;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// A message of a master.
#[derive(Debug)]
pub(super) struct Received {
    pub(super) from: String,
    pub(super) is_encrypted: bool,
    name: String,
    body: Bytes,
}

pub(super) struct Driver {
    /// The sender of the next messages.
    pub(super) pid: String,
    pub(super) connection: RawHttp,
    pub(super) framework: FrameworkInfo,
    /// The message that [`Driver::receive`] has returned last.
    pub(super) last: Option<Received>,
    inbox: mpsc::UnboundedReceiver<Received>,
    reset: Arc<Notify>,
    _listener: JoinSet<()>,
}

async fn read_messages(socket: TcpStream, inbox: mpsc::UnboundedSender<Received>) -> Result<()> {
    rustix::net::sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
    let (stream, peer) = Identity::in_memory(MachineRole::Agent)?.accept(socket, None).await?;
    let mut stream = BufReader::new(stream);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(stream.read_line(&mut head).await? > 0, "the master has closed the connection");
        }
        let header =
            |name: &str| head.lines().find_map(|line| line.strip_prefix(name)).context("a header is missing");
        let name = head.split([' ', '/']).nth(3).context("the path has no name")?.to_owned();
        let mut body = vec![0; header("Content-Length: ")?.parse()?];
        stream.read_exact(&mut body).await?;
        let from = header("Libprocess-From: ")?.to_owned();
        inbox.send(Received { from, is_encrypted: peer.is_encrypted, name, body: body.into() })?;
    }
}

/// Returns the request for a message: chunked, and with an empty `Host`.
pub(super) fn request(from: &str, Message { name, body }: &Message) -> Vec<u8> {
    let head = format!(
        "POST /master/{name} HTTP/1.1\r\nUser-Agent: libprocess/{from}\r\nLibprocess-From: {from}\r\nConnection: Keep-Alive\r\nHost: \r\n\
         Transfer-Encoding: chunked\r\n\r\n{:x}\r\n",
        body.len()
    );
    [head.as_bytes(), body, b"\r\n0\r\n\r\n"].concat()
}

pub(super) fn message_of(call: &Call) -> Message {
    Message { name: CALL, body: call.encode_to_vec() }
}

impl Driver {
    pub(super) async fn connect(master: SocketAddr) -> Result<Self> {
        Self::connect_with(&Connector::default(), master).await
    }

    pub(super) async fn connect_with(connector: &Connector, master: SocketAddr) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (messages, inbox) = mpsc::unbounded_channel();
        let pid = format!("scheduler-1@{}", listener.local_addr()?);
        let mut task = JoinSet::new();
        let reset = Arc::new(Notify::new());
        let resets = reset.clone();
        task.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    Ok((socket, _)) = listener.accept() => drop(connections.spawn(read_messages(socket, messages.clone()))),
                    () = resets.notified() => connections.abort_all(),
                }
            }
        });
        let connection = RawHttp::connect_with(connector, &master.to_string()).await?;
        let framework = FrameworkInfo { failover_timeout: Some(600.0), ..framework("native") };
        Ok(Self { pid, connection, framework, last: None, inbox, reset, _listener: task })
    }

    /// Resets the connections that masters have opened.
    pub(super) fn reset_links(&self) {
        self.reset.notify_one();
    }

    /// Returns the pid of another process in the same program.
    pub(super) fn sibling(&self, id: &str) -> String {
        self.pid.replace("scheduler-1", id)
    }

    pub(super) fn id(&self) -> FrameworkId {
        self.framework.id.clone().unwrap_or_default()
    }

    /// Sends a message, and returns the status of the response.
    pub(super) async fn send_as(&mut self, from: &str, message: impl Into<Message>) -> Result<u16> {
        self.connection.write(&request(from, &message.into())).await?;
        let head = self.connection.read_head().await?;
        self.connection.read_body(&head).await?;
        Ok(head.status)
    }

    pub(super) async fn send(&mut self, message: impl Into<Message>) -> Result<()> {
        let status = self.send_as(&self.pid.clone(), message).await?;
        ensure!(status == 202, "status {status}");
        Ok(())
    }

    /// Waits for the next message of this type, and skips others. An error message is never skipped.
    pub(super) async fn receive<T: Named>(&mut self) -> Result<T> {
        loop {
            let next = timeout(DEADLINE, self.inbox.recv()).await.ok().flatten();
            let message = self.last.insert(next.with_context(|| format!("no {}", T::NAME))?);
            if message.name == T::NAME {
                return Ok(T::decode(message.body.clone())?);
            }
            if message.name == FrameworkErrorMessage::NAME {
                bail!("{:?} instead of {}", FrameworkErrorMessage::decode(message.body.clone())?, T::NAME);
            }
        }
    }

    pub(super) async fn error(&mut self) -> Result<String> {
        Ok(self.receive::<FrameworkErrorMessage>().await?.message)
    }

    pub(super) fn subscription(&self, force: bool) -> Message {
        let framework_info = self.framework.clone();
        let subscribe =
            subscribe_call::Subscribe { framework_info, force: Some(force), ..Default::default() };
        let framework_id = self.framework.id.clone();
        let r#type = Some(Type::Subscribe as i32);
        Message {
            name: CALL,
            body: SubscribeCall { framework_id, r#type, subscribe: Some(subscribe) }.encode_to_vec(),
        }
    }

    pub(super) async fn subscribe(&mut self, force: bool) -> Result<FrameworkId> {
        self.send(self.subscription(force)).await?;
        let id = self.receive::<FrameworkRegisteredMessage>().await?.framework_id;
        Ok(self.framework.id.insert(id).clone())
    }

    /// Asks for the mechanisms.
    pub(super) async fn begin_authentication(&mut self) -> Result<()> {
        self.send_as(&self.sibling("authenticatee(1)"), AuthenticateMessage { pid: self.pid.clone() })
            .await
            .map(drop)
    }

    /// Sends a credential, and returns the mechanisms that the master has offered.
    pub(super) async fn authenticate(
        &mut self,
        mechanism: &str,
        user: &str,
        secret: &str,
    ) -> Result<Vec<String>> {
        self.begin_authentication().await?;
        let offered = self.receive::<AuthenticationMechanismsMessage>().await?.mechanisms;
        let data = Some(format!("{user}\0{user}\0{secret}").into());
        self.send_as(
            &self.sibling("authenticatee(1)"),
            AuthenticationStartMessage { mechanism: mechanism.into(), data },
        )
        .await?;
        Ok(offered)
    }

    pub(super) async fn offer(&mut self) -> Result<Offer> {
        Ok(self.receive::<ResourceOffersMessage>().await?.offers.remove(0))
    }

    /// Waits for an update with this state. Acknowledges all updates that need it.
    pub(super) async fn status(&mut self, state: TaskState) -> Result<TaskStatus> {
        loop {
            let status = self.next_status().await?;
            if status.state() == state {
                return Ok(status);
            }
        }
    }

    /// Waits for the next update, and acknowledges it if it needs that.
    pub(super) async fn next_status(&mut self) -> Result<TaskStatus> {
        let StatusUpdateMessage { update, pid } = self.receive().await?;
        ensure!(pid.is_some() == update.uuid.is_some(), "{pid:?} for {update:?}");

        if let Some(uuid) = update.uuid {
            let agent_id = update.agent_id.unwrap_or_default();
            let task_id = update.status.task_id.clone();
            let framework_id = self.id();
            self.send(StatusUpdateAcknowledgementMessage { agent_id, framework_id, task_id, uuid }).await?;
        }
        Ok(update.status)
    }

    /// Returns Marathon's heartbeat, which reconciles a task that does not exist.
    pub(super) fn heartbeat(&self) -> Message {
        let task_id = TaskId { value: "no-task".into() };
        let agent_id = Some(AgentId { value: "no-agent".into() });
        let reconcile = Some(call::Reconcile { tasks: vec![call::reconcile::Task { task_id, agent_id }] });
        message_of(&Call { reconcile, ..call_of(Type::Reconcile, self.id()) })
    }

    /// Fails unless the subscription works, and no error has arrived.
    pub(super) async fn check_subscribed(&mut self) -> Result<()> {
        self.send(self.heartbeat()).await?;
        let status = self.status(TaskState::TaskUnknown).await?;
        ensure!(
            status.task_id.value == "no-task" && status.agent_id.is_some_and(|id| id.value == "no-agent")
        );
        Ok(())
    }
}
