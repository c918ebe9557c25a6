//! Keeps the fields that version 0.1 cannot read out of the log, while its masters may be members of the
//! cluster.

use mesarch_proto::stack::{Definition, Service};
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

/// Warns of the dropped fields that a service will need later. A policy for failures is not among them: it
/// concerns only the rollout of its own deploy.
pub(super) fn warnings(state: &State, definition: Option<&Definition>) -> Vec<String> {
    if state.level() >= LEVEL_2 {
        return Vec::new();
    }

    let services = definition.into_iter().flat_map(|definition| &definition.services);
    let warn = |service: &Service| {
        format!(
            "{}: `replicas_share_data` is not stored before feature level 2; deploy this file again when the \
             upgrade of the masters is complete",
            service.name
        )
    };
    services.filter(|service| service.replicas_share_data).map(warn).collect()
}
