//! Executes a submitted form at the leader.
//!
//! A browser cannot follow the redirect of a form to another master, because that is another origin. A follower
//! therefore forwards the form with the user's credential, and the leader authenticates and authorizes the user itself.

use std::{io, sync::Arc, time::Duration};

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use hyper::body::Incoming;
use mesarch_consensus::NodeInfo;
use mesarch_http_server::node_api::endpoints::empty;
use mesarch_http_server::{Client, RequestContext, refusal, request_id::REQUEST_ID};
use mesarch_mesos_api::convert::{ResourceForm, resources_to_v1};
use mesarch_security::{MachineRole, SecurityMode};
use mesarch_state::command::Machines;
use mesarch_types::Conversion;
use mesarch_web_ui::{Action, Content, Operation, Parameters};
use tokio::time::{sleep, timeout};

use super::{
    Busy, UiRequest,
    connection::{Connection, reason},
};
use crate::{
    leader::leadership::Leadership,
    operator::{self, ApiError, ErrorCode, MemberChange, Operator, validation::invalid},
    security::authorization::{client_address, forwarded_credential},
    transport::{
        operator_calls,
        protocol::{FRESHNESS, codes},
    },
};

/// Header of a forwarded form, with the IP address of the browser.
const FORWARDED_FOR: HeaderName = HeaderName::from_static("mesarch-forwarded-for");
/// Header of the leader's answer, with a log index at which the state has the change.
const APPLIED_INDEX: HeaderName = HeaderName::from_static(FRESHNESS[0]);
/// Maximum size of a form, in bytes.
const FORM_BYTES_MAX: usize = 1 << 20;
/// Maximum time for connecting to the leader.
const CONNECT_WAIT: Duration = Duration::from_secs(5);
/// Maximum time for the leader's answer.
const LEADER_WAIT: Duration = Duration::from_secs(60);
/// Maximum time for the answer of a leader that has been replaced. The action itself may be the cause.
const REPLACED_WAIT: Duration = Duration::from_secs(5);
/// Maximum time until this master has applied the change. The next page may otherwise show the earlier state.
const APPLY_WAIT: Duration = Duration::from_secs(5);
/// Maximum number of attempts while the leader changes. Only attempts without an effect are repeated.
const ATTEMPTS_MAX: u32 = 6;
/// Delay between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(300);
/// The status of an attempt that has not reached a leader.
const NOT_AT_LEADER: StatusCode = StatusCode::MISDIRECTED_REQUEST;

/// Reason why an action failed.
struct Failure {
    status: StatusCode,
    text: String,
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        let is_not_leader = error == ApiError::NoLeader
            || matches!(error.code(), ErrorCode::Elsewhere | ErrorCode::NotLeader);
        let (http_status, _) = codes(error.code());
        Self { status: if is_not_leader { NOT_AT_LEADER } else { http_status }, text: error.to_string() }
    }
}

