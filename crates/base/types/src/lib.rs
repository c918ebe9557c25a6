//! Data types that all crates of the cluster share: ids, times, resources, roles, quotas, task states, offer
//! constraints and ACLs. Start reading at [`id`] for identifiers and at [`resource`] for resources and their
//! arithmetic. [`cbor`] is the format in which the masters store them.
//!
//! # Invariants
//!
//! - All types are plain values with deterministic operations. They know nothing of protocols, files or
//!   threads.
//! - No I/O, no clock, no randomness, and no iteration in hash order.
//! - Quantities are fixed-point integers. Floating point is used only to convert between a `double` of the
//!   API and a [`resource::Scalar`].

#![deny(clippy::float_arithmetic)]

pub mod acl;
pub mod address;
pub mod archive;
pub mod attribute;
pub mod backoff;
pub mod capability;
pub mod cbor;
pub mod condition;
pub mod constraint;
pub mod data;
pub mod demand;
pub mod digest;
pub mod domain;
pub mod duration;
mod error;
pub mod file_targets;
pub mod filter;
pub mod herd;
pub mod host_name;
pub mod id;
pub mod issuer;
mod labels;
pub mod quota;
pub mod resource;
pub mod role;
pub mod shares;
pub mod size;
pub mod suggestion;
pub mod task;
pub mod team;
pub mod text;
pub mod time;
pub mod token_bucket;
pub mod user_namespace;
pub mod view;

pub use attribute::{Attribute, AttributeNumber, AttributeTextError, AttributeValue, parse_attributes};
pub use capability::{AgentCapabilities, AgentCapability, FrameworkCapabilities, FrameworkCapability};
pub use condition::{AgentCondition, AgentConditions, ConditionsByAgent};
pub use constraint::{
    BoundedRegex, Constraint, Constraints, ConstraintsError, PatternCache, PatternError, Predicate, Selector,
};
pub use demand::{ClaimId, Demand, DemandKind, Hold, HoldPrecedence, Wait};
pub use domain::{FaultDomain, FaultDomainTextError};
pub use error::with_causes;
pub use filter::{FILTERS_MAX, REFUSE_DEFAULT, REFUSE_MAX, RefuseFilter, refuse_duration};
pub use id::*;
pub use labels::{COMMAND_LABEL, OUTPUT_LABEL, RUN_LABEL, WORKDIR_LABEL, check_label_keys, expand_output};
pub use quota::{Priority, PriorityError, Quota, QuotaError, QuotaField, Weight, WeightError};
pub use resource::{
    Conversion, ConversionError, Disk, DiskSource, Quantities, Range, Ranges, Reservation, ReservationKind,
    Reservations, Resource, ResourceError, ResourceTextError, Resources, Scalar, ScalarTextError, Set, Value,
    ValueKind, parse_resources,
};
pub use role::InvalidRole;
pub use shares::Shares;
pub use task::{OperationState, Reason, Source, TaskState};
pub use time::{CommandStamp, Millis, ResourceVersion, WallMillis};
pub use token_bucket::TokenBucket;
pub use view::{
    AgentView, FrameworkLabels, FrameworkView, SCRIPT_BYTES_MAX, Unavailability, can_handle, is_allocatable,
};

/// Serializes bytes as hexadecimal digits, for people.
fn hex<S: serde::Serializer>(bytes: &bytes::Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{bytes:x}"))
}

/// The highest feature level that this version supports.
///
/// Every change in how a command affects a state raises this level. Replicas of different versions therefore
/// agree as long as the cluster stays at the lower level.
pub const FEATURE_LEVEL_MAX: u32 = 2;

/// Maximum number of processes and threads of a run's tasks. Stops fork bombs; no useful program needs as
/// many.
pub const PIDS_MAX: u32 = 10_000;

/// Beginning of the Docker labels from which other tools learn the stack, service and slot of a container.
pub const COMPOSE_LABEL_PREFIX: &str = "com.docker.compose.";
