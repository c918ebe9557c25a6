//! Digest of tasks. An agent and the masters compare this single number to find out whether they know the
//! same tasks.
//!
//! The digest is the wrapping sum of [`task_hash`] over all tasks. A sum does not depend on the order, and
//! adding, removing or acknowledging a task updates it in constant time. The hashed bytes are part of the
//! protocol between agents and masters. Any change to them requires a new [`DIGEST_FORM`].

use crate::{FrameworkId, LaunchId, TaskId, UpdateUuid};

/// Version of the hash function and of its input format.
pub const DIGEST_FORM: u32 = 1;

/// Sum of the hashes of a set of tasks. The hash of the empty set is zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SetHash(pub u128);

impl SetHash {
    /// Adds the hash of a task.
    pub fn insert(&mut self, task: u128) {
        self.0 = self.0.wrapping_add(task);
    }

    /// Removes the hash of a task. The caller must have added it before.
    pub fn remove(&mut self, task: u128) {
        self.0 = self.0.wrapping_sub(task);
    }
}

/// Hash of a task's identity, launch and last acknowledged update.
pub fn task_hash(
    framework: &FrameworkId,
    task: &TaskId,
    launch: LaunchId,
    acknowledged: Option<UpdateUuid>,
) -> u128 {
    let mut bytes = Vec::with_capacity(128);
    for text in [framework.as_str(), task.as_str()] {
        bytes.extend_from_slice(&(text.len() as u32).to_le_bytes());
        bytes.extend_from_slice(text.as_bytes());
    }
    bytes.extend_from_slice(&launch.index.to_le_bytes());
    bytes.extend_from_slice(&launch.position.to_le_bytes());
    bytes.push(u8::from(acknowledged.is_some()));
    bytes.extend_from_slice(&acknowledged.unwrap_or(UpdateUuid([0; 16])).0);
    xxhash_rust::xxh3::xxh3_128(&bytes)
}
