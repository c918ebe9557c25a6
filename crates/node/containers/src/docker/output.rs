//! Copies the output of a container into the files of its task.
//!
//! The connection for the output exists before the container starts, and the container cannot write faster
//! than the files. If the daemon ends before the container, the next daemon continues. What the container has
//! written before the new connection is in the log of the daemon. That log usually rotates and has lost its
//! beginning, so the end of the copied output is searched in it. If the container ends before the next daemon
//! has started, Docker loses the rest.
//!
//! Docker can also follow a log. But it then skips or repeats lines of fast programs when the log rotates,
//! and it can miss the last line.

use std::{
    pin::{Pin, pin},
    time::{Duration, SystemTime},
};

use bollard::{
    container::LogOutput,
    errors::Error,
    query_parameters::{AttachContainerOptionsBuilder, LogsOptionsBuilder},
};
use bytes::Bytes;
use futures::{Stream, StreamExt};
use prost_types::Timestamp;
use tokio::time::timeout;

use super::{DockerContainer, PAUSE, describe, end::WaitResult, is_running};
use crate::output::{OutputFile, OutputWriter, REST_WITHIN};

/// Maximum number of chunks that are written together. A chunk has at most 32 KB.
const CHUNKS_MAX: usize = 256;
/// Maximum time until a new connection has repeated what is also in the log.
const REPEATED_WITHIN: Duration = Duration::from_millis(500);
/// Number of copied bytes by which the end of the copied output is recognized in a log.
const TAIL_BYTES: usize = 1024;
/// Minimum number of bytes of a log in which that end is searched. A broken connection loses at most the
/// daemon's buffer of 1 MB and that of the socket.
const SEARCHED_BYTES: usize = 2 << 20;

/// Output of a container.
pub(super) type Attached = Pin<Box<dyn Stream<Item = Result<LogOutput, Error>> + Send>>;

impl DockerContainer {
    /// Connects to the output of a created or running container.
    pub(super) async fn attach(&self) -> Result<Attached, Error> {
        let options = AttachContainerOptionsBuilder::new().stream(true).stdout(true).stderr(true).build();
        Ok(self.docker.attach_container(&self.name, Some(options)).await?.output)
    }

    /// Copies the output of a started container. Returns when the container has ended and everything is
    /// copied.
    pub(super) async fn copy_output(&self, mut attached: Attached, [stdout, stderr]: [OutputFile; 2]) {
        let mut outputs = Outputs { stdout: Output::new(stdout), stderr: Output::new(stderr) };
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
        outputs.stdout.known_until = known_until;
        outputs.stderr.known_until = known_until;
        is_complete && lost_at.is_none()
    }

    /// Waits for the end of the container. If the daemon ends first, returns the time.
    async fn daemon_lost_at(&self) -> Option<SystemTime> {
        match self.wait().await {
            WaitResult::Interrupted => Some(SystemTime::now()),
            WaitResult::Exited | WaitResult::Refused => None,
        }
    }

    /// Waits for the next daemon, and copies what is missing from its log. Returns the output that follows,
    /// unless the container has ended.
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
                        outputs.report(&format!("{text}: {}", describe(&error))).await;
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
    /// The last [`TAIL_BYTES`] of them.
    tail: Vec<u8>,
    /// Time until which the daemon's output is copied, except for data in a broken connection.
    known_until: SystemTime,
    /// Set while the source is a log.
    log: Option<LogPosition>,
}

/// Position in the log of a container, whose entries have timestamps.
struct LogPosition {
    /// Number of copied bytes that the log has not repeated yet.
    repeated: u64,
    /// The end of the text that was skipped as repeated.
    skipped: Vec<u8>,
    /// True if the first entry is new, so the log may have dropped entries that were never copied. `None`
    /// before the first entry.
    starts_late: Option<bool>,
    /// Entries after this time are new.
    known_until: SystemTime,
    /// Text of the entries since `recent_from`.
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

    /// Copies what is missing from a log with timestamps. Returns the text of its entries since
    /// `recent_from`.
    async fn copy_log(
        &mut self,
        log: impl Stream<Item = Result<LogOutput, Error>>,
        recent_from: SystemTime,
    ) -> Result<[Vec<u8>; 2], Error> {
        for output in [&mut self.stdout, &mut self.stderr] {
            output.log = Some(LogPosition {
                repeated: output.copied,
                skipped: Vec::new(),
                starts_late: None,
                known_until: output.known_until,
                recent: Vec::new(),
                recent_from,
            });
        }

        let copied = self.copy(log).await;
        for output in [&mut self.stdout, &mut self.stderr] {
            let unsent = output.log.as_mut().map(|log| log.take_unsent(&output.tail));
            output.write(unsent.unwrap_or_default()).await;
        }

        let logs = [&mut self.stdout, &mut self.stderr].map(|output| output.log.take());
        let has_copied = logs.iter().flatten().any(|log| log.repeated > 0);
        let any_starts_late = logs.iter().flatten().any(|log| log.starts_late == Some(true));
        let any_starts_in_time = logs.iter().flatten().any(|log| log.starts_late == Some(false));
        if has_copied && any_starts_late && !any_starts_in_time {
            self.report("output may be missing, because the Docker Engine has restarted and rotated its log")
                .await;
        }

        copied?;
        Ok(logs.map(|log| log.map(|log| log.recent).unwrap_or_default()))
    }

    /// Writes a line that is not from the container, and therefore does not count as copied.
    async fn report(&mut self, text: &str) {
        self.stderr.writer.write(format!("{text}\n").into_bytes()).await;
    }

