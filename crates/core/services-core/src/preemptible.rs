//! The limits of a preemptible stack. It can lose any agent at any time, so nothing may bind it to one, and
//! it may hold nothing that regular work cannot take back.

use std::{collections::BTreeMap, sync::Arc};

use mesarch_state::model::stack::{ServiceSpec, Stack};
use mesarch_types::text::first_few;

/// Lets the anonymous volumes of the services end with each instance. They cannot be refused, because only
/// agents know whether an image has any. Fails for other local data, and for fixed ports.
pub fn make_preemptible(services: &mut BTreeMap<String, Arc<ServiceSpec>>) -> Result<(), Vec<String>> {
    let mut errors = Vec::new();
    for (name, spec) in services {
        let template = &mut Arc::make_mut(spec).template;
        template.may_keep_anonymous_volumes = false;
        template.update_fingerprint();

        let binding = template.volumes.iter().filter(|(_, usage)| usage.binds());
        let local = first_few(binding.map(|(source, _)| source));
        if !local.is_empty() {
            errors.push(format!(
                "services.{name}: volumes: preemptible work keeps no local data and has no external volumes \
                 ({local}); declare a volume of a network file system, or set `x-mesarch.ephemeral: true` \
                 if the data is on all agents or may be lost"
            ));
        }
        if let Some(port) = template.ports.iter().find_map(|port| port.host) {
            errors.push(format!(
                "services.{name}: ports: preemptible work cannot hold the port {port} of its agent; take \
                 any free port, or publish one on every agent"
            ));
        }
    }

    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

/// Warns that a stack is preemptible, because its file does not show that.
pub(crate) fn warnings(stack: &Stack) -> Vec<String> {
    if !stack.role.is_preemptible() || stack.is_removing {
        return Vec::new();
    }

    vec![format!(
        "{} is preemptible: regular work can end its instances at any time, and anonymous volumes end with \
         each instance",
        stack.name
    )]
}
