//! Converts offers to messages for frameworks.

use mesarch_mesos_api::convert::{ResourceForm, agent_id, executor_id, framework_id, resource_to_v1};
use mesarch_proto::mesos::v1;
use mesarch_state::{
    State,
    model::{Agent, Framework, Offer},
};
use mesarch_types::{AgentId, FrameworkCapability, FrameworkId, Unavailability, resource::Resource};
use prost::Message;

/// Resource that is hidden from frameworks, because the agent's network isolation assigns these ports itself.
const EPHEMERAL_PORTS: &str = "ephemeral_ports";

/// The fields of an `AgentInfo` that offers repeat. Other fields are not decoded, because thousands of offers
/// are built at once.
#[derive(Clone, PartialEq, Message)]
struct OfferedAgent {
    #[prost(message, repeated, tag = "5")]
    attributes: Vec<v1::Attribute>,
    #[prost(message, optional, tag = "10")]
    domain: Option<v1::DomainInfo>,
}

/// Converts an outstanding offer for its framework. Returns `None` if the offer or its agent no longer
/// exists.
pub fn of_state(state: &State, offer: &Offer) -> Option<v1::Offer> {
    let framework = state.framework(&offer.framework)?;
    let multi_role = framework.spec.capabilities.has(FrameworkCapability::MultiRole);
    Some(build(offer, state.agent(&offer.agent)?, form(framework), multi_role))
}

/// Converts an outstanding offer for operators, independently of the framework's capabilities.
pub fn of_state_for_operators(state: &State, offer: &Offer) -> Option<v1::Offer> {
    Some(build(offer, state.agent(&offer.agent)?, ResourceForm::New, true))
}

/// Converts an outstanding inverse offer for its framework. Returns `None` if it no longer exists. The
/// message lists no resources, because it applies to all resources of the framework on the agent.
pub fn inverse_of_state(state: &State, framework: &FrameworkId, agent: &AgentId) -> Option<v1::InverseOffer> {
    let offer = state.inverse_offer(framework, agent)?;
    let agent = state.agent(agent)?;
    Some(v1::InverseOffer {
        id: v1::OfferId { value: offer.id.to_string() },
        url: Some(url(agent)),
        framework_id: framework_id(framework),
        agent_id: Some(agent_id(&agent.id)),
        unavailability: unavailability_to_v1(agent.unavailability?),
        resources: Vec::new(),
    })
}

/// Converts a planned period of unavailability.
pub fn unavailability_to_v1(it: Unavailability) -> v1::Unavailability {
    v1::Unavailability {
        start: v1::TimeInfo { nanoseconds: it.start_ns },
        duration: it.duration_ns.map(|nanoseconds| v1::DurationInfo { nanoseconds }),
    }
}

/// Builds the message. `has_role` says whether it contains the role to which the resources are allocated.
fn build(offer: &Offer, agent: &Agent, form: ResourceForm, has_role: bool) -> v1::Offer {
    let executors = agent.executors.iter().filter(|(owner, _)| *owner == offer.framework);
    // The master has encoded this message, so it is valid.
    let info = OfferedAgent::decode(&*agent.spec.info).unwrap_or_default();
    v1::Offer {
        id: v1::OfferId { value: offer.id.to_string() },
        framework_id: framework_id(&offer.framework),
        agent_id: agent_id(&offer.agent),
        hostname: agent.spec.hostname.to_string(),
        url: Some(url(agent)),
        domain: info.domain,
        resources: resources(offer, form, has_role),
        attributes: info.attributes,
        executor_ids: executors.map(|(_, id)| executor_id(id)).collect(),
        unavailability: agent.unavailability.map(unavailability_to_v1),
        allocation_info: has_role
            .then(|| v1::resource::AllocationInfo { role: Some(offer.role.to_string()) }),
    }
}

fn resources(offer: &Offer, form: ResourceForm, has_role: bool) -> Vec<v1::Resource> {
    let visible = |resource: &&Resource| &*resource.name != EPHEMERAL_PORTS;
    let written =
        offer.resources.iter().filter(visible).filter_map(|resource| resource_to_v1(resource, form));
    written
        .map(|resource| if has_role { resource } else { v1::Resource { allocation_info: None, ..resource } })
        .collect()
}

/// Returns the format in which the framework expects reservations.
pub fn form(framework: &Framework) -> ResourceForm {
    if framework.spec.capabilities.has(FrameworkCapability::ReservationRefinement) {
        ResourceForm::New
    } else {
        ResourceForm::Old
    }
}

/// Returns the URL of the agent's own API.
pub fn url(agent: &Agent) -> v1::Url {
    let host = &*agent.spec.hostname;
    v1::Url {
        scheme: "http".to_owned(),
        address: v1::Address {
            hostname: Some(host.to_owned()),
            ip: agent.spec.host().parse::<std::net::IpAddr>().ok().map(|ip| ip.to_string()),
            port: i32::from(agent.spec.port),
        },
        path: Some("/slave(1)".to_owned()),
        query: Vec::new(),
        fragment: None,
    }
}

#[cfg(test)]
mod tests {
    use mesarch_mesos_api::convert::attributes_to_v1;
    use mesarch_types::parse_attributes;

    use super::*;

    #[test]
    fn attributes_and_domain_are_decoded_from_a_complete_agent_info() {
        let region = v1::domain_info::fault_domain::RegionInfo { name: "r".to_owned() };
        let zone = v1::domain_info::fault_domain::ZoneInfo { name: "z".to_owned() };
        let domain = v1::DomainInfo { fault_domain: Some(v1::domain_info::FaultDomain { region, zone }) };
        let attributes = attributes_to_v1(&parse_attributes("rack:r1;lat:52.22967").expect("attributes"));
        for (domain, attributes) in [(None, Vec::new()), (Some(domain), attributes)] {
            let info = v1::AgentInfo {
                hostname: "h".to_owned(),
                port: Some(5051),
                domain,
                attributes,
                ..Default::default()
            };
            let read = OfferedAgent::decode(&*info.encode_to_vec()).expect("our own bytes");
            assert_eq!((read.domain, read.attributes), (info.domain, info.attributes));
        }
    }
}
