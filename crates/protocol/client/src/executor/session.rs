//! Background task that keeps an executor's subscription and its unacknowledged updates.

use std::collections::{BTreeMap, VecDeque};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use mesarch_mesos_api::recordio;
use prost::Message;
use rustix::fs::{Mode, OFlags};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::{Ended, Environment, Event, Queued, Subscribed, Token};
use crate::ContentType;
use crate::backoff::{self, Backoff};
use crate::event_budget::{EventBudget, QueuedEvent};
use crate::http::{Connection, TransportError, read_body, read_reason, request};
use crate::v1::executor::{Call, Event as Wire, call, event};
use crate::v1::{TaskId, TaskInfo, TaskStatus};

const PATH: &str = "/api/v1/executor";
/// Timeout for the agent's response to SUBSCRIBE, and for the event SUBSCRIBED.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);
const ANSWER_BYTES_MAX: usize = 64 * 1024;
/// Size of the buffer for reading events from a socket, in bytes.
const READ_BYTES: usize = 8 * 1024;
/// Maximum size of the updates in a SUBSCRIBE, in bytes. The others are sent one by one. Agents accept up to 8 MiB per
/// call.
const SUBSCRIBE_UPDATES_BYTES_MAX: usize = 4 << 20;

pub(super) struct Session {
    environment: Environment,
    content_type: ContentType,
    events: mpsc::Sender<QueuedEvent<Event>>,
    budget: EventBudget,
    queue: mpsc::Receiver<Queued>,
    held: Unacknowledged,
    /// Unacknowledged updates that did not fit into the last SUBSCRIBE, in order.
    not_repeated: VecDeque<TaskStatus>,
    /// See [`ANSWER_WITHIN`].
    answer_within: Duration,
}

/// The state that a restarted agent must receive again.
#[derive(Default)]
struct Unacknowledged {
    /// Launched tasks for which no update is acknowledged.
    tasks: BTreeMap<String, TaskInfo>,
    /// Unacknowledged updates, in order of creation.
    updates: Vec<TaskStatus>,
}

impl Unacknowledged {
    fn launched(&mut self, task: &TaskInfo) {
        self.tasks.insert(task.task_id.value.clone(), task.clone());
    }

    /// Creates a SUBSCRIBE with as many updates as fit, and returns the remaining updates.
    fn subscribe(&self) -> (call::Subscribe, VecDeque<TaskStatus>) {
        let mut bytes = 0;
        let mut fits = |status: &&TaskStatus| {
            bytes += status.encoded_len();
            bytes <= SUBSCRIBE_UPDATES_BYTES_MAX
        };
        let count = self.updates.iter().take_while(&mut fits).count();
        let (first, others) = self.updates.split_at(count);
        // The agent uses only the task id.
        let named = |task: &TaskInfo| TaskInfo {
            name: task.name.clone(),
            task_id: task.task_id.clone(),
            agent_id: task.agent_id.clone(),
            ..TaskInfo::default()
        };
        let subscribe = call::Subscribe {
            unacknowledged_tasks: self.tasks.values().map(named).collect(),
            unacknowledged_updates: first
                .iter()
                .map(|status| call::Update { status: status.clone() })
                .collect(),
        };
        (subscribe, others.iter().cloned().collect())
    }

    fn acknowledged(&mut self, task: &TaskId, uuid: &Bytes) {
        self.tasks.remove(&task.value);
        self.updates.retain(|update| update.uuid.as_ref() != Some(uuid));
    }
}

/// Reason why the event stream ended.
enum StreamError {
    Lost(String),
    Over(Ended),
}

impl From<TransportError> for StreamError {
    fn from(error: TransportError) -> Self {
        StreamError::Lost(error.to_string())
    }
}

impl From<std::io::Error> for StreamError {
    fn from(error: std::io::Error) -> Self {
        StreamError::Lost(error.to_string())
    }
}

/// The Unix sockets of a built-in executor.
#[derive(Default)]
pub(super) struct Sockets {
    /// The connection with which the executor was started.
    pub(super) first: Option<UnixStream>,
    /// Replaces HTTP for all further subscriptions, as soon as it exists.
    pub(super) later: Option<PathBuf>,
    /// True if `later` has existed. An agent that restarts removes it for a moment.
    pub(super) has_existed: bool,
}

