//! Parts of the v0 JSON API that masters and agents share. Resources and attributes are numbers and strings.

use std::{borrow::Cow, collections::BTreeMap};

use mesarch_types::{
    Attribute, AttributeValue,
    resource::{Ranges, Resource, Resources, Scalar, Set, Value},
};
use serde::{
    Serialize,
    ser::{SerializeMap, Serializer},
};

/// Total amounts by resource name, reserved and unreserved together. Scalars are numbers; ranges and sets are
/// strings. Revocable resources have separate names.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Amounts {
    /// Amounts of the resources in [`Self::ALWAYS`], in the same order.
    always: [Scalar; Self::ALWAYS.len()],
    scalars: BTreeMap<String, Scalar>,
    ranges: BTreeMap<String, Ranges>,
    sets: BTreeMap<String, Set>,
    /// Shared resources, which count only once. They are added only when the result is written, so that
    /// totals can still be merged.
    shared: Vec<Resource>,
}

impl Amounts {
    /// Names of resources that are always present, in output order.
    pub const ALWAYS: [&str; 4] = ["disk", "mem", "gpus", "cpus"];

    /// Returns the total of all given resources.
    pub fn of<'a>(all: impl IntoIterator<Item = &'a Resources>) -> Self {
        let mut sum = Self::default();
        for resources in all {
            sum.add(resources);
        }
        sum
    }

    /// Adds resources to the total.
    pub fn add(&mut self, resources: &Resources) {
        for resource in resources.iter() {
            if resource.shared {
                self.share(resource);
            } else {
                self.count(resource);
            }
        }
    }

    /// Adds another total.
    pub fn merge(&mut self, other: &Self) {
        for (sum, amount) in self.always.iter_mut().zip(&other.always) {
            *sum = sum.saturating_add(*amount);
        }
        for (name, amount) in &other.scalars {
            self.add_scalar(name.clone(), *amount);
        }
        for (name, ranges) in &other.ranges {
            self.add_ranges(name.clone(), ranges);
        }
        for (name, set) in &other.sets {
            self.add_set(name.clone(), set);
        }
        for resource in &other.shared {
            self.share(resource);
        }
    }

    fn share(&mut self, resource: &Resource) {
        if !self.shared.contains(resource) {
            self.shared.push(resource.clone());
        }
    }

    fn count(&mut self, resource: &Resource) {
        if let Value::Scalar(amount) = &resource.value
            && !resource.revocable
            && let Some(place) = Self::ALWAYS.iter().position(|name| **name == *resource.name)
        {
            self.always[place] = self.always[place].saturating_add(*amount);
            return;
        }
        let suffix = if resource.revocable { "_revocable" } else { "" };
        let name = format!("{}{suffix}", resource.name);
        match &resource.value {
            Value::Scalar(amount) => self.add_scalar(name, *amount),
            Value::Ranges(ranges) => self.add_ranges(name, ranges),
            Value::Set(set) => self.add_set(name, set),
        }
    }

    fn add_scalar(&mut self, name: String, amount: Scalar) {
        let sum = self.scalars.entry(name).or_default();
        *sum = sum.saturating_add(amount);
    }

    fn add_ranges(&mut self, name: String, ranges: &Ranges) {
        let sum = self.ranges.entry(name).or_insert_with(|| Ranges::new([]).unwrap_or_default());
        *sum = sum.union(ranges);
    }

    fn add_set(&mut self, name: String, set: &Set) {
        let sum = self.sets.entry(name).or_insert_with(|| [""; 0].into_iter().collect());
        *sum = sum.union(set);
    }

    /// Returns the total including shared resources.
    fn counted(&self) -> Cow<'_, Self> {
        if self.shared.is_empty() {
            return Cow::Borrowed(self);
        }
        let mut all = self.clone();
        for resource in &std::mem::take(&mut all.shared) {
            all.count(resource);
        }
        Cow::Owned(all)
    }
}

impl Serialize for Amounts {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let all = self.counted();
        let mut map = serializer.serialize_map(None)?;
        for (name, amount) in Self::ALWAYS.iter().zip(&all.always) {
            map.serialize_entry(name, &amount.to_f64())?;
        }
        for (name, amount) in &all.scalars {
            map.serialize_entry(name, &amount.to_f64())?;
        }
        for (name, ranges) in &all.ranges {
            map.serialize_entry(name, &ranges.to_string())?;
        }
        for (name, set) in &all.sets {
            let items: Vec<&str> = set.iter().map(|item| &**item).collect();
            map.serialize_entry(name, &format!("{{{}}}", items.join(", ")))?;
        }
        map.end()
    }
}

/// Attributes by name. If a name occurs several times, the order stays the same.
#[derive(Clone, Debug)]
pub struct Attributes(pub Vec<Attribute>);

impl Serialize for Attributes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        for attribute in &self.0 {
            match &attribute.value {
                AttributeValue::Scalar(number) => map.serialize_entry(&*attribute.name, &number.get())?,
                AttributeValue::Ranges(ranges) => {
                    map.serialize_entry(&*attribute.name, &ranges.to_string())?
                }
                AttributeValue::Text(text) => map.serialize_entry(&*attribute.name, &**text)?,
            }
        }
        map.end()
    }
}

/// Response of `/help`: the list of endpoints, as JSON or as an HTML page.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct HelpView {
    endpoints: Vec<EndpointView>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
struct EndpointView {
    path: &'static str,
    text: &'static str,
}

impl HelpView {
    /// Creates the list from pairs of path and description. The texts are not escaped, so they must not
    /// contain HTML special characters.
    pub fn of(endpoints: impl Iterator<Item = (&'static str, &'static str)>) -> Self {
        Self { endpoints: endpoints.map(|(path, text)| EndpointView { path, text }).collect() }
    }

    /// Returns the list as an HTML page.
    pub fn page(&self) -> String {
        let row = |one: &EndpointView| format!("<dt><code>{}</code></dt><dd>{}</dd>\n", one.path, one.text);
        let rows: String = self.endpoints.iter().map(row).collect();
        format!("<!DOCTYPE html>\n<title>Help</title>\n<h1>Endpoints</h1>\n<dl>\n{rows}</dl>\n")
    }
}

/// Response of `/system/stats.json`: load, CPUs and memory of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct SystemView {
    /// Load average over one minute.
    pub avg_load_1min: f64,
    /// Load average over five minutes.
    pub avg_load_5min: f64,
    /// Load average over fifteen minutes.
    pub avg_load_15min: f64,
    /// Number of logical CPUs.
    pub cpus_total: usize,
    /// Total memory, in bytes.
    pub mem_total_bytes: u64,
    /// Unused memory, in bytes.
    pub mem_free_bytes: u64,
}
