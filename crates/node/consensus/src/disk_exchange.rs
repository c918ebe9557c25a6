//! Spreads the disk ids of the members, so that each member knows all others soon after they have joined.
//!
//! A stranger can use the node id of a member until the receiver knows the member's disk id. Followers send
//! nothing to each other for long times, so they would otherwise learn their disk ids late.

use std::sync::Arc;
use std::time::Duration;

use mesarch_storage::DataDir;
use tokio_util::sync::CancellationToken;

use crate::control::RaftControl;

/// Interval between two checks for members with an unknown disk id.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Exchanges disk ids with all members whenever one is missing. Runs until `stop`.
pub(crate) async fn complete_disk_ids(control: Arc<RaftControl>, dir: Arc<DataDir>, stop: CancellationToken) {
    let complete = async {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let identity = dir.identity();
            let is_missing = (control.members().all())
                .any(|(node, _)| *node != identity.node && !identity.peers.contains_key(&node.0));
            if is_missing {
                control.exchange_disks().await;
            }
        }
    };
    stop.run_until_cancelled(complete).await;
}
