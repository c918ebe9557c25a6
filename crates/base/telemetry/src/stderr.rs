//! Writes to standard error without blocking the caller.
//!
//! The reader of standard error, such as journald or a Docker log driver, can stop for any time. A master
//! that waited for it would stop the whole cluster. After [`start`], lines therefore go through a queue to a
//! thread of their own. A full queue drops its oldest lines, so that the last error of a process is never
//! dropped.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    collections::VecDeque,
    io::{self, Write},
    sync::{Arc, OnceLock},
    thread,
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};

/// Maximum size of the waiting lines, in bytes.
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// Memory that a waiting line takes in addition to its text, in bytes.
const LINE_OVERHEAD_BYTES: usize = 48;
/// Time for which [`flush`] waits for all lines, and then again for the last [`TAIL_BYTES`].
const FLUSH_WITHIN: Duration = Duration::from_secs(1);
const TAIL_BYTES: usize = 4096;
/// Maximum time for which a panic waits for its message to be written. The process may abort next.
const PANIC_FLUSH_WITHIN: Duration = Duration::from_millis(100);
/// Pause before the next write if standard error is full and in non-blocking mode.
const FULL_PAUSE: Duration = Duration::from_millis(10);

static QUEUE: OnceLock<Arc<LineQueue>> = OnceLock::new();

/// Starts the writer thread. From now on, log messages, panics and [`write()`] do not wait for the reader of
/// standard error. Call [`flush`] before the process ends.
///
/// # Errors
/// Fails if the thread cannot be started.
pub fn start() -> io::Result<()> {
    if QUEUE.get().is_some() {
        return Ok(());
    }
    let started = LineQueue::start(UnlockedStderr)?;
    let queue = QUEUE.get_or_init(|| started);
    std::panic::set_hook(Box::new(|panic| {
        let mut text = format!("thread '{}' {panic}\n", thread::current().name().unwrap_or("<unnamed>"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            text += &backtrace.to_string();
        }
        queue.push(text.into_bytes());
        queue.wait_until_written(PANIC_FLUSH_WITHIN);
    }));
    Ok(())
}

/// Writes complete lines to standard error. Before [`start`], this waits for the reader. Errors are ignored,
/// because there is no other place to report them.
pub fn write(lines: &[u8]) {
    match QUEUE.get() {
        Some(queue) => queue.push(lines.to_vec()),
        None => drop(io::stderr().write_all(lines)),
    }
}

/// Waits until the queued lines are written, but at most two seconds. A slow reader gets only the last lines.
pub fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush(FLUSH_WITHIN);
    }
}

/// Returns the number of lines that were dropped or could not be written.
pub fn dropped_lines() -> u64 {
    QUEUE.get().map_or(0, |queue| queue.state.lock().dropped)
}

/// Passes each log message to [`write()`]. The formatter writes a message with one call.
pub(crate) struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        write(message);
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Standard error without the lock of [`io::stderr`], which a blocked write would keep from all other
/// threads.
struct UnlockedStderr;

impl Write for UnlockedStderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            match rustix::io::write(io::stderr(), bytes) {
                Err(rustix::io::Errno::AGAIN) => thread::sleep(FULL_PAUSE),
                written => return Ok(written?),
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Default)]
struct LineQueue {
    state: Mutex<QueueState>,
    has_lines: Condvar,
    is_written: Condvar,
}

#[derive(Default)]
struct QueueState {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    dropped: u64,
    is_writing: bool,
}

impl QueueState {
    fn pop(&mut self) -> Option<Vec<u8>> {
        let line = self.lines.pop_front()?;
        self.bytes -= line.len() + LINE_OVERHEAD_BYTES;
        Some(line)
    }

    /// Drops the oldest lines until the rest fits into `bytes_max`. The newest line always stays.
    fn shrink_to(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max && self.lines.len() > 1 {
            self.pop();
            self.dropped += 1;
        }
    }
}

impl LineQueue {
    fn start(output: impl Write + Send + 'static) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let shared = queue.clone();
        thread::Builder::new().name("log-writer".to_owned()).spawn(move || shared.write_all_to(output))?;
        Ok(queue)
    }

    fn push(&self, line: Vec<u8>) {
        let mut state = self.state.lock();
        state.bytes += line.len() + LINE_OVERHEAD_BYTES;
        state.lines.push_back(line);
        state.shrink_to(QUEUE_BYTES_MAX);
        self.has_lines.notify_one();
    }

