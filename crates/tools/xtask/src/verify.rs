//! The command `verify`: runs all checks one after the other, and prints a summary.

use std::process::{Command, ExitCode};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::background_fuzz::BackgroundFuzz;
use crate::profile::Profile;
use crate::report::{Step, Tests, summary};
use crate::steps::{cargo, finish, say, seed_from_clock, turmoil};
use crate::test_binaries::Binary;
use crate::{packages, test_binaries};

/// Time limit of a run. Steps and test binaries that would begin later do not run, which counts as a failure.
const TIME_MAX: Duration = Duration::from_secs(90 * 60);
/// Time limit with `--full`, which builds the release programs and their tests first.
const TIME_MAX_FULL: Duration = Duration::from_secs(180 * 60);
/// Reason in the summary for what did not run because of [`TIME_MAX`].
pub(crate) const TIME_IS_UP: &str = "the time limit of the run was reached";
/// Duration of the parser tests with random input, in seconds.
const FUZZ_SECONDS: u64 = 60;
/// Duration of the same tests with `--full`, in seconds.
const FUZZ_SECONDS_FULL: u64 = 600;
/// Seed of the random input without `--full`. The seed is fixed, because random failures would hide the effect of a
/// change.
const FUZZ_SEED: u64 = 1;
/// Number of seeds for the simulator with `--full`.
const SIM_SEEDS: &str = "10000";
/// Number of seeds for masters in a simulated network with `--full`.
const TURMOIL_SEEDS: u64 = 100;

/// Results of the finished steps and tests.
struct Run {
    /// End of the time limit.
    end: Instant,
    steps: Vec<Step>,
    tests: Tests,
}

impl Run {
    fn start(limit: Duration) -> Self {
        // A running step is not interrupted, so this message may be the only sign that it hangs.
        thread::spawn(move || {
            thread::sleep(limit);
            say(&format!("verify: {TIME_IS_UP}; after the running step, nothing else will run"))
        });
        Self { end: Instant::now() + limit, steps: Vec::new(), tests: Tests::default() }
    }

    /// Runs one step. Returns true if it succeeded.
    fn step(&mut self, name: &'static str, run: impl FnOnce(&mut Tests) -> Result<bool>) -> Result<bool> {
        if Instant::now() >= self.end {
            return self.omit(name, TIME_IS_UP);
        }
        say(&format!("== {name}"))?;
        let started = Instant::now();
        let good = match run(&mut self.tests) {
            Ok(good) => good,
            Err(error) => say(&format!("{name}: {error:#}")).map(|()| false)?,
        };
        self.steps.push(Step { name, took: started.elapsed(), good });
        Ok(good)
    }

    /// Records a step that cannot run. It counts as failed.
    fn omit(&mut self, name: &'static str, reason: &str) -> Result<bool> {
        say(&format!("== {name}: not run, because {reason}"))?;
        self.tests.add(Tests::omitted(name, reason));
        self.steps.push(Step { name, took: Duration::ZERO, good: false });
        Ok(false)
    }

    fn command(&mut self, name: &'static str, command: Command) -> Result<bool> {
        self.step(name, |_| Ok(finish(command)? == ExitCode::SUCCESS))
    }
}

