//! Random and changed requests must be decoded or rejected, without a panic. `cargo xtask fuzz` runs the same
//! checks for a longer time.

use std::{fs, path::Path};

use proptest::{collection::vec, prelude::*, sample::select};

use crate::calls::{PIECES, read_all};

/// Returns every file of the corpus, and every single line.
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
fn every_corpus_entry_is_decoded_or_rejected() {
    let corpus = corpus();
    assert!(corpus.len() > 80);
    for text in &corpus {
        read_all(text);
    }
}

proptest! {
    #[test]
    fn random_bytes_are_decoded_or_rejected(bytes in vec(any::<u8>(), 0..200)) {
        read_all(&bytes.iter().map(|byte| char::from(*byte)).collect::<String>());
    }

    #[test]
    fn random_fragments_are_decoded_or_rejected(pieces in vec(select(PIECES.to_vec()), 0..40)) {
        read_all(&pieces.concat());
    }

    #[test]
    fn changed_corpus_entries_are_decoded_or_rejected(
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
}