    /// Copies the beginning of a new connection without what was also in the log. `recent` is the end of the
    /// log.
    async fn skip_repeated(&mut self, attached: &mut Attached, recent: [Vec<u8>; 2]) {
        let [known_stdout, known_stderr] = recent;
        let mut stdout = Vec::new();
        let mut stderr = Vec::new();

        let read_beginning = async {
            while stdout.len() < known_stdout.len() || stderr.len() < known_stderr.len() {
                match attached.next().await {
                    Some(Ok(LogOutput::StdErr { message })) => stderr.extend(message),
                    Some(Ok(other)) => stdout.extend(other.into_bytes()),
                    Some(Err(_)) | None => return,
                }
            }
        };
        // The container may have written nothing since the connection exists.
        let _ = timeout(REPEATED_WITHIN, read_beginning).await;

        self.stdout.write(without_overlap(&known_stdout, stdout)).await;
        self.stderr.write(without_overlap(&known_stderr, stderr)).await;
    }
}

impl Output {
    fn new(file: OutputFile) -> Self {
        let writer = OutputWriter::new(file);
        let known_until = SystemTime::UNIX_EPOCH;
        Self { writer, copied: 0, tail: Vec::new(), known_until, log: None }
    }

    async fn write(&mut self, bytes: Vec<u8>) {
        self.copied += bytes.len() as u64;
        self.tail.extend_from_slice(last(&bytes, TAIL_BYTES));
        self.tail = last(&self.tail, TAIL_BYTES).to_vec();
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

        let new_time = time.filter(|time| *time > log.known_until);
        if log.starts_late.is_none() {
            log.starts_late = Some(new_time.is_some());
        }
        if let Some(time) = new_time {
            self.known_until = self.known_until.max(time);
        } else {
            // Unless the log has lost its beginning, it repeats exactly what was copied.
            let known = usize::try_from(log.repeated).map_or(text.len(), |repeated| repeated.min(text.len()));
            log.repeated -= known as u64;
            log.skip(&text.split_to(known));
        }

        if text.is_empty() || log.skipped.is_empty() {
            return text;
        }
        let mut missing = log.take_unsent(&self.tail);
        missing.extend_from_slice(&text);
        missing.into()
    }
}

impl LogPosition {
    fn skip(&mut self, text: &[u8]) {
        self.skipped.extend_from_slice(text);
        if self.skipped.len() > 2 * SEARCHED_BYTES {
            self.skipped = last(&self.skipped, SEARCHED_BYTES).to_vec();
        }
    }

    /// Returns the skipped text that follows `tail`, the end of the copied output. A log that has lost its
    /// beginning is shorter than the count of copied bytes, so the count alone would also skip what the
    /// broken connection has not delivered.
    fn take_unsent(&mut self, tail: &[u8]) -> Vec<u8> {
        let skipped = std::mem::take(&mut self.skipped);
        if tail.is_empty() {
            return Vec::new();
        }
        let start = skipped.windows(tail.len()).rposition(|window| window == tail);
        start.and_then(|start| skipped.get(start + tail.len()..)).unwrap_or_default().to_vec()
    }
}

/// Returns at most `count` bytes from the end.
fn last(bytes: &[u8], count: usize) -> &[u8] {
    bytes.get(bytes.len().saturating_sub(count)..).unwrap_or_default()
}

/// Splits an entry of a log into its time and its text.
fn split_entry(entry: Bytes) -> (Option<SystemTime>, Bytes) {
    let split = entry.iter().position(|byte| *byte == b' ').and_then(|end| {
        let time = std::str::from_utf8(entry.get(..end)?).ok()?.parse::<Timestamp>().ok()?;
        Some((SystemTime::try_from(time).ok()?, entry.slice(end + 1..)))
    });
    match split {
        Some((time, text)) => (Some(time), text),
        None => (None, entry),
    }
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

    fn outputs_in(dir: &std::path::Path) -> Outputs {
        let [stdout, stderr] =
            ["stdout", "stderr"].map(|name| Output::new(OutputFile::open(dir, name, None, 1 << 20).unwrap()));
        Outputs { stdout, stderr }
    }

    #[tokio::test]
    async fn a_rotated_log_supplies_what_the_broken_connection_has_lost() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let lines: Vec<String> = (0..3000).map(|number| format!("{number}\n")).collect();
        // The connection has delivered 2000 lines. The old daemon has logged 2500, and the log begins with
        // line 1000.
        for end in [2500, 3000] {
            let dir = tempfile::tempdir().unwrap();
            let mut outputs = outputs_in(dir.path());
            outputs.copy(iter(chunks(&[lines[..2000].concat().as_str()]))).await.unwrap();
            outputs.stdout.known_until = at(5);
            let entry = |number: usize| (if number < 2500 { 1 } else { 7 }, lines[number].as_str());
            let entries: Vec<_> = (1000..end).map(entry).collect();
            outputs.copy_log(iter(log(&entries)), at(8)).await.unwrap();
            assert_eq!(std::fs::read_to_string(dir.path().join("stdout")).unwrap(), lines[..end].concat());
        }
    }

    #[tokio::test]
    async fn output_continues_after_a_restart_of_the_daemon() {
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        // The daemon has ended at second 5, before it had sent the third line.
        let all = [(1, "a\n"), (2, "bc\n"), (3, "d\n"), (7, "e\n"), (8, "f\n"), (9, "g\n")];
        for (lost, expected) in [(0, "a\nbc\nd\ne\nf\ng\nh"), (3, "a\nbc\ne\nf\ng\nh"), (4, "a\nbc\nf\ng\nh")]
        {
            let dir = tempfile::tempdir().unwrap();
            let mut outputs = outputs_in(dir.path());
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
            let errors = std::fs::read_to_string(dir.path().join("stderr")).unwrap();
            assert_eq!(errors.contains("output may be missing"), lost > 0, "{lost}");
        }
    }
}
