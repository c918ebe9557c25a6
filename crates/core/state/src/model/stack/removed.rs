//! The uses of data in removed stacks. The rule of consent compares the next deploy with them, so that a
//! removal and a deploy need the same consents as the deploy alone.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_types::{Role, data::VolumeId};
use minicbor::{Decode, Encode};

use super::Stack;

/// The container paths of the mounts and anonymous volumes, by service.
pub(super) type MountPoints = BTreeMap<String, BTreeSet<String>>;

/// A removed stack that has left data.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct RemovedStack {
    #[n(0)]
    pub(super) name: String,
    #[n(1)]
    pub(super) role: Role,
    #[n(2)]
    pub(super) uses: Vec<FormerUse>,
    #[n(3)]
    pub(super) mount_points: MountPoints,
}

/// The stored form of `Use` in `consent.rs`, which explains the fields.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct FormerUse {
    #[n(0)]
    pub(super) service: String,
    #[n(1)]
    pub(super) id: VolumeId,
    #[n(2)]
    pub(super) path: String,
    #[n(3)]
    pub(super) files: Option<String>,
    #[n(4)]
    pub(super) is_writable: bool,
    #[n(5)]
    pub(super) is_job: bool,
    #[n(6)]
    pub(super) instances: u32,
}

impl RemovedStack {
    pub(crate) fn precedes(&self, stack: &Stack) -> bool {
        *self.name == *stack.name && self.role == stack.role
    }

    /// Drops the uses of a deleted volume.
    pub(crate) fn forget(&mut self, id: &VolumeId) {
        self.uses.retain(|former| former.id != *id);
    }
}
