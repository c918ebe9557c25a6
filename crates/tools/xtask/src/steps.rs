//! Runs cargo, and implements the commands that consist of one or two cargo calls.

use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};

/// Applies the suggestions of clippy and formats the code.
pub(crate) fn fix() -> Result<ExitCode> {
    let mut good = true;
    for arguments in
        [&["clippy", "--all-targets", "--fix", "--allow-dirty", "--allow-staged"][..], &["fmt", "--all"]]
    {
        good &= finish(cargo(arguments)?)? == ExitCode::SUCCESS;
    }
    good &= crate::linters::fix()? == ExitCode::SUCCESS;
    Ok(if good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Rewrites the generated pages. Their test does that, in `crates/program/mesarch/src/reference`.
pub(crate) fn reference() -> Result<ExitCode> {
    let mut cargo = cargo(&["test", "--workspace", "--bin", "mesarch", "reference::"])?;
    cargo.env("MESARCH_UPDATE_REFERENCE", "1");
    finish(cargo)
}

/// Tests parsers with random input for this number of seconds.
pub(crate) fn fuzz(seconds: u64, seed: Option<u64>) -> Result<ExitCode> {
    let mut cargo = release_program("mesarch-fuzz")?;
    cargo.args(["--seconds", &seconds.to_string()]);
    cargo.args(seed.map(|seed| format!("--seed={seed}")));
    finish(cargo)
}

/// Tests parsers with random input for half of the time, and a master and an agent with random bytes for a
/// quarter each.
///
/// Runs all three tests even if one fails.
pub(crate) fn fuzz_all(minutes: u64, seed: Option<u64>) -> Result<ExitCode> {
    let quarter = minutes.saturating_mul(60).div_ceil(4).max(1);
    let mut good = fuzz(2 * quarter, seed)? == ExitCode::SUCCESS;
    for (test, filter) in [("one_process", "edge_test::random"), ("agent", "edge::random")] {
        let mut cargo =
            cargo(&["test", "--release", "--workspace", "--test", test, "--", "--nocapture", filter])?;
        cargo.env("MESARCH_FUZZ_SECONDS", quarter.to_string());
        cargo.envs(seed.map(|seed| ("MESARCH_FUZZ_SEED", seed.to_string())));
        good &= finish(cargo)? == ExitCode::SUCCESS;
    }
    Ok(if good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs the simulator with these options.
pub(crate) fn sim(options: &[String]) -> Result<ExitCode> {
    let mut cargo = release_program("mesarch-sim")?;
    cargo.args(options);
    finish(cargo)
}

/// Creates the command that builds and runs a program of the workspace. Its arguments can follow.
fn release_program(name: &str) -> Result<Command> {
    // With `--package`, third-party crates would get fewer features than in the release build of `mesarch`,
    // so cargo would build all cores again.
    cargo(&["run", "--release", "--quiet", "--bin", name, "--"])
}

/// Tests that the simulator detects known bugs.
pub(crate) fn sim_with_faults() -> Result<ExitCode> {
    let mut cargo = cargo(&["test", "--release", "--package", "mesarch-sim", "--features", "faults"])?;
    cargo.args(["--test", "simulator", "--target-dir", crate::self_test::TARGET, "faults::"]);
    finish(cargo)
}

/// Runs masters in a simulated network.
///
/// The feature `turmoil` changes the crates, so they are built in a separate target folder.
pub(crate) fn turmoil(first: u64, seeds: u64) -> Result<ExitCode> {
    let mut cargo = cargo(&["test", "--release", "--package", "mesarch-consensus", "--features", "turmoil"])?;
    cargo.args(["--test", "turmoil"]);
    cargo.env("CARGO_TARGET_DIR", root()?.join("target/turmoil"));
    // With these assertions, openraft validates its state at every access.
    cargo.env("CARGO_PROFILE_RELEASE_DEBUG_ASSERTIONS", "true");
    cargo.env("MESARCH_TURMOIL_SEEDS", format!("{first}..{}", first.saturating_add(seeds)));
    finish(cargo)
}

/// Packages whose property tests `cargo xtask laws` runs by default.
pub(crate) const LAWS: [&str; 4] =
    ["mesarch-types", "mesarch-allocator", "mesarch-state", "mesarch-agent-core"];
/// Default number of cases per property in `cargo xtask laws`.
pub(crate) const LAWS_CASES: u32 = 10_000;
/// Environment variable with the random seed of all property tests.
const PROPERTY_SEED: &str = "PROPTEST_RNG_SEED";

/// Runs the tests of these packages, with this number of cases per property.
///
/// By default, the random seed comes from the clock. After a failure, the command that repeats the run is
/// printed.
pub(crate) fn laws(cases: u32, packages: &[String], seed: Option<u64>) -> Result<ExitCode> {
    let seed = seed.map_or_else(seed_from_clock, Ok)?;
    say(&format!("laws: random seed {seed}"))?;
    let code = finish(property_tests(cases, packages, seed)?)?;
    if code != ExitCode::SUCCESS {
        let packages: String = packages.iter().map(|package| format!(" --package {package}")).collect();
        say(&format!("laws: FAILED; to repeat: cargo xtask laws --seed {seed} --cases {cases}{packages}"))?;
    }
    Ok(code)
}

fn property_tests(cases: u32, packages: &[String], seed: u64) -> Result<Command> {
    let mut cargo = cargo(&["test", "--release", "--no-fail-fast", "--tests"])?;
    cargo.args(packages.iter().flat_map(|package| ["--package", package]));
    cargo.env("PROPTEST_CASES", cases.to_string()).env(PROPERTY_SEED, seed.to_string());
    Ok(cargo)
}

/// Returns a new random seed for each second.
pub(crate) fn seed_from_clock() -> Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH).context("the clock is before 1970")?.as_secs())
}

/// Runs a command and converts its result to an exit code.
pub(crate) fn finish(mut command: Command) -> Result<ExitCode> {
    let good = command
        .status()
        .with_context(|| format!("cannot start {}", command.get_program().display()))?
        .success();
    Ok(if good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Creates a cargo command that runs in the root folder of the workspace.
pub(crate) fn cargo(arguments: &[&str]) -> Result<Command> {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(arguments).current_dir(root()?).stdin(Stdio::null());
    hide_package_variables(&mut cargo);
    Ok(cargo)
}

/// `cargo xtask` sets these variables. The build script of `ring` watches them, so cargo would build all its
/// users again.
pub(crate) fn hide_package_variables(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
}

/// Returns the root folder of the workspace.
pub(crate) fn root() -> Result<PathBuf> {
    let here = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let root = here.ancestors().nth(3).context("this crate lies three folders below the root")?;
    Ok(root.to_path_buf())
}

/// Prints a line to standard output and flushes it.
pub(crate) fn say(line: &str) -> Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{line}").and_then(|()| out.flush()).context("cannot write to standard output")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn property_tests_get_the_seed_of_their_run() {
        let command = property_tests(9, &["a".to_owned()], 7).unwrap();
        let seed = command.get_envs().find(|(name, _)| *name == PROPERTY_SEED);
        assert_eq!(seed.unwrap().1.unwrap(), "7");
    }
}
