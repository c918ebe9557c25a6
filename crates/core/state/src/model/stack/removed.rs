//! The uses of data in removed stacks. The rule of consent compares the next deploy with them, so that a
//! removal and a deploy need the same consents as the deploy alone. A stack that a restored backup lacks
//! counts as removed.

use std::collections::{BTreeMap, BTreeSet};

use mesarch_types::{Epoch, Role, cbor, data::VolumeId};
use minicbor::{Decode, Encode};

use super::{SinceBackup, Stack, VolumeUse};

/// The container paths of the mounts and anonymous volumes, by service.
pub(super) type MountPoints = BTreeMap<String, BTreeSet<String>>;

/// A removed stack that has left data.
#[derive(Clone, Debug, PartialEq, Encode, Decode)]
pub(crate) struct RemovedStack {
    #[n(0)]
    pub(super) name: String,
    #[n(1)]
    pub(super) role: Role,
    #[n(2)]
    pub(super) uses: Vec<FormerUse>,
    #[n(3)]
    pub(super) mount_points: MountPoints,
    /// `None` before a restore.
    #[n(4)]
    pub(crate) since_backup: Option<SinceBackup>,
    /// The local data of its global services, which has no other record.
    #[cbor(n(5), default, skip_if = "cbor::is_default")]
    pub(super) global_volumes: BTreeSet<VolumeId>,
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
    /// Returns the record of a stack that only the agents remember.
    pub(crate) fn from_reports(name: String, role: Role, reports: SinceBackup) -> Self {
        Self {
            name,
            role,
            uses: Vec::new(),
            mount_points: MountPoints::new(),
            since_backup: Some(reports),
            global_volumes: BTreeSet::new(),
        }
    }

    /// Records the local data of the global services. `stack` is from before the removal.
    pub(crate) fn record_global_volumes(&mut self, stack: &Stack) {
        for former in &self.uses {
            let Some(spec) = stack.target_spec(&former.service) else { continue };
            let is_shared = spec.template.volumes.get(former.id.as_str()) == Some(&VolumeUse::Shared);
            if spec.is_global && !is_shared {
                self.global_volumes.insert(former.id.clone());
            }
        }
    }

    pub(crate) fn is_of(&self, name: &str, role: &Role) -> bool {
        self.name == name && self.role == *role
    }

    pub(crate) fn precedes(&self, stack: &Stack) -> bool {
        self.is_of(&stack.name, &stack.role)
    }

    pub(super) fn has_used(&self, id: &VolumeId) -> bool {
        let mut reported = self.since_backup.iter().flat_map(SinceBackup::uses);
        self.uses.iter().any(|former| former.id == *id) || reported.any(|used| used.volume == *id)
    }

    /// Prepares the record in a backup for the reports. The stack may have been deployed again.
    pub(super) fn expect_reports(&mut self, version: Epoch, awaits_reports: bool) {
        let services = self.uses.iter().map(|former| former.service.clone()).collect();
        let earlier = self.since_backup.take();
        self.since_backup = Some(SinceBackup::at_restore(earlier, version, services, awaits_reports));
    }

    /// Drops the uses of a deleted volume.
    pub(crate) fn forget(&mut self, id: &VolumeId) {
        self.uses.retain(|former| former.id != *id);
        self.global_volumes.remove(id);
        if let Some(reports) = &mut self.since_backup {
            reports.settle(|used| used.volume == *id);
        }
    }
}
