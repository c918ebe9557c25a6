//! The canonical collection of resources: constructors, filters and formatting.

use std::{fmt, iter::repeat_n, sync::Arc};

use super::{Quantities, Resource, ResourceError, Value};
use crate::{Role, cbor::cbor_lists};

/// A collection of resources: merged where possible, sorted, without empty values. Cheap to clone. Two
/// collections are equal if they have the same content.
///
/// Indivisible resources (volumes, whole disks) and shared resources are counted in copies and never merged.
#[derive(Clone, Default, Eq)]
pub struct Resources(pub(super) Arc<[Entry]>);

impl PartialEq for Resources {
    fn eq(&self, other: &Self) -> bool {
        // Checks the addresses first. A slice comparison would compare each entry even if both sides are the
        // same allocation.
        self.ptr_eq(other) || self.0 == other.0
    }
}

/// A resource and its number of copies. Only indivisible and shared resources can have more than one copy.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) resource: Resource,
    pub(super) copies: u32,
}

cbor_lists! {
    Resources: |all| all.iter(), |list: Vec<Resource>| Self::new(list).ok();
}

impl Resources {
    /// Merges the given resources. Drops zeros and empty values.
    pub fn new(list: impl IntoIterator<Item = Resource>) -> Result<Self, ResourceError> {
        let mut entries = Vec::new();
        for resource in list {
            check(&resource)?;
            if !resource.value.is_empty() {
                entries.push(Entry { resource, copies: 1 });
            }
        }

        let merged = merge(entries, &|left, right| left.checked_add(right).ok_or_else(|| overflow(right)))?;
        match kind_conflict(&merged) {
            Some(name) => Err(ResourceError::KindConflict { name }),
            None => Ok(Self::from_canonical(merged)),
        }
    }

    pub(super) fn from_canonical(entries: Vec<Entry>) -> Self {
        if entries.is_empty() { Self::default() } else { Self(entries.into()) }
    }

    /// Returns true if the collection has no resources.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All resources in canonical order. A resource with several copies occurs several times.
    pub fn iter(&self) -> impl Iterator<Item = &Resource> {
        self.0.iter().flat_map(|entry| repeat_n(&entry.resource, entry.copies as usize))
    }

    /// The distinct resources in canonical order, with their number of copies. The number is 1 except for
    /// indivisible and shared resources.
    pub fn iter_counted(&self) -> impl ExactSizeIterator<Item = (&Resource, u32)> {
        self.0.iter().map(|entry| (&entry.resource, entry.copies))
    }

    /// The resources for which `keep` returns true.
    pub fn filter(&self, mut keep: impl FnMut(&Resource) -> bool) -> Self {
        let Some(first_removed) = self.0.iter().position(|entry| !keep(&entry.resource)) else {
            return self.clone();
        };

        let before = &self.0[..first_removed];
        let after = &self.0[first_removed + 1..];
        let remaining = before.iter().chain(after.iter().filter(|entry| keep(&entry.resource)));
        Self::from_canonical(remaining.cloned().collect())
    }

    /// Unreserved resources.
    pub fn unreserved(&self) -> Self {
        self.filter(|resource| resource.reservations.is_empty())
    }

    /// Resources that are reserved for exactly `role`.
    pub fn reserved_to(&self, role: &Role) -> Self {
        self.filter(|resource| resource.reserved_role() == Some(role))
    }

    /// Resources that may be offered to a framework in `role`: unreserved ones, and those reserved for `role`
    /// or one of its ancestors.
    pub fn allocatable_to(&self, role: &Role) -> Self {
        self.filter(|resource| resource.is_allocatable_to(role))
    }

    /// Resources that may be revoked at any time.
    pub fn revocable(&self) -> Self {
        self.filter(|resource| resource.revocable)
    }

    /// Resources that cannot be revoked.
    pub fn non_revocable(&self) -> Self {
        self.filter(|resource| !resource.revocable)
    }

    /// Resources that several tasks may use at the same time.
    pub fn shared(&self) -> Self {
        self.filter(|resource| resource.shared)
    }

    /// Resources that only one task may use at a time.
    pub fn non_shared(&self) -> Self {
        self.filter(|resource| !resource.shared)
    }

    /// Scalar resources.
    pub fn scalars_only(&self) -> Self {
        self.filter(|resource| matches!(resource.value, Value::Scalar(_)))
    }

    /// Resources whose values are ranges or sets.
    pub fn non_scalars(&self) -> Self {
        self.filter(|resource| !matches!(resource.value, Value::Scalar(_)))
    }

    /// Returns the resources as offered or allocated to `role`.
    pub fn allocated_to(&self, role: &Role) -> Self {
        self.with_allocation(Some(role))
    }

    /// Returns the resources without an allocated role.
    pub fn without_allocation(&self) -> Self {
        self.with_allocation(None)
    }

    fn with_allocation(&self, role: Option<&Role>) -> Self {
        if self.0.iter().all(|entry| entry.resource.allocated_to.as_ref() == role) {
            return self.clone();
        }

        let entries = self.0.iter().map(|entry| {
            let resource = Resource { allocated_to: role.cloned(), ..entry.resource.clone() };
            Entry { resource, copies: entry.copies }
        });

        // If all entries had the same allocated role, the change keeps their order and makes no two of them
        // equal.
        let mut old_roles = self.0.iter().map(|entry| &entry.resource.allocated_to);
        let first = old_roles.next();
        if old_roles.all(|old_role| Some(old_role) == first) {
            Self::from_canonical(entries.collect())
        } else {
            Self::normalize(entries.collect())
        }
    }

