//! Fuzzer for the parsers of resources, scenarios and requests: `mesarch-fuzz --seconds 60`.
//!
//! Each input is a text of the committed corpus with a few random changes. The parser must accept or reject
//! it, and accepted texts must pass the checks that the parsers' tests also use. If an input fails, it is
//! shortened as long as it still fails, and written to a directory together with instructions for turning it
//! into a test.
//!
//! Each input depends only on the seed and its number, not on timing. The mutations are written by hand,
//! because coverage-guided fuzzers need a nightly compiler, and other fuzzing libraries would add a
//! dependency for a few lines.
#![expect(clippy::print_stdout, clippy::print_stderr, reason = "it is a command-line tool")]
#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "it reads a corpus and stops in time"
)]

mod libprocess;
mod mutate;
#[path = "../rng.rs"]
mod rng;
mod targets;
mod watchdog;
mod zookeeper;

use std::{
    fs,
    panic::{self, AssertUnwindSafe},
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant, SystemTime},
};

use clap::Parser;

use mutate::mutated;
use rng::Rng;
use targets::{TARGETS, Target};
use watchdog::Watchdog;

/// Fuzzes the parsers of resources, scenarios and requests.
#[derive(Parser)]
struct Arguments {
    /// Total duration for all targets, in seconds.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    /// Random seed [default: taken from the clock].
    #[arg(long)]
    seed: Option<u64>,
    /// Directory for inputs that fail.
    #[arg(long, default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../target/fuzz"))]
    out: PathBuf,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let seed = arguments.seed.unwrap_or_else(seed_of_the_moment);
    println!("fuzz: seed {seed}, {} s", arguments.seconds);
    let part = Duration::from_secs(arguments.seconds) / TARGETS.len() as u32;
    let watch = Watchdog::start(arguments.out.clone());
    let mut failed = false;
    for target in TARGETS.iter() {
        failed |= !play(target, seed, part, &watch, &arguments.out);
    }
    if failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn seed_of_the_moment() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    since.as_nanos() as u64 % 1_000_000_000
}

/// Fuzzes one target until its time is over or an input fails. Returns false if one failed.
fn play(target: &'static Target, seed: u64, part: Duration, watch: &Watchdog, out: &Path) -> bool {
    let corpus = target.corpus();
    let begin = Instant::now();
    let mut count = 0;
    while begin.elapsed() < part {
        count += 1;
        let text = mutated(&corpus, target.pieces, &mut Rng::new(seed ^ (count << 32)));
        watch.begins(target, &text);
        if fails(target, &text) {
            watch.rests();
            let text = shortened(target, text);
            eprintln!("fuzz: {}: text {count} of seed {seed} fails", target.name);
            targets::report_failure(target, &text, out);
            return false;
        }
    }
    watch.rests();
    println!("fuzz: {}: {count} texts from a corpus of {}, none failed", target.name, corpus.len());
    true
}

fn fails(target: &Target, text: &str) -> bool {
    panic::catch_unwind(AssertUnwindSafe(|| (target.check)(text))).is_err()
}

/// Maximum time for shortening an input.
const SHORTEN_MAX: Duration = Duration::from_secs(10);

/// Removes parts of the input as long as it still fails.
fn shortened(target: &Target, text: String) -> String {
    let begin = Instant::now();
    let hook = panic::take_hook();
    panic::set_hook(Box::new(|_| {}));
    let mut kept: Vec<char> = text.chars().collect();
    let mut length = kept.len().div_ceil(2);
    while length > 0 {
        let mut at = 0;
        while at < kept.len() && begin.elapsed() < SHORTEN_MAX {
            let without: Vec<char> =
                kept[..at].iter().chain(kept.iter().skip(at + length)).copied().collect();
            if fails(target, &without.iter().collect::<String>()) {
                kept = without;
            } else {
                at += length;
            }
        }
        length /= 2;
    }
    panic::set_hook(hook);
    kept.into_iter().collect()
}

/// Writes an input to a file that is named after its hash.
fn keep(out: &Path, name: &str, text: &str) -> std::io::Result<PathBuf> {
    fs::create_dir_all(out)?;
    let sum = text
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |sum, byte| (sum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
    let (stem, extension) = name.split_once('.').unwrap_or((name, "txt"));
    let path = out.join(format!("{stem}-{sum:016x}.{extension}"));
    fs::write(&path, text)?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A target whose check fails for some inputs.
    const BROKEN: Target = Target {
        name: "broken",
        file: "broken.txt",
        corpus: &[],
        home: "nowhere",
        test: "none",
        pieces: &["x", "("],
        check: |text| assert!(!text.contains("(x"), "it cannot read this"),
    };

    #[test]
    fn failing_texts_are_minimized_and_saved() {
        let folder = std::env::temp_dir().join(format!("mesarch-fuzz-{}", std::process::id()));
        let text = shortened(&BROKEN, "aaa(xbb(ü".repeat(9));
        assert_eq!(text, "(x");
        let path = keep(&folder, BROKEN.file, &text).expect("written");
        assert_eq!(fs::read_to_string(&path).expect("there"), "(x");
        fs::remove_dir_all(folder).expect("ours");
    }

    #[test]
    fn equal_seeds_produce_equal_texts() {
        let corpus = TARGETS[0].corpus();
        let text = |seed| mutated(&corpus, TARGETS[0].pieces, &mut Rng::new(seed));
        let texts = |first: u64| (first..first + 50).map(text).collect::<Vec<String>>();
        assert_eq!(texts(1), texts(1));
        assert_ne!(texts(1), texts(1000));
    }

    #[test]
    fn random_texts_find_the_bug_of_a_broken_parser() {
        let hit = (0..10_000).map(|seed| mutated(&[], BROKEN.pieces, &mut Rng::new(seed)));
        assert!(hit.into_iter().any(|text| fails(&BROKEN, &text)));
    }

    #[test]
    fn all_targets_handle_their_corpus() {
        for target in &TARGETS {
            let corpus = target.corpus();
            assert!(corpus.len() > 10, "{}", target.name);
            for text in &corpus {
                (target.check)(text);
            }
        }
    }
}
