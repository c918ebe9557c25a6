//! Decides when a cluster rises to a higher feature level.

/// Returns the next feature level of a cluster on level `now`: the highest level that every member supports,
/// if it is higher.
///
/// `None` stands for a member that has not reported its level. Such a member keeps the cluster on its current
/// level.
///
/// The level rises automatically, like the cluster version of etcd, because masters can check reliably
/// whether all members support it. To keep a downgrade possible, operators limit the level that a master
/// reports.
pub fn next_level(now: u32, known: impl IntoIterator<Item = Option<u32>>) -> Option<u32> {
    // `None` sorts before all known levels.
    known.into_iter().min().flatten().filter(|level| *level > now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_feature_level_rises_to_the_lowest_level_of_all_members() {
        let check = |now: u32, known: &[Option<u32>], expect: Option<u32>| {
            assert_eq!(next_level(now, known.iter().copied()), expect, "{now} {known:?}");
        };
        check(1, &[Some(2), Some(2), Some(2)], Some(2));
        check(1, &[Some(4), Some(3), Some(5)], Some(3));
        check(1, &[Some(2), Some(1), Some(2)], None);
        check(1, &[Some(2), None, Some(2)], None);
        check(1, &[None], None);
        check(1, &[], None);
        check(2, &[Some(2), Some(2), Some(2)], None);
        check(3, &[Some(2), Some(2), Some(2)], None);
        check(1, &[Some(2)], Some(2));
    }
}
