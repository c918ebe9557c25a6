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
use crate::v1::executor::{Call, Event as WireEvent, call, event};
use crate::v1::{TaskId, TaskInfo, TaskStatus};

const PATH: &str = "/api/v1/executor";
/// Timeout for the agent's response to SUBSCRIBE, and for the event SUBSCRIBED.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);
const ANSWER_BYTES_MAX: usize = 64 * 1024;
/// Size of the buffer for reading events from a socket, in bytes.
const READ_BYTES: usize = 8 * 1024;
/// Maximum size of the updates in a SUBSCRIBE, in bytes. The others are sent one by one. Agents accept up to
/// 8 MiB per call.
const SUBSCRIBE_UPDATES_BYTES_MAX: usize = 4 << 20;

pub(super) struct Session {
    environment: Environment,
    content_type: ContentType,
    events: mpsc::Sender<QueuedEvent<Event>>,
    budget: EventBudget,
    queue: mpsc::Receiver<Queued>,
    unacknowledged: Unacknowledged,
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
        let mut count = 0;
        for status in &self.updates {
            bytes += status.encoded_len();
            if bytes > SUBSCRIBE_UPDATES_BYTES_MAX {
                break;
            }
            count += 1;
        }
        let (first, others) = self.updates.split_at(count);

        // The agent uses only the task id.
        let tasks = self.tasks.values().map(|task| TaskInfo {
            name: task.name.clone(),
            task_id: task.task_id.clone(),
            agent_id: task.agent_id.clone(),
            ..TaskInfo::default()
        });
        let subscribe = call::Subscribe {
            unacknowledged_tasks: tasks.collect(),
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
    Ended(Ended),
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
        if self.first.is_some() || !self.has_existed {
            return Ok(self.first.take());
        }
        let Some(path) = &self.later else { return Ok(None) };

        // The address of a socket has at most 107 bytes, so connect through a file descriptor.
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
                let bytes = socket.read_buf(&mut data).await?;
                if bytes == 0 { Ok(None) } else { Ok(Some(data.into())) }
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
        Self {
            environment,
            content_type,
            events,
            budget: EventBudget::new(),
            queue,
            unacknowledged: Unacknowledged::default(),
            not_repeated: VecDeque::new(),
            answer_within: ANSWER_WITHIN,
        }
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
        let mut was_ever_subscribed = false;
        let mut backoff = Backoff::up_to(self.environment.backoff_max);
        loop {
            let opened = Instant::now();
            let (reason, was_subscribed) = match self.run_stream(&mut sockets).await {
                (StreamError::Ended(ended), _) => return ended,
                (StreamError::Lost(reason), was_subscribed) => (reason, was_subscribed),
            };

            if was_subscribed {
                lost_at = Instant::now();
                was_ever_subscribed = true;
                // Reset the backoff only after a stable stream. A stream that broke at once may contain an
                // unreadable event, and would break again.
                if opened.elapsed() > backoff::LONGEST {
                    backoff.reset();
                }
                if self.events.send((Event::Disconnected { reason: reason.clone() }, None)).await.is_err() {
                    return Ended::AgentLost(reason);
                }
            }

            let reconnect_timeout = if was_ever_subscribed && !self.environment.checkpoint {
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
    async fn run_stream(&mut self, sockets: &mut Sockets) -> (StreamError, bool) {
        let mut is_subscribed = false;
        let error = match self.subscribe(sockets).await {
            Ok(transport) => self.serve(transport, &mut is_subscribed).await,
            Err(error) => error,
        };
        (error, is_subscribed)
    }

    async fn subscribe(&mut self, sockets: &mut Sockets) -> Result<Transport, StreamError> {
        let (subscribe, others) = self.unacknowledged.subscribe();
        self.not_repeated = others;
        let call = Call { subscribe: Some(subscribe), ..self.call(call::Type::Subscribe) };

        if let Some(socket) = sockets.next(self.environment.token.as_ref()).await? {
            let mut transport = Transport::Socket(socket);
            self.send(call, &mut transport).await?;
            return Ok(transport);
        }

        let mut connection = self.connect().await?;
        let response = self.post(&mut connection, &call, self.answer_within).await?;
        match response.status() {
            StatusCode::OK => {
                Ok(Transport::Http { _stream: connection, events: response.into_body(), calls: None })
            }
            // The agent answers only after it has recovered its state. If it does not know the executor then,
            // the executor has no tasks there any more, and nobody would receive its updates. A rejected
            // token means that the agent has another work directory now, or has started the executor again.
            StatusCode::BAD_REQUEST | StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                Err(StreamError::Ended(Ended::Refused(read_reason(response).await)))
            }
            status => {
                Err(StreamError::Lost(format!("{} ({})", read_reason(response).await, status.as_u16())))
            }
        }
    }

    async fn connect(&self) -> Result<Connection, TransportError> {
        Connection::open(&crate::Access::default(), crate::MachineRole::Agent, &self.environment.agent).await
    }

    async fn serve(&mut self, mut transport: Transport, is_subscribed: &mut bool) -> StreamError {
        let mut decoder = recordio::Decoder::new(recordio::EVENT_BYTES_MAX);
        let subscribe_deadline = Instant::now() + self.answer_within;
        loop {
            tokio::select! {
                // There is no timeout after SUBSCRIBED. An idle agent may send nothing for half an hour. A
                // dead agent closes its connections, because it runs on the same machine.
                () = sleep_until(subscribe_deadline), if !*is_subscribed => {
                    let waited = self.answer_within.as_millis();
                    return StreamError::Lost(format!("the agent did not say SUBSCRIBED within {waited} ms"));
                }
                data = transport.read() => {
                    let data = match data {
                        Ok(Some(data)) => data,
                        Ok(None) => return StreamError::Lost("the agent closed the stream".to_owned()),
                        Err(error) => return error,
                    };
                    if let Err(error) = self.handle_records(&mut decoder, &data, is_subscribed).await {
                        return error;
                    }
                }
                () = std::future::ready(()), if *is_subscribed && !self.not_repeated.is_empty() => {
                    if let Some(status) = self.not_repeated.pop_front()
                        && let Err(error) = self.send(self.update(status), &mut transport).await
                    {
                        return error;
                    }
                }
                Some(queued) = self.queue.recv(), if *is_subscribed && self.not_repeated.is_empty() => {
                    if let Err(error) = self.send_queued(queued, &mut transport).await {
                        return error;
                    }
                }
            }
        }
    }

    async fn handle_records(
        &mut self,
        decoder: &mut recordio::Decoder,
        data: &[u8],
        is_subscribed: &mut bool,
    ) -> Result<(), StreamError> {
        decoder.push(data);
        let unreadable = |error: recordio::RecordError| {
            tracing::warn!(%error, "cannot decode an event; subscribing again");
            StreamError::Lost(error.to_string())
        };
        while let Some(record) = decoder.next_record().map_err(unreadable)? {
            let wire: WireEvent = mesarch_mesos_api::decode(self.content_type, &record)
                .map_err(|error| StreamError::Lost(format!("cannot decode a record: {error}")))?;
            let Some(event) = self.read(wire)? else {
                continue;
            };
            *is_subscribed |= matches!(event, Event::Subscribed(_));

            let dropped = |_| StreamError::Ended(Ended::AgentLost("the executor was dropped".to_owned()));
            let share = self.budget.reserve(record.len()).await;
            self.events.send((event, share)).await.map_err(dropped)?;
        }
        Ok(())
    }

    /// Converts one record, and updates the list of unacknowledged items.
    fn read(&mut self, wire: WireEvent) -> Result<Option<Event>, StreamError> {
        use event::Type;

        Ok(match wire.r#type() {
            Type::Subscribed => wire.subscribed.map(|subscribed| {
                Event::Subscribed(Box::new(Subscribed {
                    executor: subscribed.executor_info,
                    framework: subscribed.framework_info,
                    agent: subscribed.agent_info,
                    container: subscribed.container_id,
                }))
            }),
            Type::Launch => {
                let Some(launch) = wire.launch else { return Ok(None) };
                self.unacknowledged.launched(&launch.task);
                Some(Event::Launch(Box::new(launch.task)))
            }
            Type::LaunchGroup => {
                let Some(group) = wire.launch_group else { return Ok(None) };
                for task in &group.task_group.tasks {
                    self.unacknowledged.launched(task);
                }
                Some(Event::LaunchGroup(group.task_group.tasks))
            }
            Type::Kill => wire.kill.map(|kill| Event::Kill { task: kill.task_id, policy: kill.kill_policy }),
            Type::Acknowledged => {
                let Some(acknowledged) = wire.acknowledged else { return Ok(None) };
                self.unacknowledged.acknowledged(&acknowledged.task_id, &acknowledged.uuid);
                Some(Event::Acknowledged { task: acknowledged.task_id, uuid: acknowledged.uuid })
            }
            Type::Message => wire.message.map(|message| Event::Message(message.data)),
            Type::Shutdown => Some(Event::Shutdown),
            Type::Error => {
                let message = wire.error.map_or_else(String::new, |error| error.message);
                return Err(StreamError::Ended(Ended::Refused(message)));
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
                self.unacknowledged.updates.push((*status).clone());
                self.update(*status)
            }
            Queued::Message(data) => {
                Call { message: Some(call::Message { data }), ..self.call(call::Type::Message) }
            }
        };
        self.send(call, transport).await
    }

    async fn send(&mut self, call: Call, transport: &mut Transport) -> Result<(), StreamError> {
        // The agent may be paused or wait for its disk. A dead agent closes its connections, and giving up
        // ends all tasks of a framework without checkpointing.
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
            None => calls.insert(self.connect().await?),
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
            self.unacknowledged.updates.retain(|stored| stored.uuid != update.status.uuid);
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
        if let Some(value) = authorization.as_deref() {
            headers.push(("authorization", value));
        }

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
