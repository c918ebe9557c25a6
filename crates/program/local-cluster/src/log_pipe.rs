//! A pipe for a node's output whose reader can stop, like a stalled journald or log driver of Docker.

use std::fs::OpenOptions;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use tokio::sync::{Mutex, OwnedMutexGuard};

/// Number of bytes that fill the pipe. This is more than the capacity of a pipe and the reader's buffer
/// together.
const FILLER_BYTES: usize = 2 << 20;
/// The byte that fills the pipe. It is not copied to the log.
const FILLER: u8 = 0;

/// Copies everything that is written to a pipe to a log file.
#[derive(Debug)]
pub struct LogPipe {
    writer: Arc<PipeWriter>,
    /// The reader takes this lock before it handles data.
    gate: Arc<Mutex<()>>,
}

/// A full pipe that is not read until this value is dropped.
#[derive(Debug)]
pub struct BlockedLog {
    _gate: OwnedMutexGuard<()>,
}

impl LogPipe {
    /// Creates the pipe, and a thread that appends to `log` until all writers have ended.
    pub(crate) fn new(log: &Path) -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        let pipe = Self { writer: Arc::new(writer), gate: Arc::default() };
        let gate = pipe.gate.clone();
        let log = log.to_owned();
        thread::spawn(move || copy(reader, &gate, log));
        Ok(pipe)
    }

    /// Returns a descriptor for a process' standard output or standard error.
    pub(crate) fn writer(&self) -> io::Result<PipeWriter> {
        self.writer.try_clone()
    }

    /// Stops the reader and fills the pipe, so that the next write blocks.
    pub async fn block(&self) -> BlockedLog {
        let gate = self.gate.clone().lock_owned().await;
        let writer = self.writer.clone();
        thread::spawn(move || (&*writer).write_all(&vec![FILLER; FILLER_BYTES]));
        BlockedLog { _gate: gate }
    }
}

fn copy(mut reader: PipeReader, gate: &Mutex<()>, log: PathBuf) -> io::Result<()> {
    let mut log = OpenOptions::new().create(true).append(true).open(log)?;
    let mut buffer = [0; 8192];
    loop {
        let length = reader.read(&mut buffer)?;
        if length == 0 {
            return Ok(());
        }
        drop(gate.blocking_lock());
        let text: Vec<u8> = buffer[..length].iter().copied().filter(|byte| *byte != FILLER).collect();
        log.write_all(&text)?;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::wait_for;

    #[tokio::test]
    async fn a_write_waits_until_the_log_is_read_again() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("log");
        let pipe = LogPipe::new(&log).unwrap();
        let blocked = pipe.block().await;
        let mut writer = pipe.writer().unwrap();
        // The pipe is filled in the background, so the first writes may still succeed.
        let writes = thread::spawn(move || (0..20_000).try_for_each(|_| writer.write_all(b"a line\n")));
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!(!writes.is_finished());
        drop(blocked);
        let expected = "a line\n".repeat(20_000);
        let is_complete = async || (std::fs::read_to_string(&log).ok()? == expected).then_some(());
        wait_for("all lines", is_complete).await.unwrap();
    }
}
