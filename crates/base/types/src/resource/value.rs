//! The value of a resource.

use std::fmt;

use minicbor::{Decode, Encode};
use serde::Serialize;

use super::{Ranges, Scalar, Set};

/// The value of a resource, in one of the three kinds of Mesos.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
pub enum Value {
    /// An amount, for example of cpus or of memory in MB.
    #[n(0)]
    Scalar(#[n(0)] Scalar),
    /// Ranges of numbers, for example ports.
    #[n(1)]
    Ranges(#[n(0)] Ranges),
    /// A set of names.
    #[n(2)]
    Set(#[n(0)] Set),
}

/// The kind of a [`Value`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[expect(missing_docs, reason = "the names are those of `Value`")]
pub enum ValueKind {
    Scalar,
    Ranges,
    Set,
}

impl Value {
    /// Kind of the value.
    pub fn kind(&self) -> ValueKind {
        match self {
            Self::Scalar(_) => ValueKind::Scalar,
            Self::Ranges(_) => ValueKind::Ranges,
            Self::Set(_) => ValueKind::Set,
        }
    }

    /// The amount, if this is a scalar.
    pub fn as_scalar(&self) -> Option<Scalar> {
        match self {
            Self::Scalar(scalar) => Some(*scalar),
            Self::Ranges(_) | Self::Set(_) => None,
        }
    }

    /// Returns true if the amount is zero or the set has no elements.
    pub fn is_empty(&self) -> bool {
        match self {
            Self::Scalar(scalar) => scalar.is_zero(),
            Self::Ranges(ranges) => ranges.is_empty(),
            Self::Set(set) => set.is_empty(),
        }
    }

    /// Returns true if `other` has the same kind and is included in `self`.
    pub fn contains(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Scalar(mine), Self::Scalar(theirs)) => mine >= theirs,
            (Self::Ranges(mine), Self::Ranges(theirs)) => mine.contains(theirs),
            (Self::Set(mine), Self::Set(theirs)) => mine.contains(theirs),
            _ => false,
        }
    }

    /// Adds two values; the sum of ranges or sets is their union. `None` if the kinds differ or an amount
    /// overflows.
    pub fn checked_add(&self, other: &Self) -> Option<Self> {
        match (self, other) {
            (Self::Scalar(mine), Self::Scalar(theirs)) => mine.checked_add(*theirs).map(Self::Scalar),
            (Self::Ranges(mine), Self::Ranges(theirs)) => Some(Self::Ranges(mine.union(theirs))),
            (Self::Set(mine), Self::Set(theirs)) => Some(Self::Set(mine.union(theirs))),
            _ => None,
        }
    }

    /// Subtracts `other`; `None` unless `self` contains `other`.
    pub fn checked_sub(&self, other: &Self) -> Option<Self> {
        if self.contains(other) { Some(self.saturating_sub(other)) } else { None }
    }

    /// Subtracts as much of `other` as `self` contains. Returns `self` unchanged if the kinds differ.
    pub fn saturating_sub(&self, other: &Self) -> Self {
        match (self, other) {
            (Self::Scalar(mine), Self::Scalar(theirs)) => Self::Scalar(mine.saturating_sub(*theirs)),
            (Self::Ranges(mine), Self::Ranges(theirs)) => Self::Ranges(mine.difference(theirs)),
            (Self::Set(mine), Self::Set(theirs)) => Self::Set(mine.difference(theirs)),
            _ => self.clone(),
        }
    }
}

impl From<Scalar> for Value {
    fn from(scalar: Scalar) -> Self {
        Self::Scalar(scalar)
    }
}

impl From<Ranges> for Value {
    fn from(ranges: Ranges) -> Self {
        Self::Ranges(ranges)
    }
}

impl From<Set> for Value {
    fn from(set: Set) -> Self {
        Self::Set(set)
    }
}

impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Scalar(scalar) => scalar.fmt(f),
            Self::Ranges(ranges) => ranges.fmt(f),
            Self::Set(set) => set.fmt(f),
        }
    }
}
