//! The command `verify`: runs checks one after the other, and prints a summary. `CONTRIBUTING.md` describes
//! the tiers of tests.

use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::ValueEnum;

use crate::profile::Profile;
use crate::steps::{self, cargo, finish, say, seed_from_clock};
use crate::{dist, linters, mutants, nextest, packages, protobuf, self_test, upgrade};

/// Duration of the parser tests with random input in `verify`, in seconds. Their seed is fixed, because
/// random failures would hide the effect of a change.
const FUZZ_SECONDS: &str = "15";
/// Duration of all tests with random input in the part `fuzz`, in minutes.
const FUZZ_MINUTES_FULL: u64 = 20;
/// Number of new seeds for the simulator.
const SIM_SEEDS: &str = "20000";
/// Number of new seeds for masters in a simulated network.
const TURMOIL_SEEDS: u64 = 100;

/// A part of the long tests. Parts do not depend on each other.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Part {
    /// Chaos runs with crashes, partitions and failing disks
    Chaos,
    /// Chaos runs with slow, hung and half-connected masters
    GrayFailures,
    /// Foreign clients: ZooKeeper libraries, native drivers, Spark, Dask, MPI, PyTorch, Ray
    Clients,
    /// The package on new machines and in a virtual machine
    Installation,
    /// All other long tests of real processes: proxies, slow networks, faults at the start, screenshots
    Scenarios,
    /// Hours of load and faults, in which the use of each resource must reach a plateau; writes
    /// target/soak/report.html
    Soak,
    /// The long tests of single crates, such as Raft with slow disks
    Crates,
    /// The simulator with fixed and new seeds, and with known bugs that it must detect
    Simulator,
    /// Masters with real Raft and gRPC in a simulated network, with new seeds
    Turmoil,
    /// Property tests with many new cases
    Properties,
    /// Parsers and sockets with new random input
    Fuzz,
    /// Rolling upgrades from the release build, one of them under load
    Upgrade,
    /// Known bugs that the chaos suite must detect
    SelfTest,
    /// Changes to decisions about permissions and data, which tests must notice
    Mutants,
    /// Lints and unit tests of optional features
    Features,
    /// Security advisories for third-party crates; needs the internet
    Advisories,
}

/// A finished step.
struct Step {
    name: &'static str,
    took: Duration,
    has_passed: bool,
}

/// The steps of one command. Later steps run even after a failure.
#[derive(Default)]
struct Run {
    steps: Vec<Step>,
    /// The names and messages of failed tests.
    causes: Vec<String>,
}

impl Run {
    /// Runs one step. Returns true if it passed.
    fn step(&mut self, name: &'static str, run: impl FnOnce() -> Result<ExitCode>) -> Result<bool> {
        say(&format!("== {name}"))?;
        let started = Instant::now();
        let has_passed = match run() {
            Ok(code) => code == ExitCode::SUCCESS,
            Err(error) => say(&format!("{name}: {error:#}")).map(|()| false)?,
        };
        self.steps.push(Step { name, took: started.elapsed(), has_passed });
        Ok(has_passed)
    }

    fn cargo(&mut self, name: &'static str, arguments: &[&str]) -> Result<bool> {
        self.step(name, || finish(cargo(arguments)?))
    }

    /// Runs the ignored tests that a profile of nextest selects. `options` go to nextest.
    fn ignored_tests(&mut self, name: &'static str, build: Profile, options: &[&str]) -> Result<bool> {
        let mut causes = Vec::new();
        let has_passed = self.step(name, || {
            let mut nextest = nextest::command(name, build)?;
            nextest.args(options);
            nextest::run(nextest, &mut causes)
        })?;
        self.causes.extend(causes);
        Ok(has_passed)
    }

    /// Runs the long tests of a part against the release programs. `targets` selects the test binaries to
    /// build.
    fn long_tests(&mut self, name: &'static str, targets: &[&str]) -> Result<()> {
        if self.prepare_release()? {
            self.ignored_tests(name, Profile::Release, targets)?;
        }
        Ok(())
    }

