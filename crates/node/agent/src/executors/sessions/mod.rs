//! Sessions: commands that operators run next to the program of a task, with their input and output.
//!
//! For the API, a session is a container that is nested in the one of the task. It ends when its command
//! ends, when the connection that started it breaks, or with its task.

mod parent;

use std::{
    collections::VecDeque, io, os::unix::process::ExitStatusExt, path::PathBuf, pin::Pin, sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::StreamExt;
use mesarch_containers::{
    Chunk, Exec, ExecMode, ExecStreams, KILLED, Resize, Settings,
    nested::{self, Nested},
};
use mesarch_proto::mesos::v1::{CommandInfo, ContainerId, TtyInfo, tty_info::WindowSize};
use parking_lot::Mutex;
use rustix::process::Signal;
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    sync::{mpsc, oneshot, watch},
    time::sleep,
};

pub(crate) use self::parent::{Parent, roles_of};
use crate::{
    background_tasks::Tasks, executors::containerizer::Containerizer, work_dir::sandbox::delete_meta,
};

/// Maximum number of running sessions of an agent.
pub(crate) const SESSIONS_MAX: usize = 256;
/// Maximum number of ended sessions whose exit status is known. The oldest are removed first.
const ENDED_MAX: usize = 1024;
/// Number of chunks in the queues for input and output. The sender waits at this limit.
const CHUNKS_MAX: usize = 16;
/// Maximum time to wait for more output after the command has ended. Other processes may hold the output
/// open.
const REST_WITHIN: Duration = Duration::from_secs(1);
/// The character that ends the input of a terminal.
const END_OF_TEXT: u8 = 4;

/// Input of a session.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Input {
    Data(Bytes),
    /// No more data follows.
    End,
    /// The operator's terminal has this size now. Has no effect on sessions without a terminal.
    Resize(WindowSize),
}

/// Reason why a call about a session fails.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SessionError {
    #[error("Container {0} cannot be found")]
    Unknown(String),
    #[error("Container {0} is already in use")]
    Exists(String),
    #[error("the agent already runs {SESSIONS_MAX} sessions; try again later")]
    TooMany,
    #[error("the role '{0}' has its share of the {SESSIONS_MAX} sessions of this agent; end one of them")]
    ShareUsed(String),
    #[error("cannot start the command: {0}")]
    Start(String),
}

/// All sessions of an agent. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Sessions(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    containerizer: Containerizer,
    tasks: Tasks,
    /// Running and ended sessions, oldest first.
    known: Mutex<VecDeque<Session>>,
}

#[derive(Clone, Debug)]
struct Session {
    id: ContainerId,
    input: mpsc::Sender<Input>,
    signals: mpsc::Sender<Signal>,
    /// Raw wait status; `None` while the command is running or starting.
    status: watch::Receiver<Option<i32>>,
    /// Further readers of the output.
    readers: Readers,
    /// Directory with the files of a nested container.
    meta: Option<PathBuf>,
    /// See [`Parent::share`].
    share: Option<String>,
    /// `None` for a nested container, which has neither input nor output.
    rights: Option<Arc<SessionRights>>,
}

/// The rights that the command of a session has. Its input and output are only for users who have them too.
#[derive(Debug, Default)]
pub(crate) struct SessionRights {
    pub(crate) user: String,
    pub(crate) roles: Vec<String>,
    pub(crate) is_privileged: bool,
}

impl Session {
    fn is_running(&self) -> bool {
        self.status.borrow().is_none()
    }
}

/// Checks that one more session fits. `running` has the shares of the others. A role gets no more sessions
/// than stay free, so that some remain for other roles and for administrators.
fn check_room<'a>(
    running: impl Iterator<Item = Option<&'a str>>,
    share: Option<&str>,
) -> Result<(), SessionError> {
    let mut all = 0;
    let mut own = 0;
    for other in running {
        all += 1;
        if other == share {
            own += 1;
        }
    }

    match share {
        _ if all >= SESSIONS_MAX => Err(SessionError::TooMany),
        Some(role) if own + 1 >= SESSIONS_MAX - all => Err(SessionError::ShareUsed(role.to_owned())),
        _ => Ok(()),
    }
}

