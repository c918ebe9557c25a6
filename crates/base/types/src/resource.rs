//! Resources of agents and tasks: single resources, canonical collections and plain quantities.
//!
//! Most code uses [`Resources`]: merged, sorted, cheap to clone, with exact fixed-point arithmetic.
//! [`Quantities`] contains only amounts by name, without reservations or disk information, and is used for
//! shares and quotas.

mod arithmetic;
mod operation;
mod quantities;
mod ranges;
mod reservations;
mod resources;
mod scalar;
mod set;
mod text;
mod value;

use std::{cmp::Ordering, fmt, sync::Arc};

use bytes::Bytes;
use minicbor::{Decode, Encode};
use serde::Serialize;

use crate::{Role, cbor, hex};

pub use operation::{Conversion, ConversionError};
pub use quantities::Quantities;
pub use ranges::{Range, Ranges};
pub use reservations::Reservations;
pub use resources::Resources;
pub use scalar::{Scalar, ScalarTextError};
pub use set::Set;
pub use text::{ResourceTextError, parse_resources};
pub(crate) use text::{parse_ranges, without_spaces};
pub use value::{Value, ValueKind};

/// Kind of a reservation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
#[cbor(index_only)]
pub enum ReservationKind {
    /// Configured by a flag of the agent. Cannot be removed at runtime.
    #[n(0)]
    Static,
    /// Made by a RESERVE operation. An UNRESERVE operation removes it.
    #[n(1)]
    Dynamic,
}

/// One level of a reservation. A refined reservation is a stack of levels.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
pub struct Reservation {
    /// Static or dynamic.
    #[n(0)]
    pub kind: ReservationKind,
    /// Role of the reservation. The role's descendants may use the resources, too.
    #[n(1)]
    pub role: Role,
    /// Principal that made the reservation, if authenticated.
    #[cbor(n(2), with = "cbor")]
    pub principal: Option<Arc<str>>,
    /// Canonical encoding of the v1 message `Labels`; empty if there are none. Only compared, never decoded.
    #[cbor(n(3), with = "cbor")]
    #[serde(serialize_with = "hex")]
    pub labels: Bytes,
}

/// Type of the storage behind a disk. Determines whether the disk can be divided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
#[cbor(index_only)]
pub enum DiskSource {
    /// Work directory of the agent.
    #[default]
    #[n(0)]
    Root,
    /// Directory on another file system. Divisible.
    #[n(1)]
    Path,
    /// Whole file system.
    #[n(2)]
    Mount,
    /// Whole block device.
    #[n(3)]
    Block,
    /// Storage that is not yet formatted or mounted. Indivisible if it has an id.
    #[n(4)]
    Raw,
}

/// Disk information beyond the size.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
pub struct Disk {
    /// Canonical encoding of the v1 message `Resource.DiskInfo`. Only compared, except when a volume is
    /// destroyed: then its field `source` is extracted.
    #[cbor(n(0), with = "cbor")]
    #[serde(serialize_with = "hex")]
    pub info: Bytes,
    /// Id of the persistent volume, if the disk is one.
    #[cbor(n(1), with = "cbor")]
    pub persistence_id: Option<Arc<str>>,
    /// Type of the storage.
    #[n(2)]
    pub source: DiskSource,
    /// Id of the source, if it has one.
    #[cbor(n(3), with = "cbor")]
    pub source_id: Option<Arc<str>>,
}

impl Disk {
    /// Returns true if the disk can only be allocated as a whole: a volume, a file system or a device.
    pub fn is_indivisible(&self) -> bool {
        self.persistence_id.is_some()
            || match self.source {
                DiskSource::Mount | DiskSource::Block => true,
                DiskSource::Raw => self.source_id.is_some(),
                DiskSource::Root | DiskSource::Path => false,
            }
    }
}

/// A resource of one name, with its reservations and other properties.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
pub struct Resource {
    /// Name, for example `cpus`, `mem` (MB), `disk` (MB), `gpus` or `ports`.
    #[cbor(n(0), with = "cbor")]
    pub name: Arc<str>,
    /// Amount of the resource.
    #[n(1)]
    pub value: Value,
    /// Reservations, outermost first. Each one refines the one before. Empty if the resource is unreserved.
    #[cbor(n(3), skip_if = "cbor::is_default")]
    pub reservations: Reservations,
    /// Disk information; `None` for a plain amount of the agent's root disk.
    #[cbor(n(4), with = "cbor")]
    pub disk: Option<Arc<Disk>>,
    /// True if the resource may be revoked from its user at any time (oversubscription).
    #[cbor(n(5), skip_if = "cbor::is_default")]
    pub revocable: bool,
    /// True if several tasks may use the resource at the same time (a shared persistent volume).
    #[cbor(n(6), skip_if = "cbor::is_default")]
    pub shared: bool,
    /// Resource provider of the resource. Mesarch has no providers, so no agent offers a resource with one.
    #[cbor(n(7), with = "cbor")]
    pub provider: Option<Arc<str>>,
    /// Role to which the resource is offered or allocated; `None` if it is not allocated.
    #[n(2)]
    pub allocated_to: Option<Role>,
}

