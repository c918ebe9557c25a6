//! Commands for developers and the CI, started with `cargo xtask`.
//!
//! The CI runs `verify`, which runs the lints and all tests except the long ones. `fix` formats the code, and
//! `dist` builds the packages. The other commands run more random test cases, an upgrade test, or tests of
//! the tests themselves. Each variant of `Command` describes one command.
//!
//! `verify` writes only to `target/`, so it checks the source tree as it is. It needs root, and installs the
//! Debian packages that the tests need.

mod conda;
mod dist;
mod linters;
mod mutants;
mod nextest;
mod packages;
mod profile;
mod protobuf;
mod self_test;
mod steps;
mod upgrade;
mod verify;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "cargo xtask", about = "The project's own commands")]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs the lints and all tests except the long ones.
    ///
    /// Needs root on Debian, and micromamba. Names and installs the missing Debian packages first. The
    /// summary shows the result and the time of each step. Never changes a source file.
    Verify {
        /// Run these parts of the long tests instead. Most parts build the release programs first.
        #[arg(long, value_name = "PART", num_args = 1..)]
        full: Vec<verify::Part>,
        /// Duration of the load in the part `soak`. In a much shorter run, the histories are still filling,
        /// so it fails.
        #[arg(long, value_name = "N", default_value_t = 120, requires = "full")]
        soak_minutes: u32,
    },
    /// Runs the tests of `verify`, without its lints. Needs root, like `verify`.
    Test {
        /// Run only the slow tests and system tests with one of these texts in their name, for example
        /// `docker`.
        #[arg(value_name = "TEXT")]
        filters: Vec<String>,
    },
    /// Formats the code and applies the suggestions of clippy.
    Fix,
    /// Generates the reference pages in `ops/docs/reference` again, after a change of flags, metrics or APIs.
    Reference,
    /// Records the files in `proto/` for a release. `verify` then refuses changes that are incompatible.
    RecordProtobuf,
    /// Builds the release programs, and writes an archive, a Debian package and checksums to `target/dist`.
    ///
    /// The first run also compiles `cargo-about`, which collects the licence texts of the crates.
    Dist,
    /// Tests parsers and servers with random input.
    ///
    /// Parses random resource strings, scenarios and requests. Input that causes a failure is saved in
    /// `target/fuzz`. With `--minutes`, the parsers get half of the time. Random bytes for the sockets of a
    /// master and of an agent get a quarter each.
    Fuzz {
        /// Duration in seconds, for parsers only.
        #[arg(long, default_value_t = 60)]
        seconds: u64,
        /// Duration in minutes, for parsers and sockets.
        #[arg(long, conflicts_with = "seconds")]
        minutes: Option<u64>,
        /// Random seed, to repeat an earlier run. Taken from the clock by default.
        #[arg(long)]
        seed: Option<u64>,
    },
    /// Runs the property tests with many more cases than `verify` does.
    Laws {
        /// Number of cases per property.
        #[arg(long, default_value_t = steps::LAWS_CASES)]
        cases: u32,
        /// Package to test. Can be repeated.
        #[arg(long = "package", default_values = steps::LAWS)]
        packages: Vec<String>,
        /// Random seed, to repeat an earlier run. Taken from the clock by default.
        #[arg(long)]
        seed: Option<u64>,
    },
    /// Simulates a cluster in virtual time, with random faults. Accepts the options of `mesarch-sim`.
    #[command(disable_help_flag = true)]
    Sim {
        /// Options of `mesarch-sim`, for example `--seeds 1000` or `--seed N --trace`. `--help` lists all
        /// options.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
        options: Vec<String>,
    },
    /// Runs masters with real Raft and gRPC in a simulated network, with random faults.
    ///
    /// Builds the masters for the simulated network first, in `target/turmoil`. Time is virtual.
    Turmoil {
        /// Number of seeds, with one run for each.
        #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
        seeds: u64,
        /// First seed.
        #[arg(long, default_value_t = 1)]
        first: u64,
    },
    /// Checks that the chaos suite detects known bugs.
    ///
    /// Enables one known bug after the other, and counts the runs of the chaos suite that detect it. Prints a
    /// Markdown table.
    SelfTest {
        /// Test only this bug, named as in `mesarch-jepsen --fault`.
        #[arg(long, value_name = "NAME")]
        only: Option<String>,
        /// Number of runs per bug.
        #[arg(long, default_value_t = self_test::SEEDS, value_parser = clap::value_parser!(u64).range(1..))]
        seeds: u64,
    },
    /// Checks that tests notice every change to a decision about permissions, data or preemption.
    ///
    /// Covers the functions that check an identity or a permission, delete data, or start a writer on data.
    /// Installs `cargo-mutants` in `target/tools` first. Changes and builds only a copy of the sources in
    /// `target/mutants`.
    Mutants {
        /// Crates to check, for example `security`. By default, all crates with such decisions.
        #[arg(value_name = "CRATE")]
        only: Vec<String>,
        /// Check only the decisions about this topic.
        #[arg(long)]
        topic: Option<mutants::Topic>,
    },
    /// Upgrades a cluster under load from an older version.
    ///
    /// Builds the older version first. During the upgrade, one master and one agent return to the older
    /// version for a while. Then a cluster with Docker and PostgreSQL is upgraded under the load of the soak
    /// test, which needs root. With `--from`, eight Debian machines also upgrade their packages as the
    /// runbook says.
    UpgradeTest {
        /// Commit or tag of the older version. The default is the release build of this checkout.
        #[arg(long)]
        from: Option<String>,
    },
}

fn main() -> anyhow::Result<ExitCode> {
    match Arguments::parse().command {
        Command::Verify { full, .. } if full.is_empty() => verify::verify(),
        Command::Verify { full, soak_minutes } => verify::verify_full(&full, soak_minutes),
        Command::Test { filters } => verify::test(&filters),
        Command::Fix => steps::fix(),
        Command::Reference => steps::reference(),
        Command::RecordProtobuf => protobuf::record(),
        Command::Dist => dist::dist(),
        Command::Fuzz { seconds, minutes: None, seed } => steps::fuzz(seconds, seed),
        Command::Fuzz { minutes: Some(minutes), seed, .. } => steps::fuzz_all(minutes, seed),
        Command::Laws { cases, packages, seed } => steps::laws(cases, &packages, seed),
        Command::Sim { options } => steps::sim(&options),
        Command::Turmoil { seeds, first } => steps::turmoil(first, seeds),
        Command::SelfTest { only, seeds } => self_test::self_test(only.as_deref(), seeds),
        Command::Mutants { only, topic } => mutants::mutants(&only, topic),
        Command::UpgradeTest { from } => upgrade::upgrade_test(from.as_deref()),
    }
}
