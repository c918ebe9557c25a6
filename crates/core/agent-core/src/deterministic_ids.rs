//! Deterministic uuids for the agent's own updates and containers.
//!
//! A launch happens on one agent only, so a hash over the launch is as unique as a random number. A derived
//! uuid also survives a crash: if the agent creates an update, crashes before the update is stored, and
//! creates it again, the uuid is the same.

use blake2::{Blake2b, Digest, digest::consts::U16};
use mesarch_types::{ContainerId, LaunchId, TaskKey, TaskState, UpdateUuid, digest::task_hash};

use crate::ExecutorKey;

const UPDATE_DOMAIN: &[u8; 12] = b"agent-update";

/// Derives the uuid of an update that the agent itself creates. The agent creates at most one per launch and
/// state.
pub(crate) fn update_uuid(key: &TaskKey, state: TaskState) -> UpdateUuid {
    let salt = salt(UPDATE_DOMAIN, state as i32);
    uuid(task_hash(&key.framework, &key.task, key.launch, Some(salt)))
}

/// Derives the container id of the executor run that the launch `first` starts.
pub(crate) fn container(executor: &ExecutorKey, first: LaunchId) -> ContainerId {
    container_of(&[
        executor.framework.as_str(),
        executor.executor.as_str(),
        &format!("{}.{}", first.index, first.position),
    ])
}

/// Derives the container id of the run that replaces one whose process was never started.
pub(crate) fn next_container(executor: &ExecutorKey, never_started: &ContainerId) -> ContainerId {
    container_of(&[executor.framework.as_str(), never_started.as_str()])
}

/// Derives a container id from its parts.
///
/// The hash is cryptographic, because a framework chooses the parts. With the id of another container, its
/// executor would get that container's token.
fn container_of(parts: &[&str]) -> ContainerId {
    let mut hasher = Blake2b::<U16>::new();
    for part in parts {
        hasher.update((part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    ContainerId::from(uuid(u128::from_be_bytes(hasher.finalize().into())).to_string())
}

fn salt(domain: &[u8; 12], number: i32) -> UpdateUuid {
    let mut bytes = [0; 16];
    bytes[..12].copy_from_slice(domain);
    bytes[12..].copy_from_slice(&number.to_le_bytes());
    UpdateUuid(bytes)
}

/// Marks the bytes as a uuid of version 8 (custom), variant 1.
fn uuid(hash: u128) -> UpdateUuid {
    let mut bytes = hash.to_be_bytes();
    bytes[6] = (bytes[6] & 0x0f) | 0x80;
    bytes[8] = (bytes[8] & 0x3f) | 0x80;
    UpdateUuid(bytes)
}
