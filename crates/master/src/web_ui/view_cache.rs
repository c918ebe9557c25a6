//! Cache of [`View`]s, by permissions.
//!
//! The state of a large cluster changes all the time, and a view of it takes tens of milliseconds. A view is therefore
//! used for a multiple of the time that it took, which limits the share of a processor that open pages can take.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use mesarch_state::Published;
use mesarch_types::acl::Permissions;
use mesarch_web_ui::View;
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use crate::clock::wall_now;

/// Maximum number of cached views. The oldest one is dropped first.
const VIEWS_MAX: usize = 8;
/// A view of an older state is used for this multiple of the time that it took to build.
const REUSE_FACTOR: u32 = 20;
/// Time after which a view is dropped. It keeps an old state in memory, and its sums are about the last hour.
const LIFETIME: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
pub(super) struct ViewCache {
    entries: Mutex<Vec<Entry>>,
    /// Views of states before this log index are not used.
    index_min: AtomicU64,
}

#[derive(Debug)]
struct Entry {
    permissions: Arc<Permissions>,
    view: Weak<View>,
    reuse_until: Instant,
    /// Holds the view for [`LIFETIME`].
    _owner: AbortOnDropHandle<()>,
}

impl ViewCache {
    /// Makes all later pages show the log entry `index`, once this master has applied it.
    pub(super) fn require(&self, index: u64) {
        self.index_min.fetch_max(index, Ordering::Relaxed);
    }

    /// Returns a view for a user with these permissions. Blocks while any view is built.
    pub(super) fn get(
        &self,
        permissions: &Arc<Permissions>,
        newest: impl FnOnce() -> Arc<Published>,
    ) -> Arc<View> {
        let mut entries = self.entries.lock();
        let (published, started) = (newest(), Instant::now());
        let usable = |entry: &Entry| {
            let view = entry.view.upgrade()?;
            let is_recent =
                started < entry.reuse_until && view.index >= self.index_min.load(Ordering::Relaxed);
            (view.index == published.index || is_recent).then_some(view)
        };
        if let Some(view) = entries.iter().find(|entry| entry.permissions == *permissions).and_then(usable) {
            return view;
        }
        let view = Arc::new(View::new(&published, permissions, wall_now()));
        entries.retain(|entry| entry.permissions != *permissions && entry.view.strong_count() > 0);
        if entries.len() >= VIEWS_MAX {
            entries.remove(0);
        }
        let held = view.clone();
        let owner = tokio::spawn(async move {
            tokio::time::sleep(LIFETIME).await;
            drop(held);
        });
        entries.push(Entry {
            permissions: permissions.clone(),
            view: Arc::downgrade(&view),
            reuse_until: Instant::now() + started.elapsed() * REUSE_FACTOR,
            _owner: AbortOnDropHandle::new(owner),
        });
        view
    }
}

#[cfg(test)]
mod tests {
    use mesarch_state::State;

    use super::*;

    #[tokio::test]
    async fn a_view_is_shared_only_with_the_same_permissions_and_until_a_change_is_required() {
        let (cache, all) = (ViewCache::default(), Permissions::all());
        let get = |permissions: &Arc<Permissions>, index| {
            cache.get(permissions, || Arc::new(Published { state: State::new(), index }))
        };
        let first = get(&all, 1);
        assert!(Arc::ptr_eq(&first, &get(&all, 1)));
        assert!(!Arc::ptr_eq(&first, &get(&Arc::default(), 1)));
        cache.entries.lock()[0].reuse_until += Duration::from_secs(3600);
        assert_eq!(get(&all, 2).index, 1);
        cache.require(2);
        assert_eq!(get(&all, 2).index, 2);
    }
}