/// Reason why a list of resources is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResourceError {
    /// A resource has no name.
    #[error("a resource has no name")]
    NoName,
    /// An amount is negative.
    #[error("resource {name} is negative")]
    Negative {
        /// Name of the resource.
        name: Arc<str>,
    },
    /// An amount exceeds 9.2e15.
    #[error("the sum of {name} exceeds the limit of 9.2e15")]
    Overflow {
        /// Name of the resource.
        name: Arc<str>,
    },
    /// Resources of the same name have values of different kinds.
    #[error("resource {name} has values of different kinds")]
    KindConflict {
        /// Name of the resource.
        name: Arc<str>,
    },
}

impl Resource {
    /// Creates an unreserved, unallocated, non-revocable resource.
    pub fn new(name: impl Into<Arc<str>>, value: impl Into<Value>) -> Self {
        Self {
            name: name.into(),
            value: value.into(),
            reservations: Reservations::default(),
            disk: None,
            revocable: false,
            shared: false,
            provider: None,
            allocated_to: None,
        }
    }

    /// Role of the innermost reservation; `None` if the resource is unreserved.
    pub fn reserved_role(&self) -> Option<&Role> {
        self.reservations.last().map(|reservation| &reservation.role)
    }

    /// Returns true if the resource may be offered to a framework in `role`. It must be unreserved, or
    /// reserved for `role` or one of its ancestors.
    pub fn is_allocatable_to(&self, role: &Role) -> bool {
        self.reserved_role().is_none_or(|reserved| reserved == role || reserved.is_ancestor_of(role))
    }

    /// Returns true if allocating the resource consumes quota. That is the case for unreserved, non-revocable
    /// scalars. Reserved resources consume quota from their reservation on, whether they are allocated or
    /// not.
    pub fn counts_in_quota(&self) -> bool {
        matches!(self.value, Value::Scalar(_)) && self.reservations.is_empty() && !self.revocable
    }

    /// Returns true if the resource is a persistent volume.
    pub fn is_persistent(&self) -> bool {
        self.disk.as_ref().is_some_and(|disk| disk.persistence_id.is_some())
    }

    /// Returns true if the resource can only be allocated as a whole. This includes shared volumes: each use
    /// counts as another copy.
    pub fn is_indivisible(&self) -> bool {
        self.shared || self.disk.as_ref().is_some_and(|disk| disk.is_indivisible())
    }

    /// Orders resources by all properties that prevent merging. Two resources that compare equal can be
    /// added.
    pub(crate) fn cmp_key(&self, other: &Self) -> Ordering {
        let by_conditions = cmp_text(&self.name, &other.name)
            .then_with(|| self.value.kind().cmp(&other.value.kind()))
            .then_with(|| self.revocable.cmp(&other.revocable))
            .then_with(|| self.shared.cmp(&other.shared))
            .then_with(|| self.reservations.cmp(&other.reservations))
            .then_with(|| self.disk.cmp(&other.disk))
            .then_with(|| self.provider.cmp(&other.provider))
            .then_with(|| self.allocated_to.cmp(&other.allocated_to));
        by_conditions
            .then_with(|| if self.is_indivisible() { self.value.cmp(&other.value) } else { Ordering::Equal })
    }
}

/// Orders texts. Compares the addresses first, because most equal texts share their allocation.
fn cmp_text(left: &Arc<str>, right: &Arc<str>) -> Ordering {
    if Arc::ptr_eq(left, right) { Ordering::Equal } else { left.cmp(right) }
}

impl fmt::Display for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.kind, &self.principal) {
            (ReservationKind::Static, _) => write!(f, "({})", self.role),
            (ReservationKind::Dynamic, principal) => {
                write!(f, "({},{})", self.role, principal.as_deref().unwrap_or_default())
            }
        }
    }
}

/// Formats as `name(role,principal)[volume]{REV}:value`. Plain, reserved and revocable resources can be
/// parsed from this text. Labels, disks, providers and the allocated role cannot.
impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        self.reservations.iter().try_for_each(|reservation| reservation.fmt(f))?;
        if let Some(disk) = &self.disk {
            let label = disk.persistence_id.as_ref().or(disk.source_id.as_ref());
            write!(f, "[{}]", label.map_or("disk", |label| label))?;
        }
        if self.shared {
            f.write_str("{SHARED}")?;
        }
        if self.revocable {
            f.write_str("{REV}")?;
        }
        write!(f, ":{}", self.value)
    }
}
