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
pub mod digest;
pub mod domain;
pub mod duration;
mod error;
pub mod file_targets;
pub mod filter;
pub mod host_name;
pub mod id;
pub mod issuer;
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
pub use domain::{FaultDomain, FaultDomainTextError};
pub use error::with_causes;
pub use filter::{FILTERS_MAX, REFUSE_DEFAULT, REFUSE_MAX, RefuseFilter, refuse_duration};
pub use id::*;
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
pub use view::{AgentView, FrameworkView, Unavailability, can_handle, is_allocatable};

/// Serializes bytes as hexadecimal digits, for people.
fn hex<S: serde::Serializer>(bytes: &bytes::Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{bytes:x}"))
}

/// Maximum number of processes and threads of a run's tasks. Stops fork bombs; no useful program needs as
/// many.
pub const PIDS_MAX: u32 = 10_000;

/// Key of the label with which `mesarch run` marks its frameworks.
pub const RUN_LABEL: &str = "mesarch.run";
/// Key of the task label that selects the health checks of stacks: they report only changes, and never kill
/// the task. Its value is the interval until the check first passes, in milliseconds. Without a value, the
/// default applies.
pub const START_INTERVAL_LABEL: &str = "mesarch.start_interval_ms";
/// Key of the task label with the TCP ports on which the program of an instance may listen, separated by
/// spaces. An instance has it if its health check has no type. The executor then uses the HEALTHCHECK of the
/// image, or else these ports.
pub const CHECK_PORTS_LABEL: &str = "mesarch.check_ports";
/// Beginning of the key of a task label with the owner and mode of a file, which is a volume with the source
/// SECRET. The `container_path` follows. The value is `UID:GID:MODE` with an octal mode; each part may be
/// empty.
pub const FILE_LABEL_PREFIX: &str = "mesarch.file:";
/// Key of the task label with which the container of an instance is registered at the forwarder. Its value is
/// `STACK/SERVICE`, followed by ` names` if the container calls services by name.
pub const SERVICE_LABEL: &str = "mesarch.service";
/// Key of the task label with the number of the command's first words that belong to the entry point. The
/// command of a run replaces only the others.
pub const ENTRYPOINT_WORDS_LABEL: &str = "mesarch.entrypoint_words";
/// Beginning of the Docker labels from which other tools learn the stack, service and slot of a container.
pub const COMPOSE_LABEL_PREFIX: &str = "com.docker.compose.";
/// Environment variable of each instance of a stack, with the number of its slot.
pub const SLOT_VARIABLE: &str = "MESARCH_SLOT";
/// Environment variable of each instance of a stack, with the host name of its agent.
pub const HOST_VARIABLE: &str = "MESARCH_HOST";
/// Environment variable that only the instances of jobs have, with their index in the run.
pub const TASK_INDEX_VARIABLE: &str = "MESARCH_TASK_INDEX";
/// Key of the task label with the digest that a job runs if the pull of its tag fails.
pub const LAST_DIGEST_LABEL: &str = "mesarch.last_digest";
