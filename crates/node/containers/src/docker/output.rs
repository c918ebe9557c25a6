//! Copies the output of a container into the files of its task.
//!
//! The connection for the output exists before the container starts, and the container cannot write faster than the files.
//! If the daemon ends before the container, the next daemon continues. What the container has written before the new
//! connection is in the log of the daemon. That log may have a maximum size, and then it has lost its beginning. If the
//! container ends before the next daemon has started, Docker loses the rest.
//!
//! Docker can also follow a log. But it then skips or repeats lines of fast programs when the log rotates, and it can miss the
//! last line.

use std::{
    pin::{Pin, pin},
    time::{Duration, SystemTime},
};

use bollard::{
    container::LogOutput,
    errors::Error,
    query_parameters::{AttachContainerOptionsBuilder, LogsOptionsBuilder, WaitContainerOptions},
};
use bytes::{Buf, Bytes};
use futures::{Stream, StreamExt};
use prost_types::Timestamp;
use tokio::time::timeout;

use super::{DockerContainer, PAUSE, describe, is_running};
use crate::output::{OutputFile, OutputWriter, REST_WITHIN};

/// Maximum number of chunks that are written together. A chunk has at most 32 KB.
const CHUNKS_MAX: usize = 256;
/// Maximum time until a new connection has repeated what is also in the log.
const REPEATED_WITHIN: Duration = Duration::from_millis(500);

/// Output of a container.
pub(super) type Attached = Pin<Box<dyn Stream<Item = Result<LogOutput, Error>> + Send>>;

impl DockerContainer {
    /// Connects to the output of a created or running container.
    pub(super) async fn attach(&self) -> Result<Attached, Error> {
        let options = AttachContainerOptionsBuilder::new().stream(true).stdout(true).stderr(true).build();
        Ok(self.docker.attach_container(&self.name, Some(options)).await?.output)
    }

    /// Copies the output of a started container. Returns when the container has ended and everything is copied.
    pub(super) async fn copy_output(&self, mut attached: Attached, [stdout, stderr]: [OutputFile; 2]) {
        let [stdout, stderr] = [stdout, stderr].map(Output::new);
        let mut outputs = Outputs { stdout, stderr };
        while !self.copy_attached(attached, &mut outputs).await {
            match self.catch_up(&mut outputs).await {
                Some(next) => attached = next,
                None => return,
            }
        }
    }

    /// Copies until the end of the container. Returns false if the daemon has ended first.
    async fn copy_attached(&self, attached: Attached, outputs: &mut Outputs) -> bool {
        let (is_complete, lost_at) = {
            let mut copy = pin!(outputs.copy(attached));
            let mut end = pin!(self.daemon_lost_at());
            tokio::select! {
                copied = &mut copy => (copied.is_ok(), end.await),
                lost_at = &mut end => {
                    (timeout(REST_WITHIN, copy).await.is_ok_and(|copied| copied.is_ok()), lost_at)
                }
            }
        };
        let known_until = lost_at.unwrap_or_else(SystemTime::now);
        (outputs.stdout.known_until, outputs.stderr.known_until) = (known_until, known_until);
        is_complete && lost_at.is_none()
    }

    /// Waits for the end of the container. If the daemon ends first, returns the time.
    async fn daemon_lost_at(&self) -> Option<SystemTime> {
        let answer = self.docker.wait_container(&self.name, None::<WaitContainerOptions>).next().await;
        let has_ended = match &answer {
            // A daemon that is shutting down may answer with an error.
            Some(Ok(status)) => status.error.is_none(),
            Some(Err(Error::DockerContainerWaitError { error, .. })) => error.is_empty(),
            Some(Err(Error::DockerResponseServerError { .. })) => true,
            Some(Err(_)) | None => false,
        };
        (!has_ended).then(SystemTime::now)
    }

