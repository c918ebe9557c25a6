//! Guards the data of stacks on this machine.
//!
//! The masters decide on which agent a volume is, but they cannot see its content. A disk that is not
//! mounted, or a pruned volume, looks like a first use: the runtime creates an empty directory, and a
//! database starts in it and is "ready". Only the agent can tell the two apart, and only if it remembers what
//! it has seen.
//!
//! The agent therefore keeps a *mark* for each volume that an instance has used here. Executors write the
//! marks, because they continue while the agent is down. A start fails in two cases, until an operator
//! accepts the present content:
//!
//! - The path leads to another folder than before, or to none. Files prove nothing, because there may be old
//!   ones below a mount point.
//! - The folder had files when its last instance ended, and is empty. A program may empty its own folder, so
//!   this does not hold while an instance runs, or if its end was never recorded. Sockets and lock files do
//!   not count.
//!
//! A single file, a network file system, and a folder that the agent cannot read are not identified. Once
//! they have had files, they must have some.
//!
//! The files of shared data are not marked, because its next user may start on an agent that has never seen
//! it. The masters tell the agent that it was used, and it must then exist.
//!
//! Files that are still there can be bypassed: a new image keeps its data in a VOLUME above, inside or beside
//! the mount. The mark of every volume therefore also records the VOLUMEs of the slots that use it. A slot
//! with data gets a further anonymous volume only if the file lists its path. An image that drops a VOLUME
//! counts as still having it.
//!
//! One volume has several *sources* if it stands for the anonymous volumes of a slot, if a named volume binds
//! its host path, or if its service has changed its runtime.
//!
//! | file | content |
//! |---|---|
//! | `source.rs` | the three kinds of sources, and a look at their content |
//! | `folder_id.rs` | the identity of a folder |
//! | `mark.rs` | the marks, their comparison with the content, and their locks |
//! | `guard.rs` | the table of the rules before a start, and the stages that apply them |
//! | `last_use.rs` | the last mounts of each slot, for restored masters |
//! | `seed.rs` | the first files of a volume that stands for a relative folder |
//! | `watch.rs` | the updates of the marks at the start and the end of a task |
//! | `anonymous.rs` | the paths and names of anonymous volumes |
//! | `directory.rs` | named volumes without Docker |
//! | `host_path.rs` | shared paths, and the creation of host paths |
//! | `requests.rs` | the answers to the leader |
//!
//! # Invariants
//!
//! - Everything is below `data` in the work directory, except that a volume records its own seed and tag.
//!   Only [`AgentVolumes::delete`] deletes anything there.
//! - Nothing deletes the files of a host path. [`AgentVolumes::forget`] only resets its mark.
//! - A refused start creates no volume and no host path.
//! - An error of a file system or of Docker is never taken for an empty volume.

pub(crate) mod anonymous;
pub(crate) mod directory;
mod folder_id;
mod guard;
mod host_path;
mod last_use;
mod mark;
mod requests;
pub(crate) mod seed;
mod source;
mod watch;

use std::{
    collections::BTreeMap,
    fs::DirBuilder,
    io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
};

use blake2::{Blake2s256, Digest};
use mesarch_proto::instructions::Instructions;
use mesarch_proto::mesos::v1::{Volume, volume::source::DockerVolume};
use mesarch_types::data::{MountRefusal, VolumeId};
use tokio::{sync::Mutex, task::spawn_blocking};

pub(crate) use self::{
    guard::{missing_path, prepare, required_path},
    source::Store,
};
pub use self::{last_use::last_uses, source::AgentVolumes};

/// File in the work directory that exists if a Docker Engine has ever answered the agent. The remedy in
/// `mesarch status` names it.
pub const ENGINE_FILE: &str = "meta/docker-engine";
/// Directory in the work directory with the marks, and with the named volumes without Docker.
const DATA: &str = "data";
/// Length of the hashes in names, in bytes.
const HASH_BYTES: usize = 16;

/// The locks of [`blocking_at`].
static PATH_LOCKS: Mutex<BTreeMap<PathBuf, Weak<Mutex<()>>>> = Mutex::const_new(BTreeMap::new());

/// A refused mount, with the way out.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct MountError {
    refusal: MountRefusal,
    message: String,
}

impl From<MountError> for io::Error {
    fn from(error: MountError) -> Self {
        Self::other(error)
    }
}

/// Creates an error in which [`mount_refusal`] finds `refusal`.
pub(crate) fn refuse(refusal: MountRefusal, message: impl Into<String>) -> io::Error {
    MountError { refusal, message: message.into() }.into()
}

/// Returns the reason for the masters if a start has failed because of a mount.
pub fn mount_refusal(error: &io::Error) -> Option<MountRefusal> {
    Some(error.get_ref()?.downcast_ref::<MountError>()?.refusal)
}

/// The volumes that the instructions of a task name.
pub fn volumes_of(instructions: &Instructions) -> impl Iterator<Item = VolumeId> {
    instructions.volumes.iter().map(|volume| VolumeId::from(volume.id.as_str()))
}

/// The named volume that a mount refers to, if any.
pub(crate) fn named_volume(volume: &Volume) -> Option<&DockerVolume> {
    volume.source.as_ref()?.docker_volume.as_ref().filter(|_| volume.host_path.is_none())
}

/// Returns true if a named volume has a driver or options, which only Docker understands.
pub(crate) fn needs_docker(volume: &DockerVolume) -> bool {
    let has_options = volume.driver_options.as_ref().is_some_and(|options| !options.parameter.is_empty());
    has_options || !matches!(volume.driver(), "" | "local")
}

/// A hash for names. It is cryptographic, because a team must not be able to reach the volume of another
/// team.
fn hash(text: &str) -> String {
    Blake2s256::digest(text.as_bytes()).iter().take(HASH_BYTES).map(|byte| format!("{byte:02x}")).collect()
}

/// Creates a directory and its parents. Other users cannot enter them, because a volume can contain programs
/// that make every user root.
fn create_private_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Runs blocking work on a path, after the earlier work on the same path. Repeated requests about a file
/// system that does not answer therefore occupy only one thread. The text of an error starts with the path.
async fn blocking_at<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let path = path.to_owned();
    let mut locks = PATH_LOCKS.lock().await;
    locks.retain(|_, lock| lock.strong_count() > 0);
    let lock = locks.get(&path).and_then(Weak::upgrade).unwrap_or_default();
    locks.insert(path.clone(), Arc::downgrade(&lock));
    drop(locks);
    let guard = lock.lock_owned().await;
    spawn_blocking(move || {
        let _guard = guard;
        work(&path).map_err(|error| with_path(&path, &error))
    })
    .await?
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
