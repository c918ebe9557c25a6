//! The gRPC service for the model of the cluster.

use std::sync::Arc;

use mesarch_proto::cluster::{
    Events, EventsRequest, KillTasksReply, KillTasksRequest, ListRequest, NameRequest, Names, Objects,
    RemoveFrameworkReply, RemoveFrameworkRequest, Summary, SummaryRequest, cluster_server::Cluster,
};
use tonic::{Request, Response, Status};

use super::{context, status};
use crate::{
    context::ServerContext,
    operator::{ApiError, Operator, cluster::Reader},
};

#[derive(Debug)]
pub(super) struct Service {
    pub(super) server: Arc<ServerContext>,
}

fn respond<T>(result: Result<T, ApiError>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|error| status(&error))
}

#[tonic::async_trait]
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

    async fn list_events(&self, request: Request<EventsRequest>) -> Result<Response<Events>, Status> {
        let caller = &context(&request)?.caller;
        respond(Reader { server: &self.server, caller }.events(request.into_inner()).await)
    }

    async fn kill_tasks(
        &self,
        request: Request<KillTasksRequest>,
    ) -> Result<Response<KillTasksReply>, Status> {
        let context = context(&request)?;
        let killed = async {
            Operator::at_leader(&self.server, &context).await?.kill_tasks(request.into_inner()).await
        };
        respond(killed.await.map(|()| KillTasksReply {}))
    }

    async fn remove_framework(
        &self,
        request: Request<RemoveFrameworkRequest>,
    ) -> Result<Response<RemoveFrameworkReply>, Status> {
        let (context, framework) = (context(&request)?, request.into_inner().framework.into());
        let removed =
            async { Operator::at_leader(&self.server, &context).await?.remove_framework(framework).await };
        respond(removed.await.map(|()| RemoveFrameworkReply {}))
    }
}
