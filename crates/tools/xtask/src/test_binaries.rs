//! Builds the tests of the workspace with cargo, and runs them.
//!
//! This module starts the test binaries itself, so that the test harness reports the time of each test and every binary
//! has a timeout. The binaries get the same working directory and environment as from cargo, except `CARGO_PKG_*` and
//! the variables that build scripts set.

use std::fs::{self, File};
use std::io::BufReader;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use cargo_metadata::{Artifact, Message};

use crate::profile::Profile;
use crate::report::Tests;
use crate::steps::{PROPERTY_SEED, cargo, root, say};
use crate::verify::TIME_IS_UP;

/// Timeout for a test binary. After it, the binary is killed and counts as a failed test.
const DEADLINE: Duration = Duration::from_secs(35 * 60);
/// Timeout for a test binary with `--full`.
const DEADLINE_FULL: Duration = Duration::from_secs(60 * 60);
/// Interval between two checks of a running test binary.
const POLL: Duration = Duration::from_millis(50);

/// Packages whose tests only compute. One of their binaries runs on each CPU, with one test at a time, because most
/// have a single test that takes nearly all the time. The other binaries run one after the other, with one test per
/// CPU.
const COMPUTING: [&str; 14] = [
    "routes",
    "services-core",
    "agent-core",
    "allocator",
    "leader-core",
    "mesos-api",
    "node-api",
    "proto",
    "render",
    "sim",
    "state",
    "storage",
    "types",
    "web-ui",
];
/// Test binaries whose tests mostly wait, with the number of tests to run in parallel.
const WAITING: [(&str, &str); 5] = [
    ("forwarder/forwarder", "4"),
    ("agent/agent", "4"),
    ("consensus/one_process", "4"),
    ("jepsen/matrix", "3"),
    ("tests/main", "3"),
];

/// Packages whose property tests run with more cases with `--full` and in `cargo xtask laws`.
pub(crate) const LAWS: [&str; 3] = ["mesarch-types", "mesarch-allocator", "mesarch-state"];
/// Number of cases per property in these runs.
pub(crate) const LAWS_CASES: u32 = 10_000;

/// Time for which `--full` sends random requests to a master, and to an agent, in seconds.
const FUZZ_SECONDS: &str = "300";

/// A test binary that cargo has built.
#[derive(Debug)]
pub(crate) struct Binary {
    /// Folder of the package and name of the target, such as `consensus/one_process`.
    name: String,
    program: PathBuf,
    manifest: PathBuf,
}

impl Binary {
    fn of(artifact: Artifact) -> Option<Self> {
        let program = artifact.executable.filter(|_| artifact.profile.test)?;
        let package = artifact.manifest_path.parent()?.file_name()?;
        let name = format!("{package}/{}", artifact.target.name);
        Some(Self { name, program: program.into(), manifest: artifact.manifest_path.into() })
    }

    fn only_computes(&self) -> bool {
        self.name.split('/').next().is_some_and(|package| COMPUTING.contains(&package))
    }

    /// Creates the command that runs this binary in the same way as cargo, and reports the time of each test.
    ///
    /// `full` has the random seed for a run with `--full`.
    fn command(&self, full: Option<u64>) -> Result<Command> {
        let folder = self.manifest.parent().context("a manifest lies in a folder")?;
        let mut command = Command::new(&self.program);
        // The harness accepts unstable options only if this variable is set. Builds must not get it.
        command.args(["-Zunstable-options", "--report-time"]).env("RUSTC_BOOTSTRAP", "1");
        command
            .current_dir(folder)
            .env("CARGO_MANIFEST_DIR", folder)
            .env("CARGO_MANIFEST_PATH", &self.manifest);
        // Remove the variables that cargo has set for this program.
        for (name, _) in std::env::vars_os() {
            if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_")) {
                command.env_remove(name);
            }
        }
        let waiting = WAITING.iter().find(|(name, _)| *name == self.name).map(|(_, threads)| *threads);
        command.envs(
            waiting.or(self.only_computes().then_some("1")).map(|threads| ("RUST_TEST_THREADS", threads)),
        );
        if let Some(seed) = full {
            command.arg("--include-ignored");
            command.env("MESARCH_FUZZ_SECONDS", FUZZ_SECONDS).env("MESARCH_FUZZ_SEED", seed.to_string());
            command.env(PROPERTY_SEED, seed.to_string());
            if LAWS
                .iter()
                .any(|package| self.name.starts_with(&format!("{}/", package.trim_start_matches("mesarch-"))))
            {
                command.env("PROPTEST_CASES", LAWS_CASES.to_string());
            }
        }
        Ok(command)
    }
}

