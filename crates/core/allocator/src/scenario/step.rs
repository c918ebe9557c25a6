//! The steps of a scenario in their JSON format.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesarch_types::{
    AgentCapabilities, AgentId, Attribute, Constraints, FrameworkCapabilities, FrameworkId, Quantities,
    Resources, Role,
};
use serde::{Deserialize, Deserializer, de::Error};
use serde_json::value::RawValue;

use super::{
    cluster::{InverseOffer, Offer},
    json::FromJson,
    parse,
};

/// A step of a scenario: a change of the cluster, or an expectation.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum Step {
    AddAgent(Box<AddAgent>),
    UpdateAgent(Box<UpdateAgent>),
    RemoveAgent(Target<AgentId>),
    DeactivateAgent(Target<AgentId>),
    ActivateAgent(Target<AgentId>),
    AddFramework(Box<Framework>),
    UpdateFramework(Box<Framework>),
    RemoveFramework(Target<FrameworkId>),
    DeactivateFramework(Target<FrameworkId>),
    ActivateFramework(Target<FrameworkId>),
    Suppress(FrameworkRoles),
    Revive(FrameworkRoles),
    Decline(Decline),
    Launch(Offer),
    Free(Offer),
    Reserve(Operation),
    Unreserve(Operation),
    Create(Operation),
    Destroy(Operation),
    AnswerInverse(InverseAnswer),
    SetQuota(SetQuota),
    SetWeight {
        #[serde(deserialize_with = "FromJson::from_json")]
        role: Role,
        weight: f64,
    },
    SetPriority {
        #[serde(deserialize_with = "FromJson::from_json")]
        role: Role,
        priority: i64,
    },
    SetWhitelist {
        /// `null` removes the whitelist. The field is not optional, unlike other `Option`s.
        #[serde(deserialize_with = "Deserialize::deserialize")]
        hosts: Option<BTreeSet<Arc<str>>>,
    },
    AdvanceMs(u64),
    Allocate {},
    Settle {},
    Expect(Vec<Offer>),
    ExpectOneOf(Vec<Vec<Offer>>),
    ExpectTotal(#[serde(deserialize_with = "FromJson::from_json")] BTreeMap<FrameworkId, Resources>),
    ExpectFraction {
        resource: String,
        /// Fractions by framework.
        frameworks: BTreeMap<String, f64>,
        tolerance: f64,
    },
    ExpectInverse(BTreeSet<InverseOffer>),
    ExpectShare(BTreeMap<String, f64>),
    ExpectError {
        /// The step that must be rejected; `None` if its values are already invalid.
        #[serde(deserialize_with = "rejected_step")]
        step: Option<Box<Step>>,
    },
}

/// Used resources by framework or agent, and by role.
pub(super) type Used<Id> = BTreeMap<Id, BTreeMap<Role, Resources>>;

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Target<Id: FromJson> {
    #[serde(deserialize_with = "FromJson::from_json")]
    pub(super) id: Id,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AddAgent {
    #[serde(deserialize_with = "FromJson::from_json")]
    pub(super) id: AgentId,
    /// Adds this number of agents, with ids that end with 1, 2 and so on.
    pub(super) count: Option<u64>,
    #[serde(deserialize_with = "FromJson::from_json")]
    pub(super) resources: Resources,
    pub(super) hostname: Option<Arc<str>>,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) attributes: Arc<[Attribute]>,
    #[serde(default = "AgentCapabilities::all", deserialize_with = "FromJson::from_json")]
    pub(super) capabilities: AgentCapabilities,
    pub(super) region: Option<Arc<str>>,
    pub(super) zone: Option<Arc<str>>,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) used: Used<FrameworkId>,
    pub(super) unavailable_from_ms: Option<u64>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct UpdateAgent {
    #[serde(deserialize_with = "FromJson::from_json")]
    pub(super) id: AgentId,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) resources: Option<Resources>,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) oversubscribed: Option<Resources>,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) attributes: Option<Arc<[Attribute]>>,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) capabilities: Option<AgentCapabilities>,
    /// `None`: unchanged. `Some(None)`, which is `null` in JSON: no planned maintenance any more.
    #[serde(default, deserialize_with = "present")]
    pub(super) unavailable_from_ms: Option<Option<u64>>,
}

/// A new framework, or changes of a framework. Missing properties get their default or stay unchanged.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Framework {
    #[serde(deserialize_with = "FromJson::from_json")]
    pub(super) id: FrameworkId,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) roles: Option<BTreeSet<Role>>,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) capabilities: Option<FrameworkCapabilities>,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) suppressed_roles: Option<BTreeSet<Role>>,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) min_allocatable: Option<BTreeMap<Role, Vec<Quantities>>>,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) constraints: Option<BTreeMap<Role, Constraints>>,
    pub(super) active: Option<bool>,
    /// The values of each key.
    pub(super) labels: Option<BTreeMap<String, BTreeSet<String>>>,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) used: Used<AgentId>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FrameworkRoles {
    #[serde(deserialize_with = "FromJson::from_json")]
    pub(super) framework: FrameworkId,
    /// Empty for all roles of the framework.
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) roles: BTreeSet<Role>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Decline {
    #[serde(deserialize_with = "FromJson::from_json")]
    pub(super) framework: FrameworkId,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) role: Option<Role>,
    #[serde(deserialize_with = "FromJson::from_json")]
    pub(super) agent: AgentId,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) resources: Option<Resources>,
    pub(super) refuse_seconds: Option<f64>,
}

/// A conversion of resources.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Operation {
    /// Framework whose offered resources are converted; `None` for free resources.
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) framework: Option<FrameworkId>,
    #[serde(deserialize_with = "FromJson::from_json")]
    pub(super) agent: AgentId,
    #[serde(alias = "volumes", deserialize_with = "FromJson::from_json")]
    pub(super) resources: Resources,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct InverseAnswer {
    #[serde(deserialize_with = "FromJson::from_json")]
    pub(super) framework: FrameworkId,
    #[serde(deserialize_with = "FromJson::from_json")]
    pub(super) agent: AgentId,
    /// Both answers have the same effect on the allocator.
    #[serde(rename = "answer")]
    pub(super) _answer: Answer,
    pub(super) refuse_seconds: Option<f64>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Answer {
    Accept,
    Decline,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SetQuota {
    #[serde(deserialize_with = "FromJson::from_json")]
    pub(super) role: Role,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) guarantees: Quantities,
    #[serde(default, deserialize_with = "FromJson::from_json")]
    pub(super) limits: Quantities,
}

/// Distinguishes a field that is `null` from a missing field.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(json: D) -> Result<Option<T>, D::Error> {
    T::deserialize(json).map(Some)
}

/// Reads the step of an `expect_error`. Invalid values count as the expected error, but misspelt or missing
/// fields do not.
fn rejected_step<'de, D: Deserializer<'de>>(json: D) -> Result<Option<Box<Step>>, D::Error> {
    let error = match parse(Box::<RawValue>::deserialize(json)?.get()) {
        Ok(step) => return Ok(Some(step)),
        Err(error) => error,
    };

    // serde tells these errors apart only by their messages.
    let message = error.inner().to_string();
    let structure = ["missing field", "unknown field", "unknown variant", "duplicate field"];
    if structure.iter().any(|start| message.starts_with(start)) {
        return Err(D::Error::custom(format_args!("{error} of the step")));
    }
    Ok(None)
}
