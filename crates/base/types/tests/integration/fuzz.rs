//! Fuzz tests for parsers: for any text they return a value or an error. Set `PROPTEST_CASES=100000` for more
//! cases, or run `cargo xtask fuzz` for a random search without a time limit.
#![expect(clippy::disallowed_methods, reason = "tests read their files")]

use std::{fs, path::Path};

use mesarch_types::{Priority, Quota, Role, Scalar, Weight, quota};
use proptest::{collection::vec, prelude::*, sample::select};

use crate::texts::{PIECES, read_all};

const WEIGHT_MAX: f64 = quota::WEIGHT_MAX_THOUSANDTHS as f64 / 1000.0;
const PRIORITY_MAX: i64 = quota::PRIORITY_MAX as i64;

/// All files of the corpus, each as a whole and line by line.
fn corpus() -> Vec<String> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/corpus");
    let entries = fs::read_dir(folder).expect("there").map(|entry| entry.expect("readable").path());
    let mut paths: Vec<_> = entries.collect();
    paths.sort();
    let files: Vec<String> =
        paths.into_iter().map(|path| fs::read_to_string(path).expect("readable")).collect();
    let lines = files.iter().flat_map(|text| text.lines()).map(str::to_owned);
    lines.chain(files.iter().cloned()).collect()
}

#[test]
fn the_corpus_is_parsed_or_rejected_without_panic() {
    for text in &corpus() {
        read_all(text);
    }
}

proptest! {
    #[test]
    fn random_bytes_are_parsed_or_rejected_without_panic(bytes in vec(any::<u8>(), 0..200)) {
        read_all(&String::from_utf8_lossy(&bytes));
    }

    #[test]
    fn random_fragments_are_parsed_or_rejected_without_panic(pieces in vec(select(PIECES.to_vec()), 0..40)) {
        read_all(&pieces.concat());
    }

    #[test]
    fn mutated_corpus_lines_are_parsed_or_rejected_without_panic(
        line in select(corpus()),
        place in any::<prop::sample::Index>(),
        piece in select(PIECES.to_vec()),
        cut in 0..4usize,
    ) {
        let mut characters: Vec<char> = line.chars().collect();
        let at = place.index(characters.len() + 1);
        characters.splice(at..(at + cut).min(characters.len()), piece.chars());
        read_all(&characters.into_iter().collect::<String>());
    }

    /// Half of the numbers are near the bounds: hardly any other one is accepted.
    #[test]
    fn random_weights_priorities_and_quotas_are_checked(
        double in prop_oneof![any::<f64>(), -1.0..2.0 * WEIGHT_MAX],
        whole in prop_oneof![any::<i64>(), -2 * PRIORITY_MAX..2 * PRIORITY_MAX],
    ) {
        let is_near = |amount: Scalar| (amount.to_f64() - double).abs() < 0.001;
        match Weight::from_f64(double) {
            Ok(weight) => prop_assert!(is_near(Scalar(weight.thousandths() as i64))),
            Err(_) => prop_assert!(!(0.001..=WEIGHT_MAX).contains(&double)),
        }
        prop_assert_eq!(Priority::new(whole).is_ok(), (-PRIORITY_MAX..=PRIORITY_MAX).contains(&whole));
        match Quota::from_doubles(Role::from("eng"), [("cpus", double)], [("cpus", double)]) {
            Ok(quota) => prop_assert!(is_near(quota.guarantees().get("cpus")) && is_near(quota.limits().get("cpus"))),
            Err(_) => prop_assert!(!(0.001..=WEIGHT_MAX).contains(&double)),
        }
    }
}
