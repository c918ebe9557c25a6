//! The gRPC service for the model of the cluster.

use std::sync::Arc;

use mesarch_http_server::grpc::encoded_message;
use mesarch_proto::cluster::{
    DrainAgentReply, DrainAgentRequest, Events, EventsRequest, KillTasksReply, KillTasksRequest, ListRequest,
    MarkAgentGoneReply, MarkAgentGoneRequest, NameRequest, Names, Objects, Queue, QueueRequest,
    RemoveFrameworkReply, RemoveFrameworkRequest, RevisionRequest, RevisionText, RunQuery, RunReport,
    Summary, SummaryRequest, cluster_server::Cluster,
};
use mesarch_state::command::DrainAgent;
use mesarch_types::{Millis, valid_text_id};
use tonic::{Request, Response, Status};

use super::{context, status};
use crate::{
    context::ServerContext,
    operator::{ApiError, Operator, cluster::Reader, validation::invalid},
    transport::unknown_fields::{
        self, DRAIN_AGENT_REQUEST, KILL_TASKS_REQUEST, MARK_AGENT_GONE_REQUEST, REMOVE_FRAMEWORK_REQUEST,
    },
};

#[derive(Debug)]
pub(super) struct Service {
    pub(super) server: Arc<ServerContext>,
}

pub(super) fn respond<T>(result: Result<T, ApiError>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|error| status(&error))
}

impl Cluster for Service {
    async fn summarize(&self, request: Request<SummaryRequest>) -> Result<Response<Summary>, Status> {
        let caller = &context(&request)?.caller;
        respond(Reader { server: &self.server, caller }.summary(request.into_inner()).await)
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<Objects>, Status> {
        let caller = &context(&request)?.caller;
        respond(Reader { server: &self.server, caller }.list(request.into_inner()).await)
    }

    async fn get(&self, request: Request<NameRequest>) -> Result<Response<Objects>, Status> {
        let caller = &context(&request)?.caller;
        respond(Reader { server: &self.server, caller }.get(request.into_inner()).await)
    }

    async fn resolve(&self, request: Request<NameRequest>) -> Result<Response<Objects>, Status> {
        let caller = &context(&request)?.caller;
        respond(Reader { server: &self.server, caller }.resolve(request.into_inner()).await)
    }

    async fn complete(&self, request: Request<NameRequest>) -> Result<Response<Names>, Status> {
        let caller = &context(&request)?.caller;
        respond(Reader { server: &self.server, caller }.complete(request.into_inner()).await)
    }

    async fn get_queue(&self, request: Request<QueueRequest>) -> Result<Response<Queue>, Status> {
        let caller = &context(&request)?.caller;
        respond(Reader { server: &self.server, caller }.queue(request.into_inner()).await)
    }

    async fn list_events(&self, request: Request<EventsRequest>) -> Result<Response<Events>, Status> {
        let caller = &context(&request)?.caller;
        respond(Reader { server: &self.server, caller }.events(request.into_inner()).await)
    }

    async fn get_revision(
        &self,
        request: Request<RevisionRequest>,
    ) -> Result<Response<RevisionText>, Status> {
        let caller = &context(&request)?.caller;
        respond(Reader { server: &self.server, caller }.revision(request.into_inner()).await)
    }

    async fn get_run(&self, request: Request<RunQuery>) -> Result<Response<RunReport>, Status> {
        let caller = &context(&request)?.caller;
        respond(Reader { server: &self.server, caller }.run(request.into_inner()).await)
    }

    async fn kill_tasks(
        &self,
        request: Request<KillTasksRequest>,
    ) -> Result<Response<KillTasksReply>, Status> {
        let context = context(&request)?;
        let encoded = encoded_message(&request)?;
        let killed = async {
            let operator = Operator::at_leader(&self.server, &context).await?;
            unknown_fields::check(KILL_TASKS_REQUEST, encoded).await?;
            operator.kill_tasks(request.into_inner()).await
        };
        respond(killed.await.map(|()| KillTasksReply {}))
    }

    async fn drain_agent(
        &self,
        request: Request<DrainAgentRequest>,
    ) -> Result<Response<DrainAgentReply>, Status> {
        let context = context(&request)?;
        let encoded = encoded_message(&request)?;
        let request = request.into_inner();
        if !valid_text_id(&request.agent) {
            return respond(Err(invalid("agent: must be the full id of an agent").into()));
        }

        let drain = DrainAgent {
            agent: request.agent.into(),
            max_grace_ns: request
                .max_grace_period_ms
                .map(|ms| ms.saturating_mul(1_000_000).min(i64::MAX.unsigned_abs())),
            mark_gone: request.mark_gone,
            deadline: request.deadline_ms.map(Millis),
        };
        let drained = async {
            let operator = Operator::at_leader(&self.server, &context).await?;
            unknown_fields::check(DRAIN_AGENT_REQUEST, encoded).await?;
            operator.drain_agent(drain).await
        };
        respond(drained.await.map(|()| DrainAgentReply {}))
    }

    async fn mark_agent_gone(
        &self,
        request: Request<MarkAgentGoneRequest>,
    ) -> Result<Response<MarkAgentGoneReply>, Status> {
        let context = context(&request)?;
        let encoded = encoded_message(&request)?;
        let request = request.into_inner();
        if !valid_text_id(&request.agent) {
            return respond(Err(invalid("agent: must be the full id of an agent").into()));
        }

        let removed = async {
            let operator = Operator::at_leader(&self.server, &context).await?;
            unknown_fields::check(MARK_AGENT_GONE_REQUEST, encoded).await?;
            operator.mark_agent_gone(request.agent.into(), &request.allow).await
        };
        respond(removed.await.map(|()| MarkAgentGoneReply {}))
    }

    async fn remove_framework(
        &self,
        request: Request<RemoveFrameworkRequest>,
    ) -> Result<Response<RemoveFrameworkReply>, Status> {
        let context = context(&request)?;
        let encoded = encoded_message(&request)?;
        let framework = request.into_inner().framework.into();
        let removed = async {
            let operator = Operator::at_leader(&self.server, &context).await?;
            unknown_fields::check(REMOVE_FRAMEWORK_REQUEST, encoded).await?;
            operator.remove_framework(framework).await
        };
        respond(removed.await.map(|()| RemoveFrameworkReply {}))
    }
}
