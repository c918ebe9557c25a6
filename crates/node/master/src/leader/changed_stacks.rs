//! Passes the names of changed stacks from the leader task to their schedulers, and to the router.

use std::{collections::BTreeSet, sync::Arc};

use mesarch_state::Change;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The stacks that have changed since the last [`ChangedStacks::take`].
#[derive(Default)]
pub(crate) struct ChangedStacks {
    names: Mutex<BTreeSet<Arc<str>>>,
    added: Notify,
}

impl ChangedStacks {
    pub(super) fn add(&self, changes: &[Change]) {
        for change in changes {
            if let Change::Stack(name) = change {
                self.insert(name.clone());
            }
        }
    }

    pub(super) fn insert(&self, name: Arc<str>) {
        self.names.lock().insert(name);
        self.added.notify_one();
    }

    /// Waits for changes.
    pub(crate) async fn take(&self) -> BTreeSet<Arc<str>> {
        self.added.notified().await;
        std::mem::take(&mut *self.names.lock())
    }
}
