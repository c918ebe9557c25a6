//! Sums of the four resources that have columns of their own.

use std::{
    collections::BTreeMap,
    ops::{AddAssign, Index},
};

use mesarch_types::Resources;

use crate::format::{decimal, share};

/// A resource with a column of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Kind {
    Cpus,
    Memory,
    Disk,
    Gpus,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 4] = [Self::Cpus, Self::Memory, Self::Disk, Self::Gpus];

    /// Returns the kind with this name in the API.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| name == kind.name())
    }

    /// The name in the API.
    pub fn name(self) -> &'static str {
        ["cpus", "mem", "disk", "gpus"][self as usize]
    }

    /// The name for people.
    pub fn label(self) -> &'static str {
        ["CPUs", "Memory", "Disk", "GPUs"][self as usize]
    }

    /// Formats an amount with its unit.
    pub fn text(self, amount: f64) -> String {
        self.text_like(amount, amount)
    }

    /// Formats an amount in the unit that suits `whole`, so that the amounts of a row are comparable.
    pub fn text_like(self, amount: f64, whole: f64) -> String {
        let (_, unit) = self.unit(whole);
        let unit = if amount > 0.0 { unit } else { "" };
        self.number_like(amount, whole) + unit
    }

    /// Same as [`Self::text_like`], without the name of the unit.
    pub fn number_like(self, amount: f64, whole: f64) -> String {
        let (unit_size, _) = self.unit(whole);
        decimal(amount / unit_size)
    }

    fn unit(self, whole: f64) -> (f64, &'static str) {
        match (self, whole) {
            (Self::Cpus | Self::Gpus, _) => (1.0, ""),
            (_, ..1024.0) => (1.0, " MB"),
            (_, ..10_485_760.0) => (1024.0, " GB"),
            _ => (1024.0 * 1024.0, " TB"),
        }
    }
}

/// Amounts by [`Kind`]. Memory and disk are in MB.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Amounts([f64; 4]);

impl Amounts {
    /// Sums resources. Omits revocable ones, because they are a second use of other resources.
    pub fn of(resources: &Resources) -> Self {
        let mut sum = Self::default();
        for resource in resources.iter().filter(|resource| !resource.revocable) {
            if let Some((kind, amount)) = Kind::named(&resource.name).zip(resource.value.as_scalar()) {
                sum.0[kind as usize] += amount.to_f64();
            }
        }
        sum
    }

    /// Subtracts `part`, but not below zero.
    pub fn without(self, part: Self) -> Self {
        Self(Kind::ALL.map(|kind| (self[kind] - part[kind]).max(0.0)))
    }

    pub(crate) fn max(self, other: Self) -> Self {
        Self(Kind::ALL.map(|kind| self[kind].max(other[kind])))
    }

    /// Returns an amount without the errors of summing. Amounts have three decimals.
    pub fn rounded(self, kind: Kind) -> f64 {
        (self[kind] * 1000.0).round() / 1000.0
    }

    pub(crate) fn by_name(self) -> BTreeMap<String, f64> {
        self.kinds().map(|kind| (kind.name().to_owned(), self.rounded(kind))).collect()
    }

    /// The kinds with an amount above zero.
    pub fn kinds(self) -> impl Iterator<Item = Kind> {
        Kind::ALL.into_iter().filter(move |kind| self[*kind] > 0.0)
    }

    /// Returns the one of `kinds` with the largest share of `total`, and this share.
    pub fn largest_share(self, total: Self, kinds: &[Kind]) -> (Kind, f64) {
        let shares = kinds.iter().map(|kind| (*kind, share(self[*kind], total[*kind])));
        shares.fold(
            (Kind::Cpus, 0.0),
            |(largest_kind, largest), (kind, share)| {
                if share > largest { (kind, share) } else { (largest_kind, largest) }
            },
        )
    }
}

impl Index<Kind> for Amounts {
    type Output = f64;

    fn index(&self, kind: Kind) -> &f64 {
        &self.0[kind as usize]
    }
}

impl AddAssign for Amounts {
    fn add_assign(&mut self, other: Self) {
        for (sum, amount) in self.0.iter_mut().zip(other.0) {
            *sum += amount;
        }
    }
}

/// The resources that a framework, a role or an agent has in use and in offers.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Resources of tasks and executors.
    pub used: Amounts,
    /// Resources of open offers.
    pub offered: Amounts,
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        self.used += other.used;
        self.offered += other.offered;
    }
}
