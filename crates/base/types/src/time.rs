//! Time types. Decisions depend only on *cluster time*. *Wall-clock time* is for display and maintenance
//! windows.

use minicbor::{Decode, Encode};
use serde::Serialize;

use crate::{Epoch, LaunchId};

/// Milliseconds: a duration, or the cluster time since the cluster was created. Cluster time is only used to
/// measure durations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
#[cbor(transparent)]
pub struct Millis(#[n(0)] pub u64);

impl Millis {
    /// Zero milliseconds.
    pub const ZERO: Self = Self(0);
    /// The maximum value, used as "never".
    pub const FOREVER: Self = Self(u64::MAX);

    /// Converts whole seconds.
    pub const fn from_secs(secs: u64) -> Self {
        Self(secs.saturating_mul(1000))
    }

    /// `self + other`, at most [`Millis::FOREVER`].
    pub const fn saturating_add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }

    /// `self - other`, at least zero.
    pub const fn saturating_sub(self, other: Self) -> Self {
        Self(self.0.saturating_sub(other.0))
    }
}

/// Milliseconds since 1970-01-01T00:00:00Z by the leader's clock. For display and maintenance windows only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
#[cbor(transparent)]
pub struct WallMillis(#[n(0)] pub u64);

/// Version of an agent's converted resources. It increases with each change. It also increases when the
/// cluster is restored from a backup, because a restored cluster has a higher incarnation. The default value
/// means that nothing was ever converted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
pub struct ResourceVersion {
    /// Incarnation of the cluster at the change.
    #[n(0)]
    pub incarnation: u64,
    /// Log position of the command that made the change.
    #[n(1)]
    pub epoch: Epoch,
}

/// Log position and time of a command. The leader chooses the times, and they are part of the log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommandStamp {
    /// Log index of the entry.
    pub index: u64,
    /// Position of the command in the entry.
    pub position: u32,
    /// Raft term of the entry.
    pub term: u64,
    /// Cluster time of the command.
    pub now: Millis,
    /// Wall-clock time of the command.
    pub wall: WallMillis,
}

/// Maximum number of tasks that one command may launch. Also used as the distance between the launch ids of
/// consecutive commands in an entry.
pub const LAUNCHES_PER_COMMAND_MAX: u32 = 1000;

/// Maximum number of commands in one entry; the proposer adds at most 256. Also used as the distance between
/// the epochs of consecutive entries.
pub const COMMANDS_PER_ENTRY_MAX: u32 = 4096;

impl CommandStamp {
    /// Epoch of everything that begins with this command. Epochs are unique per command and increase with the
    /// log.
    pub fn epoch(&self) -> Epoch {
        debug_assert!(self.position < COMMANDS_PER_ENTRY_MAX);
        Epoch(self.index * u64::from(COMMANDS_PER_ENTRY_MAX) + u64::from(self.position))
    }

    /// Launch id of the task with index `task` in this command. The index must be below
    /// [`LAUNCHES_PER_COMMAND_MAX`].
    pub fn launch(&self, task: u32) -> LaunchId {
        debug_assert!(task < LAUNCHES_PER_COMMAND_MAX);
        LaunchId { index: self.index, position: self.position * LAUNCHES_PER_COMMAND_MAX + task }
    }
}