    /// Tests the very files that a release publishes.
    fn installation(&mut self) -> Result<()> {
        packages::install()?;
        if self.step("dist", dist::dist)? {
            self.step("installation", || {
                let mut nextest = nextest::command("installation", Profile::Release)?;
                // Without the variable, cargo would take the program for stale.
                nextest.arg("--test=main").env(dist::VERSION_VARIABLE, dist::version()?);
                finish(nextest)
            })?;
        }
        Ok(())
    }

    fn soak(&mut self, minutes: u32) -> Result<()> {
        if self.prepare_release()? {
            self.step("soak", || {
                let mut nextest = nextest::command("soak", Profile::Release)?;
                nextest.arg("--test=main").env("SOAK_MINUTES", minutes.to_string());
                finish(nextest)
            })?;
        }
        Ok(())
    }

    /// Installs the packages and builds the release programs. Returns true if the build passed.
    fn prepare_release(&mut self) -> Result<bool> {
        packages::install()?;
        self.cargo("release build", &["build", "--release", "--package=mesarch"])
    }

    fn exit_code(&self) -> ExitCode {
        if self.steps.iter().all(|step| step.has_passed) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    /// Prints the result and the time of each step.
    fn summary(&self) -> Result<ExitCode> {
        say("== summary")?;
        for step in &self.steps {
            let result = if step.has_passed { "ok" } else { "FAILED" };
            say(&format!("{result:<6} {:>5} s  {}", step.took.as_secs(), step.name))?;
        }

        // The causes come last, because a CI may show only the end of its log.
        if !self.causes.is_empty() {
            say(&format!("== failed tests\n{}", self.causes.join("\n")))?;
        }
        Ok(self.exit_code())
    }
}

/// Runs the lints, and all tests except the long ones.
pub(crate) fn verify() -> Result<ExitCode> {
    packages::install()?;

    let mut run = Run::default();
    run.cargo("format", &["fmt", "--all", "--", "--check"])?;
    run.step("ShellCheck", linters::shellcheck)?;
    run.step("shfmt", linters::shfmt)?;
    run.step("Ruff", linters::ruff)?;
    run.step("actionlint", linters::actionlint)?;
    run.step("buf breaking", protobuf::check)?;
    run.cargo("clippy", &["clippy", "--all-targets", "--", "--deny=warnings"])?;
    run.step("rustdoc", rustdoc)?;

    if run.cargo("build", &["test", "--no-run"])? {
        run.step("parsers with random input", || {
            let mut fuzz = Command::new(Profile::Dev.program("mesarch-fuzz")?);
            fuzz.args(["--seconds", FUZZ_SECONDS, "--seed=1"]);
            finish(fuzz)
        })?;
        // One of these tests is `cargo test`; see `cargo_test_passes`.
        run.ignored_tests("tests", Profile::Dev, &[])?;
    }
    run.summary()
}

/// Checks doc comments, above all their links.
fn rustdoc() -> Result<ExitCode> {
    let mut doc = cargo(&["doc", "--no-deps", "--document-private-items", "--keep-going"])?;
    doc.env("RUSTDOCFLAGS", "--deny warnings");
    finish(doc)
}

/// Runs the slow tests and system tests with one of these texts in their name, or all of them.
pub(crate) fn test(filters: &[String]) -> Result<ExitCode> {
    packages::install()?;
    let mut nextest = nextest::command("tests", Profile::Dev)?;
    nextest.args(filters);
    finish(nextest)
}

/// Runs parts of the long tests. Random tests get a new seed from the clock.
pub(crate) fn verify_full(parts: &[Part], soak_minutes: u32) -> Result<ExitCode> {
    let seed = seed_from_clock()?;
    say(&format!("verify: random seed {seed}"))?;
    let mut run = Run::default();
    for part in parts {
        run_part(&mut run, *part, seed, soak_minutes)?;
    }
    run.summary()
}

fn run_part(run: &mut Run, part: Part, seed: u64, soak_minutes: u32) -> Result<()> {
    match part {
        Part::Chaos => run.long_tests("chaos", &["--test=matrix"])?,
        Part::GrayFailures => run.long_tests("gray-failures", &["--test=matrix"])?,
        Part::Clients => run.long_tests("clients", &["--test=main"])?,
        Part::Installation => run.installation()?,
        Part::Scenarios => run.long_tests("scenarios", &["--test=main"])?,
        Part::Soak => run.soak(soak_minutes)?,
        Part::Crates => {
            run.ignored_tests("crates", Profile::Dev, &[])?;
        }
        Part::Simulator => {
            let long_tests = ["test", "--release", "--workspace", "--test=simulator", "--", "--ignored"];
            run.cargo("simulator with fixed seeds", &long_tests)?;
            let options = ["--seeds", SIM_SEEDS, "--first", &seed.to_string()].map(str::to_owned);
            run.step("simulator with new seeds", || steps::sim(&options))?;
            run.step("simulator with known bugs", steps::sim_with_faults)?;
        }
        Part::Turmoil => {
            run.step("turmoil", || steps::turmoil(seed, TURMOIL_SEEDS))?;
        }
        Part::Properties => {
            let packages = steps::LAWS.map(str::to_owned);
            run.step("properties", || steps::laws(steps::LAWS_CASES, &packages, Some(seed)))?;
        }
        Part::Fuzz => {
            run.step("fuzz", || steps::fuzz_all(FUZZ_MINUTES_FULL, Some(seed)))?;
        }
        Part::Upgrade => {
            run.step("upgrade", || upgrade::upgrade_test(None))?;
        }
        Part::SelfTest => {
            run.step("self-test", || self_test::self_test(None, self_test::SEEDS))?;
        }
        Part::Mutants => {
            run.step("mutants", || mutants::mutants(&[], None))?;
        }
        Part::Features => check_features(run)?,
        Part::Advisories => {
            run.ignored_tests("advisories", Profile::Dev, &["--test=main"])?;
        }
    }
    Ok(())
}

fn check_features(run: &mut Run) -> Result<()> {
    let faults = ["--package=mesarch", "--package=mesarch-sim", "--features=faults"];
    let turmoil = ["--package=mesarch-consensus", "--features=turmoil", "--lib", "--test=turmoil"];
    for (name, selection) in [("lints with faults", &faults[..]), ("lints with turmoil", &turmoil[..])] {
        run.cargo(name, &[&["clippy"], selection, &["--", "--deny=warnings"]].concat())?;
    }
    run.cargo("tests with faults", &["test", "--package=mesarch-fault-injection", "--features=on"])?;

    let search = ["test", "--package=mesarch-consensus-core", "--features=faults", "--test=election_search"];
    run.cargo("elections with known bugs", &[&search[..], &["--", "--ignored", "known_bugs"]].concat())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    /// Runs the README's test command as one job in the pool of nextest, so that it computes while the slow
    /// tests wait. nextest could run these tests itself, but in one process each. It would then miss tests
    /// that disturb each other in `cargo test`.
    #[test]
    #[ignore = "slow"]
    fn cargo_test_passes() {
        let mut cargo_test = cargo(&["test", "--no-fail-fast"]).unwrap();
        // This job has two slots of the pool; see `tests/nextest.toml`.
        cargo_test.env("RUST_TEST_THREADS", "2").env("CARGO_TERM_QUIET", "true");
        assert_eq!(finish(cargo_test).unwrap(), ExitCode::SUCCESS);
    }

    #[test]
    fn the_nightly_workflow_runs_every_part() {
        let workflow = include_str!("../../../../.github/workflows/nightly.yml");
        for part in Part::value_variants() {
            let name = part.to_possible_value().unwrap().get_name().to_owned();
            assert!(workflow.contains(&format!(" - {name}\n")), "nightly.yml lacks {name}");
        }
    }

    #[test]
    fn an_error_or_a_failed_command_fails_the_run() {
        let failures: [fn() -> Result<ExitCode>; 2] = [|| bail!("a sample error"), || Ok(ExitCode::FAILURE)];
        for failure in failures {
            let mut run = Run::default();
            assert!(run.step("a sample step", || Ok(ExitCode::SUCCESS)).unwrap());
            assert_eq!(run.exit_code(), ExitCode::SUCCESS);
            assert!(!run.step("a sample step", failure).unwrap());
            assert!(run.step("a sample step", || Ok(ExitCode::SUCCESS)).unwrap());
            assert_eq!(run.exit_code(), ExitCode::FAILURE);
        }
    }
}
