//! The gRPC service for administrators. `request.rs` translates requests, and `reply.rs` builds responses.

mod reply;
pub(super) mod request;
mod snapshot_download;

use std::sync::Arc;

use mesarch_consensus::{NodeInfo, address_mismatch};
use mesarch_http_server::RequestContext;
use mesarch_mesos_api::convert::requested_resources_from_v1;
use mesarch_proto::admin::{
    AddMemberReply, AddMemberRequest, ConvertReply, ConvertRequest, EditScheduleReply, EditScheduleRequest,
    ExplainReply, ExplainRequest, GetPolicyReply, GetPolicyRequest, GetPrioritiesReply, GetPrioritiesRequest,
    GetQuotaReply, GetQuotaRequest, GetWeightsReply, GetWeightsRequest, GetWhitelistReply,
    GetWhitelistRequest, Member, MembersReply, MembersRequest, PromoteMemberReply, PromoteMemberRequest,
    RecordBackupReply, RecordBackupRequest, RemoveMemberReply, RemoveMemberRequest, SaveSnapshotRequest,
    SetPolicyReply, SetPolicyRequest, SetPrioritiesReply, SetPrioritiesRequest, SetQuotaReply,
    SetQuotaRequest, SetWeightsReply, SetWeightsRequest, SetWhitelistReply, SetWhitelistRequest,
    SnapshotPiece, StatusReply, StatusRequest, TransferLeaderReply, TransferLeaderRequest,
    admin_server::Admin,
};
use mesarch_state::{Published, State, Viewer};
use mesarch_types::{AgentId, Conversion, FrameworkId, NodeId, Resources, Unavailability};
use tonic::{Request, Response, Status};

use super::{Outgoing, context, status};
use crate::{
    context::ServerContext,
    leader::leadership::Leadership,
    operator::{self, ApiError, Invalid, MemberChange, Operator, health, reads::ReadSource},
    replica::clock::wall_now,
};

/// The gRPC service for administrators.
#[derive(Debug)]
pub(super) struct Service {
    pub(super) server: Arc<ServerContext>,
}

impl Admin for Service {
    async fn save_snapshot(
        &self,
        request: Request<SaveSnapshotRequest>,
    ) -> Result<Response<Outgoing<SnapshotPiece>>, Status> {
        let file = operator::backup(&self.server, &context(&request)?, request.get_ref().stale)
            .await
            .map_err(|error| status(&error))?;
        let consensus = self.server.consensus.status();
        Ok(Response::new(snapshot_download::stream_file(&consensus, file)))
    }

