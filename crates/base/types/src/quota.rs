//! Quotas, weights and priorities, which operators set.
//!
//! The constructors check all limits. The APIs create these values before a command is proposed, so later
//! readers need no checks. Reading the log and snapshots checks nothing, and neither do the `stored`
//! constructors. A version with stricter limits can therefore still read values that an older version
//! accepted.

use std::{fmt, num::NonZeroU64, sync::Arc};

use minicbor::{Decode, Encode};
use serde::Serialize;

use crate::{Role, resource::Quantities, resource::Scalar};

/// Maximum quota for `mem` and `disk`: 2^40 MB (one exabyte).
pub const QUOTA_BYTES_KINDS_MAX: Scalar = Scalar::from_units(1 << 40);
/// Maximum quota for any other resource.
pub const QUOTA_AMOUNT_MAX: Scalar = Scalar::from_units(1_000_000_000_000);
/// Maximum number of resource kinds in the guarantees or the limits of a quota.
pub const QUOTA_KINDS_MAX: usize = 100;
/// Maximum weight in thousandths: one million.
pub const WEIGHT_MAX_THOUSANDTHS: u64 = 1_000_000_000;
/// Maximum priority. The minimum is the same number below zero.
pub const PRIORITY_MAX: i32 = 1_000_000;

/// Part of a quota that an error refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaField {
    /// Resources that the role is guaranteed.
    Guarantees,
    /// Maximum resources of the role.
    Limits,
}

impl fmt::Display for QuotaField {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Guarantees => "guarantees",
            Self::Limits => "limits",
        })
    }
}

/// Reason why a quota is rejected. The message names the field and the limit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the fields are the field, the kind and the amounts that the text names")]
pub enum QuotaError {
    /// Only top-level roles can have a quota. Their descendants share it.
    #[error("role: cannot set a quota for {role}: only top-level roles can have one (here {top})")]
    Nested { role: Role, top: String },
    /// Preemptible work counts in no quota.
    #[error("role: cannot set a quota for {role}: preemptible work counts in no quota; set a weight instead")]
    Preemptible { role: Role },
    /// The name is not a valid role.
    #[error("role: cannot set a quota for {role:?}: the role name is invalid")]
    InvalidRole { role: Role },
    /// There are more than [`QUOTA_KINDS_MAX`] kinds.
    #[error("{field}: {count} resource kinds exceed the limit of {QUOTA_KINDS_MAX}")]
    TooManyKinds { field: QuotaField, count: usize },
    /// An amount is negative.
    #[error("{field}.{kind}: {amount} is negative")]
    Negative { field: QuotaField, kind: Arc<str>, amount: Scalar },
    /// An amount is not finite, or so small that it would be rounded to zero.
    #[error("{field}.{kind}: must be zero or a finite number of at least 0.001")]
    NotANumber { field: QuotaField, kind: Arc<str> },
    /// An amount exceeds the maximum.
    #[error("{field}.{kind}: {amount} exceeds the limit of {bound}")]
    TooMuch { field: QuotaField, kind: Arc<str>, amount: Scalar, bound: Scalar },
    /// A limit is below the guarantee.
    #[error("limits.{kind}: {limit} is below the guarantee of {guarantee}")]
    LimitBelowGuarantee { kind: Arc<str>, limit: Scalar, guarantee: Scalar },
    /// The role already uses more than the limit.
    #[error("limits.{kind}: {limit} is below the current consumption of {consumed}")]
    LimitBelowConsumption { kind: Arc<str>, limit: Scalar, consumed: Scalar },
    /// A first limit for memory would lower that of a service's next instances.
    #[error(
        "limits.mem: new instances of {service} could use only their reservation of {reserved} MB; first deploy it with equal \
         `mem_reservation` and `mem_limit`"
    )]
    LowersServiceLimit { service: String, reserved: Scalar },
    /// The sum of all guarantees exceeds the cluster's resources.
    #[error("guarantees.{kind}: {guaranteed} are guaranteed in total, the cluster has {capacity}")]
    Overcommitted { kind: Arc<str>, guaranteed: Scalar, capacity: Scalar },
}

/// Guarantees and limits of a top-level role, including all its descendants.
///
/// Resources that are not in `guarantees` are not guaranteed. Resources that are not in `limits` are not
/// limited.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode, Serialize)]
pub struct Quota {
    #[n(0)]
    role: Role,
    #[n(1)]
    guarantees: Quantities,
    #[n(2)]
    limits: Quantities,
}

