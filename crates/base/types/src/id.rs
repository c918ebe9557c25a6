//! Identifiers. Each one is a type of its own, so that the compiler detects mix-ups.
//!
//! Text ids are reference-counted (`Arc<str>`), so cloning them is cheap. The APIs check their syntax with
//! [`valid_text_id`]; all other code treats them as opaque.

use std::{
    cmp::Ordering,
    fmt,
    hash::{Hash, Hasher},
    str::FromStr,
    sync::Arc,
};

use minicbor::{Decode, Encode};
use serde::{Serialize, Serializer};
use uuid::fmt::Hyphenated;

use crate::cbor;

/// Maximum length of a text id in bytes. Ids become file names, which are limited to 255 bytes.
pub const TEXT_ID_BYTES_MAX: usize = 255;
/// Length up to which the id of a task is not shortened, in bytes.
pub const TASK_ID_BYTES: usize = 24;

/// Returns true if `id` is valid for a task, executor or framework. As in Mesos, ids become directory names.
/// A valid id is not empty, has at most [`TEXT_ID_BYTES_MAX`] bytes, contains no control character, `/` or
/// `\`, and is neither `.` nor `..`.
pub fn valid_text_id(id: &str) -> bool {
    !id.is_empty()
        && id.len() <= TEXT_ID_BYTES_MAX
        && id != "."
        && id != ".."
        && !id.chars().any(|c| c.is_control() || c == '/' || c == '\\')
}

/// Returns true if `name` can be the host name of an agent: a valid text id without white space. Host names
/// become parts of URLs and log lines.
pub fn valid_host_name(name: &str) -> bool {
    valid_text_id(name) && !name.contains(char::is_whitespace)
}

macro_rules! text_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Eq, Encode, Decode, Serialize)]
        #[cbor(transparent)]
        pub struct $name(#[cbor(n(0), with = "cbor")] Arc<str>);

        /// Compares the addresses first. Most equal ids share their allocation, and reading the text can miss
        /// the CPU cache.
        impl PartialEq for $name {
            fn eq(&self, other: &Self) -> bool {
                Arc::ptr_eq(&self.0, &other.0) || self.0 == other.0
            }
        }

        impl Hash for $name {
            fn hash<H: Hasher>(&self, state: &mut H) {
                // Must equal the hash of the text, because maps are searched by text.
                self.0.hash(state);
            }
        }

        impl Ord for $name {
            fn cmp(&self, other: &Self) -> Ordering {
                if Arc::ptr_eq(&self.0, &other.0) {
                    Ordering::Equal
                } else {
                    self.0.cmp(&other.0)
                }
            }
        }

        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl $name {
            /// The id as text.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                Self(Arc::from(text))
            }
        }

        impl From<String> for $name {
            fn from(text: String) -> Self {
                Self(Arc::from(text))
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        impl std::borrow::Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:?}", &*self.0)
            }
        }
    };
}

text_id!(
    /// Id of a framework: `<cluster>-<incarnation>-<number>`, assigned by the masters.
    FrameworkId
);
text_id!(
    /// Id of an agent: `<cluster>-<incarnation>-S<number>`, assigned by the masters. It survives restarts of
    /// the agent.
    AgentId
);
text_id!(
    /// Id of an offer: `<cluster>-<incarnation>-O<number>`, assigned by the masters.
    OfferId
);
text_id!(
    /// Id of a task, chosen by its framework. Unique among the framework's live tasks.
    TaskId
);
text_id!(
    /// Id of an executor, chosen by its framework. Unique per framework and agent.
    ExecutorId
);
text_id!(
    /// Id of an operation on resources, chosen by a framework that wants status updates about it. Unique
    /// among the framework's unacknowledged operations.
    OperationId
);
text_id!(
    /// Id of one run of an executor: a uuid in text form, derived from the launch that started the run.
    ContainerId
);
text_id!(
    /// Id of a scheduler's event stream, as in the header `Mesos-Stream-Id`: a UUID. The stream of a native
    /// driver also has a space and the driver's pid, so that the next leader recognizes the driver.
    StreamId
);

