//! Collects the results of test binaries and steps, and writes the summary of a run.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

/// Length of the list of slowest tests.
const SLOWEST: usize = 10;
/// Maximum number of test names in the summary for one reason to skip tests.
const NAMES_MAX: usize = 4;

/// Test results, summed over test binaries.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Tests {
    pub(crate) passed: u64,
    pub(crate) failed: u64,
    /// The names of failed tests.
    failures: Vec<String>,
    /// Number of ignored tests, which run only with `--full`.
    pub(crate) ignored: u64,
    /// Tests, or parts of tests, that this machine cannot run, as pairs of reason and name.
    skipped: Vec<(String, String)>,
    /// Duration of each test in seconds, with its name.
    times: Vec<(f64, String)>,
}

impl Tests {
    /// Parses the output of a test binary.
    ///
    /// A line `SKIPPED <test>: <reason>` on standard error names a test, or a part of a test, that could not run. A
    /// whole skipped test does not count as passed. If the closing line is missing, the binary has crashed or hung,
    /// which counts as a failed test.
    pub(crate) fn read(binary: &str, stdout: &str, stderr: &str) -> Self {
        let mut tests = Self::default();
        let mut passed = Vec::new();
        let mut is_complete = false;
        let mut unfinished = 0_u64;
        for line in stdout.lines() {
            if let Some(counts) = line.strip_prefix("test result: ") {
                tests.add_counts(counts);
                is_complete = true;
            } else if let Some(count) = line.strip_prefix("running ").and_then(|line| line.split(' ').next())
            {
                unfinished = count.parse().unwrap_or(unfinished);
            } else if let Some((name, result)) =
                line.strip_prefix("test ").and_then(|test| test.split_once(" ... "))
            {
                unfinished = unfinished.saturating_sub(u64::from(!result.is_empty()));
                if result.starts_with("ok") {
                    passed.push(name);
                } else if result.starts_with("FAILED") {
                    tests.failures.push(format!("{binary}: {name}"));
                }
                let seconds = result.split_once('<').and_then(|(_, time)| time.strip_suffix("s>"));
                tests
                    .times
                    .extend(seconds.and_then(|text| Some((text.parse().ok()?, format!("{binary}: {name}")))));
            }
        }
        if !is_complete {
            tests.failures.push(format!("{binary}: crashed or timed out; {unfinished} tests have no result"));
            (tests.passed, tests.failed) = (passed.len() as u64, tests.failures.len() as u64);
        }
        for line in stderr.lines() {
            if let Some((name, reason)) = line.strip_prefix("SKIPPED ").and_then(|skip| skip.split_once(": "))
            {
                tests.skipped.push((reason.to_owned(), format!("{binary}: {name}")));
                if let Some(test) = passed.iter().position(|test| *test == name) {
                    passed.swap_remove(test);
                    tests.passed -= 1;
                }
            }
        }
        tests
    }

    /// Records tests that should have run, but did not. They count as a failure.
    pub(crate) fn omitted(name: &str, reason: &str) -> Self {
        Self { failed: 1, skipped: vec![(reason.to_owned(), name.to_owned())], ..Self::default() }
    }

    /// Adds the counts in the closing line of a test binary, such as `ok. 2 passed; 0 failed; 1 ignored; …`.
    fn add_counts(&mut self, line: &str) {
        for part in line.split(['.', ';']) {
            let mut words = part.split_whitespace();
            let (Some(Ok(number)), Some(what)) = (words.next().map(str::parse::<u64>), words.next()) else {
                continue;
            };
            match what {
                "passed" => self.passed += number,
                "failed" => self.failed += number,
                "ignored" => self.ignored += number,
                _ => {}
            }
        }
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.ignored += other.ignored;
        self.failures.extend(other.failures);
        self.skipped.extend(other.skipped);
        self.times.extend(other.times);
    }

    /// Formats the counts as `N passed, N failed, N skipped`. The last part is omitted if no test was skipped.
    pub(crate) fn counts(&self) -> String {
        let mut line = format!("{} passed, {} failed", self.passed, self.failed);
        if !self.skipped.is_empty() {
            line.push_str(&format!(", {} skipped", self.skipped.len()));
        }
        line
    }
}

/// Result of one step of `verify`.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) name: &'static str,
    pub(crate) took: Duration,
    pub(crate) good: bool,
}

