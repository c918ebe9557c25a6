//! Amounts by name, without reservations and other properties. Used for shares, quotas and minimum offer
//! sizes.

use std::{fmt, str::FromStr, sync::Arc};

use super::{ResourceTextError, Resources, Scalar, text::parse_list};
use crate::{Role, cbor::cbor_lists};

/// Amounts, sorted by name. Amounts of zero are kept, because a limit of zero differs from no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Quantities(Vec<(Arc<str>, Scalar)>);

impl Quantities {
    /// Collects amounts that are sorted by name. Adds consecutive amounts with equal names.
    pub(super) fn from_sorted<'a>(amounts: impl Iterator<Item = (&'a Arc<str>, Scalar)>) -> Self {
        let mut out: Vec<(Arc<str>, Scalar)> = Vec::new();
        for (name, amount) in amounts {
            match out.last_mut() {
                Some((last, sum)) if *last == *name => *sum = sum.saturating_add(amount),
                _ => out.push((name.clone(), amount)),
            }
        }
        Self(out)
    }

    /// Returns true if every amount is zero.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|(_, amount)| amount.is_zero())
    }

    /// The amount of `name`; zero if there is no entry.
    pub fn get(&self, name: &str) -> Scalar {
        self.get_exact(name).unwrap_or(Scalar::ZERO)
    }

    /// The amount of `name`; `None` if there is no entry.
    pub fn get_exact(&self, name: &str) -> Option<Scalar> {
        let position = self.find(name).ok()?;
        let (_, amount) = &self.0[position];
        Some(*amount)
    }

    /// Sets the amount of `name`.
    pub fn set(&mut self, name: Arc<str>, amount: Scalar) {
        match self.find(&name) {
            Ok(position) => {
                let (_, stored) = &mut self.0[position];
                *stored = amount;
            }
            Err(position) => self.0.insert(position, (name, amount)),
        }
    }

    fn find(&self, name: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|(mine, _)| (**mine).cmp(name))
    }

    /// All names and amounts, sorted by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&Arc<str>, Scalar)> {
        self.0.iter().map(|(name, amount)| (name, *amount))
    }

    /// Returns true if `self` has at least the amounts of `other`.
    pub fn contains(&self, other: &Self) -> bool {
        other.iter().all(|(name, amount)| self.get(name) >= amount)
    }

    /// Adds all amounts; `None` on overflow.
    pub fn checked_add(&self, other: &Self) -> Option<Self> {
        let mut sum = self.clone();
        for (name, amount) in other.iter() {
            sum.set(name.clone(), self.get(name).checked_add(amount)?);
        }
        Some(sum)
    }

    /// Adds all amounts, capped at [`Scalar::MAX`].
    pub fn saturating_add(&self, other: &Self) -> Self {
        let mut sum = self.clone();
        for (name, amount) in other.iter() {
            sum.set(name.clone(), self.get(name).saturating_add(amount));
        }
        sum
    }

    /// Subtracts `other`; `None` unless `self` contains `other`.
    pub fn checked_sub(&self, other: &Self) -> Option<Self> {
        if self.contains(other) { Some(self.saturating_sub(other)) } else { None }
    }

    /// Subtracts `other`. Amounts stop at zero, and their entries are kept.
    pub fn saturating_sub(&self, other: &Self) -> Self {
        let mut rest = self.clone();
        for (name, amount) in other.iter() {
            rest.take_one(name, amount);
        }
        rest
    }

    /// Subtracts `amount` from the entry `name`, down to zero.
    pub(super) fn take_one(&mut self, name: &str, amount: Scalar) {
        if let Ok(position) = self.find(name) {
            let (_, stored) = &mut self.0[position];
            *stored = stored.saturating_sub(amount);
        }
    }

    /// The larger amount for each name that either has.
    pub fn max(&self, other: &Self) -> Self {
        self.saturating_add(&other.saturating_sub(self))
    }

    /// The amounts that are not zero.
    pub fn without_zeros(&self) -> Self {
        Self::from_sorted(self.iter().filter(|(_, amount)| !amount.is_zero()))
    }

    /// The smaller amount for each name that both have.
    pub fn min(&self, other: &Self) -> Self {
        let both = self.iter().filter_map(|(name, amount)| Some((name, amount.min(other.get_exact(name)?))));
        Self::from_sorted(both)
    }
}

