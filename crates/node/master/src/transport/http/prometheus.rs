//! The endpoints for Prometheus: the metrics of this master, and the list of all masters and agents.

use axum::body::Body;
use http::Response;
use mesarch_http_server::node_api::endpoints as node;
use mesarch_mesos_api::{Query, url::authority};
use serde::Serialize;

use super::error_response;
use crate::{
    context::ServerContext,
    leader::leadership::Leadership,
    metrics,
    operator::{ApiError, health},
};

/// One entry of Prometheus' HTTP service discovery.
#[derive(Serialize)]
struct TargetGroup<'a> {
    targets: [String; 1],
    labels: Labels<'a>,
}

#[derive(Serialize)]
struct Labels<'a> {
    /// `master` or `agent`.
    mesarch_component: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    agent: Option<&'a str>,
    /// The name of a machine whose target is its IP address.
    #[serde(skip_serializing_if = "Option::is_none")]
    instance: Option<String>,
}

/// Serves `/metrics`.
pub(super) fn metrics(server: &ServerContext) -> Response<Body> {
    node::prometheus(server.exporter.as_ref().map(|exporter| {
        || {
            metrics::maintenance(&server.newest().state);
            let health = health::local(server);
            metrics::failures_tolerated(health.failures_tolerated);

            let mut text = exporter.render();
            text.push_str(&metrics::render_members(&health));
            text.push_str(&server.resource_seconds.load());
            if let Leadership::Leading(leader) = &*server.leadership.borrow() {
                text.push_str(&leader.cluster_metrics.load());
            }
            text
        }
    }))
}

/// Lists the members and the agents, except unreachable ones. Every master answers from its own state, so
/// that monitoring works without a leader.
pub(super) async fn targets(server: &ServerContext) -> Response<Body> {
    let health = health::local(server);
    let published = server.newest();

    let write = move || {
        let masters = health.members.iter().map(|member| TargetGroup {
            targets: [member.client.clone()],
            labels: Labels {
                mesarch_component: "master",
                agent: None,
                instance: Some(health.instance_of(member)).filter(|instance| *instance != member.client),
            },
        });
        let agents = published.state.agents().map(|agent| TargetGroup {
            targets: [authority(agent.spec.host(), agent.spec.port)],
            labels: Labels {
                mesarch_component: "agent",
                agent: Some(agent.id.as_str()),
                instance: agent.spec.ip.is_some().then(|| authority(&agent.spec.hostname, agent.spec.port)),
            },
        });
        node::json(&masters.chain(agents).collect::<Vec<_>>(), &Query::parse(None))
    };

    server.large_call_pool.run(write).await.unwrap_or_else(|error| error_response::of(&ApiError::from(error)))
}
