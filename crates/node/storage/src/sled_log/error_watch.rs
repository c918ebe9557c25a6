//! Ends waits inside sled after a failed write.
//!
//! sled writes the first record of a batch on a background thread. If this write fails, sled 0.34 stores the
//! error but does not wake the threads that wait for the write. A flush would then never return, and the
//! master would hang without a message. Any later flush sees the error and wakes all of them.

use std::io;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Time between two checks for an error.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// A thread that watches a database until this value is dropped.
pub(super) struct ErrorWatch {
    stop: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl ErrorWatch {
    pub(super) fn start(db: sled::Db) -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let thread = thread::Builder::new().name("sled-errors".to_owned()).spawn(move || {
            while stopped.recv_timeout(CHECK_EVERY) == Err(RecvTimeoutError::Timeout) {
                if db.context.global_error().is_err() {
                    // The thread that wakes up reports the error.
                    drop(db.flush());
                }
            }
        })?;

        Ok(Self { stop, thread: Some(thread) })
    }
}

impl Drop for ErrorWatch {
    /// Waits for the thread, because its handle keeps the database open and locked.
    fn drop(&mut self) {
        if self.stop.send(()).is_ok()
            && let Some(thread) = self.thread.take()
        {
            drop(thread.join());
        }
    }
}
