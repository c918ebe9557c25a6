//! Lets agents ask the registries which tags of a deploy have moved. Masters may not reach the registries,
//! and lack the logins of agents.

use std::{collections::BTreeSet, time::Duration};

use futures::{StreamExt, stream};
use mesarch_proto::link::RunTask;
use mesarch_services_core::{Inputs, TagCheck, TagQuery, check_tags};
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
const REMEDY: &str = "nothing was changed. Try again later, or keep the present digests: deploy without \
                      --pull and `pull_policy: always`";

impl Operator<'_> {
    /// Returns the services of a deploy that must pull their images again.
    pub(super) async fn services_to_pull(
        &self,
        translator: &Translator,
        command: &ChangeStack,
        pull: bool,
    ) -> Result<BTreeSet<String>, ApiError> {
        let Some(revision) = command.change.revision() else { return Ok(BTreeSet::new()) };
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
        let TagCheck { mut pulled, queries } = check_tags(state, stack, inputs, &revision.services, pull);
        let Some(stack) = stack else { return Ok(pulled) };

        let client = self.volume_client();
        let ask = move |(tag, query): (String, TagQuery)| async move {
            let answer = resolve(client, state, &stack.role, &tag, &query).await;
            query.outdated(answer)
        };
        let mut results = stream::iter(queries).map(ask).buffer_unordered(CONCURRENT_QUERIES_MAX).boxed();

        let deadline = Instant::now() + RESOLVE_WITHIN;
        loop {
            match timeout_at(deadline, results.next()).await {
                Ok(Some(outdated)) => pulled.extend(outdated?),
                Ok(None) => return Ok(pulled),
                Err(_) => {
                    return Err(ApiError::Conflict(format!(
                        "the registries have not resolved all tags within {RESOLVE_WITHIN:?}; {REMEDY}"
                    )));
                }
            }
        }
    }
}

/// Returns the first answer of the query's agents.
async fn resolve(
    client: VolumeClient<'_>,
    state: &State,
    role: &Role,
    tag: &str,
    query: &TagQuery,
) -> Result<Vec<String>, ApiError> {
    let info = query.spec.template.task.clone();
    let task = RunTask { info, role: role.as_str().to_owned(), ..RunTask::default() };

    let mut failure = None;
    for agent in &query.agents {
        match client.resolve(agent, task.clone()).await {
            Ok(digests) => return Ok(digests),
            Err(VolumeRequestError::Absent) => {}
            Err(error) => failure = Some(format!("{} {error}", state.host_of(agent))),
        }
    }

    let problem = format!("cannot tell whether the tag {tag} has moved");
    Err(match failure {
        Some(failure) => ApiError::Conflict(format!("{problem}: {failure}; {REMEDY}")),
        // After a failover, the agents return soon.
        None => ApiError::Unavailable(format!("{problem}: no agent that can run it is connected; {REMEDY}")),
    })
}