fn running_shares(known: &VecDeque<Session>) -> impl Iterator<Item = Option<&str>> {
    known.iter().filter(|session| session.is_running()).map(|session| session.share.as_deref())
}

/// Readers of a session's output, besides the client that has started the session.
type Readers = Arc<Mutex<Vec<mpsc::Sender<Chunk>>>>;

impl Sessions {
    /// Returns true from the request to start a run until nothing of it is left.
    pub(crate) fn is_running(&self, run: &mesarch_types::ContainerId) -> bool {
        self.0.containerizer.is_running(run)
    }

    /// Finds the nested containers that earlier agent processes have started. Blocking.
    pub(crate) fn new(containerizer: Containerizer, tasks: Tasks) -> Self {
        let recovered = nested::recover(containerizer.work_dir(), containerizer.groups().is_some());
        let sessions = Self(Arc::new(Inner { containerizer, tasks, known: Mutex::default() }));
        for (container, executor) in recovered {
            let executor_ended = async move {
                if executor.ended().await.is_err() {
                    // It cannot be watched. The control group of the run contains the container.
                    std::future::pending().await
                }
            };
            // Fails only if there are too many. Those end with the control group of their run.
            let _ = sessions.watch(container, None, executor_ended);
        }
        sessions
    }

    /// Settings of the agent's containers.
    pub(crate) fn settings(&self) -> &Arc<Settings> {
        self.0.containerizer.settings()
    }

    /// Starts a command in a container of its own that is nested in the one of `parent`. Returns false if a
    /// container with this id exists.
    pub(crate) async fn launch(
        &self,
        id: ContainerId,
        parent: Parent,
        command: CommandInfo,
    ) -> Result<bool, SessionError> {
        if self.exists(&id) {
            return Ok(false);
        }

        // Check the limit before the start, because a refused container would continue to run.
        check_room(running_shares(&self.0.known.lock()), parent.share.as_deref())?;

        let started =
            async { nested::launch(&parent.container(&self.0.containerizer).await?, id, command).await };
        let container = started.await.map_err(|error| SessionError::Start(error.to_string()))?;
        self.watch(container, parent.share.clone(), parent.ended(&self.0.containerizer))?;
        Ok(true)
    }

