//! The user namespace of a Docker container on an engine with `userns-remap`.

use minicbor::{Decode, Encode};
use serde::Serialize;

/// Decides which ids the users of a container have on the machine, and thus who owns its files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize)]
#[cbor(index_only)]
pub enum UserNamespace {
    /// The engine's own range of ids, which owns the files of images and new volumes.
    #[default]
    #[n(0)]
    Remapped,
    /// The ids of the machine.
    #[n(1)]
    Host,
}

impl UserNamespace {
    /// The name in files and messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Remapped => "remapped",
            Self::Host => "host",
        }
    }

    /// The inverse of [`Self::name`].
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Remapped, Self::Host].into_iter().find(|namespace| namespace.name() == name)
    }
}