    /// The amount of `name` that counts for the minimum size of an offer. As in Mesos, each number of a range
    /// and each item of a set counts as one. A shared resource counts once.
    pub fn size_of(&self, name: &str) -> super::Scalar {
        let of_items = |count: u64| {
            i64::try_from(count).unwrap_or(i64::MAX).saturating_mul(super::Scalar::from_units(1).0)
        };
        let sizes = self.0.iter().filter(|entry| &*entry.resource.name == name).map(|entry| {
            match &entry.resource.value {
                Value::Scalar(amount) if entry.resource.shared => amount.0,
                Value::Scalar(amount) => amount.0.saturating_mul(i64::from(entry.copies)),
                Value::Ranges(ranges) => of_items(ranges.count()),
                Value::Set(set) => of_items(set.count() as u64),
            }
        });
        super::Scalar(sizes.fold(0, i64::saturating_add))
    }

    /// Replaces each persistent volume by the same volume in `known`. As in Mesos, a task may describe a
    /// volume with another path in the container, mode or principal.
    pub fn with_volumes_of(&self, known: &Self) -> Self {
        fn id(resource: &Resource) -> Option<(&str, Option<&Role>)> {
            Some((resource.disk.as_ref()?.persistence_id.as_deref()?, resource.reserved_role()))
        }

        if !self.iter().any(Resource::is_persistent) {
            return self.clone();
        }

        let disks: std::collections::BTreeMap<_, _> = known
            .0
            .iter()
            .filter_map(|entry| id(&entry.resource).zip(entry.resource.disk.as_ref()))
            .collect();

        let mut entries = self.0.to_vec();
        for entry in &mut entries {
            let Some(key) = id(&entry.resource) else { continue };
            let Some(known_disk) = disks.get(&key).copied().cloned() else { continue };
            let source = entry.resource.disk.as_ref().and_then(|disk| disk.without_volume());
            if known_disk.without_volume() == source {
                entry.resource.disk = Some(known_disk);
            }
        }
        Self::normalize(entries)
    }

    /// Totals of the scalars by name, including reserved and revocable ones. A shared resource counts once.
    pub fn quantities(&self) -> Quantities {
        let scalars = self.0.iter().filter_map(|entry| {
            let amount = entry.resource.value.as_scalar()?;
            let copies = if entry.resource.shared { 1 } else { i64::from(entry.copies) };
            Some((&entry.resource.name, super::Scalar(amount.0.saturating_mul(copies))))
        });
        Quantities::from_sorted(scalars)
    }

    /// Returns true if both are the same allocation. This is a cheap test that detects most equal
    /// collections.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

fn check(resource: &Resource) -> Result<(), ResourceError> {
    if resource.name.is_empty() {
        return Err(ResourceError::NoName);
    }
    if resource.value.as_scalar().is_some_and(|amount| amount.0 < 0) {
        return Err(ResourceError::Negative { name: resource.name.clone() });
    }
    Ok(())
}

/// Sorts entries, and combines those with the same key.
pub(super) fn merge<E>(
    mut entries: Vec<Entry>,
    add: &impl Fn(&Entry, &Entry) -> Result<Entry, E>,
) -> Result<Vec<Entry>, E> {
    // Adding ranges or sets one by one would take quadratic time.
    fn by_halves<E>(run: &[Entry], add: &impl Fn(&Entry, &Entry) -> Result<Entry, E>) -> Result<Entry, E> {
        if let [only] = run {
            return Ok(only.clone());
        }
        let (left, right) = run.split_at(run.len() / 2);
        add(&by_halves(left, add)?, &by_halves(right, add)?)
    }

    entries.sort_by(|left, right| left.resource.cmp_key(&right.resource));
    let runs = entries.chunk_by(|left, right| left.resource.cmp_key(&right.resource).is_eq());
    runs.map(|run| by_halves(run, add)).collect()
}

fn overflow(entry: &Entry) -> ResourceError {
    ResourceError::Overflow { name: entry.resource.name.clone() }
}

/// Finds a name that has values of two kinds. Entries must be sorted by name, then kind.
pub(super) fn kind_conflict(entries: &[Entry]) -> Option<Arc<str>> {
    let conflict = entries.windows(2).find(|pair| {
        let left = &pair[0].resource;
        let right = &pair[1].resource;
        left.value.kind() != right.value.kind() && left.name == right.name
    });
    conflict.map(|pair| pair[0].resource.name.clone())
}

/// Formats as in flags, for example `cpus:4;mem(eng):1024`. The format of [`Resource`] tells which resources
/// can be parsed again.
impl fmt::Display for Resources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, resource) in self.iter().enumerate() {
            let separator = if position == 0 { "" } else { ";" };
            write!(f, "{separator}{resource}")?;
        }
        Ok(())
    }
}

impl fmt::Debug for Resources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{{{self}}}")
    }
}

#[cfg(test)]
mod tests;
