//! The `removed` file: records that a node was removed from its cluster.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::DiskError;
use crate::codec::{from_bytes, to_bytes};
use crate::disk::{seal, unseal};

const MAGIC: [u8; 8] = *b"MSRHGONE";
const VERSION: u32 = 1;

/// The removal of a node. A removed node never starts again, because its id no longer belongs to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovalMarker {
    /// Index of the log entry that removed the node.
    pub decided: u64,
}

impl RemovalMarker {
    pub(crate) fn encode(self) -> Vec<u8> {
        seal(MAGIC, VERSION, &to_bytes(&self))
    }

    pub(crate) fn decode(path: &Path, bytes: &[u8]) -> Result<Self, DiskError> {
        match unseal(path, MAGIC, bytes)? {
            (1, body) => {
                from_bytes(body, "removal").map_err(|error| DiskError::corrupt(path, error.to_string()))
            }
            (newer, _) => Err(DiskError::newer(path, newer, VERSION)),
        }
    }
}
