//! Serves the executor API on the socket with which a built-in executor is started.
//!
//! Calls and events are RecordIO records in Protobuf. The executor gets its first task and reports on it without opening a
//! connection. The socket closes with the agent process; the executor then subscribes over HTTP, like any other.

use std::io;

use mesarch_agent_core::Run;
use mesarch_mesos_api::{ContentType, decode, executor::validate, recordio};
use mesarch_proto::mesos::v1::executor::Call;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        UnixStream,
        unix::{ReadHalf, WriteHalf},
    },
    sync::{mpsc, oneshot},
};

use crate::requests::{EventStream, Request};

/// Size of the buffer for reading calls, in bytes. Most updates fit.
const READ_BYTES: usize = 1024;

/// Passes calls and events until the executor or the main loop closes the stream.
pub(super) async fn serve(
    mut socket: UnixStream,
    run: &Run,
    requests: &mpsc::Sender<Request>,
) -> io::Result<()> {
    let (reader, writer) = socket.split();
    let mut calls = Calls { reader, decoder: recordio::Decoder::new(recordio::RECORD_BYTES_MAX) };
    let sender = || Some(run.container.clone());
    let Some(call) = calls.next().await? else { return Ok(()) };
    let content_type = ContentType::Protobuf;
    let events =
        ask(requests, |reply| Request::Subscribe { call, sender: sender(), content_type, reply }).await?;
    let submit = async {
        while let Some(call) = calls.next().await? {
            ask(requests, |reply| Request::Call { call, sender: sender(), reply }).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = submit => ended,
        ended = write(events, writer) => ended,
    }
}

/// Sends a request to the main loop and waits for its result.
async fn ask<T, E: std::error::Error + Send + Sync + 'static>(
    requests: &mpsc::Sender<Request>,
    request: impl FnOnce(oneshot::Sender<Result<T, E>>) -> Request,
) -> io::Result<T> {
    let (reply, answer) = oneshot::channel();
    // If the main loop has ended, the request is dropped with its sender.
    let _ = requests.send(request(reply)).await;
    answer.await.map_err(io::Error::other)?.map_err(io::Error::other)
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
        let mut buffer = [0; READ_BYTES];
        loop {
            if let Some(record) = self.decoder.next_record().map_err(io::Error::other)? {
                let call = decode(ContentType::Protobuf, &record).map_err(io::Error::other)?;
                validate(&call).map_err(io::Error::other)?;
                return Ok(Some(Box::new(call)));
            }
            match self.reader.read(&mut buffer).await? {
                0 => return Ok(None),
                bytes => self.decoder.push(&buffer[..bytes]),
            }
        }
    }
}
