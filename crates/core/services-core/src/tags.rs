//! Decides which images a deploy pulls again.
//!
//! A new pull makes a new template, which replaces instances and repeats jobs. So the leader first lets an
//! agent ask the registry whether the tag has moved. This happens before the revision exists. A plan
//! therefore knows the result, and an error or a failover leaves nothing half done.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesarch_state::{
    State,
    model::stack::{ServiceSpec, Stack},
};
use mesarch_types::AgentId;

use crate::{
    agents::{conditions, filter},
    context::{Context, Inputs, ServiceView},
    pull::can_pull_early,
};

/// Maximum number of agents that are asked for one tag.
const AGENTS_MAX: usize = 3;

/// The tags that a deploy resolves again.
#[derive(Debug, Default)]
pub struct TagCheck {
    /// The services that have no digest to compare, and so pull in any case.
    pub pulled: BTreeSet<String>,
    /// The queries for the other services, by tag.
    pub queries: BTreeMap<String, TagQuery>,
}

/// The request for the present digest of a tag.
#[derive(Debug)]
pub struct TagQuery {
    /// The definition of a service with the tag.
    pub spec: Arc<ServiceSpec>,
    /// The agents to ask in this order, until one has an answer.
    pub agents: Vec<AgentId>,
    /// The digest of each service with the tag.
    digests: BTreeMap<String, String>,
}

impl TagQuery {
    /// Returns the services that must pull. `answer` has the digests of the image that the tag names now.
    ///
    /// # Errors
    /// Returns the error of `answer`, unless the agent may have lacked a login that only a start fetches.
    pub fn outdated<E>(self, answer: Result<Vec<String>, E>) -> Result<Vec<String>, E> {
        let newest = if can_pull_early(&self.spec.template) { answer? } else { answer.unwrap_or_default() };
        let outdated = self.digests.into_iter().filter(|(_, digest)| !newest.contains(digest));
        Ok(outdated.map(|(service, _)| service).collect())
    }
}

/// Lists the tags of a deploy: all with `pull`, and else those with `pull_policy: always`. `services` is the
/// result of [`carry_over`](crate::definition::carry_over) without new pulls.
pub fn check_tags(
    state: &State,
    stack: Option<&Stack>,
    inputs: Inputs<'_>,
    services: &BTreeMap<String, Arc<ServiceSpec>>,
    pull: bool,
) -> TagCheck {
    let context = stack.map(|stack| Context::new(state, stack, inputs));

    let mut check = TagCheck::default();
    for (name, spec) in services {
        let Some(tag) = spec.template.tag() else { continue };
        // A scheduled run resolves such a tag itself.
        let is_resolved = if spec.template.always_pulls() { spec.schedule().is_none() } else { pull };
        if !is_resolved {
            continue;
        }

        let view = context.as_ref().and_then(|context| ServiceView::new(context, name));
        let digest = stack.and_then(|stack| stack.digest(&spec.template));
        let Some((view, digest)) = view.zip(digest) else {
            check.pulled.insert(name.clone());
            continue;
        };

        let query = check.queries.entry(tag.to_owned()).or_insert_with(|| TagQuery {
            spec: spec.clone(),
            agents: agents_to_ask(&view, spec),
            digests: BTreeMap::new(),
        });
        query.digests.insert(name.clone(), digest.to_owned());
    }
    check
}

/// Prefers the agents of the instances, because they have reached the registry before.
fn agents_to_ask(view: &ServiceView<'_>, spec: &ServiceSpec) -> Vec<AgentId> {
    let state = view.context.state;
    let own = view.reachable().filter_map(|member| state.agent(&member.instance.agent));
    let others = state.agents().filter(|agent| filter::satisfies(view, agent, &spec.placement.constraints));

    let mut seen = BTreeSet::new();
    own.chain(others)
        .filter(|agent| agent.silence.is_none() && !conditions::is_unfit(view, &agent.id, &spec.template))
        .map(|agent| agent.id.clone())
        .filter(|id| seen.insert(id.clone()))
        .take(AGENTS_MAX)
        .collect()
}
