//! A limit of which one holder cannot take everything.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A limit of which one agent or user gets at most a quarter.
#[derive(Debug)]
pub(crate) struct SharedLimit {
    all: Arc<Semaphore>,
    share: usize,
    by_holder: Mutex<HashMap<String, Weak<Semaphore>>>,
}

impl SharedLimit {
    pub(crate) fn new(permits: usize) -> Self {
        Self { all: Arc::new(Semaphore::new(permits)), share: permits / 4, by_holder: Mutex::default() }
    }

    pub(crate) fn try_acquire(&self, holder: &str) -> Option<[OwnedSemaphorePermit; 2]> {
        let mut by_holder = self.by_holder.lock();
        by_holder.retain(|_, share| share.strong_count() > 0);
        let share = by_holder.get(holder).and_then(Weak::upgrade);
        let share = share.unwrap_or_else(|| Arc::new(Semaphore::new(self.share)));
        by_holder.insert(holder.to_owned(), Arc::downgrade(&share));
        Some([share.try_acquire_owned().ok()?, self.all.clone().try_acquire_owned().ok()?])
    }
}