    fn watch(
        &self,
        container: Nested,
        share: Option<String>,
        parent_ended: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(), SessionError> {
        let (input, _) = mpsc::channel(1);
        let (signals, received) = mpsc::channel(CHUNKS_MAX);
        let (ended, status) = watch::channel(None);
        let id = container.id.clone();
        let meta = Some(container.meta());
        self.admit(Session {
            id,
            input,
            signals,
            status,
            readers: Readers::default(),
            meta,
            share,
            rights: None,
        })?;

        self.0.tasks.spawn("nested container", async move {
            ended.send_replace(Some(container.watch(received, parent_ended).await));
        });
        Ok(())
    }

    /// Returns the output of a running session from now on.
    pub(crate) fn attach(&self, id: &ContainerId) -> Result<mpsc::Receiver<Chunk>, SessionError> {
        let session = self.find(id)?;
        let (sender, chunks) = mpsc::channel(CHUNKS_MAX);
        // The senders of an ended session are gone, so the output ends at once.
        if session.is_running() && session.meta.is_none() {
            session.readers.lock().push(sender);
        }
        Ok(chunks)
    }

    /// Starts a command in the container of `parent`, with a terminal if `terminal` contains one. Returns its
    /// output. If the output is dropped, the command is killed.
    pub(crate) async fn start(
        &self,
        id: ContainerId,
        parent: Parent,
        command: CommandInfo,
        terminal: Option<TtyInfo>,
        rights: SessionRights,
    ) -> Result<mpsc::Receiver<Chunk>, SessionError> {
        let (input, inputs) = mpsc::channel(CHUNKS_MAX);
        let (signals, mut received) = mpsc::channel(CHUNKS_MAX);
        let (ended, status) = watch::channel(None);
        let readers = Readers::default();
        self.admit(Session {
            id,
            input,
            signals,
            status,
            readers: readers.clone(),
            meta: None,
            share: parent.share.clone(),
            rights: Some(Arc::new(rights)),
        })?;

        let (output, chunks) = mpsc::channel(CHUNKS_MAX);
        let (reply, started) = oneshot::channel();
        let inner = self.0.clone();
        self.0.tasks.spawn("session", async move {
            let gone = parent.ended(&inner.containerizer);
            tokio::pin!(gone);
            let start = async {
                let container = parent.container(&inner.containerizer).await?;
                let mut exec =
                    container.exec(command, terminal.map_or(ExecMode::Pipes, ExecMode::Terminal)).await?;
                Ok((exec.start().await?, exec))
            };
            let result = tokio::select! {
                started = start => started,
                () = output.closed() => Err(io::Error::other("the client has disconnected")),
                Some(_) = received.recv() => Err(io::Error::other("killed during the start")),
                () = &mut gone => Err(gone_error("the task")),
            };

            let status = match result {
                Ok((streams, exec)) => {
                    // Fails only if the caller has gone away. Then the output is closed too.
                    let _ = reply.send(Ok(()));
                    drive(exec, streams, inputs, received, (output, readers.clone()), gone).await
                }
                Err(error) => {
                    let _ = reply.send(Err(SessionError::Start(error.to_string())));
                    KILLED
                }
            };
            ended.send_replace(Some(status));
            readers.lock().clear();
        });

        started
            .await
            .unwrap_or_else(|_| Err(SessionError::Start("the agent is shutting down".to_owned())))?;
        Ok(chunks)
    }

    fn admit(&self, session: Session) -> Result<(), SessionError> {
        let mut known = self.0.known.lock();
        if known.iter().any(|other| other.id == session.id) {
            return Err(SessionError::Exists(name(&session.id)));
        }

        let running = known.iter().filter(|session| session.is_running()).count();
        check_room(running_shares(&known), session.share.as_deref())?;
        if known.len() - running >= ENDED_MAX
            && let Some(oldest) = known.iter().position(|session| !session.is_running())
        {
            known.remove(oldest);
        }
        known.push_back(session);
        Ok(())
    }

    fn find(&self, id: &ContainerId) -> Result<Session, SessionError> {
        let known = self.0.known.lock();
        known.iter().find(|session| session.id == *id).cloned().ok_or_else(|| SessionError::Unknown(name(id)))
    }

    pub(crate) fn rights(&self, id: &ContainerId) -> Option<Arc<SessionRights>> {
        self.find(id).ok()?.rights
    }

    /// Returns true if a session is running or its exit status is known.
    pub(crate) fn exists(&self, id: &ContainerId) -> bool {
        self.find(id).is_ok()
    }

    /// Waits until a session has ended. Returns the raw wait status of its command.
    pub(crate) async fn wait(&self, id: &ContainerId) -> Result<i32, SessionError> {
        let mut status = self.find(id)?.status;
        // Fails only if the agent is shutting down.
        let ended = status.wait_for(Option::is_some).await.map(|status| *status);
        Ok(ended.ok().flatten().unwrap_or(KILLED))
    }

    /// Sends a signal to the processes of a session. Has no effect if it has ended.
    pub(crate) async fn signal(&self, id: &ContainerId, signal: Signal) -> Result<(), SessionError> {
        // Fails only if the session has ended.
        let _ = self.find(id)?.signals.send(signal).await;
        Ok(())
    }

    /// Passes input to a session. Returns false if the session has ended.
    pub(crate) async fn input(&self, id: &ContainerId, input: Input) -> Result<bool, SessionError> {
        Ok(self.find(id)?.input.send(input).await.is_ok())
    }

    /// Forgets an ended session. Returns false if it is still running.
    pub(crate) fn remove(&self, id: &ContainerId) -> bool {
        let mut known = self.0.known.lock();
        let Some(position) = known.iter().position(|session| session.id == *id) else { return true };
        if known[position].is_running() {
            return false;
        }

        if let Some(meta) = known.remove(position).and_then(|session| session.meta) {
            delete_meta(meta);
        }
        true
    }
}

/// The id of a container with its ancestors, as Mesos prints it.
pub(crate) fn name(id: &ContainerId) -> String {
    match &id.parent {
        Some(parent) => format!("{}.{}", name(parent), id.value),
        None => id.value.clone(),
    }
}

/// Copies the input and the output of a command until it has ended. Kills it if the reader of its output or
/// the container of its task is gone. Returns the raw wait status.
async fn drive(
    mut exec: Box<dyn Exec>,
    streams: ExecStreams,
    inputs: mpsc::Receiver<Input>,
    mut signals: mpsc::Receiver<Signal>,
    (output, readers): (mpsc::Sender<Chunk>, Readers),
    container_ended: impl Future<Output = ()>,
) -> i32 {
    let ExecStreams { input, output: mut chunks, resize } = streams;
    let reader = output.clone();
    let (over, mut is_over) = watch::channel(false);
    let copy_output = async move {
        loop {
            let rest = async {
                // Fails only after the end of the command.
                let _ = is_over.wait_for(|is_over| *is_over).await;
                sleep(REST_WITHIN).await;
            };
            let chunk = tokio::select! {
                chunk = chunks.next() => chunk,
                () = rest => None,
            };
            // The client can take as long as it wants to read what has arrived.
            let Some(chunk) = chunk else { return };

            let others = readers.lock().clone();
            for other in others {
                if other.send(chunk.clone()).await.is_err() {
                    readers.lock().retain(|reader| !reader.same_channel(&other));
                }
            }
            if output.send(chunk).await.is_err() {
                return;
            }
        }
    };

    let copy_input = copy_input(input, resize, inputs);
    tokio::pin!(copy_output, copy_input, container_ended);
    let mut has_output = true;
    let mut has_input = true;
    let mut is_wanted = true;
    let status = loop {
        tokio::select! {
            status = exec.wait() => break status.map_or(KILLED, ExitStatusExt::into_raw),
            () = &mut copy_output, if has_output => has_output = false,
            () = &mut copy_input, if has_input => has_input = false,
            Some(signal) = signals.recv() => exec.signal(signal).await,
            () = reader.closed(), if is_wanted => {
                is_wanted = false;
                exec.signal(Signal::KILL).await;
            }
            () = &mut container_ended, if is_wanted => {
                is_wanted = false;
                exec.signal(Signal::KILL).await;
            }
        }
    };

    over.send_replace(true);
    if has_output {
        copy_output.await;
    }
    status
}

/// Passes input to a command until no more can follow.
async fn copy_input(
    input: Pin<Box<dyn AsyncWrite + Send>>,
    resize: Option<Resize>,
    mut inputs: mpsc::Receiver<Input>,
) {
    let mut input = Some(input);
    while let Some(next) = inputs.recv().await {
        // After an error, the command does not read its input any more.
        match (next, &resize) {
            // Fails if the command has ended.
            (Input::Resize(size), Some(resize)) => {
                let _ = resize(size).await;
            }
            (Input::Resize(_), None) => {}
            (Input::End, Some(_)) => write(&mut input, &[END_OF_TEXT]).await,
            (Input::End, None) => {
                if let Some(mut input) = input.take() {
                    let _ = input.shutdown().await;
                }
            }
            (Input::Data(data), _) => write(&mut input, &data).await,
        }
    }
}

async fn write(input: &mut Option<Pin<Box<dyn AsyncWrite + Send>>>, data: &[u8]) {
    if let Some(open) = input
        && (open.write_all(data).await.is_err() || open.flush().await.is_err())
    {
        *input = None;
    }
}

/// Creates the error for a container that has ended.
fn gone_error(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{what} has ended"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_leave_sessions_for_others_and_for_administrators() {
        let mut running = Vec::new();
        let mut fill = |share| {
            let before = running.len();
            while running.len() <= SESSIONS_MAX && check_room(running.iter().copied(), share).is_ok() {
                running.push(share);
            }
            running.len() - before
        };
        assert_eq!([Some("a"), Some("b"), Some("a"), None].map(&mut fill), [128, 64, 0, 64]);

        // Another session would give the role 128, and leave 127 free.
        let running = std::iter::repeat_n(Some("a"), 127).chain([None]);
        assert!(matches!(check_room(running, Some("a")), Err(SessionError::ShareUsed(_))));
    }
}