impl UiRequest<'_> {
    /// Responds with a redirect to the page that shows the change, or with the form and the reason of the failure.
    pub(super) async fn submit(&self, action: Action, body: Incoming) -> Result<Response<Body>, Busy> {
        let form = match self.context.bodies.read_up_to(&self.headers, body, FORM_BYTES_MAX).await {
            Ok(form) => form,
            Err(error) => return Ok(refusal(error.status(), &error.to_string())),
        };
        if self.headers.contains_key(FORWARDED_FOR) {
            return Ok(self.answer_follower(&action, &form.bytes).await);
        }
        let failure = match self.execute_anywhere(&action, &form.bytes).await {
            Ok(index) => return Ok(self.redirect_to_result(&action, index).await),
            Err(failure) => failure,
        };
        let mut response = self
            .page(Content::Confirmation(action, Some((Parameters::parse(&form.bytes), failure.text))))
            .await?;
        // Browsers repeat a request after status 421.
        *response.status_mut() =
            if failure.status == NOT_AT_LEADER { StatusCode::SERVICE_UNAVAILABLE } else { failure.status };
        Ok(response)
    }

    async fn redirect_to_result(&self, action: &Action, index: u64) -> Response<Body> {
        let mut published = self.server.handles.published.clone();
        if timeout(APPLY_WAIT, published.wait_for(|published| published.index >= index)).await.is_err() {
            tracing::debug!(index, "this master has not applied a change of the web UI in time");
        }
        self.ui.require(index);
        self.redirect(&action.result_path())
    }

    /// Executes the action here or at the leader. Returns a log index at which the state has the change.
    async fn execute_anywhere(&self, action: &Action, form: &Bytes) -> Result<u64, Failure> {
        let mut attempts = 1;
        loop {
            let result = match operator::leader(self.server).await {
                Ok(_) => self.execute_here(self.context, action, form).await,
                Err(ApiError::Elsewhere(leader)) => self.forward(&leader, action, form).await,
                Err(error) => Err(error.into()),
            };
            match result {
                Err(failure) if failure.status == NOT_AT_LEADER && attempts < ATTEMPTS_MAX => {
                    sleep(RETRY_PAUSE).await
                }
                result => return result,
            }
            attempts += 1;
        }
    }

    async fn forward(&self, leader: &str, action: &Action, form: &Bytes) -> Result<u64, Failure> {
        let connection =
            timeout(CONNECT_WAIT, Connection::open(&self.server.keys, MachineRole::Master, leader)).await;
        let mut connection = connection.map_err(Into::into).flatten().map_err(|error| Failure {
            status: NOT_AT_LEADER,
            text: format!("This master cannot reach the leader {leader} ({error}); nothing was changed."),
        })?;
        let path = action.path();
        let exchange =
            timeout(LEADER_WAIT, connection.exchange(&path, self.forwarded_headers(), Some(form.clone())));
        let response = tokio::select! {
            response = exchange => response.map_err(Into::into).flatten(),
            () = self.replacement_of(leader) => Err(io::Error::other("another master leads now")),
        };
        let response = response.map_err(|error| Failure {
            status: StatusCode::SERVICE_UNAVAILABLE,
            text: format!("The leader has not answered ({error}). The change may have been made: check before you try again."),
        })?;
        let index = response.headers().get(APPLIED_INDEX).and_then(|index| index.to_str().ok()?.parse().ok());
        index
            .filter(|_| response.status().is_success())
            .ok_or_else(|| Failure { status: response.status(), text: reason(&response) })
    }

    /// Waits until `leader` has been replaced and has had time to answer.
    async fn replacement_of(&self, leader: &str) {
        let is_replaced = |now: &Leadership| match now {
            Leadership::Following { leader: other, .. } => **other != *leader,
            Leadership::Leading(_) => true,
            Leadership::Electing { .. } => false,
        };
        // An error means that this master stops.
        let _ = self.server.leadership.clone().wait_for(is_replaced).await.map(drop);
        sleep(REPLACED_WAIT).await;
    }

    fn forwarded_headers(&self) -> HeaderMap {
        let context = self.context;
        let mut headers = HeaderMap::from_iter([(REQUEST_ID, context.id.clone().into_header())]);
        headers.extend(
            HeaderValue::try_from(context.client.address.to_string()).map(|address| (FORWARDED_FOR, address)),
        );
        let credential = forwarded_credential(&context.caller.kind, self.headers.get(header::AUTHORIZATION));
        headers.extend(credential.map(|credential| (header::AUTHORIZATION, credential)));
        headers
    }

    /// Executes a forwarded form. Never forwards it again.
    async fn answer_follower(&self, action: &Action, form: &Bytes) -> Response<Body> {
        let keys = &self.server.keys;
        let RequestContext { id, caller, client, bodies, .. } = self.context;
        let is_trusted = keys.mode == SecurityMode::Off || self.server.authenticator.is_master(&client.peer);
        let address = client_address(client.address, self.header(FORWARDED_FOR), is_trusted);
        let context = RequestContext {
            id: id.clone(),
            caller: caller.clone(),
            client: Arc::new(Client::new(address, client.peer.clone())),
            bodies: bodies.clone(),
            deadline: None,
            consistency: None,
        };
        match self.execute_here(&context, action, form).await {
            Ok(index) => {
                let mut response = empty(StatusCode::OK);
                response.headers_mut().insert(APPLIED_INDEX, index.into());
                response
            }
            Err(failure) => refusal(failure.status, &failure.text),
        }
    }

    async fn execute_here(
        &self,
        context: &RequestContext,
        action: &Action,
        form: &Bytes,
    ) -> Result<u64, Failure> {
        let server = self.server;
        let ui = self.ui;
        let operator = Operator::at_leader(server, context).await?;
        ui.require(server.newest().index);
        let view = self.view().await.map_err(|Busy| ApiError::TooManyReads)?;
        let action = action.clone();
        let form = form.clone();
        let parsed = server.view_pool.run(move || action.operation(&view, &Parameters::parse(&form))).await;
        let operation = parsed.map_err(ApiError::from)?.map_err(|error| ApiError::from(invalid(error)))?;
        execute(&operator, operation).await?;
        Ok(server.newest().index)
    }
}