/// Formats the summary of a run: the time of each step, the slowest tests, the tests that did not run, and the counts
/// in the last line.
///
/// A failed step without a failed test, such as a lint or a build, counts as one failure.
pub(crate) fn summary(steps: &[Step], mut tests: Tests) -> String {
    let mut text = String::from("\nsteps:\n");
    // Writing to a string does not fail.
    for Step { name, took, good } in steps {
        let verdict = if *good { "" } else { "  FAILED" };
        let _ = writeln!(text, "{:>8.1} s  {name}{verdict}", took.as_secs_f64());
    }
    tests.times.sort_by(|one, other| other.0.total_cmp(&one.0));
    text.push_str("slowest tests:\n");
    for (seconds, name) in tests.times.iter().take(SLOWEST) {
        let _ = writeln!(text, "{seconds:>8.1} s  {name}");
    }
    for name in &tests.failures {
        let _ = writeln!(text, "failed: {name}");
    }
    let all_ran = tests.ignored == 0 && tests.skipped.is_empty();
    text.push_str(if all_ran { "not run: nothing\n" } else { "not run:\n" });
    let mut reasons: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (reason, name) in &tests.skipped {
        reasons.entry(reason).or_default().push(name);
    }
    for (reason, names) in reasons {
        let more = if names.len() > NAMES_MAX { ", …" } else { "" };
        let shown = names[..names.len().min(NAMES_MAX)].join(", ");
        let _ = writeln!(text, "{:>8}    skipped, {reason}: {shown}{more}", names.len());
    }
    if tests.ignored > 0 {
        let ignored = tests.ignored;
        let _ = writeln!(
            text,
            "{ignored:>8}    long tests; `cargo xtask verify --full` runs them and the simulators"
        );
    }
    if tests.failed == 0 {
        tests.failed = steps.iter().filter(|step| !step.good).count() as u64;
    }
    text + "\n" + &tests.counts()
}

#[cfg(test)]
mod tests {
    use super::*;

    const STDOUT: &str = "\nrunning 5 tests\n\
        test a ... ok <0.250s>\n\
        test b::c - should panic ... ok <61.000s>\n\
        test disk ... ok <0.001s>\n\
        test late ... ignored, long\n\
        test d ... FAILED <1.500s>\n\
        a task printed: 7 passed; 7 failed\n\
        test result: FAILED. 3 passed; 1 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.01s\n";

    fn step(name: &'static str, good: bool) -> Step {
        Step { name, took: Duration::from_millis(1500), good }
    }

    #[test]
    fn a_skipped_test_is_not_a_passed_one() {
        let stderr = "noise\nSKIPPED disk: no root\nSKIPPED disk: no room\nSKIPPED case 7: no login\n";
        let tests = Tests::read("x", STDOUT, stderr);
        assert_eq!((tests.passed, tests.failed, tests.ignored), (2, 1, 1));
        assert_eq!(tests.counts(), "2 passed, 1 failed, 3 skipped");
        assert_eq!(tests.times.len(), 4);
    }

    #[test]
    fn a_binary_without_a_result_line_has_failed() {
        let tests =
            Tests::read("x", "running 3 tests\ntest a ... ok <0.250s>\ntest b ... ", "SKIPPED a: no root\n");
        assert_eq!(tests.counts(), "0 passed, 1 failed, 1 skipped");
        assert_eq!(tests.failures, ["x: crashed or timed out; 2 tests have no result"]);
        assert_eq!(Tests::read("x", "", "").counts(), "0 passed, 1 failed");
    }

    #[test]
    fn the_summary_ends_with_the_test_counts() {
        let mut tests = Tests::read("x", STDOUT, "SKIPPED disk: no root\n");
        tests.add(Tests::read("y", STDOUT, "SKIPPED part: no root\n"));
        let text = summary(&[step("lints", true), step("tests", false)], tests);
        assert_eq!(
            text,
            "\nsteps:\n     1.5 s  lints\n     1.5 s  tests  FAILED\n\
            slowest tests:\n    61.0 s  x: b::c - should panic\n    61.0 s  y: b::c - should panic\n     \
            1.5 s  x: d\n     1.5 s  y: d\n     0.2 s  x: a\n     0.2 s  y: a\n     0.0 s  x: disk\n     0.0 s  y: disk\n\
            failed: x: d\nfailed: y: d\nnot run:\n       2    skipped, no root: x: disk, y: part\n       \
            2    long tests; `cargo xtask verify --full` runs them and the simulators\n\n5 passed, 2 failed, 2 skipped"
        );
    }

    #[test]
    fn a_step_that_fails_without_a_failed_test_is_a_failure() {
        let good =
            "test result: ok. 2 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.01s";
        let last =
            |steps: &[Step]| summary(steps, Tests::read("x", good, "")).lines().last().map(str::to_owned);
        assert_eq!(last(&[step("lints", false), step("tests", true)]).as_deref(), Some("2 passed, 1 failed"));
        assert_eq!(last(&[step("lints", true)]).as_deref(), Some("2 passed, 0 failed"));
    }
}