impl Sockets {
    /// Returns the connection for the next subscription, or `None` for HTTP.
    async fn next(&mut self, token: Option<&Token>) -> std::io::Result<Option<UnixStream>> {
        self.has_existed = self.has_existed || self.later.as_ref().is_some_and(|path| path.exists());
        let Some(path) = self.later.as_ref().filter(|_| self.has_existed && self.first.is_none()) else {
            return Ok(self.first.take());
        };
        // The address of a socket has at most 107 bytes.
        let file = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let mut socket = UnixStream::connect(format!("/proc/self/fd/{}", file.as_raw_fd())).await?;
        let authorization = format!("Bearer {}", token.map_or("", |token| &token.0));
        socket.write_all(&recordio::encode(authorization.as_bytes())).await?;
        Ok(Some(socket))
    }
}

/// Carries the events and calls of one subscription.
enum Transport {
    Http {
        _stream: Connection,
        events: Incoming,
        /// Opened when it is needed.
        calls: Option<Connection>,
    },
    /// RecordIO in both directions.
    Socket(UnixStream),
}

impl Transport {
    /// Returns the next bytes of the event stream, or `None` at its end. Cancel-safe.
    async fn read(&mut self) -> Result<Option<Bytes>, StreamError> {
        match self {
            Self::Http { events, .. } => match events.frame().await.transpose() {
                Ok(frame) => Ok(frame.map(|frame| frame.into_data().unwrap_or_default())),
                Err(error) => Err(StreamError::Lost(error.to_string())),
            },
            Self::Socket(socket) => {
                let mut data = Vec::with_capacity(READ_BYTES);
                Ok((socket.read_buf(&mut data).await? > 0).then(|| data.into()))
            }
        }
    }
}

impl Session {
    pub(super) fn new(
        environment: Environment,
        content_type: ContentType,
        events: mpsc::Sender<QueuedEvent<Event>>,
        queue: mpsc::Receiver<Queued>,
    ) -> Self {
        let held = Unacknowledged::default();
        let not_repeated = VecDeque::new();
        let answer_within = ANSWER_WITHIN;
        let budget = EventBudget::new();
        Self { environment, content_type, events, budget, queue, held, not_repeated, answer_within }
    }

    /// Sets a shorter timeout for subscriptions.
    #[cfg(test)]
    pub(super) fn answer_within(mut self, limit: Duration) -> Self {
        self.answer_within = limit;
        self
    }

    /// Runs until the agent is lost or ends the executor.
    pub(super) async fn run(mut self, mut sockets: Sockets) -> Ended {
        let mut lost_at = Instant::now();
        let mut ever = false;
        let mut backoff = Backoff::up_to(self.environment.backoff_max);
        loop {
            let opened = Instant::now();
            let (reason, was_up) = match self.one_stream(&mut sockets).await {
                (StreamError::Over(ended), _) => return ended,
                (StreamError::Lost(reason), was_up) => (reason, was_up),
            };
            if was_up {
                (lost_at, ever) = (Instant::now(), true);
                // Reset the backoff only after a stable stream. A stream that broke at once may contain an unreadable
                // event, and would break again.
                if opened.elapsed() > backoff::LONGEST {
                    backoff.reset();
                }
                if self.events.send((Event::Disconnected { reason: reason.clone() }, None)).await.is_err() {
                    return Ended::AgentLost(reason);
                }
            }
            let reconnect_timeout = if ever && !self.environment.checkpoint {
                Duration::ZERO
            } else {
                self.environment.recovery_max
            };
            if lost_at.elapsed() >= reconnect_timeout {
                return Ended::AgentLost(reason);
            }
            sleep(backoff.next()).await;
        }
    }

    /// Subscribes and processes one event stream. Also returns whether SUBSCRIBED was received.
    async fn one_stream(&mut self, sockets: &mut Sockets) -> (StreamError, bool) {
        let mut up = false;
        let broke = match self.subscribe(sockets).await {
            Ok(transport) => self.serve(transport, &mut up).await,
            Err(broke) => broke,
        };
        (broke, up)
    }

