//! Executes a submitted form at the leader, and asks it for the plan that a confirmation shows.
//!
//! A browser cannot follow the redirect of a form to another master, because that is another origin. A
//! follower therefore forwards the form with the user's credential, and the leader authenticates and
//! authorizes the user itself.

use std::{io, sync::Arc, time::Duration};

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use hyper::body::Incoming;
use mesarch_consensus::NodeInfo;
use mesarch_http_server::{Client, RequestContext, refusal, request_id::REQUEST_ID};
use mesarch_mesos_api::convert::{ResourceForm, resources_to_v1};
use mesarch_proto::{cluster::StackPlan, stack::PlanRequest};
use mesarch_security::{MachineRole, SecurityMode};
use mesarch_state::command::Machines;
use mesarch_types::Conversion;
use mesarch_web_ui::{Action, Content, FailedAttempt, Operation, Parameters, Problem, ProblemKind, Route};
use prost::Message;
use tokio::time::{sleep, timeout};

use super::{
    Busy, UiRequest,
    connection::{Connection, reason},
    with_type,
};
use crate::{
    leader::leadership::Leadership,
    operator::{self, ApiError, ErrorCode, MemberChange, Operator, validation::invalid},
    security::authorization::{client_address, forwarded_credential},
    transport::{
        operator_calls,
        protocol::{FRESHNESS, codes},
        stack_calls,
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
/// Maximum time for which a confirmation waits for its plan. The script waits 15 s for a page.
const PLAN_WAIT: Duration = Duration::from_secs(12);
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

/// A request that only the leader can answer.
#[derive(Clone, Copy)]
enum Call<'a> {
    /// The body is the form of this action.
    Execute(&'a Action),
    /// The body is a `PlanRequest`.
    Plan,
}

/// The leader's answer to a [`Call`].
struct Answer {
    /// A log index at which the state has the change, or everything that the plan knows.
    index: u64,
    /// The `StackPlan`, or nothing.
    body: Bytes,
}

/// Reason why an action failed.
struct Failure {
    status: StatusCode,
    text: String,
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        let is_not_leader = error == ApiError::NoLeader
            || matches!(error.code(), ErrorCode::NotLeader | ErrorCode::LeadershipLost);
        let (http_status, _) = codes(error.code());
        Self { status: if is_not_leader { NOT_AT_LEADER } else { http_status }, text: error.to_string() }
    }
}

impl From<Failure> for Problem {
    fn from(failure: Failure) -> Self {
        let kind = match failure.status {
            StatusCode::FORBIDDEN => ProblemKind::NotAllowed,
            StatusCode::NOT_FOUND => ProblemKind::NotFound,
            StatusCode::BAD_REQUEST | StatusCode::CONFLICT => ProblemKind::Invalid,
            _ => ProblemKind::Unavailable,
        };
        Self::new(kind, failure.text)
    }
}

impl UiRequest<'_> {
    /// Fetches the inputs of a confirmation. `attempt` has the form that has failed, and the reason.
    pub(super) async fn confirmation(
        &self,
        action: Action,
        attempt: Option<FailedAttempt>,
    ) -> Result<Content, Busy> {
        let form = attempt.as_ref().map_or(&self.parameters, |attempt| &attempt.form);
        let Ok(request) = action.stack_request(form) else {
            return Ok(Content::Confirmation(action, attempt, None));
        };

        // The leader would record a refusal, although the user has only opened a page.
        let context = self.page_context().await?;
        if let Err(problem) = action.check_permission(&context) {
            return Ok(Content::Confirmation(action, attempt, Some(Err(problem))));
        }

        let request = PlanRequest { request: Some(request), ..PlanRequest::default() };
        let plan = timeout(PLAN_WAIT, self.plan(request)).await.unwrap_or_else(|_| {
            Err(Problem::new(ProblemKind::Unavailable, "The leader has not answered in time"))
        });
        Ok(Content::Confirmation(action, attempt, Some(plan)))
    }

    async fn plan(&self, request: PlanRequest) -> Result<StackPlan, Problem> {
        let answer = self.execute_anywhere(Call::Plan, &request.encode_to_vec().into()).await?;
        // The form names the revision of this master, which must be that of the plan.
        self.show_from(answer.index).await;
        StackPlan::decode(answer.body).map_err(|error| Problem::new(ProblemKind::Unavailable, error))
    }

    pub(super) async fn plan_for_follower(&self, body: Incoming) -> Response<Body> {
        match self.context.bodies.read_up_to(&self.headers, body, FORM_BYTES_MAX).await {
            Ok(request) => self.answer_follower(Call::Plan, &request.bytes).await,
            Err(error) => refusal(error.status(), &error.to_string()),
        }
    }

    /// Responds with a redirect to the page that shows the change, or with the form and the reason of the
    /// failure.
    pub(super) async fn submit(&self, action: Action, body: Incoming) -> Result<Response<Body>, Busy> {
        let form = match self.context.bodies.read_up_to(&self.headers, body, FORM_BYTES_MAX).await {
            Ok(form) => form,
            Err(error) => return Ok(refusal(error.status(), &error.to_string())),
        };
        if self.headers.contains_key(FORWARDED_FOR) {
            return Ok(self.answer_follower(Call::Execute(&action), &form.bytes).await);
        }

        let failure = match self.execute_anywhere(Call::Execute(&action), &form.bytes).await {
            Ok(answer) => {
                self.show_from(answer.index).await;
                return Ok(self.redirect(&action.result_path()));
            }
            Err(failure) => failure,
        };

        let attempt = FailedAttempt { form: Parameters::parse(&form.bytes), error: failure.text };
        let content = self.confirmation(action, Some(attempt)).await?;
        let mut response = self.page(content).await?;
        // Browsers repeat a request after status 421.
        *response.status_mut() =
            if failure.status == NOT_AT_LEADER { StatusCode::SERVICE_UNAVAILABLE } else { failure.status };
        Ok(response)
    }

    /// Makes the next page show the log entry `index`.
    async fn show_from(&self, index: u64) {
        let mut published = self.server.handles.published.clone();
        if timeout(APPLY_WAIT, published.wait_for(|published| published.index >= index)).await.is_err() {
            tracing::debug!(index, "this master has not applied a change of the web UI in time");
        }
        self.ui.require(index);
    }

    /// Executes a call here or at the leader.
    async fn execute_anywhere(&self, call: Call<'_>, form: &Bytes) -> Result<Answer, Failure> {
        let mut attempts = 1;
        loop {
            let result = match operator::leader(self.server).await {
                Ok(_) => self.execute_here(self.context, call, form).await,
                Err(ApiError::NotLeader(leader)) => self.forward(&leader, call, form).await,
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

    async fn forward(&self, leader: &str, call: Call<'_>, form: &Bytes) -> Result<Answer, Failure> {
        let connection =
            timeout(CONNECT_WAIT, Connection::open(&self.server.keys, MachineRole::Master, leader)).await;
        let mut connection = connection.map_err(Into::into).flatten().map_err(|error| Failure {
            status: NOT_AT_LEADER,
            text: format!("This master cannot reach the leader {leader} ({error}); nothing was changed."),
        })?;

        let (path, advice) = match call {
            Call::Execute(action) => {
                (action.path(), " The change may have been made: check before you try again.")
            }
            Call::Plan => (Route::PLAN_PATH.to_owned(), ""),
        };
        let exchange =
            timeout(LEADER_WAIT, connection.exchange(&path, self.forwarded_headers(), Some(form.clone())));
        let response = tokio::select! {
            response = exchange => response.map_err(Into::into).flatten(),
            () = self.replacement_of(leader) => Err(io::Error::other("another master leads now")),
        };
        let response = response.map_err(|error| Failure {
            status: StatusCode::SERVICE_UNAVAILABLE,
            text: format!("The leader has not answered ({error}).{advice}"),
        })?;

        let index =
            response.headers().get(APPLIED_INDEX).and_then(|index| index.to_str().ok()?.parse::<u64>().ok());
        match index {
            Some(index) if response.status().is_success() => {
                Ok(Answer { index, body: response.body().clone() })
            }
            _ => Err(Failure { status: response.status(), text: reason(&response) }),
        }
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
        let mut headers = HeaderMap::new();
        headers.insert(REQUEST_ID, context.id.clone().into_header());
        if let Ok(address) = HeaderValue::try_from(context.client.address.to_string()) {
            headers.insert(FORWARDED_FOR, address);
        }

        let credential = forwarded_credential(&context.caller.kind, self.headers.get(header::AUTHORIZATION));
        if let Some(credential) = credential {
            headers.insert(header::AUTHORIZATION, credential);
        }
        headers
    }

    /// Executes a forwarded call. Never forwards it again.
    async fn answer_follower(&self, call: Call<'_>, form: &Bytes) -> Response<Body> {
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

        match self.execute_here(&context, call, form).await {
            Ok(Answer { index, body }) => {
                let mut response = with_type("application/x-protobuf", body);
                response.headers_mut().insert(APPLIED_INDEX, index.into());
                response
            }
            Err(failure) => refusal(failure.status, &failure.text),
        }
    }

    async fn execute_here(
        &self,
        context: &RequestContext,
        call: Call<'_>,
        form: &Bytes,
    ) -> Result<Answer, Failure> {
        let server = self.server;
        let Call::Execute(action) = call else {
            let plan = stack_calls::plan(server, context, form.clone()).await?;
            return Ok(Answer { index: server.newest().index, body: plan.encode_to_vec().into() });
        };

        let ui = self.ui;
        let operator = Operator::at_leader(server, context).await?;
        ui.require(server.newest().index);
        let view = self.view().await.map_err(|Busy| ApiError::TooManyReads)?;

        let action = action.clone();
        let form = form.clone();
        let parsed = server.view_pool.run(move || action.operation(&view, &Parameters::parse(&form))).await;
        let operation = parsed.map_err(ApiError::from)?.map_err(|error| ApiError::from(invalid(error)))?;

        execute(&operator, operation).await?;
        Ok(Answer { index: server.newest().index, body: Bytes::new() })
    }
}

async fn execute(operator: &Operator<'_>, operation: Operation) -> Result<(), ApiError> {
    let server = operator.server;
    let context = operator.context;
    match operation {
        Operation::DrainAgent(drain) => operator.drain_agent(drain).await,
        Operation::DeactivateAgent(agent) => operator.deactivate_agent(agent).await,
        Operation::ReactivateAgent(agent) => operator.reactivate_agent(agent).await,
        Operation::MarkAgentGone(agent) => operator.mark_agent_gone(agent, &[]).await,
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
        Operation::ChangeStack(request) => {
            stack_calls::change(server, context, request.encode_to_vec().into()).await.map(drop)
        }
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
