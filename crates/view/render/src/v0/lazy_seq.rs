//! Serializes a list lazily, so that a long list is never in memory as a whole.

use serde::ser::{Serialize, Serializer};

/// Serializes the items of the iterator that the function returns.
pub(super) struct LazySeq<F>(pub(super) F);

impl<F, I> Serialize for LazySeq<F>
where
    F: Fn() -> I,
    I: IntoIterator,
    I::Item: Serialize,
{
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0())
    }
}