    async fn subscribe(&mut self, sockets: &mut Sockets) -> Result<Transport, StreamError> {
        let (subscribe, others) = self.held.subscribe();
        self.not_repeated = others;
        let call = Call { subscribe: Some(subscribe), ..self.call(call::Type::Subscribe) };
        if let Some(mut transport) =
            sockets.next(self.environment.token.as_ref()).await?.map(Transport::Socket)
        {
            return self.send(call, &mut transport).await.map(|()| transport);
        }
        let mut connection =
            Connection::open(&crate::Access::default(), crate::MachineRole::Agent, &self.environment.agent)
                .await?;
        let response = self.post(&mut connection, &call, self.answer_within).await?;
        match response.status() {
            StatusCode::OK => {
                Ok(Transport::Http { _stream: connection, events: response.into_body(), calls: None })
            }
            // The agent answers only after it has recovered its state. If it does not know the executor then, the
            // executor has no tasks there any more, and nobody would receive its updates. A rejected token means that the agent
            // has another work directory now, or has started the executor again.
            StatusCode::BAD_REQUEST | StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                Err(StreamError::Over(Ended::Refused(read_reason(response).await)))
            }
            status => {
                Err(StreamError::Lost(format!("{} ({})", read_reason(response).await, status.as_u16())))
            }
        }
    }

    async fn serve(&mut self, mut transport: Transport, up: &mut bool) -> StreamError {
        let mut decoder = recordio::Decoder::new(recordio::EVENT_BYTES_MAX);
        let greeted_by = Instant::now() + self.answer_within;
        loop {
            tokio::select! {
                // There is no timeout after SUBSCRIBED. An idle agent may send nothing for half an hour. A dead agent
                // closes its connections, because it runs on the same machine.
                () = sleep_until(greeted_by), if !*up => {
                    let waited = self.answer_within.as_millis();
                    return StreamError::Lost(format!("the agent did not say SUBSCRIBED within {waited} ms"));
                }
                data = transport.read() => {
                    let data = match data {
                        Ok(Some(data)) => data,
                        Ok(None) => return StreamError::Lost("the agent closed the stream".to_owned()),
                        Err(broke) => return broke,
                    };
                    if let Err(broke) = self.take_records(&mut decoder, &data, up).await {
                        return broke;
                    }
                }
                () = std::future::ready(()), if *up && !self.not_repeated.is_empty() => {
                    if let Some(status) = self.not_repeated.pop_front()
                        && let Err(broke) = self.send(self.update(status), &mut transport).await
                    {
                        return broke;
                    }
                }
                Some(queued) = self.queue.recv(), if *up && self.not_repeated.is_empty() => {
                    if let Err(broke) = self.send_queued(queued, &mut transport).await {
                        return broke;
                    }
                }
            }
        }
    }

    async fn take_records(
        &mut self,
        decoder: &mut recordio::Decoder,
        data: &[u8],
        up: &mut bool,
    ) -> Result<(), StreamError> {
        decoder.push(data);
        let unreadable = |error: recordio::RecordError| {
            tracing::warn!(%error, "cannot decode an event; subscribing again");
            StreamError::Lost(error.to_string())
        };
        while let Some(record) = decoder.next_record().map_err(unreadable)? {
            let wire: Wire = mesarch_mesos_api::decode(self.content_type, &record)
                .map_err(|error| StreamError::Lost(format!("cannot decode a record: {error}")))?;
            let Some(event) = self.read(wire)? else {
                continue;
            };
            *up |= matches!(event, Event::Subscribed(_));
            let gone = |_| StreamError::Over(Ended::AgentLost("the executor was dropped".to_owned()));
            let share = self.budget.reserve(record.len()).await;
            self.events.send((event, share)).await.map_err(gone)?;
        }
        Ok(())
    }

    /// Converts one record, and updates the list of unacknowledged items.
    fn read(&mut self, wire: Wire) -> Result<Option<Event>, StreamError> {
        use event::Type;
        Ok(match wire.r#type() {
            Type::Subscribed => wire.subscribed.map(|s| {
                Event::Subscribed(Box::new(Subscribed {
                    executor: s.executor_info,
                    framework: s.framework_info,
                    agent: s.agent_info,
                    container: s.container_id,
                }))
            }),
            Type::Launch => wire.launch.map(|launch| {
                self.held.launched(&launch.task);
                Event::Launch(Box::new(launch.task))
            }),
            Type::LaunchGroup => wire.launch_group.map(|group| {
                group.task_group.tasks.iter().for_each(|task| self.held.launched(task));
                Event::LaunchGroup(group.task_group.tasks)
            }),
            Type::Kill => wire.kill.map(|kill| Event::Kill { task: kill.task_id, policy: kill.kill_policy }),
            Type::Acknowledged => wire.acknowledged.map(|acknowledged| {
                self.held.acknowledged(&acknowledged.task_id, &acknowledged.uuid);
                Event::Acknowledged { task: acknowledged.task_id, uuid: acknowledged.uuid }
            }),
            Type::Message => wire.message.map(|message| Event::Message(message.data)),
            Type::Shutdown => Some(Event::Shutdown),
            Type::Error => {
                let message = wire.error.map_or_else(String::new, |error| error.message);
                return Err(StreamError::Over(Ended::Refused(message)));
            }
            Type::Heartbeat | Type::Unknown => None,
        })
    }

    fn update(&self, status: TaskStatus) -> Call {
        Call { update: Some(call::Update { status }), ..self.call(call::Type::Update) }
    }

    async fn send_queued(&mut self, queued: Queued, transport: &mut Transport) -> Result<(), StreamError> {
        let call = match queued {
            Queued::Update(status) => {
                // Store the update first, so that the next SUBSCRIBE repeats it if the connection breaks now.
                self.held.updates.push((*status).clone());
                self.update(*status)
            }
            Queued::Message(data) => {
                Call { message: Some(call::Message { data }), ..self.call(call::Type::Message) }
            }
        };
        self.send(call, transport).await
    }

    async fn send(&mut self, call: Call, transport: &mut Transport) -> Result<(), StreamError> {
        // The agent may be paused or wait for its disk. A dead agent closes its connections, and giving up ends all tasks of a
        // framework without checkpointing.
        let within = self.environment.recovery_max.max(self.answer_within);
        let calls = match transport {
            Transport::Http { calls, .. } => calls,
            Transport::Socket(socket) => {
                let record = recordio::encode_message(self.content_type, &call);
                let written = tokio::time::timeout(within, socket.write_all(&record)).await;
                return Ok(written.map_err(std::io::Error::from)??);
            }
        };
        let connection = match calls.take().filter(Connection::is_ready) {
            Some(connection) => calls.insert(connection),
            None => calls.insert(
                Connection::open(
                    &crate::Access::default(),
                    crate::MachineRole::Agent,
                    &self.environment.agent,
                )
                .await?,
            ),
        };
        let response = self.post(connection, &call, within).await?;
        let status = response.status();
        if status.is_success() {
            read_body(response, ANSWER_BYTES_MAX, within).await?;
            return Ok(());
        }
        let reason = read_reason(response).await;
        *calls = None;
        if status.is_server_error() || matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            return Err(StreamError::Lost(format!("{reason} ({})", status.as_u16())));
        }
        tracing::error!(%reason, status = status.as_u16(), "the agent rejected a call; not retrying");
        if let Some(update) = call.update {
            self.held.updates.retain(|held| held.uuid != update.status.uuid);
        }
        Ok(())
    }

    async fn post(
        &self,
        connection: &mut Connection,
        call: &Call,
        within: Duration,
    ) -> Result<Response<Incoming>, TransportError> {
        let media = self.content_type.as_str();
        let authorization = self.environment.token.as_ref().map(|token| format!("Bearer {}", token.0));
        let mut headers = vec![("content-type", media), ("accept", media)];
        headers.extend(authorization.as_deref().map(|value| ("authorization", value)));
        let body = mesarch_mesos_api::encode(self.content_type, call);
        let request = request(Method::POST, &self.environment.agent, PATH, &headers, body)?;
        connection.send(request, within).await
    }

    fn call(&self, kind: call::Type) -> Call {
        Call {
            executor_id: self.environment.executor.clone(),
            framework_id: self.environment.framework.clone(),
            r#type: Some(kind as i32),
            ..Call::default()
        }
    }
}
