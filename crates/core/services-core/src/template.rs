//! Properties of the task template of a service, which definitions, launches and routes all need.

use mesarch_proto::mesos::v1::{TaskInfo, container_info::docker_info::Network};
use mesarch_state::{
    State,
    model::stack::{ServiceSpec, Stack, Template},
};
use mesarch_types::Role;
use prost::Message;

/// Decodes the task of a template.
pub fn template_task(template: &Template) -> TaskInfo {
    TaskInfo::decode(template.task.clone()).expect("`compile` has encoded it")
}

/// Returns true if a quota limits the memory of a role. Its tasks then cannot use more than they reserve.
pub fn is_memory_limited(state: &State, role: &Role) -> bool {
    state.quota(&role.top_level().into()).is_some_and(|quota| quota.limits().get_exact("mem").is_some())
}

/// Returns true if the ports of a task are mapped into a container.
pub fn has_own_network(task: &TaskInfo) -> bool {
    let docker = task.container.as_ref().and_then(|container| container.docker.as_ref());
    docker.is_some_and(|docker| !matches!(docker.network(), Network::Host | Network::None))
}

/// Returns true if the instances of a service are containers with their own network, and have a service to
/// call.
pub fn uses_service_dns(stack: &Stack, service: &str, spec: &ServiceSpec) -> bool {
    // For its own name alone, each instance of a log shipper would need the routes to all others.
    let has_target = stack.services.keys().any(|name| {
        !(spec.is_global && name == service)
            && stack.current_spec(name).is_some_and(|spec| spec.job.is_none())
    });
    let calls_other_stacks = !spec.template.links.is_empty() || !spec.template.networks.is_empty();
    has_own_network(&template_task(&spec.template)) && (calls_other_stacks || has_target)
}
