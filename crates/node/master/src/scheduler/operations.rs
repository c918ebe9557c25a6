//! Acknowledgement and reconciliation of offer operations.

use std::vec::IntoIter;

use mesarch_mesos_api::scheduler::InvalidCall;
use mesarch_proto::mesos::v1::{self, scheduler::call};
use mesarch_render::status;
use mesarch_state::{Command, State, command::AcknowledgeOperation};
use mesarch_types::{AgentId, FrameworkId, OperationId, OperationState, UpdateUuid};

use super::{CallContext, CallError};
use crate::leader::events;

/// Number of responses that are read from one state and queued in one step.
const PIECE_OPERATIONS: usize = 64;

/// An operation in a reconciliation request, with the agent that the framework expects it on.
type OperationQuery = (OperationId, Option<AgentId>);

impl CallContext<'_> {
    pub(super) async fn acknowledge_operation(
        &self,
        acknowledge: call::AcknowledgeOperationStatus,
    ) -> Result<(), CallError> {
        let uuid = UpdateUuid::try_from(acknowledge.uuid.as_ref())
            .map_err(|_| CallError::Invalid(InvalidCall::BadUuid(acknowledge.uuid.len())))?;
        let operation = acknowledge.operation_id.value.into();
        let command = AcknowledgeOperation { framework: self.framework(), operation, uuid };
        self.enqueue(Command::AcknowledgeOperation(command)).await
    }

    pub(super) async fn reconcile_operations(
        &self,
        reconcile: call::ReconcileOperations,
    ) -> Result<(), CallError> {
        self.caught_up().await?;
        let requested = reconcile.operations.into_iter();
        let requested: Vec<OperationQuery> = requested
            .map(|one| (one.operation_id.value.into(), one.agent_id.map(|id| id.value.into())))
            .collect();
        let handles = self.server.handles.clone();
        let stream = self.stream.clone();
        let answer = move || {
            let mut rest = named(&handles.newest().state, &stream.framework, requested);
            stream.push_answers(|| {
                let statuses = next_piece(&handles.newest().state, &stream.framework, &mut rest)?;
                Some(statuses.into_iter().map(events::update_operation).collect())
            });
        };
        Ok(self.server.large_call_pool.run(answer).await?)
    }
}

/// Returns the requested operations, or all operations of the framework if the request names none.
fn named(state: &State, framework: &FrameworkId, requested: Vec<OperationQuery>) -> IntoIter<OperationQuery> {
    if requested.is_empty() {
        let all = state.operations_of(framework).map(|operation| (operation.id.clone(), None));
        all.collect::<Vec<OperationQuery>>().into_iter()
    } else {
        requested.into_iter()
    }
}

fn next_piece(
    state: &State,
    framework: &FrameworkId,
    rest: &mut IntoIter<OperationQuery>,
) -> Option<Vec<v1::OperationStatus>> {
    if rest.len() == 0 || state.framework(framework).is_none() {
        return None;
    }
    let piece = rest.take(PIECE_OPERATIONS);
    Some(piece.map(|(operation, agent)| answer(state, framework, &operation, agent.as_ref())).collect())
}

/// Builds the status of one operation. The status has no UUID, because reconciliation updates are not
/// acknowledged.
fn answer(
    state: &State,
    framework: &FrameworkId,
    operation: &OperationId,
    agent: Option<&AgentId>,
) -> v1::OperationStatus {
    let build_status = |agent, state, message: &str| status::of_operation(operation, agent, state, message);
    if let Some(known) = state.operation(framework, operation) {
        let away = state.agent(&known.agent).is_none() && !known.finished;
        let latest = if away { OperationState::Unreachable } else { known.state() };
        return build_status(Some(&known.agent), latest, "Reconciliation: Latest operation state");
    }
    let (latest, message) = match agent.map(|id| (state.agent(id), state.unreachable_agent(id))) {
        Some((Some(agent), _)) if agent.incarnation != state.incarnation() => {
            (OperationState::Recovering, "Reconciliation: Agent is recovering")
        }
        Some((None, Some(_))) => (OperationState::Unreachable, "Reconciliation: Agent is unreachable"),
        Some((None, None)) if agent.is_some_and(|id| state.gone_agent(id).is_some()) => {
            (OperationState::GoneByOperator, "Reconciliation: Agent has been marked gone")
        }
        Some(_) | None => (OperationState::Unknown, "Reconciliation: Operation is unknown"),
    };
    build_status(agent, latest, message)
}
