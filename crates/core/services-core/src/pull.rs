//! Keeps a stop-first instance running until the agent of its successor has the new image.
//!
//! The results of pulls are inputs, and not in the state. A new leader asks again, which is cheap for an
//! image that is there.

use std::collections::BTreeSet;

use mesarch_state::model::stack::{Template, WaitReason};
use mesarch_types::AgentId;

use crate::{
    context::{Pull, ServiceView},
    orders::Request,
    template::template_task,
};

/// Adds the image of a successor to `pulls`. Fails while its predecessor must keep running for that.
pub(crate) fn check(
    view: &ServiceView<'_>,
    request: Request<'_>,
    agent: &AgentId,
    pulls: &mut BTreeSet<Pull>,
) -> Result<(), WaitReason> {
    let Some((results, old)) = view.context.inputs.pulls.zip(request.predecessor) else { return Ok(()) };

    let template = &request.target.spec.template;
    let old_template = &view.spec_in(old.member.instance.revision).template;
    if !has_new_image(old_template, template) || !can_pull_early(template) {
        return Ok(());
    }

    let pull =
        Pull { service: view.name.to_owned(), revision: request.target.revision, agent: agent.clone() };
    let has_image = results.get(&pull).is_some_and(Result::is_ok);
    pulls.insert(pull);
    if has_image { Ok(()) } else { Err(WaitReason::Pull) }
}

/// Returns true if an update may need an image that the agent lacks.
pub(crate) fn has_new_image(old: &Template, new: &Template) -> bool {
    new.image().is_some() && new.image_key != old.image_key
}

/// Returns false for a task with URIs. A fetched file may have the login for the registry, and only a start
/// fetches it.
pub(crate) fn can_pull_early(template: &Template) -> bool {
    template_task(template).command.is_none_or(|command| command.uris.is_empty())
}

/// Returns the reason why an agent cannot pull the image of the revision in force.
pub(crate) fn failure(view: &ServiceView<'_>) -> Option<String> {
    for (pull, result) in view.context.inputs.pulls? {
        let is_own = pull.service == view.name && Some(pull.revision) == view.service.revision;
        if is_own && let Err(reason) = result {
            return Some(format!("on {}: {reason}", view.context.state.host_of(&pull.agent)));
        }
    }
    None
}