impl StreamId {
    /// Creates the id for a stream of the native driver with this pid.
    pub fn of_driver(uuid: impl fmt::Display, pid: impl fmt::Display) -> Self {
        format!("{uuid} {pid}").into()
    }

    /// The pid of the native driver that reads the stream.
    pub fn driver(&self) -> Option<&str> {
        self.0.split_once(' ').map(|(_, pid)| pid)
    }
}

text_id!(
    /// A role path such as `eng/web`; `*` is the default role.
    Role
);

/// Defines an id of sixteen bytes that is displayed as a uuid.
macro_rules! uuid_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
        #[cbor(transparent)]
        pub struct $name(#[cbor(n(0), with = "cbor")] pub [u8; 16]);

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&uuid::Uuid::from_bytes(self.0), f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }

        impl TryFrom<&[u8]> for $name {
            type Error = std::array::TryFromSliceError;

            fn try_from(bytes: &[u8]) -> Result<Self, Self::Error> {
                Ok(Self(bytes.try_into()?))
            }
        }

        impl FromStr for $name {
            type Err = uuid::Error;

            fn from_str(text: &str) -> Result<Self, uuid::Error> {
                text.parse().map(|uuid: Hyphenated| Self(uuid.into_uuid().into_bytes()))
            }
        }
    };
}

uuid_id!(
    /// Id of a cluster, generated when the cluster is created.
    ClusterId
);
uuid_id!(
    /// Id of a status update. The executor generates it, or the agent derives it from launch and state.
    UpdateUuid
);

impl Role {
    /// The default role, `*`.
    pub fn any() -> Self {
        Self::from("*")
    }
}

/// Id of a master in the Raft group. A master that lost its disk gets a new id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Id of a task launch: the log index of the accepting entry, and the position of the task in that entry.
///
/// A framework may use a task id again, and each use has its own launch id. A message with an older launch id
/// than the live one belongs to an earlier task and is ignored. Launch ids increase, so an agent stores only
/// the highest one instead of a list of finished launches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
pub struct LaunchId {
    /// Log index of the entry that accepted the task.
    #[n(0)]
    pub index: u64,
    /// Position of the task among all launches of that entry.
    #[n(1)]
    pub position: u32,
}

/// Identifies one launch of a task. Several launches may use the same task id, one after the other.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct TaskKey {
    /// The task's framework.
    #[n(0)]
    pub framework: FrameworkId,
    /// Id of the task.
    #[n(1)]
    pub task: TaskId,
    /// Id of the launch.
    #[n(2)]
    pub launch: LaunchId,
}

impl fmt::Display for LaunchId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.index, self.position)
    }
}

/// Log position (entry and command) at which something began, for example a subscription. See
/// [`At::epoch`](crate::CommandStamp::epoch).
///
/// A command that ends something contains the epoch of its beginning. The command is rejected if there is a
/// newer beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
#[cbor(transparent)]
pub struct Epoch(#[n(0)] pub u64);

/// Identifies an entry of the masters' log. Later entries compare as greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct LogPosition {
    /// Incarnation of the cluster.
    #[n(0)]
    pub incarnation: u64,
    /// The Raft term of the entry.
    #[n(1)]
    pub term: u64,
    /// The log index of the entry.
    #[n(2)]
    pub index: u64,
}

/// Fencing token of a leader. An agent stores the highest token that it has seen, and rejects messages with a
/// lower one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct FencingToken {
    /// Id of the cluster. Tokens of different clusters are not comparable; an agent rejects them.
    #[n(0)]
    pub cluster: ClusterId,
    /// Incarnation of the cluster. Restore and recovery raise it.
    #[n(1)]
    pub incarnation: u64,
    /// The leader's Raft term.
    #[n(2)]
    pub term: u64,
}

impl FencingToken {
    /// Returns true if an agent whose highest token is `highest` may accept messages with this token.
    pub fn admits_after(&self, highest: &FencingToken) -> bool {
        self.cluster == highest.cluster
            && (self.incarnation, self.term) >= (highest.incarnation, highest.term)
    }
}
