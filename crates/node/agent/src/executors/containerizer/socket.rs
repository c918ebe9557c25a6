//! Serves the executor API on the socket with which a built-in executor is started.
//!
//! Calls and events are RecordIO records in Protobuf. The executor gets its first task and reports on it
//! without opening a connection. The socket closes with the agent process.
//!
//! While no agent runs, any task can listen on its port. It could order an executor, which runs as root, to
//! start any command. With security, executors therefore reconnect to a socket in the work directory, and
//! send their token as the first record. Without security they subscribe over HTTP, like any other executor.

use std::{
    fs::{self, File},
    io,
    os::fd::AsRawFd,
    path::Path,
    time::Duration,
};

use bytes::Bytes;
use mesarch_containers::files::{EXECUTOR_SOCKET, SECURITY_FOLDER};
use mesarch_mesos_api::{ContentType, decode, executor::validate, recordio};
use mesarch_proto::mesos::v1::executor::{Call, Event, event};
use mesarch_security::FileError;
use mesarch_types::ContainerId;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        UnixListener, UnixStream,
        unix::{ReadHalf, WriteHalf},
    },
    sync::{mpsc, oneshot},
    task::JoinSet,
};

use crate::{
    executors::executor_tokens::{ExecutorTokens, TokenError},
    model::requests::{EventStream, Request},
};

/// Size of the buffer for reading calls, in bytes. Most updates fit.
const READ_BYTES: usize = 1024;
/// Pause after a connection could not be accepted, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Replaces the socket of an earlier agent process.
pub(crate) fn listen(work_dir: &Path) -> Result<std::os::unix::net::UnixListener, FileError> {
    let bind = || {
        // The address of a socket has at most 107 bytes.
        let folder = File::open(work_dir.join(SECURITY_FOLDER))?;
        let short = format!("/proc/self/fd/{}/{EXECUTOR_SOCKET}", folder.as_raw_fd());
        // A failure shows in the next step.
        let _ = fs::remove_file(&short);
        let listener = std::os::unix::net::UnixListener::bind(short)?;
        listener.set_nonblocking(true).map(|()| listener)
    };
    bind().map_err(FileError::at(&work_dir.join(SECURITY_FOLDER).join(EXECUTOR_SOCKET)))
}

/// Serves the executors that reconnect. Only the agent's own user can reach the socket. Never returns.
pub(crate) async fn accept(listener: UnixListener, tokens: ExecutorTokens, requests: mpsc::Sender<Request>) {
    let mut connections = JoinSet::new();
    loop {
        let Ok((mut socket, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_PAUSE).await;
            continue;
        };
        while connections.try_join_next().is_some() {}

        let tokens = tokens.clone();
        let requests = requests.clone();
        connections.spawn(async move {
            let (mut calls, writer) = split(&mut socket);
            let Some(token) = calls.record().await? else { return Ok(()) };
            match tokens.verify(&token) {
                Some(container) => relay(calls, writer, &container, &requests).await,
                None => refuse(writer, &TokenError::Invalid).await,
            }
        });
    }
}

/// Passes calls and events until the executor or the main loop closes the stream.
pub(super) async fn serve(
    mut socket: UnixStream,
    container: &ContainerId,
    requests: &mpsc::Sender<Request>,
) -> io::Result<()> {
    let (calls, writer) = split(&mut socket);
    relay(calls, writer, container, requests).await
}

fn split(socket: &mut UnixStream) -> (Calls<'_>, WriteHalf<'_>) {
    let (reader, writer) = socket.split();
    (Calls { reader, decoder: recordio::Decoder::new(recordio::RECORD_BYTES_MAX) }, writer)
}

async fn relay(
    mut calls: Calls<'_>,
    writer: WriteHalf<'_>,
    container: &ContainerId,
    requests: &mpsc::Sender<Request>,
) -> io::Result<()> {
    let sender = || Some(container.clone());
    let Some(call) = calls.next().await? else { return Ok(()) };
    let content_type = ContentType::Protobuf;
    let subscribe = |reply| Request::Subscribe { call, sender: sender(), content_type, reply };
    let events = match call_main_loop(requests, subscribe).await? {
        Ok(events) => events,
        Err(refusal) => return refuse(writer, &refusal).await,
    };

    let submit = async {
        while let Some(call) = calls.next().await? {
            call_main_loop(requests, |reply| Request::Call { call, sender: sender(), reply })
                .await?
                .map_err(io::Error::other)?;
        }
        Ok(())
    };
    tokio::select! {
        ended = submit => ended,
        ended = write(events, writer) => ended,
    }
}

/// Makes the executor give up.
async fn refuse(mut writer: WriteHalf<'_>, reason: &impl ToString) -> io::Result<()> {
    let error = Some(event::Error { message: reason.to_string() });
    let event = Event { r#type: Some(event::Type::Error as i32), error, ..Event::default() };
    writer.write_all(&recordio::encode_message(ContentType::Protobuf, &event)).await
}

/// Sends a request to the main loop and waits for its result.
async fn call_main_loop<T>(
    requests: &mpsc::Sender<Request>,
    request: impl FnOnce(oneshot::Sender<T>) -> Request,
) -> io::Result<T> {
    let (reply, answer) = oneshot::channel();
    // If the main loop has ended, the request is dropped with its sender.
    let _ = requests.send(request(reply)).await;
    answer.await.map_err(io::Error::other)
}

async fn write(mut events: EventStream, mut writer: WriteHalf<'_>) -> io::Result<()> {
    while let Some(frame) = events.frames.recv().await {
        writer.write_all(&frame).await?;
    }
    Ok(())
}

/// The calls of an executor.
struct Calls<'a> {
    reader: ReadHalf<'a>,
    decoder: recordio::Decoder,
}

impl Calls<'_> {
    /// Returns the next valid call, or `None` if the executor has closed the socket.
    async fn next(&mut self) -> io::Result<Option<Box<Call>>> {
        let Some(record) = self.record().await? else { return Ok(None) };
        let call = decode(ContentType::Protobuf, &record).map_err(io::Error::other)?;
        validate(&call).map_err(io::Error::other)?;
        Ok(Some(Box::new(call)))
    }

    async fn record(&mut self) -> io::Result<Option<Bytes>> {
        let mut buffer = [0; READ_BYTES];
        loop {
            if let Some(record) = self.decoder.next_record().map_err(io::Error::other)? {
                return Ok(Some(record));
            }
            match self.reader.read(&mut buffer).await? {
                0 => return Ok(None),
                bytes => self.decoder.push(&buffer[..bytes]),
            }
        }
    }
}
