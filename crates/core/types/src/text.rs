//! Lists as text for people.

/// Joins the first few items, and says how many more there are.
pub fn first_few(items: impl IntoIterator<Item = impl ToString>) -> String {
    const ITEMS_MAX: usize = 5;
    let mut items = items.into_iter();
    let first: Vec<String> = items.by_ref().take(ITEMS_MAX).map(|item| item.to_string()).collect();
    match items.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lists_are_cut() {
        assert_eq!(first_few(1..=5), "1, 2, 3, 4, 5");
        assert_eq!(first_few(1..=7), "1, 2, 3, 4, 5 and 2 more");
    }
}
