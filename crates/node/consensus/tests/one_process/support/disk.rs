//! A log backend whose syncs can be slow, hang or fail.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mesarch_storage::backend::{Loaded, MetaKey, Record};
use mesarch_storage::{DiskError, LogBackend};
use parking_lot::Mutex;

/// Fault of a disk, which affects all syncs.
#[derive(Clone, Copy, Default)]
pub(crate) enum Fault {
    /// No fault.
    #[default]
    None,
    /// Each sync takes this much longer.
    Slow(Duration),
    /// Each sync waits until the fault changes.
    Hangs,
    /// Each sync fails, and its data is not durable.
    Broken(io::ErrorKind),
}

/// A log backend with a fault that the test can change.
pub(crate) struct Faulty {
    pub(crate) log: Box<dyn LogBackend>,
    pub(crate) fault: Arc<Mutex<Fault>>,
}

impl Faulty {
    fn fault(&self) -> Fault {
        *self.fault.lock()
    }
}

impl LogBackend for Faulty {
    fn load(&mut self) -> Result<Loaded, DiskError> {
        self.log.load()
    }
    fn append(&mut self, records: &[Record]) -> Result<(), DiskError> {
        self.log.append(records)
    }
    fn truncate(&mut self, from: u64) -> Result<(), DiskError> {
        self.log.truncate(from)
    }
    fn purge(&mut self, upto: u64) -> Result<(), DiskError> {
        self.log.purge(upto)
    }
    fn put_meta(&mut self, key: MetaKey, value: &[u8]) -> Result<(), DiskError> {
        self.log.put_meta(key, value)
    }
    fn sync(&mut self) -> Result<(), DiskError> {
        match self.fault() {
            Fault::None => {}
            Fault::Slow(longer) => std::thread::sleep(longer),
            Fault::Hangs => {
                while matches!(self.fault(), Fault::Hangs) {
                    std::thread::sleep(Duration::from_millis(1));
                }
            }
            Fault::Broken(kind) => return Err(DiskError::io(Path::new("/log"), "sync", kind.into())),
        }
        self.log.sync()
    }
    fn housekeep(&mut self) -> Result<bool, DiskError> {
        self.log.housekeep()
    }
}
