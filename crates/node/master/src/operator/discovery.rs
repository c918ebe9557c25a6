//! Lists the ready instances of stacks for programs outside of the cluster. Every master answers from its own
//! state.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mesarch_mesos_api::url::authority;
use mesarch_services_core::{discovery_advice, ready_instances, traefik};
use mesarch_state::{
    Published, State,
    model::stack::{ServiceSpec, Stack},
};
use mesarch_types::{Millis, acl::Permissions};
use serde_json::{Value, json};

use super::ApiError;
use crate::{context::ServerContext, replica::clock::wall_now, security::stacks::may_discover};

/// Maximum age of the state. With a consumer that asks every five seconds, it stays below the default
/// `shutdown_delay`.
const STALENESS_MAX: Duration = Duration::from_secs(3);

/// The program that reads a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Consumer {
    Traefik,
    Prometheus,
}

/// Returns the state, unless it may lack instances. Consumers keep their last list after an error, but not
/// after an empty one.
pub(crate) fn current_state(server: &ServerContext) -> Result<Arc<Published>, ApiError> {
    let is_fresh = server.consensus.staleness().is_some_and(|age| age <= STALENESS_MAX);
    let published = server.newest();
    let state = &published.state;
    // Only the leader has a clock for the cluster time.
    let now = state.now().saturating_add(Millis(wall_now().0.saturating_sub(state.wall().0)));

    if !is_fresh || state.cluster().is_none() || state.awaits_unknown_agents_at(now) {
        return Err(ApiError::Unavailable(
            "this master does not know the present instances; ask another one".to_owned(),
        ));
    }
    Ok(published)
}

/// Returns the document with the instances that the caller may see.
pub(crate) async fn document(
    server: &ServerContext,
    permissions: Arc<Permissions>,
    consumer: Consumer,
) -> Result<Value, ApiError> {
    let published = current_state(server)?;
    let write = move || {
        let state = &published.state;
        let stacks =
            state.stacks().map(|stack| &**stack).filter(|stack| may_discover(&permissions, state, stack));
        match consumer {
            Consumer::Traefik => traefik::document(state, stacks),
            Consumer::Prometheus => stacks.flat_map(|stack| target_groups(state, stack)).collect(),
        }
    };
    server.view_pool.run(write).await.map_err(|_| ApiError::TooManyReads)
}

/// One group of Prometheus' `http_sd` for each TCP port of each instance.
fn target_groups(state: &State, stack: &Stack) -> Vec<Value> {
    let mut groups = Vec::new();
    for service in stack.services.keys() {
        let Some(spec) = stack.current_spec(service) else { continue };
        if let Some(advice) = discovery_advice(spec) {
            // Prometheus ignores a group without targets. It is for the user who searches this document.
            let labels = json!({
                "__meta_mesarch_stack": &*stack.name,
                "__meta_mesarch_service": service,
                "__meta_mesarch_advice": advice,
            });
            groups.push(json!({ "targets": [], "labels": labels }));
        }

        let own = service_labels(spec);
        for endpoint in ready_instances(state, stack, service) {
            for (target, port) in endpoint.ports(false) {
                let fixed = [
                    ("stack", stack.name.to_string()),
                    ("role", stack.role.to_string()),
                    ("service", service.clone()),
                    ("slot", endpoint.instance.slot.shown_number().to_string()),
                    ("task", endpoint.task.to_string()),
                    ("hostname", endpoint.agent.hostname.to_string()),
                    ("port", target.to_string()),
                ];
                let all =
                    fixed.into_iter().map(|(key, value)| (key.to_owned(), value)).chain(own.iter().cloned());
                let labels: BTreeMap<_, _> =
                    all.map(|(key, value)| (format!("__meta_mesarch_{key}"), value)).collect();
                groups.push(json!({ "targets": [authority(endpoint.agent.host(), port)], "labels": labels }));
            }
        }
    }
    groups
}

/// Returns the labels of a service, with names that Prometheus accepts. Skips the labels for Traefik.
fn service_labels(spec: &ServiceSpec) -> Vec<(String, String)> {
    /// Each group repeats the labels of its service, so their size in bytes is limited.
    const LABEL_BYTES_MAX: usize = 1024;

    let mut labels = Vec::new();
    let mut bytes = 0;
    for (key, value) in &spec.labels {
        if traefik::is_label(key) || bytes + key.len() + value.len() > LABEL_BYTES_MAX {
            continue;
        }

        bytes += key.len() + value.len() + "__meta_mesarch_label_".len();
        let name = key.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
        labels.push((format!("label_{name}"), value.clone()));
    }
    labels
}
