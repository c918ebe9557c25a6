//! Warns of replicas that split the data in anonymous volumes.
//!
//! The masters refuse no such change, because many images of web servers have a VOLUME for a cache.

use mesarch_state::State;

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
