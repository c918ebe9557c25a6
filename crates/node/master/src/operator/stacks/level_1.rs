//! Keeps the fields that version 0.1 cannot read out of the log, while its masters may be members of the
//! cluster.

use mesarch_proto::stack::Service;
use mesarch_state::{LEVEL_2, State};

/// Drops the fields of a definition that have no effect before feature level 2.
pub(super) fn drop_newer_fields(state: &State, services: &mut [Service]) {
    if state.level() >= LEVEL_2 {
        return;
    }

    for service in services {
        service.replicas_share_data = false;
        if let Some(update) = &mut service.update {
            update.roll_back_on_failure = false;
        }
    }
}
