//! Carries [`Instructions`] from the masters to a built-in executor.
//!
//! The masters append them to the encoded `TaskInfo`, under a field number that Mesos does not have. They
//! thus stay with their task in the state, on the link, in the agent's checkpoint and in its inventory.
//! Decoding a `TaskInfo` drops them. So no API shows them, and no client can send them: the masters decode
//! each task of a client, and store their own encoding.
//!
//! The executor API has only the messages of Mesos. For this last step, the agent overwrites the task's
//! `data`, which has no other meaning for a built-in executor.

use std::fmt;

use bytes::Bytes;
use prost::Message;

use crate::{
    instructions::{Instructions, MountOption, TaskKind, TeamLogin},
    mesos::v1::{TaskInfo, executor_info},
    wire::{self, Records, Value},
};

/// The agent uses the two numbers below this one for the secrets of a task.
const FIELD: u32 = 50_002;
/// Maximum size of encoded instructions, in bytes: twice that of a revision. Larger ones are malformed.
const BYTES_MAX: usize = 2 << 20;

impl Instructions {
    /// Reads the instructions beside an encoded `TaskInfo`. Missing or malformed ones are empty.
    pub fn of_task(info: &[u8]) -> Self {
        let found = Records::of(info).find(|(number, _)| *number == FIELD);
        let encoded = found.and_then(|(_, value)| value.bytes()).filter(|bytes| bytes.len() <= BYTES_MAX);
        Self::decode(encoded.unwrap_or_default()).unwrap_or_default()
    }

    /// Returns an encoded `TaskInfo` with these instructions beside it. Empty instructions change nothing.
    pub fn attach(&self, info: Bytes) -> Bytes {
        let encoded = self.encode_to_vec();
        if encoded.is_empty() {
            return info;
        }
        wire::with(&info, FIELD, Value::Bytes(&encoded)).map_or(info, Bytes::from)
    }

    /// Prepares a task for its executor. A custom executor gets the `data` of its framework instead.
    pub fn hand_over(&self, task: &mut TaskInfo) {
        if has_built_in_executor(task) {
            let encoded = self.encode_to_vec();
            task.data = if encoded.is_empty() { None } else { Some(encoded.into()) };
        }
    }

    /// Reads the instructions of a task that has passed [`Self::hand_over`].
    pub fn received(task: &TaskInfo) -> Self {
        if !has_built_in_executor(task) {
            return Self::default();
        }
        Self::decode(task.data.clone().unwrap_or_default()).unwrap_or_default()
    }

    /// Returns true for a task of a stack.
    pub fn is_instance(&self) -> bool {
        self.kind() != TaskKind::Framework
    }
}

fn has_built_in_executor(task: &TaskInfo) -> bool {
    task.executor.as_ref().is_none_or(|executor| executor.r#type() == executor_info::Type::Default)
}

impl MountOption {
    /// The name in Docker and in Compose files.
    pub fn name(self) -> &'static str {
        match self {
            Self::Nocopy => "nocopy",
            Self::SelinuxShared => "z",
            Self::SelinuxPrivate => "Z",
            Self::Private => "private",
            Self::Rprivate => "rprivate",
            Self::Shared => "shared",
            Self::Rshared => "rshared",
            Self::Slave => "slave",
            Self::Rslave => "rslave",
        }
    }

    /// The inverse of [`Self::name`].
    pub fn from_name(name: &str) -> Option<Self> {
        (0..i32::MAX).map_while(|number| Self::try_from(number).ok()).find(|option| option.name() == name)
    }
}

impl fmt::Debug for TeamLogin {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "login of {} for {}", self.owner, self.registry)
    }
}