    /// Waits for the next daemon, and copies what is missing from its log. Returns the output that follows, unless the
    /// container has ended.
    async fn catch_up(&self, outputs: &mut Outputs) -> Option<Attached> {
        loop {
            let is_running = is_running(&self.inspect().await?);
            let began = SystemTime::now();
            let attached = if is_running { self.attach().await.ok() } else { None };
            if attached.is_some() || !is_running {
                let options = LogsOptionsBuilder::new().timestamps(true).stdout(true).stderr(true).build();
                let log = self.docker.logs(&self.name, Some(options));
                match outputs.copy_log(log, began).await {
                    Ok(recent) => {
                        let mut attached = attached?;
                        outputs.skip_repeated(&mut attached, recent).await;
                        return Some(attached);
                    }
                    Err(error @ Error::DockerResponseServerError { .. }) => {
                        let text = "output is missing, because the Docker Engine has restarted and cannot read its log";
                        outputs.stderr.write(format!("{text}: {}\n", describe(&error)).into_bytes()).await;
                        return attached;
                    }
                    // The daemon has ended again.
                    Err(_) => {}
                }
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// The output files of a task.
struct Outputs {
    stdout: Output,
    stderr: Output,
}

struct Output {
    writer: OutputWriter,
    /// Number of bytes that were copied.
    copied: u64,
    /// Time until which the daemon's output is copied, except for data in a broken connection.
    known_until: SystemTime,
    /// Set while the source is a log.
    log: Option<LogPosition>,
}

/// Position in the log of a container, whose entries have timestamps.
struct LogPosition {
    /// Number of copied bytes that the log has not repeated yet.
    repeated: u64,
    /// Entries after this time are new.
    known_until: SystemTime,
    /// Text of the entries since this time.
    recent: Vec<u8>,
    recent_from: SystemTime,
}

impl Outputs {
    /// Copies until the end of the stream, or until the first error.
    async fn copy(&mut self, output: impl Stream<Item = Result<LogOutput, Error>>) -> Result<(), Error> {
        // A chunk may be as short as a line, so all that are ready are written together.
        let mut output = pin!(output.ready_chunks(CHUNKS_MAX));
        let mut result = Ok(());
        while result.is_ok()
            && let Some(chunks) = output.next().await
        {
            let mut stdout = Vec::new();
            let mut stderr = Vec::new();
            for chunk in chunks {
                match chunk {
                    Ok(LogOutput::StdErr { message }) => stderr.extend(self.stderr.missing(message)),
                    Ok(other) => stdout.extend(self.stdout.missing(other.into_bytes())),
                    Err(error) => result = Err(error),
                }
            }
            self.stdout.write(stdout).await;
            self.stderr.write(stderr).await;
        }
        result
    }

    /// Copies what is missing from a log with timestamps. Returns the text of its entries since `recent_from`.
    async fn copy_log(
        &mut self,
        log: impl Stream<Item = Result<LogOutput, Error>>,
        recent_from: SystemTime,
    ) -> Result<[Vec<u8>; 2], Error> {
        for output in [&mut self.stdout, &mut self.stderr] {
            let repeated = output.copied;
            let known_until = output.known_until;
            output.log = Some(LogPosition { repeated, known_until, recent: Vec::new(), recent_from });
        }
        let copied = self.copy(log).await;
        let recent = [&mut self.stdout, &mut self.stderr].map(|output| output.log.take());
        copied.map(|()| recent.map(|log| log.map(|log| log.recent).unwrap_or_default()))
    }

    /// Copies the beginning of a new connection without what was also in the log. `recent` is the end of the log.
    async fn skip_repeated(&mut self, attached: &mut Attached, recent: [Vec<u8>; 2]) {
        let [known_stdout, known_stderr] = recent;
        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        let begin = async {
            while stdout.len() < known_stdout.len() || stderr.len() < known_stderr.len() {
                match attached.next().await {
                    Some(Ok(LogOutput::StdErr { message })) => stderr.extend(message),
                    Some(Ok(other)) => stdout.extend(other.into_bytes()),
                    Some(Err(_)) | None => return,
                }
            }
        };
        // The container may have written nothing since the connection exists.
        let _ = timeout(REPEATED_WITHIN, begin).await;
        self.stdout.write(without_overlap(&known_stdout, stdout)).await;
        self.stderr.write(without_overlap(&known_stderr, stderr)).await;
    }
}

impl Output {
    fn new(file: OutputFile) -> Self {
        let writer = OutputWriter::new(file);
        let known_until = SystemTime::UNIX_EPOCH;
        Self { writer, copied: 0, known_until, log: None }
    }

    async fn write(&mut self, bytes: Vec<u8>) {
        self.copied += bytes.len() as u64;
        if !bytes.is_empty() {
            self.writer.write(bytes).await;
        }
    }

    /// The part of a chunk that is not copied yet.
    fn missing(&mut self, chunk: Bytes) -> Bytes {
        let Some(log) = &mut self.log else { return chunk };
        let (time, mut text) = split_entry(chunk);
        if time.is_some_and(|time| time >= log.recent_from) {
            log.recent.extend_from_slice(&text);
        }
        if let Some(time) = time.filter(|time| *time > log.known_until) {
            self.known_until = self.known_until.max(time);
            return text;
        }
        // Unless the log has lost its beginning, it repeats exactly what was copied.
        let known = usize::try_from(log.repeated).map_or(text.len(), |repeated| repeated.min(text.len()));
        log.repeated -= known as u64;
        text.advance(known);
        text
    }
}

/// Splits an entry of a log into its time and its text.
fn split_entry(entry: Bytes) -> (Option<SystemTime>, Bytes) {
    let split = entry.iter().position(|byte| *byte == b' ').and_then(|end| {
        let time = std::str::from_utf8(entry.get(..end)?).ok()?.parse::<Timestamp>().ok()?;
        Some((SystemTime::try_from(time).ok()?, entry.slice(end + 1..)))
    });
    split.map_or((None, entry), |(time, text)| (Some(time), text))
}

/// Removes the longest beginning of `text` with which `known` ends.
fn without_overlap(known: &[u8], mut text: Vec<u8>) -> Vec<u8> {
    let lengths = (0..=known.len().min(text.len())).rev();
    let mut overlaps =
        lengths.filter(|length| text.get(..*length).is_some_and(|start| known.ends_with(start)));
    let overlap = overlaps.next().unwrap_or(0);
    text.split_off(overlap)
}

#[cfg(test)]
mod tests {
    use futures::stream::iter;

    use super::*;

    fn chunks(texts: &[&str]) -> Vec<Result<LogOutput, Error>> {
        texts.iter().map(|text| Ok(LogOutput::StdOut { message: (*text).to_owned().into() })).collect()
    }

    /// Entries of a log, each received at another second.
    fn log(entries: &[(u64, &str)]) -> Vec<Result<LogOutput, Error>> {
        let entry = |(second, text)| format!("1970-01-01T00:00:{second:02}.000000000Z {text}");
        let entries: Vec<String> = entries.iter().copied().map(entry).collect();
        chunks(&entries.iter().map(String::as_str).collect::<Vec<_>>())
    }

    #[tokio::test]
    async fn output_continues_after_a_restart_of_the_daemon() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        // The daemon has ended at second 5, before it had sent the third line.
        let all = [(1, "a\n"), (2, "bc\n"), (3, "d\n"), (7, "e\n"), (8, "f\n"), (9, "g\n")];
        for (lost, expected) in [(0, "a\nbc\nd\ne\nf\ng\nh"), (3, "a\nbc\ne\nf\ng\nh"), (4, "a\nbc\nf\ng\nh")]
        {
            let dir = tempfile::tempdir().unwrap();
            let [stdout, stderr] = ["stdout", "stderr"]
                .map(|name| Output::new(OutputFile::open(dir.path(), name, None, 1 << 20).unwrap()));
            let mut outputs = Outputs { stdout, stderr };
            outputs.copy(iter(chunks(&["a\nb", "c\n"]))).await.unwrap();
            outputs.stdout.known_until = at(5);
            // The daemon restarts again while the log is read.
            let kept = all.get(lost..).unwrap();
            outputs.copy_log(iter(log(kept.get(..kept.len() - 1).unwrap())), at(8)).await.unwrap();
            let recent = outputs.copy_log(iter(log(kept)), at(8)).await.unwrap();
            let mut attached: Attached = Box::pin(iter(chunks(&["\ng\n", "h"])));
            outputs.skip_repeated(&mut attached, recent).await;
            outputs.copy(attached).await.unwrap();
            assert_eq!(std::fs::read_to_string(dir.path().join("stdout")).unwrap(), expected);
        }
    }
}
