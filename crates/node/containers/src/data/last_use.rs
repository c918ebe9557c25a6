//! Records the mounts with which each slot has last started. Restored masters learn from them which data a
//! stack has used since their backup, also if its instances have ended.

use std::{cmp::Reverse, io, path::Path};

use mesarch_types::{
    cbor,
    data::{DataUse, VolumeId},
};

use super::mark::{Mark, Marks};

/// Maximum number of uses in one mark. The oldest ones are forgotten.
const USES_KEPT: usize = 256;
/// Maximum size of the uses in an inventory, in bytes. The oldest ones are left out.
const REPORT_BYTES_MAX: usize = 1 << 20;

/// Replaces the earlier uses of a volume by the same slot. All `uses` belong to one task.
pub(super) async fn record(marks: &Marks, id: &VolumeId, uses: Vec<DataUse>) -> io::Result<()> {
    let Some(user) = uses.first().and_then(DataUse::user) else { return Ok(()) };
    let is_own = move |used: &DataUse| used.user().as_ref() == Some(&user);
    let is_restart = marks.get(id).await?.uses.iter().any(&is_own);

    let change = move |mark: &mut Mark| {
        mark.uses.retain(|used| !is_own(used));
        mark.uses.extend(uses);
        let excess = mark.uses.len().saturating_sub(USES_KEPT);
        mark.uses.drain(..excess);
    };
    match marks.update(id, change).await {
        // An instance must be able to restart on a full disk.
        Err(error) if is_restart => {
            tracing::warn!(%error, volume = %id, "cannot record the last user of a volume");
            Ok(())
        }
        result => result,
    }
}

/// The uses in all marks of an agent, newest first. Needs neither the volumes' disks nor Docker.
///
/// An unreadable mark is only logged, because it must neither hide the others nor keep the agent from
/// attaching. Each survey of its volume fails, and so does each start on it.
pub async fn last_uses(work_dir: &Path) -> Vec<DataUse> {
    let marks = Marks::new(work_dir).read_each().await.unwrap_or_else(|error| vec![Err(error)]);
    let mut uses = Vec::new();
    for mark in marks {
        match mark {
            Ok(mark) => uses.extend(mark.uses),
            Err(error) => {
                tracing::error!(%error, "cannot read a mark; after a restore, deploy the newest files");
            }
        }
    }
    uses.sort_by_key(|used| Reverse(used.version()));

    let mut bytes = 0;
    uses.retain(|used| {
        bytes += cbor::encoded_len(used);
        bytes <= REPORT_BYTES_MAX
    });
    uses
}
