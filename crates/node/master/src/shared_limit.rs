//! A limit of which one holder cannot take everything.

use std::sync::Arc;

use mesarch_types::Shares;
use parking_lot::Mutex;

/// A limit of which one agent or user gets at most a quarter.
#[derive(Debug)]
pub(crate) struct SharedLimit {
    permits_max: usize,
    shares: Arc<Mutex<Shares>>,
}

/// Counts against a [`SharedLimit`] until it is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    holder: String,
    shares: Arc<Mutex<Shares>>,
}

impl SharedLimit {
    pub(crate) fn new(permits_max: usize) -> Self {
        Self { permits_max, shares: Arc::default() }
    }

    pub(crate) fn try_acquire(&self, holder: &str) -> Option<Permit> {
        let mut shares = self.shares.lock();
        if shares.total() >= self.permits_max || !shares.try_add(holder, 1, self.permits_max / 4) {
            return None;
        }
        Some(Permit { holder: holder.to_owned(), shares: self.shares.clone() })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.shares.lock().release(&self.holder, 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_holder_gets_a_quarter_of_a_limit() {
        let limit = SharedLimit::new(4);
        let held = ["a", "b", "c", "d"].map(|holder| (limit.try_acquire(holder), limit.try_acquire(holder)));
        assert!(held.iter().all(|(first, second)| first.is_some() && second.is_none()));
        assert!(limit.try_acquire("e").is_none());
        drop(held);
        assert!(limit.try_acquire("a").is_some());
    }
}