    async fn record_backup(
        &self,
        request: Request<RecordBackupRequest>,
    ) -> Result<Response<RecordBackupReply>, Status> {
        self.operate(&context(&request)?, (), async |operator, ()| operator.record_backup().await).await?;
        Ok(Response::new(RecordBackupReply {}))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusReply>, Status> {
        let consensus = self.server.consensus.status();
        let voters = consensus.members.voters.iter().map(|(node, info)| (node, info, true));
        let learners = consensus.members.learners.iter().map(|(node, info)| (node, info, false));
        let members: Vec<Member> = voters
            .chain(learners)
            .map(|(node, info, voter)| Member {
                node: node.0,
                raft: info.raft.clone(),
                client: info.client.clone(),
                voter,
            })
            .collect();

        let leader = consensus.leader.map_or(0, |node| node.0);
        let leader_client = members.iter().find(|member| member.node == leader);

        let raft = self.server.raft_address.clone();
        let client = self.server.identity.address().to_owned();
        // The list of the first masters can name other addresses on purpose, such as those of a proxy.
        let is_listed = |info: &NodeInfo| {
            self.server.options.initial_masters.values().any(|first| first.raft == info.raft)
        };
        let own = consensus.members.all().find(|(node, info)| **node == consensus.node && !is_listed(info));
        let mismatch = own.and_then(|(node, own)| address_mismatch(*node, own, &NodeInfo { raft, client }));

        Ok(Response::new(StatusReply {
            address_mismatch: mismatch.unwrap_or_default(),
            node: consensus.node.0,
            term: consensus.term,
            leader,
            leader_client: leader_client.map(|member| member.client.clone()).unwrap_or_default(),
            leading: matches!(*self.server.leadership.borrow(), Leadership::Leading(_)),
            applied: consensus.applied,
            members,
            cluster: consensus.cluster.map_or_else(Default::default, |cluster| cluster.0.to_vec().into()),
            incarnation: consensus.incarnation,
            snapshot: consensus.snapshot.unwrap_or(0),
            purged: consensus.purged.unwrap_or(0),
            level: self.server.newest().state.level(),
            level_known: self.server.options.feature_level_max,
            obstacle: consensus.obstacle.unwrap_or_default(),
            wall_ms: wall_now().0,
            security: self.server.keys.mode.name().to_owned(),
            ca_generation: self.server.keys.identity.as_ref().map_or(0, |identity| identity.generation()),
        }))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderReply>, Status> {
        let to = request.get_ref().to;
        let to = if to == 0 { None } else { Some(NodeId(to)) };
        operator::transfer_leader(&self.server, &context(&request)?, to)
            .await
            .map_err(|error| status(&error))?;
        Ok(Response::new(TransferLeaderReply {}))
    }

    async fn members(&self, _: Request<MembersRequest>) -> Result<Response<MembersReply>, Status> {
        let health = health::current(&self.server).await;
        Ok(Response::new(reply::members(&health)))
    }

    async fn add_member(
        &self,
        request: Request<AddMemberRequest>,
    ) -> Result<Response<AddMemberReply>, Status> {
        let (node, info) = valid(request::member(request.get_ref().member.clone()))?;
        self.change_members(&context(&request)?, MemberChange::Add(node, info)).await?;
        Ok(Response::new(AddMemberReply {}))
    }

    async fn update_member(
        &self,
        request: Request<AddMemberRequest>,
    ) -> Result<Response<AddMemberReply>, Status> {
        let (node, info) = valid(request::member(request.get_ref().member.clone()))?;
        self.change_members(&context(&request)?, MemberChange::Update(node, info)).await?;
        Ok(Response::new(AddMemberReply {}))
    }

    async fn edit_schedule(
        &self,
        request: Request<EditScheduleRequest>,
    ) -> Result<Response<EditScheduleReply>, Status> {
        self.operate(&context(&request)?, request.into_inner(), async |operator, edit| {
            let window =
                edit.start_ns.map(|start_ns| Unavailability { start_ns, duration_ns: edit.duration_ns });
            operator.reschedule(&edit.hosts, window).await
        })
        .await?;
        Ok(Response::new(EditScheduleReply {}))
    }

    async fn promote_member(
        &self,
        request: Request<PromoteMemberRequest>,
    ) -> Result<Response<PromoteMemberReply>, Status> {
        let node = valid(request::node(request.get_ref().node))?;
        self.change_members(&context(&request)?, MemberChange::Promote(node)).await?;
        Ok(Response::new(PromoteMemberReply {}))
    }

    async fn remove_member(
        &self,
        request: Request<RemoveMemberRequest>,
    ) -> Result<Response<RemoveMemberReply>, Status> {
        let node = valid(request::node(request.get_ref().node))?;
        self.change_members(&context(&request)?, MemberChange::Remove(node)).await?;
        Ok(Response::new(RemoveMemberReply {}))
    }

    async fn set_weights(
        &self,
        request: Request<SetWeightsRequest>,
    ) -> Result<Response<SetWeightsReply>, Status> {
        let context = context(&request)?;
        let weights = request.into_inner().weights.into_iter().map(request::weight).collect();
        self.operate(&context, valid(weights)?, async |operator, weights| {
            operator.set_weights(weights).await
        })
        .await?;
        Ok(Response::new(SetWeightsReply {}))
    }

    async fn get_weights(
        &self,
        request: Request<GetWeightsRequest>,
    ) -> Result<Response<GetWeightsReply>, Status> {
        self.read(&request, reply::weights).await
    }

    async fn set_quota(&self, request: Request<SetQuotaRequest>) -> Result<Response<SetQuotaReply>, Status> {
        let context = context(&request)?;
        let SetQuotaRequest { quotas, force } = request.into_inner();
        let quotas = valid(quotas.into_iter().map(request::quota).collect())?;
        let set = async |operator: Operator<'_>, quotas| operator.set_quotas(quotas, force).await;
        let rescinded = self.operate(&context, quotas, set).await?;
        Ok(Response::new(SetQuotaReply { rescinded }))
    }

    async fn get_quota(&self, request: Request<GetQuotaRequest>) -> Result<Response<GetQuotaReply>, Status> {
        self.read(&request, reply::quotas).await
    }

    async fn set_priorities(
        &self,
        request: Request<SetPrioritiesRequest>,
    ) -> Result<Response<SetPrioritiesReply>, Status> {
        let context = context(&request)?;
        let priorities = valid(request::priorities(request.get_ref()))?;
        self.operate(&context, priorities, async |operator, request| operator.set_priorities(request).await)
            .await?;
        Ok(Response::new(SetPrioritiesReply {}))
    }

    async fn get_priorities(
        &self,
        request: Request<GetPrioritiesRequest>,
    ) -> Result<Response<GetPrioritiesReply>, Status> {
        self.read(&request, reply::priorities).await
    }

    async fn set_policy(
        &self,
        request: Request<SetPolicyRequest>,
    ) -> Result<Response<SetPolicyReply>, Status> {
        let context = context(&request)?;
        let set = async |operator: Operator<'_>, SetPolicyRequest { name, source }| match source {
            Some(source) => operator.set_policy_script(&name, &source).await,
            None => operator.set_policy(&name).await,
        };
        self.operate(&context, request.into_inner(), set).await?;
        Ok(Response::new(SetPolicyReply {}))
    }

    async fn get_policy(
        &self,
        request: Request<GetPolicyRequest>,
    ) -> Result<Response<GetPolicyReply>, Status> {
        let leader = operator::leader(&self.server).await.map_err(|error| status(&error))?;
        let cost = *leader.script_cost.lock();
        self.read(&request, move |state| reply::policy(state, cost)).await
    }

    async fn set_whitelist(
        &self,
        request: Request<SetWhitelistRequest>,
    ) -> Result<Response<SetWhitelistReply>, Status> {
        let context = context(&request)?;
        let hosts = request.into_inner().hosts;
        let hosts = hosts.map(|hosts| hosts.names);
        self.operate(&context, hosts, async |operator, hosts| operator.set_whitelist(hosts).await).await?;
        Ok(Response::new(SetWhitelistReply {}))
    }

    async fn get_whitelist(
        &self,
        request: Request<GetWhitelistRequest>,
    ) -> Result<Response<GetWhitelistReply>, Status> {
        self.read(&request, reply::whitelist).await
    }

    async fn reserve(&self, request: Request<ConvertRequest>) -> Result<Response<ConvertReply>, Status> {
        self.convert(request, Conversion::Reserve).await
    }

    async fn unreserve(&self, request: Request<ConvertRequest>) -> Result<Response<ConvertReply>, Status> {
        self.convert(request, Conversion::Unreserve).await
    }

    async fn create_volumes(
        &self,
        request: Request<ConvertRequest>,
    ) -> Result<Response<ConvertReply>, Status> {
        self.convert(request, Conversion::Create).await
    }

    async fn destroy_volumes(
        &self,
        request: Request<ConvertRequest>,
    ) -> Result<Response<ConvertReply>, Status> {
        self.convert(request, Conversion::Destroy).await
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> Result<Response<ExplainReply>, Status> {
        let context = context(&request)?;
        let ExplainRequest { framework, agent } = request.into_inner();
        let subject = (FrameworkId::from(framework), agent.map(AgentId::from));
        let explain =
            async |operator: Operator<'_>, (framework, agent)| operator.explain(framework, agent).await;
        let reasons = self.operate(&context, subject, explain).await?;
        reply::explanation(&self.server.newest().state, &reasons).map(Response::new)
    }
}

impl Service {
    /// Executes an operation at the leader.
    async fn operate<R, T>(
        &self,
        context: &RequestContext,
        request: R,
        operation: impl AsyncFnOnce(Operator<'_>, R) -> Result<T, ApiError>,
    ) -> Result<T, Status> {
        let operator = Operator::at_leader(&self.server, context).await.map_err(|error| status(&error))?;
        operation(operator, request).await.map_err(|error| status(&error))
    }

    async fn change_members(&self, context: &RequestContext, change: MemberChange) -> Result<(), Status> {
        change.apply(&self.server, context).await.map_err(|error| status(&error))
    }

    async fn convert(
        &self,
        request: Request<ConvertRequest>,
        conversion: fn(Resources) -> Conversion,
    ) -> Result<Response<ConvertReply>, Status> {
        let context = context(&request)?;
        let ConvertRequest { agent, resources, once } = request.into_inner();
        let resources =
            valid(requested_resources_from_v1(&resources).map_err(Invalid::from))?.without_allocation();

        let convert = async |operator: Operator<'_>, conversion| {
            operator.once(once).convert_resources(agent.into(), conversion, "resources").await
        };
        let rescinded = self.operate(&context, conversion(resources), convert).await?;
        Ok(Response::new(ConvertReply { rescinded }))
    }

    /// Builds a response from the part of the leader's state that the caller may see.
    async fn read<R, T: Send + 'static>(
        &self,
        request: &Request<R>,
        reply: impl FnOnce(&State) -> T + Send + 'static,
    ) -> Result<Response<T>, Status> {
        let permissions = context(request)?.caller.permissions.clone();
        let leader = operator::leader(&self.server).await.map_err(|error| status(&error))?;
        ReadSource::Leader(leader).confirm(&self.server).await.map_err(|error| status(&error))?;

        if Viewer(&permissions).sees_all() {
            return Ok(Response::new(reply(&self.server.newest().state)));
        }

        let restricted = move |published: &Published| reply(&Viewer(&permissions).restrict(&published.state));
        let read = operator::reads::snapshot(&self.server, &ReadSource::Anyone, restricted).await;
        read.map(|(reply, _)| Response::new(reply)).map_err(|error| status(&error))
    }
}

/// Returns INVALID_ARGUMENT if the request is malformed.
fn valid<T>(parsed: Result<T, Invalid>) -> Result<T, Status> {
    parsed.map_err(|error| status(&error.into()))
}
