//! The model of the cluster as JSON below `/v1/`. `ops/docs/reference/api.md` describes the paths.

use std::{collections::BTreeSet, str::FromStr};

use axum::body::Body;
use http::{Method, Response};
use mesarch_http_server::RequestContext;
use mesarch_http_server::node_api::{endpoints as node, request_parsing::method_not_allowed};
use mesarch_mesos_api::Query;
use mesarch_proto::cluster::{
    EventsRequest, Freshness, KillTasksRequest, Kind, ListRequest, NameRequest, Objects, QueueRequest,
    RevisionRequest, RunQuery, SummaryRequest, TaskLaunch, run_task,
};
use serde_json::{Value, json};

use super::{error_response::Target, routes::ClusterPath};
use crate::{
    context::ServerContext,
    operator::{ApiError, Invalid, Operator, cluster::Reader, validation::invalid},
    transport::protocol::codes,
};

pub(super) async fn answer(
    server: &ServerContext,
    path: ClusterPath,
    method: &Method,
    target: &Target,
    context: &RequestContext,
) -> Response<Body> {
    let allowed = if path == ClusterPath::Kill { "POST" } else { "GET" };
    if method != allowed {
        return method_not_allowed(&[allowed]);
    }

    respond(server, target, execute(server, path, target.query.as_deref(), context).await).await
}

/// Writes an answer or an error as JSON, or redirects to the leader.
pub(super) async fn respond(
    server: &ServerContext,
    target: &Target,
    result: Result<Value, ApiError>,
) -> Response<Body> {
    // JSONP would let any web page read the answer with the credentials of a browser.
    let plain = Query::parse(None);
    match result {
        Ok(value) => node::json(&value, &plain),
        Err(error @ ApiError::NotLeader(_)) => target.failure(server, &error).await,
        Err(error) => {
            let body = json!({ "error": { "code": error.code().to_string(), "message": error.to_string() } });
            let mut response = node::json(&body, &plain);
            let (http_status, _) = codes(error.code());
            *response.status_mut() = http_status;
            response
        }
    }
}

struct Parameters(Query);

impl Parameters {
    fn text(&self, name: &str) -> String {
        self.0.get(name).unwrap_or_default().to_owned()
    }

    fn parsed<T: FromStr<Err: std::fmt::Display>>(&self, name: &str) -> Result<Option<T>, Invalid> {
        self.0.get(name).map(str::parse).transpose().map_err(|error| invalid(format!("{name}: {error}")))
    }

    fn or_default<T: FromStr<Err: std::fmt::Display> + Default>(&self, name: &str) -> Result<T, Invalid> {
        Ok(self.parsed(name)?.unwrap_or_default())
    }

    fn kind(&self) -> Result<i32, Invalid> {
        let kind = self
            .parsed::<Kind>("kind")
            .map_err(|_| invalid("kind: must be agent, framework, task, role or stack"))?;
        Ok(kind.unwrap_or_default().into())
    }
}

/// Returns the names of the parameters of a path, separated by spaces.
fn parameters_of(path: ClusterPath, has_name: bool) -> &'static str {
    match path {
        ClusterPath::Summary => "min_index wait_ms",
        ClusterPath::Queue => "role min_index wait_ms",
        ClusterPath::Objects(_) if has_name => "name framework min_index wait_ms",
        ClusterPath::Objects(_) => {
            "name search state all framework agent descending limit page min_index wait_ms"
        }
        ClusterPath::Resolve => "kind name framework min_index wait_ms",
        ClusterPath::Events => "since search kind id launch min_index wait_ms",
        ClusterPath::Revision => "stack revision base min_index wait_ms",
        ClusterPath::Run => "stack job run limit first_index state min_index wait_ms",
        ClusterPath::Kill => "framework id launch grace_period_ms",
    }
}

/// Rejects repeated and unknown parameters. `parameters` is the parsed form of `query`.
fn check_parameters(path: ClusterPath, query: Option<&str>, parameters: &Parameters) -> Result<(), Invalid> {
    let mut names = BTreeSet::new();
    for (name, _) in query.unwrap_or_default().split('&').filter_map(|pair| pair.split_once('=')) {
        if !names.insert(name) {
            return Err(invalid("a parameter is given twice; separate several states by commas"));
        }
    }

    // A filter with a typing error must not select everything.
    let known = parameters_of(path, parameters.0.get("name").is_some());
    let known_names: Vec<&str> = known.split(' ').collect();
    if parameters.0.clone().only(&known_names) != parameters.0 {
        return Err(invalid(format!("unknown parameter; this request has these: {known}")));
    }
    Ok(())
}