/// Builds the test binaries. Returns an empty list if a test does not compile.
pub(crate) fn build(profile: Profile) -> Result<Vec<Binary>> {
    let arguments =
        ["test", profile.option(), "--workspace", "--no-run", "--message-format=json-render-diagnostics"];
    let mut child = cargo(&arguments)?.stdout(Stdio::piped()).spawn().context("cannot start cargo")?;
    let output = child.stdout.take().context("the child's output is piped")?;
    let mut binaries = Vec::new();
    for message in Message::parse_stream(BufReader::new(output)) {
        if let Message::CompilerArtifact(artifact) = message.context("cannot read cargo's output")? {
            binaries.extend(Binary::of(artifact));
        }
    }
    let is_built = child.wait().context("cannot wait for cargo")?.success();
    Ok(if is_built { binaries } else { Vec::new() })
}

/// Runs all test binaries, even after a failure. At `end`, the running binary is killed, and the others do not run.
///
/// The output is stored in `target/verify`, and the output of failed binaries is also printed. `full` has the random
/// seed for a run with `--full`.
pub(crate) fn run(binaries: &[Binary], full: Option<u64>, end: Instant) -> Result<Tests> {
    let logs = root()?.join("target/verify");
    fs::create_dir_all(&logs).with_context(|| format!("cannot create {}", logs.display()))?;
    let mut all = Tests::default();
    let (computing, others): (Vec<_>, Vec<_>) = binaries.iter().partition(|binary| binary.only_computes());
    let cpus = thread::available_parallelism().map_or(1, usize::from);
    for (binaries, at_once) in [(computing, cpus), (others, 1)] {
        let queue = Mutex::new(binaries.into_iter());
        let work = || {
            let mut tests = Tests::default();
            // The lock must not be held while the binary runs.
            while let Some(binary) = { queue.lock().unwrap_or_else(PoisonError::into_inner).next() } {
                tests.add(run_and_report(binary, full, &logs, end)?);
            }
            Ok(tests)
        };
        let results: Vec<Result<Tests>> = thread::scope(|scope| {
            let workers: Vec<_> = (0..at_once).map(|_| scope.spawn(work)).collect();
            workers
                .into_iter()
                .map(|worker| worker.join().unwrap_or_else(|panic| resume_unwind(panic)))
                .collect()
        });
        for tests in results {
            all.add(tests?);
        }
    }
    Ok(all)
}

/// Runs one test binary, and prints its results.
fn run_and_report(binary: &Binary, full: Option<u64>, logs: &Path, end: Instant) -> Result<Tests> {
    let started = Instant::now();
    let left = end.saturating_duration_since(started);
    if left.is_zero() {
        return Ok(Tests::omitted(&binary.name, TIME_IS_UP));
    }
    let log = logs.join(binary.name.replace('/', "-"));
    let deadline = left.min(if full.is_some() { DEADLINE_FULL } else { DEADLINE });
    let (tests, failure) = run_one(&binary.name, binary.command(full)?, &log, deadline)?;
    let counts =
        format!("{}: {} after {:.1} s", binary.name, tests.counts(), started.elapsed().as_secs_f64());
    say(&failure.into_iter().chain([counts]).collect::<Vec<_>>().join("\n"))?;
    Ok(tests)
}