impl FromIterator<(Arc<str>, Scalar)> for Quantities {
    /// Adds amounts with equal names, capped at [`Scalar::MAX`].
    fn from_iter<I: IntoIterator<Item = (Arc<str>, Scalar)>>(amounts: I) -> Self {
        let mut amounts: Vec<(Arc<str>, Scalar)> = amounts.into_iter().collect();
        amounts.sort_by(|left, right| left.0.cmp(&right.0));
        Self::from_sorted(amounts.iter().map(|(name, amount)| (name, *amount)))
    }
}

impl From<&Resources> for Quantities {
    fn from(resources: &Resources) -> Self {
        resources.quantities()
    }
}

impl FromStr for Quantities {
    type Err = ResourceTextError;

    /// Parses text such as `cpus:2;mem:1024`. Only scalars without roles or other properties are allowed.
    /// Zero amounts are kept.
    fn from_str(text: &str) -> Result<Self, ResourceTextError> {
        let list = parse_list(text, &Role::any())?;
        if let Some(other) = list.iter().find(|resource| !is_plain_scalar(resource)) {
            return Err(ResourceTextError::NotAQuantity { piece: other.to_string() });
        }

        let named =
            list.iter().filter_map(|resource| Some((resource.name.clone(), resource.value.as_scalar()?)));
        let quantities = named.collect();

        // Checks names, signs and sums like those of other resources.
        Resources::new(list)?;
        Ok(quantities)
    }
}

fn is_plain_scalar(resource: &super::Resource) -> bool {
    resource.value.as_scalar().is_some() && resource.reservations.is_empty() && !resource.revocable
}

cbor_lists! {
    Quantities: |all| all.iter().map(|(name, amount)| (&**name, amount)),
        |amounts: Vec<(&str, Scalar)>| Some(amounts.into_iter().map(|(name, amount)| (name.into(), amount)).collect());
}

impl fmt::Display for Quantities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, (name, amount)) in self.iter().enumerate() {
            let separator = if position == 0 { "" } else { ";" };
            write!(f, "{separator}{name}:{amount}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn q(text: &str) -> Quantities {
        text.parse().expect("well-formed")
    }

    #[test]
    fn arithmetic_is_done_per_resource_name() {
        let table: &[(Quantities, &str)] = &[
            (q("cpus:1;mem:2").saturating_add(&q("mem:3;disk:1")), "cpus:1;disk:1;mem:5"),
            (q("cpus:1;mem:2").saturating_sub(&q("mem:3;disk:1")), "cpus:1;mem:0"),
            (q("cpus:1;mem:2").min(&q("mem:3;disk:1")), "mem:2"),
        ];
        for (result, expect) in table {
            assert_eq!(result.to_string(), *expect);
        }
        assert_eq!(q("mem:2").checked_sub(&q("mem:3")), None);
        assert_eq!(q("mem:3").checked_sub(&q("mem:1")), Some(q("mem:2")));
    }

    #[test]
    fn contains_treats_missing_names_as_zero() {
        assert!(q("cpus:1;mem:2").contains(&q("cpus:1")));
        assert!(!q("cpus:1").contains(&q("cpus:1;mem:1")));
        assert!(q("").contains(&Quantities::default()));
        assert!(Quantities::from_iter([(Arc::from("cpus"), Scalar::ZERO)]).is_empty());
    }

    #[test]
    fn parsing_keeps_zero_amounts_and_rejects_negative_ones() {
        assert_eq!(q("cpus:0;mem:1;mem:2").to_string(), "cpus:0;mem:3");
        assert!("cpus:-1".parse::<Quantities>().is_err());
        assert!("cpus:9223372036854775;cpus:9223372036854775".parse::<Quantities>().is_err());
    }

    #[test]
    fn only_plain_scalars_are_quantities() {
        for text in ["ports:[1-2]", "cpus(eng):1", "cpus{REV}:1", "set:{a}"] {
            assert!(text.parse::<Quantities>().is_err(), "{text}");
        }
    }
}
