//! Operator commands for quotas, weights, priorities, reservations and the allocation policy, and the offer
//! rules of frameworks.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesarch_types::{
    AgentId, Constraints, Conversion, Epoch, FrameworkId, Priority, Quantities, Quota, Role, Weight, cbor,
};
use minicbor::{Decode, Encode};
use serde::Serialize;

use crate::model::PolicyFault;

/// See [`Command::SetWeights`](super::Command::SetWeights). Other roles keep their weights.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct SetWeights {
    /// New weights. If a role occurs more than once, its last weight applies.
    #[n(0)]
    pub weights: Vec<(Role, Weight)>,
}

/// See [`Command::SetQuota`](super::Command::SetQuota). Other roles keep their quotas.
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct SetQuota {
    /// New quotas. An empty quota removes the quota of its role. The command sets all of them or none.
    #[n(0)]
    pub quotas: Vec<Quota>,
    /// Skips the checks that limits cover the present use and that the cluster can cover all guarantees.
    #[n(1)]
    pub force: bool,
    /// Precondition: with `true` each of the roles must already have a quota, with `false` none of them may
    /// have one.
    #[n(2)]
    #[serde(rename = "there")]
    pub must_exist: Option<bool>,
}

/// See [`Command::SetPriorities`](super::Command::SetPriorities). Other roles and frameworks keep their
/// priorities. Zero removes a priority.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode, Serialize)]
pub struct SetPriorities {
    /// Priorities of roles among their siblings.
    #[n(0)]
    pub roles: Vec<(Role, Priority)>,
    /// Priorities of frameworks within each of their roles. The command is rejected if a framework is
    /// unknown.
    #[n(1)]
    pub frameworks: Vec<(FrameworkId, Priority)>,
}

/// See [`Command::SetWhitelist`](super::Command::SetWhitelist).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct SetWhitelist {
    /// Names of the hosts whose agents may be offered; `None` allows all hosts.
    #[cbor(n(0), with = "cbor")]
    pub hosts: Option<BTreeSet<Arc<str>>>,
}

/// See [`Command::SetPolicy`](super::Command::SetPolicy).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct SetPolicy {
    /// Name of an allocation policy that the proposing leader supports.
    #[cbor(n(0), with = "cbor")]
    pub name: Arc<str>,
}

/// See [`Command::SetPolicyScript`](super::Command::SetPolicyScript).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct SetPolicyScript {
    /// Name of the policy, for people.
    #[cbor(n(0), with = "cbor")]
    pub name: Arc<str>,
    /// The text, which the proposing leader has compiled.
    #[cbor(n(1), with = "cbor")]
    pub source: Arc<str>,
    /// The user who sets it.
    #[n(2)]
    pub author: String,
}

/// See [`Command::RecordPolicyFault`](super::Command::RecordPolicyFault).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct RecordPolicyFault {
    /// The version of the script. The command has no effect on another one.
    #[n(0)]
    pub script: Epoch,
    /// The fault.
    #[n(1)]
    pub fault: PolicyFault,
    /// Its description; `None` if it has ended.
    #[n(2)]
    pub message: Option<String>,
}

/// See [`Command::ConvertResources`](super::Command::ConvertResources).
#[derive(Clone, Debug, PartialEq, Encode, Decode, Serialize)]
pub struct ConvertResources {
    /// Agent that has the resources.
    #[n(0)]
    pub agent: AgentId,
    /// The conversion to apply.
    #[n(1)]
    pub conversion: Conversion,
}

/// Rules of a framework for its own offers, by role.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode, Serialize)]
pub struct OfferRules {
    /// Constraints on the agents to be offered. A role without an entry accepts any agent.
    #[n(0)]
    pub constraints: BTreeMap<Role, Constraints>,
    /// Minimum offer sizes. A role without an entry uses the default of the cluster. An empty list accepts
    /// offers of any size.
    #[n(1)]
    pub min_allocatable: BTreeMap<Role, Vec<Quantities>>,
}
