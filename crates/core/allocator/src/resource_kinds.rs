//! Numbers the kinds of scalar resources, and keeps the cluster's total of each kind.

use std::{collections::BTreeSet, sync::Arc};

use mesarch_types::{Quantities, Resource, Resources, Scalar};

use crate::share::Usage;

/// An amount of one resource kind: the number of the kind, and thousandths.
pub(crate) type Amount = (usize, i64);

/// Resources with cached properties that a plan needs.
#[derive(Clone, Debug, Default)]
pub(crate) struct FreeResources {
    pub(crate) resources: Resources,
    pub(crate) traits: Arc<ResourceTraits>,
}

#[derive(Debug, Default)]
pub(crate) struct ResourceTraits {
    /// True if all resources are unreserved, not revocable and not shared, so that any framework can get
    /// them.
    pub(crate) is_offerable_to_all: bool,
    pub(crate) all_revocable: bool,
    /// True if some resources are shared.
    pub(crate) shares: bool,
    /// True if the resources meet the cluster's minimum offer.
    pub(crate) meets_min_offer: bool,
    /// Amounts by kind, without shared resources.
    pub(crate) amounts: Vec<Amount>,
}

impl FreeResources {
    fn new(resources: Resources, minimum: &[Quantities], amounts: Vec<Amount>) -> Self {
        let is_plain =
            |resource: &Resource| resource.reservations.is_empty() && !resource.revocable && !resource.shared;
        let traits = ResourceTraits {
            is_offerable_to_all: resources.iter_counted().all(|(resource, _)| is_plain(resource)),
            all_revocable: resources.iter_counted().all(|(resource, _)| resource.revocable),
            shares: resources.iter_counted().any(|(resource, _)| resource.shared),
            meets_min_offer: mesarch_types::is_allocatable(&resources, minimum),
            amounts,
        };
        Self { resources, traits: Arc::new(traits) }
    }
}

/// Numbers of all scalar resource kinds seen so far, with the cluster's totals.
///
/// Sums wrap on overflow. Therefore every added amount can be subtracted exactly, even if an agent reports
/// huge values.
#[derive(Clone, Debug)]
pub(crate) struct ResourceKinds {
    names: Vec<Arc<str>>,
    excluded: Vec<bool>,
    totals: Vec<i64>,
    excluded_names: BTreeSet<Arc<str>>,
    /// The most recently used distinct resources of agents.
    recent: Vec<FreeResources>,
}

/// Maximum number of distinct agent resources in the cache.
const RECENT_MAX: usize = 16;

impl ResourceKinds {
    pub(crate) fn new(excluded_names: BTreeSet<Arc<str>>) -> Self {
        Self {
            names: Vec::new(),
            excluded: Vec::new(),
            totals: Vec::new(),
            excluded_names,
            recent: Vec::new(),
        }
    }

    /// Returns the number of a kind, and assigns one if needed. A linear search is faster than a map, because
    /// there are few kinds.
    pub(crate) fn number(&mut self, name: &Arc<str>) -> usize {
        if let Some(number) = self.names.iter().position(|known| known == name) {
            return number;
        }

        self.names.push(name.clone());
        self.excluded.push(self.excluded_names.contains(name));
        self.totals.push(0);
        self.names.len() - 1
    }

    /// Appends the scalar amounts of all resources for which `keep` returns true. A shared resource counts
    /// once.
    pub(crate) fn amounts(
        &mut self,
        resources: &Resources,
        out: &mut Vec<Amount>,
        keep: impl Fn(&Resource) -> bool,
    ) {
        for (resource, copies) in resources.iter_counted().filter(|(resource, _)| keep(resource)) {
            if let Some(amount) = resource.value.as_scalar() {
                let copies = if resource.shared { 1 } else { i64::from(copies) };
                out.push((self.number(&resource.name), amount.0.wrapping_mul(copies)));
            }
        }
    }

    /// Returns the amounts as a new list.
    pub(crate) fn amounts_of(
        &mut self,
        resources: &Resources,
        keep: impl Fn(&Resource) -> bool,
    ) -> Vec<Amount> {
        let mut amounts = Vec::new();
        self.amounts(resources, &mut amounts, keep);
        amounts
    }

    /// The name of a numbered kind.
    pub(crate) fn name(&self, number: usize) -> &Arc<str> {
        &self.names[number]
    }

    /// Converts amounts by kind to quantities by name, without zeros.
    pub(crate) fn quantities(&self, amounts: &[i64]) -> Quantities {
        let named = self.names.iter().zip(amounts).filter(|(_, amount)| **amount != 0);
        named.map(|(name, amount)| (name.clone(), Scalar(*amount))).collect()
    }

    /// Computes the properties of resources that are likely to occur again, such as an agent's total. Equal
    /// resources share one value.
    pub(crate) fn shared_stock(&mut self, resources: Resources, minimum: &[Quantities]) -> FreeResources {
        if let Some(index) = self.recent.iter().position(|recent| recent.resources == resources) {
            self.recent.swap(0, index);
            return self.recent[0].clone();
        }

        let free_resources = self.free_resources(resources, minimum);
        self.recent.truncate(RECENT_MAX - 1);
        self.recent.insert(0, free_resources.clone());
        free_resources
    }

    /// Computes the properties of `resources`. `minimum` is the cluster's minimum offer.
    pub(crate) fn free_resources(&mut self, resources: Resources, minimum: &[Quantities]) -> FreeResources {
        let mut amounts = Vec::with_capacity(resources.iter_counted().len());
        self.amounts(&resources, &mut amounts, |resource| !resource.shared);
        FreeResources::new(resources, minimum, amounts)
    }

    pub(crate) fn add_total(&mut self, amounts: &[Amount]) {
        for (kind, amount) in amounts {
            self.totals[*kind] = self.totals[*kind].wrapping_add(*amount);
        }
    }

    pub(crate) fn subtract_total(&mut self, amounts: &[Amount]) {
        for (kind, amount) in amounts {
            self.totals[*kind] = self.totals[*kind].wrapping_sub(*amount);
        }
    }

    pub(crate) fn usage<'a>(&'a self, held: &'a [i64]) -> Usage<'a> {
        Usage { names: &self.names, held, totals: &self.totals, excluded: &self.excluded }
    }
}
