//! The `damage` file: records that this node's state differs from the majority's state.
//!
//! The wrong state may exist only in memory. Then a restart heals the node: it loads an older snapshot and
//! replays the log. If a snapshot was written after the states diverged, that snapshot may contain the wrong
//! state, and every restart would load it again. [`DivergenceMarker::may_be_in`] distinguishes the two cases.
//! The file must be on disk before the process ends.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::DiskError;
use crate::codec::{from_bytes, to_bytes};
use crate::disk::{seal, unseal};

const MAGIC: [u8; 8] = *b"MSRHDMGE";
const VERSION: u32 = 1;

/// The range of log entries in which a node's state diverged from the majority's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DivergenceMarker {
    /// Index of the newest entry after which the states were equal. `None` if no comparison has succeeded
    /// since the process started.
    pub agreed: Option<u64>,
    /// Index of the entry after which the states were found to differ.
    pub differs: u64,
    /// Set if the previous run found the same divergence and the states were never equal since. Another
    /// restart would not help.
    pub again: bool,
}

impl DivergenceMarker {
    /// Returns true if a snapshot that covers the log up to entry `covered` can contain the wrong state. 0
    /// means that there is no snapshot.
    pub fn may_be_in(&self, covered: u64) -> bool {
        covered > 0 && self.agreed.is_none_or(|agreed| covered > agreed)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        seal(MAGIC, VERSION, &to_bytes(self))
    }

    pub(crate) fn decode(path: &Path, bytes: &[u8]) -> Result<Self, DiskError> {
        match unseal(path, MAGIC, bytes)? {
            (1, body) => {
                from_bytes(body, "damage").map_err(|error| DiskError::corrupt(path, error.to_string()))
            }
            (newer, _) => Err(DiskError::newer(path, newer, VERSION)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_after_the_last_agreed_entry_may_be_damaged() {
        let damage = |agreed| DivergenceMarker { agreed, differs: 90, again: false };
        for (agreed, covered, expect) in [
            (Some(50), 49, false),
            (Some(50), 50, false),
            (Some(50), 51, true),
            (Some(50), 99, true),
            (None, 1, true),
            (None, 0, false),
        ] {
            assert_eq!(damage(agreed).may_be_in(covered), expect, "{agreed:?} {covered}");
        }
    }
}