async fn execute(
    server: &ServerContext,
    path: ClusterPath,
    query: Option<&str>,
    context: &RequestContext,
) -> Result<Value, ApiError> {
    let parameters = Parameters(Query::parse(query));
    check_parameters(path, query, &parameters)?;

    let reader = Reader { server, caller: &context.caller };
    let freshness = Some(Freshness {
        min_index: parameters.parsed("min_index")?,
        wait_ms: parameters.or_default("wait_ms")?,
    });
    let name_request = |kind| NameRequest {
        freshness,
        kind,
        name: parameters.text("name"),
        framework: parameters.0.get("framework").map(str::to_owned),
    };

    Ok(match path {
        ClusterPath::Summary => json!(reader.summary(SummaryRequest { freshness }).await?),
        ClusterPath::Queue => {
            json!(reader.queue(QueueRequest { freshness, role: parameters.text("role") }).await?)
        }
        ClusterPath::Objects(kind) if parameters.0.get("name").is_some() => {
            items(kind, reader.get(name_request(kind.into())).await?)
        }
        ClusterPath::Objects(kind) => {
            let request = ListRequest {
                freshness,
                kind: kind.into(),
                search: parameters.text("search"),
                states: parameters.text("state").split_terminator(',').map(str::to_owned).collect(),
                all: parameters.or_default("all")?,
                framework: parameters.parsed("framework")?,
                agent: parameters.parsed("agent")?,
                limit: parameters.or_default("limit")?,
                page: parameters.text("page"),
                descending: parameters.or_default("descending")?,
            };
            items(kind, reader.list(request).await?)
        }
        ClusterPath::Resolve => {
            let request = name_request(parameters.kind()?);
            items(request.kind(), reader.resolve(request).await?)
        }
        ClusterPath::Events => {
            let request = EventsRequest {
                freshness,
                since: parameters.or_default("since")?,
                search: parameters.text("search"),
                kind: parameters.kind()?,
                id: parameters.text("id"),
                launch: parameters.text("launch"),
            };
            json!(reader.events(request).await?)
        }
        ClusterPath::Revision => {
            let request = RevisionRequest {
                freshness,
                stack: parameters.text("stack"),
                revision: parameters.or_default("revision")?,
                base: parameters.parsed("base")?,
            };
            json!(reader.revision(request).await?)
        }
        ClusterPath::Run => {
            let state = parameters
                .or_default::<run_task::State>("state")
                .map_err(|_| invalid("state: must be queued, running, succeeded, failed or stopped"))?;
            let query = RunQuery {
                freshness,
                stack: parameters.text("stack"),
                job: parameters.text("job"),
                run: parameters.or_default("run")?,
                limit: parameters.or_default("limit")?,
                first_index: parameters.or_default("first_index")?,
                state: state.into(),
            };
            json!(reader.run(query).await?)
        }
        ClusterPath::Kill => {
            let request = KillTasksRequest {
                framework: parameters.text("framework"),
                tasks: vec![TaskLaunch { id: parameters.text("id"), launch: parameters.text("launch") }],
                grace_period_ms: parameters.parsed("grace_period_ms")?,
            };
            Operator::at_leader(server, context).await?.kill_tasks(request).await?;
            json!({})
        }
    })
}

/// Writes the list of the requested kind under one key.
fn items(kind: Kind, objects: Objects) -> Value {
    let items = match kind {
        Kind::Unspecified | Kind::Master => json!(objects.masters),
        Kind::Agent => json!(objects.agents),
        Kind::Framework => json!(objects.frameworks),
        Kind::Task => json!(objects.tasks),
        Kind::Offer => json!(objects.offers),
        Kind::Role => json!(objects.roles),
        Kind::Stack => json!(objects.stacks),
    };
    let Objects { source, total, next_page, problems, .. } = objects;
    json!({ "source": source, "items": items, "total": total, "next_page": next_page, "problems": problems })
}