impl Quota {
    /// Creates a quota for `role`. An amount must not be negative and must not exceed
    /// [`QUOTA_BYTES_KINDS_MAX`] (`mem` and `disk`) or [`QUOTA_AMOUNT_MAX`] (others). A guarantee must not
    /// exceed the limit. Each part has at most [`QUOTA_KINDS_MAX`] kinds. If both parts are empty, the role
    /// has no quota.
    pub fn new(role: Role, guarantees: Quantities, limits: Quantities) -> Result<Self, QuotaError> {
        if !role.is_valid() {
            return Err(QuotaError::InvalidRole { role });
        }
        if role.is_preemptible() {
            return Err(QuotaError::Preemptible { role });
        }
        if role.parent().is_some() {
            let top = role.top_level().to_owned();
            return Err(QuotaError::Nested { role, top });
        }
        check_amounts(QuotaField::Guarantees, &guarantees)?;
        check_amounts(QuotaField::Limits, &limits)?;
        let above = guarantees.iter().find_map(|(kind, guarantee)| {
            let limit = limits.get_exact(kind).filter(|limit| *limit < guarantee)?;
            Some(QuotaError::LimitBelowGuarantee { kind: kind.clone(), limit, guarantee })
        });
        match above {
            Some(error) => Err(error),
            None => Ok(Self::stored(role, &guarantees, limits)),
        }
    }

    /// Creates a quota without checking it. Quotas in the log and in snapshots are not checked either.
    pub fn stored(role: Role, guarantees: &Quantities, limits: Quantities) -> Self {
        Self { role, guarantees: without_zeros(guarantees), limits }
    }

    /// Creates a quota from `double`s of the API, rounded to thousandths. Rejects numbers that are not
    /// finite, and non-zero numbers that round to zero.
    pub fn from_doubles<'a>(
        role: Role,
        guarantees: impl IntoIterator<Item = (&'a str, f64)>,
        limits: impl IntoIterator<Item = (&'a str, f64)>,
    ) -> Result<Self, QuotaError> {
        let guarantees = from_doubles(QuotaField::Guarantees, guarantees)?;
        let limits = from_doubles(QuotaField::Limits, limits)?;
        Self::new(role, guarantees, limits)
    }

    /// The top-level role that has the quota.
    pub fn role(&self) -> &Role {
        &self.role
    }

    /// Guaranteed resources, without zero amounts.
    pub fn guarantees(&self) -> &Quantities {
        &self.guarantees
    }

    /// Maximum resources. An amount of zero is a limit, too.
    pub fn limits(&self) -> &Quantities {
        &self.limits
    }

    /// Returns true if the quota has neither guarantees nor limits, which means that the role has no quota.
    pub fn is_none(&self) -> bool {
        self.guarantees.is_empty() && self.limits.iter().len() == 0
    }

    /// Checks that the limits are not below the role's present consumption.
    pub fn check_consumption(&self, consumed: &Quantities) -> Result<(), QuotaError> {
        let below = self.limits.iter().find(|(kind, limit)| *limit < consumed.get(kind));
        match below {
            Some((kind, limit)) => Err(QuotaError::LimitBelowConsumption {
                kind: kind.clone(),
                limit,
                consumed: consumed.get(kind),
            }),
            None => Ok(()),
        }
    }

    /// Checks that the sum of all guarantees does not exceed `capacity`, the non-revocable resources of all
    /// agents.
    pub fn check_capacity<'a>(
        quotas: impl IntoIterator<Item = &'a Self>,
        capacity: &Quantities,
    ) -> Result<(), QuotaError> {
        let sum = |sum: Quantities, quota: &Self| sum.saturating_add(&quota.guarantees);
        let guaranteed = quotas.into_iter().fold(Quantities::default(), sum);
        let over = guaranteed.iter().find(|(kind, amount)| *amount > capacity.get(kind));
        match over {
            Some((kind, guaranteed)) => Err(QuotaError::Overcommitted {
                kind: kind.clone(),
                guaranteed,
                capacity: capacity.get(kind),
            }),
            None => Ok(()),
        }
    }
}

