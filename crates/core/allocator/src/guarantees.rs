//! The rule by which guarantees bound an offer, for callers that have no [`Allocator`](crate::Allocator).

use mesarch_types::Quantities;

/// Returns the part of the `free` resources that the guarantees allow a team to take.
///
/// `free` has the unreserved resources of all agents that may be offered. `all_unused` is the sum of all
/// unused guarantees, including `own_unused`. The team gets its own unused guarantee in the first stage of a
/// plan, and everything beyond all unused guarantees in the second.
pub fn allowed_by_guarantees(
    free: &Quantities,
    all_unused: &Quantities,
    own_unused: &Quantities,
) -> Quantities {
    let allowed = free.saturating_sub(all_unused).saturating_add(own_unused);
    Quantities::min(&allowed, free)
}
