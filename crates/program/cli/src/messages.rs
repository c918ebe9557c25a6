//! Messages for the user on standard error.

use std::io::Write;
use std::sync::OnceLock;
use std::sync::mpsc::{SyncSender, sync_channel};

use parking_lot::Mutex;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::table::Screen;

/// Maximum number of messages that wait for the background thread. Further ones are dropped.
const QUEUE_MAX: usize = 10_000;

/// The queue of the [`BackgroundWriter`], while there is one.
static QUEUE: Mutex<Option<SyncSender<String>>> = Mutex::new(None);
static WRITER: OnceLock<fn(&[u8])> = OnceLock::new();

/// Prints a message for the user on standard error.
pub fn eprint(text: &str) {
    // Messages quote untrusted texts, which must not control the terminal.
    let text = text.replace(|letter: char| crate::format::controls_terminal(letter) && letter != '\n', "?");
    let queue = QUEUE.lock().clone();
    match queue {
        Some(queue) => drop(queue.try_send(text)),
        None => write(&text),
    }
}

fn write(text: &str) {
    let line = Screen::of_stderr().wrap(&format!("mesarch: {text}\n"));
    match WRITER.get() {
        Some(write) => write(line.as_bytes()),
        // There is no other place to report an error.
        None => drop(std::io::stderr().write_all(line.as_bytes())),
    }
}

/// Passes all later messages to `write`, for a process that must not wait for standard error. Only the first
/// call has an effect.
pub fn set_writer(write: fn(&[u8])) {
    WRITER.get_or_init(|| write);
}

/// Writes the messages on another thread, so that a slow reader of standard error does not block the caller
/// of [`eprint()`].
pub(super) struct BackgroundWriter(JoinHandle<()>);

impl BackgroundWriter {
    pub(super) fn start() -> Self {
        let (queue, messages) = sync_channel::<String>(QUEUE_MAX);
        *QUEUE.lock() = Some(queue);
        Self(spawn_blocking(move || {
            for text in messages {
                write(&text);
            }
        }))
    }

    /// Waits until all messages are written. Later messages are written directly.
    pub(super) async fn finish(self) {
        QUEUE.lock().take();
        let _ = self.0.await;
    }
}
