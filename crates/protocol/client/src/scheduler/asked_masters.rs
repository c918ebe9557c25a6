//! Keeps a search for the leader from sending two SUBSCRIBE calls to one master under two of its names.
//!
//! The configuration and the cluster may name a master differently, and the search asks the next name while a
//! slow commit delays the answer. The second SUBSCRIBE would end the stream of the first one.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use mesarch_security::Fingerprint;
use parking_lot::Mutex;

/// Identifies a master under all of its names.
#[derive(PartialEq, Eq)]
pub(super) enum MasterIdentity {
    Key(Fingerprint),
    /// Used without TLS. It does not recognize a master that has several addresses.
    Addresses(Vec<SocketAddr>),
}

/// The masters that have an unanswered SUBSCRIBE. Clones share the set.
#[derive(Clone, Default)]
pub(super) struct AskedMasters(Arc<Mutex<Vec<Weak<MasterIdentity>>>>);

impl AskedMasters {
    /// Adds a master until the returned guard is dropped. Returns `None` if the set already contains the
    /// master.
    pub(super) fn insert(&self, master: MasterIdentity) -> Option<Arc<MasterIdentity>> {
        let mut asked = self.0.lock();
        asked.retain(|other| other.strong_count() > 0);
        if asked.iter().filter_map(Weak::upgrade).any(|other| *other == master) {
            return None;
        }
        let guard = Arc::new(master);
        asked.push(Arc::downgrade(&guard));
        Some(guard)
    }
}
