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
const REMEDY: &str = "nothing was changed. Try again later, or keep the present digests: deploy without \
                      --pull and `pull_policy: always`";

/// The tags that a deploy resolves again.
#[derive(Debug, Default)]
pub struct TagCheck {
    /// The services whose image has not run yet, and so pull in any case.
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
    /// The digest of each service with the tag. An image that was built or loaded on its agent has none.
    /// Jobs that resolve the tag for each scheduled run are left out.
    digests: BTreeMap<String, Option<String>>,
    /// True if a deploy without an answer would pass an old release off as the newest.
    needs_answer: bool,
}

/// The effect of a query on its deploy.
#[derive(Debug, PartialEq, Eq)]
pub enum TagOutcome {
    /// The tag has moved for these services.
    Pull(Vec<String>),
    /// The services keep their image, with this warning.
    Keep(String),
    /// The deploy fails with this error.
    Refuse(String),
}

impl TagQuery {
    fn new(view: &ServiceView<'_>, spec: &Arc<ServiceSpec>) -> Self {
        Self {
            spec: spec.clone(),
            agents: agents_to_ask(view, spec),
            digests: BTreeMap::new(),
            needs_answer: false,
        }
    }

    /// Judges an answer, which has the digests of the image that the tag names now.
    pub fn outcome(self, answer: Result<Vec<String>, String>) -> TagOutcome {
        let tag = self.spec.template.tag().unwrap_or_default();
        if self.digests.is_empty() {
            return match answer {
                Err(error) if can_pull_early(&self.spec.template) => TagOutcome::Keep(format!(
                    "cannot resolve the tag {tag}: {error}; each scheduled run tries again, and falls back \
                     to the job's last digest if there is one"
                )),
                _ => TagOutcome::Pull(Vec::new()),
            };
        }

        let problem = format!("cannot tell whether the tag {tag} has moved");
        let newest = match answer {
            Ok(newest) => newest,
            // The agent may have lacked a login that only a start fetches.
            Err(_) if !can_pull_early(&self.spec.template) => Vec::new(),
            Err(error) if self.needs_answer => {
                return TagOutcome::Refuse(format!("{problem}: {error}; {REMEDY}"));
            }
            Err(error) => return TagOutcome::Keep(format!("{problem}, so it counts as unchanged: {error}")),
        };
        if newest.is_empty() && self.digests.values().all(Option::is_none) {
            return TagOutcome::Keep(format!(
                "{problem}, because its image comes from no registry; `mesarch service restart` starts the \
                 image that the agent has now"
            ));
        }

        let mut outdated = self.digests;
        outdated.retain(|_, digest| digest.as_ref().is_none_or(|digest| !newest.contains(digest)));
        TagOutcome::Pull(outdated.into_keys().collect())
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
        let digest = stack.and_then(|stack| stack.digests.get(&spec.template.image_key));
        let Some((view, digest)) = view.zip(digest) else {
            check.pulled.insert(name.clone());
            continue;
        };

        let query = check.queries.entry(tag.to_owned()).or_insert_with(|| TagQuery::new(&view, spec));
        query.digests.insert(name.clone(), digest.clone());
        // A job with `pull_policy: always` falls back to its last digest, as each of its runs does.
        query.needs_answer |= digest.is_some() && (pull || spec.job.is_none());
    }

    // The answer changes nothing for these jobs, but their user should learn of a registry that is down.
    for (name, spec) in services {
        if spec.template.always_pulls()
            && spec.schedule().is_some()
            && let Some(tag) = spec.template.tag()
            && let Some(view) = context.as_ref().and_then(|context| ServiceView::new(context, name))
        {
            check.queries.entry(tag.to_owned()).or_insert_with(|| TagQuery::new(&view, spec));
        }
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
