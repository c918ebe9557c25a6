//! Conversions between the types of the agent's core and messages of the agent link and of the Mesos API.

use mesarch_agent_core::ResourceFacts;
use mesarch_mesos_api::link::{
    InvalidField, decode_resources, decode_version, encode_resources, encode_version,
};
use mesarch_proto::link;
use mesarch_types::Resources;

/// Converts the resource changes. The list of removed volumes is local to the agent and is left out.
pub(crate) fn resources_to(facts: &ResourceFacts) -> link::Resources {
    link::Resources {
        version: Some(encode_version(facts.version)),
        taken: encode_resources(&facts.taken),
        made: encode_resources(&facts.made),
    }
}

pub(crate) fn resources_from(resources: link::Resources) -> Result<ResourceFacts, InvalidField> {
    Ok(ResourceFacts {
        version: decode_version(resources.version.ok_or(InvalidField("version"))?),
        taken: decode_resources(&resources.taken)?,
        made: decode_resources(&resources.made)?,
        gone: Resources::default(),
    })
}
