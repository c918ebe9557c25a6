//! Warns of replicas that may destroy or split the data of a database.
//!
//! Such a change often needs no consent: web servers that share their uploads look the same to the masters.

use mesarch_state::{State, model::stack::VolumeUse};
use mesarch_types::{data::VolumeId, text::first_few};

/// Returns the warnings that apply to a stack after a change, and did not apply before it.
pub fn replica_warnings(before: &State, after: &State, stack: &str) -> Vec<String> {
    let known = warnings_in(before, stack);
    let mut warnings = warnings_in(after, stack);
    warnings.retain(|warning| !known.contains(warning));
    warnings
}

/// The texts omit the number of replicas, so that a third replica repeats no warning.
fn warnings_in(state: &State, stack: &str) -> Vec<String> {
    let Some(stack) = state.stack(stack) else { return Vec::new() };

    let mut warnings = Vec::new();
    for (name, service) in stack.services.iter().filter(|(_, service)| service.replicas > 1) {
        let Some(spec) = stack.target_spec(name) else { continue };
        let template = &spec.template;

        let data = template.volumes.iter().filter(|(_, usage)| **usage != VolumeUse::Ephemeral);
        let written = data.filter(|(source, _)| template.writes(source));
        let ids = first_few(written.map(|(source, _)| VolumeId::of_source(&stack.name, source)));
        if !ids.is_empty() {
            warnings.push(format!(
                "{name}: its replicas write the same files in {ids}, which destroys a database; keep a \
                 database at one replica, and add `:ro` to a mount that is only read"
            ));
        }

        let has_copy = service.unbound_copy.is_some() || state.volume(&stack.slot_volume(name)).is_some();
        if has_copy && template.may_keep_anonymous_volumes {
            warnings.push(format!(
                "{name}: only its first replica has the data in its anonymous volumes; further replicas \
                 start empty, and their data ends with them; keep a database at one replica"
            ));
        }
    }
    warnings
}
