//! Lets agents ask the registries which tags of a deploy have moved. Masters may not reach the registries,
//! and lack the logins of agents.

use std::{collections::BTreeSet, time::Duration};

use futures::{StreamExt, stream};
use mesarch_proto::link::RunTask;
use mesarch_services_core::{Inputs, TagCheck, TagOutcome, TagQuery, check_tags};
use mesarch_state::{State, command::ChangeStack};
use mesarch_types::Role;
use tokio::time::{Instant, timeout_at};

use super::request::Translator;
use crate::{
    leader::volume_requests::{VolumeClient, VolumeRequestError},
    operator::{ApiError, Operator},
};

/// Maximum number of tags that one request resolves at the same time.
const CONCURRENT_QUERIES_MAX: usize = 8;
/// Maximum time for all tags of a request. Clients wait 75 s for the whole call.
const RESOLVE_WITHIN: Duration = Duration::from_secs(60);

/// The result of all queries of a deploy.
#[derive(Default)]
pub(super) struct ResolvedTags {
    /// The services that must pull their images again.
    pub(super) pulled: BTreeSet<String>,
    /// A warning for each tag that counts as unchanged without proof.
    pub(super) warnings: Vec<String>,
}

impl Operator<'_> {
    /// Finds out which tags of a deploy have moved.
    pub(super) async fn resolve_tags(
        &self,
        translator: &Translator,
        command: &ChangeStack,
        pull: bool,
    ) -> Result<ResolvedTags, ApiError> {
        let Some(revision) = command.change.revision() else { return Ok(ResolvedTags::default()) };
        let state = &translator.published.state;
        let stack = state.stack(&command.stack).map(|stack| &**stack);

        let allocation = self.leader.allocation.load_full();
        let inputs = Inputs {
            now: translator.now,
            wall: translator.wall,
            conditions: &allocation.agents.conditions,
            last_shortage: None,
            pulls: None,
        };
        let TagCheck { pulled, queries } = check_tags(state, stack, inputs, &revision.services, pull);
        let mut resolved = ResolvedTags { pulled, warnings: Vec::new() };
        let Some(stack) = stack else { return Ok(resolved) };

        let client = self.volume_client();
        let deadline = Instant::now() + RESOLVE_WITHIN;
        let ask = move |query: TagQuery| resolve(client, state, &stack.role, query, deadline);
        let mut outcomes =
            stream::iter(queries.into_values()).map(ask).buffer_unordered(CONCURRENT_QUERIES_MAX).boxed();

        while let Some(outcome) = outcomes.next().await {
            match outcome? {
                TagOutcome::Pull(services) => resolved.pulled.extend(services),
                TagOutcome::Keep(warning) => resolved.warnings.push(warning),
                TagOutcome::Refuse(error) => return Err(ApiError::Conflict(error)),
            }
        }
        Ok(resolved)
    }
}

/// Asks the agents of a query until one has an answer.
async fn resolve(
    client: VolumeClient<'_>,
    state: &State,
    role: &Role,
    query: TagQuery,
    deadline: Instant,
) -> Result<TagOutcome, ApiError> {
    if query.agents.is_empty() {
        return Ok(query.outcome(Err("no healthy agent can run it".to_owned())));
    }

    let info = query.spec.template.task.clone();
    let task = RunTask { info, role: role.as_str().to_owned(), ..RunTask::default() };

    let mut failure = None;
    for agent in query.agents.clone() {
        let answer = timeout_at(deadline, client.resolve(&agent, task.clone())).await;
        match answer.unwrap_or(Err(VolumeRequestError::TimedOut)) {
            Ok(digests) => return Ok(query.outcome(Ok(digests))),
            Err(VolumeRequestError::Absent) => {}
            Err(error) => failure = Some(format!("{} {error}", state.host_of(&agent))),
        }
    }

    match failure {
        Some(failure) => Ok(query.outcome(Err(failure))),
        // After a failover, the agents return soon.
        None => Err(ApiError::Unavailable(
            "no agent that could ask the registry is connected; try again".to_owned(),
        )),
    }
}