fn check_amounts(field: QuotaField, amounts: &Quantities) -> Result<(), QuotaError> {
    let count = amounts.iter().len();
    if count > QUOTA_KINDS_MAX {
        return Err(QuotaError::TooManyKinds { field, count });
    }
    for (kind, amount) in amounts.iter() {
        let bound = if matches!(&**kind, "mem" | "disk") { QUOTA_BYTES_KINDS_MAX } else { QUOTA_AMOUNT_MAX };
        if amount < Scalar::ZERO {
            return Err(QuotaError::Negative { field, kind: kind.clone(), amount });
        }
        if amount > bound {
            return Err(QuotaError::TooMuch { field, kind: kind.clone(), amount, bound });
        }
    }
    Ok(())
}

fn without_zeros(amounts: &Quantities) -> Quantities {
    let positive = amounts.iter().filter(|(_, amount)| !amount.is_zero());
    positive.map(|(kind, amount)| (kind.clone(), amount)).collect()
}

fn from_doubles<'a>(
    field: QuotaField,
    amounts: impl IntoIterator<Item = (&'a str, f64)>,
) -> Result<Quantities, QuotaError> {
    let exact = amounts.into_iter().map(|(kind, value)| {
        let amount = Scalar::from_f64(value).filter(|amount| !amount.is_zero() || value == 0.0);
        let kind: Arc<str> = kind.into();
        match amount {
            Some(amount) => Ok((kind, amount)),
            None => Err(QuotaError::NotANumber { field, kind }),
        }
    });
    exact.collect()
}

/// Reason why a weight is rejected.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
#[expect(missing_docs, reason = "the fields are the bounds that the text names")]
pub enum WeightError {
    /// The weight is not a number or below 0.001.
    #[error("weight: must be a number of at least 0.001")]
    TooSmall,
    /// The weight exceeds [`WEIGHT_MAX_THOUSANDTHS`].
    #[error("weight: must be at most {max}")]
    TooLarge { max: u64 },
}

/// Weight of a role, by which its share is divided. Between 0.001 and one million; 1 by default.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
#[cbor(transparent)]
pub struct Weight(#[n(0)] NonZeroU64);

impl Weight {
    /// The default weight.
    pub const ONE: Self = Self(NonZeroU64::new(1000).expect("1000 is not zero"));

    /// Creates a weight from thousandths.
    pub fn from_thousandths(thousandths: u64) -> Result<Self, WeightError> {
        match NonZeroU64::new(thousandths) {
            None => Err(WeightError::TooSmall),
            Some(_) if thousandths > WEIGHT_MAX_THOUSANDTHS => {
                Err(WeightError::TooLarge { max: WEIGHT_MAX_THOUSANDTHS / 1000 })
            }
            Some(thousandths) => Ok(Self(thousandths)),
        }
    }

    /// Creates a weight from a `double` of the API, rounded to thousandths.
    pub fn from_f64(value: f64) -> Result<Self, WeightError> {
        if value.is_nan() || value <= 0.0 {
            return Err(WeightError::TooSmall);
        }
        let large = WeightError::TooLarge { max: WEIGHT_MAX_THOUSANDTHS / 1000 };
        let thousandths = Scalar::from_f64(value).ok_or(large)?.thousandths();
        Self::from_thousandths(u64::try_from(thousandths).map_err(|_| large)?)
    }

    /// The weight in thousandths, at least 1.
    pub fn thousandths(self) -> u64 {
        self.0.get()
    }
}

impl Default for Weight {
    fn default() -> Self {
        Self::ONE
    }
}

/// Error for a priority outside of ±[`PRIORITY_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("priority: {value} is not between -{PRIORITY_MAX} and {PRIORITY_MAX}")]
pub struct PriorityError {
    /// The rejected value.
    pub value: i64,
}

/// Priority of a role or framework under the strict-priority policy. Higher priorities are served first; zero
/// is the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
#[cbor(transparent)]
pub struct Priority(#[n(0)] i32);

impl Priority {
    /// Creates a priority between −[`PRIORITY_MAX`] and [`PRIORITY_MAX`].
    pub fn new(value: i64) -> Result<Self, PriorityError> {
        let small = i32::try_from(value).ok().filter(|small| (-PRIORITY_MAX..=PRIORITY_MAX).contains(small));
        small.map(Self).ok_or(PriorityError { value })
    }

    /// Creates a priority without checking it. Priorities in the log and in snapshots are not checked either.
    pub fn stored(value: i32) -> Self {
        Self(value)
    }

    /// The priority as a number.
    pub fn get(self) -> i32 {
        self.0
    }
}

#[cfg(test)]
mod tests;