/// Runs all steps, even after a failed one. The last line of the output has the numbers of passed, failed and skipped
/// tests.
///
/// With `full`, the long tests run as well, and random tests run longer with new seeds. The seeds come from the clock
/// and are printed.
pub(crate) fn verify(full: bool) -> Result<ExitCode> {
    let profile = if full { Profile::Release } else { Profile::Dev };
    let mut run = Run::start(if full { TIME_MAX_FULL } else { TIME_MAX });
    // Run cheap steps first, and build the programs before the tests that start them.
    run.step("packages", |_| packages::install().map(|()| true))?;
    run.command("format", cargo(&["fmt", "--all", "--", "--check"])?)?;
    run.step("lints", |_| lint())?;
    if full {
        let mut doc = cargo(&["doc", "--workspace", "--no-deps", "--document-private-items"])?;
        doc.env("RUSTDOCFLAGS", "--deny warnings");
        run.command("links in doc comments", doc)?;
    }
    let are_programs_built =
        run.command("build", cargo(&["build", profile.option(), "--workspace", "--bins", "--examples"])?)?;
    let mut binaries = Vec::new();
    let are_tests_built = run.step("build of the tests", |_| {
        binaries = test_binaries::build(profile)?;
        Ok(!binaries.is_empty())
    })?;
    if are_programs_built && are_tests_built {
        test(&mut run, profile, &binaries, full.then(seed_from_clock).transpose()?)?;
    } else {
        run.omit("all tests", "the build failed")?;
    }

    let is_good = run.steps.iter().all(|step| step.good);
    say(&summary(&run.steps, run.tests))?;
    Ok(if is_good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Checks the workspace, and the code of optional features, which the workspace's default build does not contain.
fn lint() -> Result<bool> {
    let selections: [&[&str]; 3] = [
        &["--workspace", "--all-targets"],
        &["--package", "mesarch", "--features", "faults"],
        &["--package", "mesarch-consensus", "--features", "turmoil", "--lib", "--test", "turmoil"],
    ];
    let mut is_clean = true;
    for selection in selections {
        let mut cargo = cargo(&["clippy"])?;
        cargo.args(selection).args(["--", "--deny", "warnings"]);
        is_clean &= finish(cargo)? == ExitCode::SUCCESS;
    }
    Ok(is_clean)
}

/// Runs all tests. `full` has the random seed for a run with the long tests.
fn test(run: &mut Run, profile: Profile, binaries: &[Binary], full: Option<u64>) -> Result<()> {
    if let Some(seed) = full {
        say(&format!("verify: random seed {seed}"))?;
    }
    let (seconds, seed) = full.map_or((FUZZ_SECONDS, FUZZ_SEED), |seed| (FUZZ_SECONDS_FULL, seed));
    let fuzz = BackgroundFuzz::fuzz(profile, seconds, seed)?;
    let end = run.end;
    run.step("tests", |all| add(all, test_binaries::run(binaries, full, end)?))?;
    run.step("parsers with random input, during the tests", |_| fuzz.finish())?;
    run.step("examples in doc comments", |all| add(all, test_binaries::run_doc_tests(profile)?))?;
    if let Some(seed) = full {
        let mut sim = Command::new(profile.program("mesarch-sim")?);
        sim.args(["--quick", "--operators", "--seeds", SIM_SEEDS, "--first", &seed.to_string()]);
        run.command("simulator", sim)?;
        run.step("simulated network", |_| Ok(turmoil(seed, TURMOIL_SEEDS)? == ExitCode::SUCCESS))?;
    }
    Ok(())
}

/// Adds test results. Returns true if no test failed.
fn add(all: &mut Tests, tests: Tests) -> Result<bool> {
    let is_good = tests.failed == 0;
    all.add(tests);
    Ok(is_good)
}

#[cfg(test)]
mod tests {
    use anyhow::bail;

    use super::*;

    #[test]
    fn an_error_fails_its_step_and_a_step_after_the_time_limit_does_not_run() {
        let mut run = Run { end: Instant::now() + TIME_MAX, steps: Vec::new(), tests: Tests::default() };
        assert!(!run.step("error", |_| bail!("no program")).unwrap());
        assert!(run.step("good", |_| Ok(true)).unwrap());
        run.end = Instant::now();
        assert!(!run.step("late", |_| Ok(true)).unwrap());
        assert_eq!(run.tests.counts(), "0 passed, 1 failed, 1 skipped");
        assert_eq!(run.steps.iter().map(|step| step.good).collect::<Vec<_>>(), [false, true, false]);
    }
}
