//! Reports of tests that cannot run on this machine.

use std::io::Write;
use std::thread;

/// Reports that the running test, or a part of it, is skipped, and why. Must be called on the test's own thread.
///
/// The line `SKIPPED <test>: <reason>` goes to standard error, past the capture of the test harness. `cargo xtask verify` reads it
/// and counts the test as skipped.
pub fn skip(reason: &str) {
    skip_part(thread::current().name().unwrap_or("a test"), reason);
}

/// Same as [`skip`], for a part of a test that has its own name. The test itself still counts as passed.
pub fn skip_part(name: &str, reason: &str) {
    // A test cannot do more about a closed standard error.
    let _ = writeln!(std::io::stderr(), "SKIPPED {name}: {reason}");
}