    /// Writes lines until the process ends. A note takes the place of dropped lines.
    fn write_all_to(&self, mut output: impl Write) {
        let mut reported = 0;
        loop {
            let (line, dropped) = self.next_line();
            if dropped > reported {
                let count = dropped - reported;
                let note = format!(
                    "mesarch: {count} log lines were dropped, because standard error did not accept them\n"
                );
                if output.write_all(note.as_bytes()).is_ok() {
                    reported = dropped;
                }
            }
            if output.write_all(&line).is_err() {
                self.state.lock().dropped += 1;
            }
        }
    }

    /// Waits for the next line. Also returns the number of lines that were dropped before it.
    fn next_line(&self) -> (Vec<u8>, u64) {
        let mut state = self.state.lock();
        loop {
            let line = state.pop();
            state.is_writing = line.is_some();
            if let Some(line) = line {
                return (line, state.dropped);
            }
            self.is_written.notify_all();
            self.has_lines.wait(&mut state);
        }
    }

    /// Returns false if lines are still waiting after `within`.
    fn wait_until_written(&self, within: Duration) -> bool {
        let deadline = Instant::now() + within;
        let mut state = self.state.lock();
        while state.is_writing || !state.lines.is_empty() {
            if self.is_written.wait_until(&mut state, deadline).timed_out() {
                return false;
            }
        }
        true
    }

    fn flush(&self, within: Duration) {
        if !self.wait_until_written(within) {
            self.state.lock().shrink_to(TAIL_BYTES);
            self.wait_until_written(within);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    const LINES: u64 = 20_000;

    /// Returns a queue into which far more was written than it and its pipe can hold.
    fn overfilled() -> (Arc<LineQueue>, io::PipeReader) {
        let (reader, writer) = io::pipe().unwrap();
        let queue = LineQueue::start(writer).unwrap();
        for number in 1..LINES {
            queue.push(format!("{number:01000}\n").into_bytes());
        }
        queue.push(b"last\n".to_vec());
        (queue, reader)
    }

    /// Reads up to the last line. Returns the number of lines that were read, and the number that were
    /// reported as dropped.
    fn read_to_last(reader: io::PipeReader) -> (u64, u64) {
        let mut read = 1;
        let mut reported = 0;
        for line in BufReader::new(reader).lines().map(Result::unwrap).take_while(|line| line != "last") {
            match line.strip_prefix("mesarch: ").and_then(|note| note.split_once(" log lines were dropped")) {
                Some((count, _)) => reported += count.parse::<u64>().unwrap(),
                None => read += 1,
            }
        }
        (read, reported)
    }

    #[test]
    fn lines_that_nobody_reads_are_dropped_counted_and_reported() {
        let (queue, reader) = overfilled();
        assert!(queue.state.lock().bytes <= QUEUE_BYTES_MAX);
        let (read, reported) = read_to_last(reader);
        assert!(read > 3000 && reported > 10_000, "{read}, {reported}");
        assert_eq!((read + reported, queue.state.lock().dropped), (LINES, reported));
    }

    #[test]
    fn a_flush_ends_without_a_reader_and_keeps_only_the_last_lines() {
        let (queue, reader) = overfilled();
        queue.flush(Duration::from_millis(10));
        let (read, reported) = read_to_last(reader);
        assert!(read < 2000, "{read}");
        assert_eq!(read + reported, LINES);
    }

    #[test]
    fn lines_that_cannot_be_written_are_counted() {
        let queue = LineQueue::start(std::fs::File::create("/dev/full").unwrap()).unwrap();
        queue.push(b"lost\n".to_vec());
        assert!(queue.wait_until_written(Duration::from_secs(30)));
        assert_eq!(queue.state.lock().dropped, 1);
    }

    #[test]
    fn a_panic_does_not_wait_for_the_reader() {
        const IS_CHILD: &str = "MESARCH_TEST_BLOCKED_PANIC";
        if std::env::var_os(IS_CHILD).is_some() {
            start().unwrap();
            write(&vec![b'x'; 2 << 20]);
            return assert!(thread::spawn(|| panic!("unread")).join().is_err());
        }
        let (_reader, writer) = io::pipe().unwrap();
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.args(["a_panic_does_not_wait", "--nocapture"]).env(IS_CHILD, "1");
        let output = child.stderr(writer).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
    }
}
