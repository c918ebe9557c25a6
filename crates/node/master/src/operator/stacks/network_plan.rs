//! Adds to a plan what the forwarders of some agents cannot do.

use mesarch_proto::cluster::StackPlan;
use mesarch_services_core::host_names;
use mesarch_state::{State, model::stack::Stack};
use mesarch_types::text::first_few;

use crate::leader::router::Router;

/// `stack` has the change of the plan.
pub(super) fn add_limits(plan: &mut StackPlan, state: &State, stack: &Stack, router: &Router) {
    let hosts = |agents: Vec<&String>| {
        first_few(agents.into_iter().map(|id| state.host_of(&id.as_str().into()).to_owned()))
    };
    let without_names =
        router.find_reports(|report| Some(report.names_unavailable.clone()).filter(|it| !it.is_empty()));
    let restricted = router.find_reports(|report| Some(report.port_min).filter(|port| *port > 0));
    for service in plan.services.iter_mut().filter(|service| !stack.is_removing_service(&service.name)) {
        let Some(spec) = stack.spec(&service.name, stack.revision()) else { continue };
        if let Some((_, reason)) =
            without_names.first().filter(|_| !host_names(stack, &service.name, spec).is_empty())
        {
            let agents = hosts(without_names.iter().map(|(agent, _)| agent).collect());
            service
                .notes
                .push(format!("its containers cannot reach services by name on {agents}, because {reason}"));
        }
        for port in spec.published.keys() {
            let agents = restricted.iter().filter(|(_, port_min)| u32::from(*port) < *port_min);
            service.notes.push(match hosts(agents.map(|(agent, _)| agent).collect()) {
                agents if agents.is_empty() => format!("port {port} on every agent"),
                agents => format!("port {port} is closed on {agents}, because only root may open it"),
            });
        }
    }
}
