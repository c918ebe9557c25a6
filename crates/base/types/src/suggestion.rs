//! Finds the name that a user has probably meant.

/// Maximum length of the names that are compared, in bytes. The cost of a comparison grows with its square.
const NAME_BYTES_MAX: usize = 64;
/// Maximum number of names that are compared, so that a typing error is cheap in a large cluster too.
const CANDIDATES_MAX: usize = 10_000;
/// Length from which a text may be a part of the name that is meant, or differ from it. Shorter texts
/// resemble too many names.
const TEXT_BYTES_MIN: usize = 3;
/// Length from which a text may have two typing errors.
const TWO_ERRORS_BYTES_MIN: usize = 8;

/// Returns the candidate with the fewest typing errors, or else one that contains the text. Of equal ones,
/// the first counts.
pub fn closest<'a>(text: &str, candidates: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    if !(TEXT_BYTES_MIN..=NAME_BYTES_MAX).contains(&text.len()) {
        return None;
    }
    let text = text.to_lowercase();
    let errors_max = if text.len() < TWO_ERRORS_BYTES_MIN { 1 } else { 2 };
    let distance = |candidate: &str| {
        let candidate = candidate.to_lowercase();
        let may_be_close = candidate.len().abs_diff(text.len()) <= errors_max;
        let errors = may_be_close.then(|| strsim::osa_distance(&text, &candidate));
        errors.filter(|errors| *errors <= errors_max).or(candidate.contains(&text).then_some(usize::MAX))
    };
    let candidates = candidates.take(CANDIDATES_MAX).filter(|candidate| candidate.len() <= NAME_BYTES_MAX);
    let close = candidates.filter_map(|candidate| Some((distance(candidate)?, candidate)));
    close.min_by_key(|(distance, _)| *distance).map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typing_errors_and_parts_of_names_get_a_suggestion() {
        let names = ["shop_web.1", "nightly-report", "web", "db"];
        for (text, expected) in [
            ("wbe", Some("web")),
            ("WEB", Some("web")),
            ("nigthly_report", Some("nightly-report")),
            ("shop_w", Some("shop_web.1")),
            ("wax", None),
            ("dc", None),
            ("", None),
        ] {
            assert_eq!(closest(text, names.into_iter()), expected, "{text}");
        }
    }
}