async fn execute(operator: &Operator<'_>, operation: Operation) -> Result<(), ApiError> {
    let server = operator.server;
    let context = operator.context;
    match operation {
        Operation::DrainAgent(drain) => operator.drain_agent(drain).await,
        Operation::DeactivateAgent(agent) => operator.deactivate_agent(agent).await,
        Operation::ReactivateAgent(agent) => operator.reactivate_agent(agent).await,
        Operation::MarkAgentGone(agent) => operator.mark_agent_gone(agent).await,
        Operation::Reserve(agent, resources) => {
            // The conversion applies the limits that the API has for resources.
            let resources =
                operator_calls::resources("resources", &resources_to_v1(&resources, ResourceForm::New))?;
            operator.convert_resources(agent, Conversion::Reserve(resources), "resources").await.map(drop)
        }
        Operation::Unreserve(agent, resources) => {
            operator.convert_resources(agent, Conversion::Unreserve(resources), "resources").await.map(drop)
        }
        Operation::Teardown(framework) => operator.teardown(framework).await,
        Operation::KillTasks(request) => operator.kill_tasks(request).await,
        Operation::SetQuota { quota, force } => operator.set_quotas(vec![quota], force).await.map(drop),
        Operation::SetWeight(role, weight) => operator.set_weights(vec![(role, weight)]).await,
        Operation::SetPolicy(name) => operator.set_policy(&name).await,
        Operation::AddWindow(window) => operator.add_window(window).await,
        Operation::CancelMaintenance(machines) => operator.cancel_maintenance(checked(machines)?).await,
        Operation::StartMaintenance(machines) => operator.start_maintenance(checked(machines)?).await,
        Operation::StopMaintenance(machines) => operator.stop_maintenance(checked(machines)?).await,
        Operation::AddMember { node, raft, client } => {
            MemberChange::Add(node, NodeInfo { raft, client }).apply(server, context).await
        }
        Operation::PromoteMember(node) => MemberChange::Promote(node).apply(server, context).await,
        Operation::RemoveMember(node) => MemberChange::Remove(node).apply(server, context).await,
        Operation::TransferLeader(node) => operator::transfer_leader(server, context, Some(node)).await,
    }
}

fn checked(mut machines: Vec<mesarch_state::model::MachineId>) -> Result<Machines, ApiError> {
    operator::validation::check_count("machines", machines.len(), operator::validation::ENTRIES_MAX)?;
    machines.sort();
    machines.dedup();
    Ok(Machines { machines })
}
