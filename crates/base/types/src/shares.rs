//! Accounting for limits that several users, agents or addresses share.
//!
//! With only a total limit, one holder can take everything and keep all others out. [`Shares`] therefore
//! counts each holder. Callers choose the maximum share, and bring their own lock.

use std::collections::BTreeMap;

/// The amount that each holder has of one resource, such as connections or bytes.
///
/// A holder without any amount has no entry, so clients cannot fill the memory with new names.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Shares {
    by_holder: BTreeMap<String, usize>,
    total: usize,
}

impl Shares {
    /// Returns the amount of one holder.
    pub fn held_by(&self, holder: &str) -> usize {
        self.by_holder.get(holder).copied().unwrap_or_default()
    }

    /// Returns the sum over all holders.
    pub fn total(&self) -> usize {
        self.total
    }

    /// Adds `amount` to the share of `holder`. Returns false and adds nothing if the share would exceed
    /// `share_max`.
    #[must_use]
    pub fn try_add(&mut self, holder: &str, amount: usize, share_max: usize) -> bool {
        let fits = self.held_by(holder).checked_add(amount).is_some_and(|share| share <= share_max);
        if fits {
            self.add(holder, amount);
        }
        fits
    }

    /// Adds `amount` to the share of `holder`, without a limit.
    pub fn add(&mut self, holder: &str, amount: usize) {
        if amount > 0 {
            *self.by_holder.entry(holder.to_owned()).or_default() += amount;
            self.total += amount;
        }
    }

    /// Subtracts `amount` from the share of `holder`, but at most the whole share.
    pub fn release(&mut self, holder: &str, amount: usize) {
        let Some(share) = self.by_holder.get_mut(holder) else { return };
        let released = amount.min(*share);
        *share -= released;
        self.total -= released;
        if *share == 0 {
            self.by_holder.remove(holder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_share_refuses_only_its_holder() {
        let mut shares = Shares::default();
        assert_eq!([6, 5, 4, 1].map(|amount| shares.try_add("eve", amount, 10)), [true, false, true, false]);
        assert!(!shares.try_add("eve", usize::MAX, usize::MAX));
        assert!(shares.try_add("ann", 3, 10));
        assert_eq!([shares.held_by("eve"), shares.held_by("ann"), shares.total()], [10, 3, 13]);
        shares.release("eve", 1);
        assert!(shares.try_add("eve", 1, 10));
    }

    #[test]
    fn a_holder_without_an_amount_has_no_entry() {
        let mut shares = Shares::default();
        assert!(!shares.try_add("refused", 2, 1));
        shares.add("empty", 0);
        shares.add("released", 2);
        shares.release("released", 3);
        shares.release("unknown", 1);
        assert_eq!(shares, Shares::default());
    }
}
