//! The fuzz targets. Each uses the checks of a parser's own tests, and the corpus that these tests replay.

use std::{fs, path::Path};

use crate::{keep, libprocess, zookeeper};

#[path = "../../../../base/mesos-api/tests/integration/calls.rs"]
mod calls;
#[path = "../../../../core/allocator/tests/integration/reading.rs"]
mod scenarios;
#[path = "../../../../base/types/tests/integration/texts.rs"]
mod texts;

/// A parser to fuzz.
pub(crate) struct Target {
    pub(crate) name: &'static str,
    /// File name for inputs that fail.
    pub(crate) file: &'static str,
    /// Corpus directories, relative to the workspace. Each file is one text; in `.txt` files, each line is
    /// also a text.
    pub(crate) corpus: &'static [&'static str],
    /// Directory in which the parser's test replays an input.
    pub(crate) home: &'static str,
    /// Command that runs this test.
    pub(crate) test: &'static str,
    pub(crate) pieces: &'static [&'static str],
    pub(crate) check: fn(&str),
}

pub(crate) static TARGETS: [Target; 5] = [
    Target {
        name: "resource texts",
        file: "text.txt",
        corpus: &["crates/base/types/tests/corpus"],
        home: "crates/base/types/tests/corpus",
        test: "cargo test -p mesarch-types --test integration fuzz::",
        pieces: &texts::PIECES,
        check: texts::read_all,
    },
    Target {
        name: "scenarios",
        file: "scenario.json",
        corpus: &["crates/core/allocator/tests/corpus", "tests/conformance/allocator"],
        home: "crates/core/allocator/tests/corpus",
        test: "cargo test -p mesarch-allocator --test integration reader::",
        pieces: &scenarios::PIECES,
        check: scenarios::read_and_play,
    },
    Target {
        name: "requests",
        file: "request.latin1",
        corpus: &["crates/base/mesos-api/tests/corpus"],
        home: "crates/base/mesos-api/tests/corpus",
        test: "cargo test -p mesarch-mesos-api --test integration fuzz::",
        pieces: &calls::PIECES,
        check: calls::read_all,
    },
    Target {
        name: "ZooKeeper packets",
        file: "connection.txt",
        corpus: &["crates/tools/sim/tests/zookeeper-corpus"],
        home: "crates/tools/sim/tests/zookeeper-corpus",
        test: "cargo test -p mesarch-sim --bin mesarch-fuzz",
        pieces: &zookeeper::PIECES,
        check: zookeeper::play,
    },
    Target {
        name: "libprocess messages",
        file: "input.message",
        corpus: &["crates/tools/sim/tests/libprocess-corpus"],
        home: "crates/tools/sim/tests/libprocess-corpus",
        test: "cargo test -p mesarch-sim --bin mesarch-fuzz",
        pieces: &libprocess::PIECES,
        check: libprocess::read,
    },
];

impl Target {
    /// All corpus texts, sorted by file name.
    pub(crate) fn corpus(&self) -> Vec<String> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
        let files = self.corpus.iter().filter_map(|folder| fs::read_dir(root.join(folder)).ok()).flatten();
        let mut paths: Vec<_> = files.filter_map(|file| Some(file.ok()?.path())).collect();
        paths.sort();
        let mut texts = Vec::new();
        for path in paths {
            let Ok(text) = fs::read_to_string(&path) else { continue };
            if path.extension().is_some_and(|extension| extension == "txt") {
                texts.extend(text.lines().map(str::to_owned));
            }
            texts.push(text);
        }
        texts
    }
}

/// Writes the input to a file and prints how to turn it into a test.
pub(crate) fn report_failure(target: &Target, text: &str, out: &Path) {
    match keep(out, target.file, text) {
        Ok(path) => eprintln!(
            "fuzz: {}: written to {}; copy it to {} and fix the failure that `{}` then shows",
            target.name,
            path.display(),
            target.home,
            target.test
        ),
        Err(error) => eprintln!("fuzz: {}: cannot save the text {text:?}: {error}", target.name),
    }
}