/// Runs one test binary. Returns its results and, if it failed, its output.
///
/// The output goes to files, because a process that outlives the binary would keep a pipe open.
fn run_one(
    name: &str,
    mut command: Command,
    log: &Path,
    deadline: Duration,
) -> Result<(Tests, Option<String>)> {
    let files = [log.with_extension("out"), log.with_extension("err")];
    let create =
        |file: &PathBuf| File::create(file).with_context(|| format!("cannot create {}", file.display()));
    command.stdin(Stdio::null()).stdout(create(&files[0])?).stderr(create(&files[1])?);
    let mut child = command.spawn().with_context(|| format!("cannot start {name}"))?;
    let end = Instant::now() + deadline;
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if Instant::now() > end {
            child.kill()?;
            break child.wait()?;
        }
        thread::sleep(POLL);
    };
    let [stdout, stderr] =
        files.map(|file| fs::read(file).map(|text| String::from_utf8_lossy(&text).into_owned()));
    let stdout = stdout?;
    let stderr = stderr?;
    let mut tests = Tests::read(name, &stdout, &stderr);
    if status.success() {
        return Ok((tests, None));
    }
    tests.failed = tests.failed.max(1);
    let limit = deadline.as_secs();
    Ok((tests, Some(format!("{stdout}{stderr}\n{name}: FAILED: {status} (limit: {limit} s)"))))
}

/// Runs the examples in doc comments.
pub(crate) fn run_doc_tests(profile: Profile) -> Result<Tests> {
    let mut cargo = cargo(&["test", profile.option(), "--workspace", "--doc", "--no-fail-fast"])?;
    let output = cargo.stderr(Stdio::inherit()).output().context("cannot start cargo")?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let mut tests = Tests::read("doc", &stdout, "");
    if !output.status.success() {
        tests.failed = tests.failed.max(1);
        say(&stdout)?;
    }
    Ok(tests)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment(name: &str, full: Option<u64>, variable: &str) -> Option<String> {
        let binary = Binary { name: name.to_owned(), program: "x".into(), manifest: "/a/Cargo.toml".into() };
        let command = binary.command(full).unwrap();
        let value = command.get_envs().find(|(name, _)| *name == variable)?.1?;
        Some(value.to_str().unwrap().to_owned())
    }

    #[test]
    fn a_test_binary_gets_its_own_folder_and_with_full_more_cases() {
        assert_eq!(environment("state/random", None, "CARGO_MANIFEST_DIR").as_deref(), Some("/a"));
        assert_eq!(environment("state/random", None, "CARGO_PKG_NAME"), None);
        assert_eq!(environment("state/random", None, "PROPTEST_CASES"), None);
        assert_eq!(environment("state/random", Some(7), "PROPTEST_CASES").as_deref(), Some("10000"));
        assert_eq!(environment("master/one_process", Some(7), "PROPTEST_CASES"), None);
        assert_eq!(environment("master/mesarch_master", None, "RUST_TEST_THREADS"), None);
        assert_eq!(environment("state/random", None, "RUST_TEST_THREADS").as_deref(), Some("1"));
        assert_eq!(environment("master/one_process", Some(7), "MESARCH_FUZZ_SEED").as_deref(), Some("7"));
        assert_eq!(environment("state/random", Some(7), PROPERTY_SEED).as_deref(), Some("7"));
    }

    #[test]
    fn a_test_binary_does_not_run_after_the_time_limit() {
        let binary = Binary { name: "a/b".to_owned(), program: "x".into(), manifest: "/a/Cargo.toml".into() };
        let tests = run(&[binary], None, Instant::now()).unwrap();
        assert_eq!(tests.counts(), "0 passed, 1 failed, 1 skipped");
    }

    /// Returns the counts for a shell script that replaces a test binary.
    fn counts_of(log: &str, script: &str, deadline: Duration) -> String {
        let folder = root().unwrap().join("target/verify");
        fs::create_dir_all(&folder).unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        run_one(log, command, &folder.join(log), deadline).unwrap().0.counts()
    }

    #[test]
    fn a_test_binary_that_hangs_or_crashes_has_failed() {
        let short = Duration::from_millis(300);
        let long = Duration::from_secs(60);
        let good = "echo 'test a ... ok <0.1s>'; echo 'test result: ok. 1 passed; 0 failed; 0 ignored'";
        assert_eq!(counts_of("good", good, long), "1 passed, 0 failed");
        assert_eq!(counts_of("late-crash", &format!("{good}; kill -SEGV $$"), long), "1 passed, 1 failed");
        assert_eq!(
            counts_of("crash", "echo 'test a ... ok <0.1s>'; kill -SEGV $$", long),
            "1 passed, 1 failed"
        );
        assert_eq!(counts_of("hang", "exec sleep 60", short), "0 passed, 1 failed");
    }
}
