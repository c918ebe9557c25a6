//! Memory limit for the data in a queue.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Memory that an item needs in addition to its content: its slot in the queue and its allocations.
const ITEM_OVERHEAD: usize = 128;

/// Limits the memory of queued data.
#[derive(Clone, Debug)]
pub struct ByteBudget(Arc<Semaphore>);

impl ByteBudget {
    /// Creates a budget of `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        Self(Arc::new(Semaphore::new(bytes_max)))
    }

    /// Returns true if another clone of this budget exists, or data counts against it.
    pub fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Counts `data` against the limit until its last copy is dropped. Returns `None` if the limit is
    /// reached.
    pub fn charge(&self, data: Bytes) -> Option<Bytes> {
        let bytes = u32::try_from(data.len() + ITEM_OVERHEAD).ok()?;
        let permit = self.0.clone().try_acquire_many_owned(bytes).ok()?;
        Some(Bytes::from_owner(ChargedData { data, _permit: permit }))
    }
}

/// Data with its share of a budget.
struct ChargedData {
    data: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for ChargedData {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_counts_until_its_last_copy_is_dropped() {
        let budget = ByteBudget::new(2 * (100 + ITEM_OVERHEAD));
        let data = Bytes::from_static(&[7; 100]);
        let first = budget.charge(data.clone()).expect("half of the budget");
        let second = budget.charge(data.clone()).expect("the other half");
        assert_eq!((&first, &second), (&data, &data));
        let copy = first.slice(50..);
        drop(first);
        assert_eq!(budget.charge(Bytes::new()), None);
        drop(copy);
        assert_eq!(budget.charge(data.clone()), Some(data));
    }
}
