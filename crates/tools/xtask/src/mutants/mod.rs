//! Checks with `cargo-mutants` that tests notice every change to a decision about permissions, data or
//! preemption.
//!
//! A refusal that is missing breaks no feature, so ordinary tests do not notice it. `permissions.rs`,
//! `data.rs` and `preemption.rs` list the functions that decide, and the mutants that may survive. Only fast
//! tests without root count.
//!
//! `cargo-mutants` would copy the sources and build all dependencies for each crate. It therefore works in a
//! copy that lasts between runs. `target/mutants` has this copy in `sources`, its build in `build`, and the
//! results in `reports`.

mod data;
mod permissions;
mod preemption;
mod source_copy;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use crate::steps::{cargo, finish, hide_package_variables, root, say};

/// Version of `cargo-mutants`. Other versions create other mutants.
const VERSION: &str = "27.1.0";
/// Time after which the tests of a mutant count as hanging, in seconds.
const TEST_SECONDS_MAX: &str = "120";

/// A group of decisions whose mutants can run alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Topic {
    /// Checks of an identity or a permission
    Permissions,
    /// Decisions that delete data, or start a writer on data
    Data,
    /// Decisions that preempt a task
    Preemption,
}

/// Decisions of one crate, with the tests that must notice their mutants.
struct Target {
    /// The folder below `crates/` that contains the crate.
    group: &'static str,
    /// The folder of the crate.
    name: &'static str,
    /// Arguments of `cargo test` that select the test programs.
    programs: &'static [&'static str],
    /// Parts of the names of the tests to run. Empty for all tests.
    tests: &'static [&'static str],
    /// Files below `src/`, each with the names of its functions, separated by spaces.
    functions: &'static [(&'static str, &'static str)],
    /// Mutants that may survive: the end of the name that `cargo-mutants` prints, and the reason. An entry is
    /// for one mutant.
    accepted: &'static [(&'static str, &'static str)],
}

/// Returns the targets of one topic, or of all topics.
fn targets(only: Option<Topic>) -> impl Iterator<Item = &'static Target> {
    let topics = [
        (Topic::Permissions, permissions::TARGETS),
        (Topic::Data, data::TARGETS),
        (Topic::Preemption, preemption::TARGETS),
    ];
    let chosen = topics.into_iter().filter(move |(topic, _)| only.is_none_or(|only| only == *topic));
    chosen.flat_map(|(_, targets)| targets)
}

/// Tests the mutants of the crates in `only`, or of all crates if `only` is empty. Without a `topic`, tests
/// those of all topics.
pub(crate) fn mutants(only: &[String], topic: Option<Topic>) -> Result<ExitCode> {
    let names: BTreeSet<_> = targets(topic).map(|target| target.name).collect();
    let names: Vec<_> = names.into_iter().collect();
    for name in only {
        ensure!(
            names.contains(&name.as_str()),
            "{name} has no such mutants; choose from {}",
            names.join(", ")
        );
    }

    let program = install()?;
    let folder = root()?.join("target/mutants");
    fs::create_dir_all(&folder)?;
    let lock = File::create(folder.join("lock"))?;
    lock.try_lock().context("cannot lock target/mutants; wait for the other run of the mutants")?;
    source_copy::refresh(&root()?, &folder.join("sources"))?;

    let mut problems = Vec::new();
    for (position, target) in targets(topic).enumerate() {
        if !only.is_empty() && !only.iter().any(|name| name == target.name) {
            continue;
        }

        // A crate may have several targets.
        let output = folder.join(format!("reports/{}-{position}", target.name));
        fs::create_dir_all(&output)?;
        say(&format!("mutants: {}, with the logs in {}", target.name, output.display()))?;

        // The child inherits the lock, because it continues to change the copy if this process is killed.
        let mut command = command(&program, target, &folder, &output);
        let status = command.stdin(lock.try_clone()?).status().context("cannot start cargo-mutants")?;
        // The code 2 reports survivors, and 3 reports tests that hang. A test that hangs has noticed its
        // mutant.
        ensure!(
            matches!(status.code(), Some(0 | 2 | 3)),
            "cargo-mutants failed in {} ({status})",
            target.name
        );

        let report =
            Report::read(&output).with_context(|| format!("no mutant of {} has run", target.name))?;
        problems.extend(empty_filters(target, &report));
        problems.extend(review(target, &report.survivors));
    }

    if problems.is_empty() {
        return say("mutants: no mutant survives without a reason").map(|()| ExitCode::SUCCESS);
    }
    say(&format!(
        "{}\nmutants: FAILED; target/mutants/reports has the changes and the logs",
        problems.join("\n")
    ))?;
    Ok(ExitCode::FAILURE)
}

/// The results of one target. A list of mutants has one name per line.
struct Report {
    /// The output of the tests without a mutant.
    baseline: String,
    /// All mutants, also those that do not compile.
    all: String,
    /// The mutants for which a test has failed.
    caught: String,
    survivors: String,
}

impl Report {
    fn read(output: &Path) -> Result<Self> {
        let read = |name: &str| {
            let path = output.join("mutants.out").join(name);
            fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
        };

        let caught = read("caught.txt")?;
        let survivors = read("missed.txt")?;
        let all = read("timeout.txt")? + &read("unviable.txt")? + &caught + &survivors;
        Ok(Self { baseline: read("log/baseline.log")?, all, caught, survivors })
    }
}

/// Returns a message for each entry of a target that selects nothing. Neither cargo nor `cargo-mutants` fails
/// in this case.
fn empty_filters(target: &Target, report: &Report) -> Vec<String> {
    let mut problems = Vec::new();
    if report.caught.is_empty() {
        problems.push(format!("{}: no test has caught a mutant", target.name));
    }

    let results = report.baseline.lines().filter_map(|line| line.strip_prefix("test "));
    let passed: Vec<_> = results.filter_map(|result| result.strip_suffix(" ... ok")).collect();
    for filter in target.tests {
        if !passed.iter().any(|test| test.contains(filter)) {
            problems.push(format!("{}: the filter {filter} selects no test", target.name));
        }
    }

    for (file, function) in target.decisions() {
        if !report.all.lines().any(|mutant| is_in_function(mutant, file, function)) {
            problems.push(format!("{}: {function} in {file} has no mutant", target.name));
        }
    }
    problems
}

/// Returns a message for each survivor without a reason, and for each reason without a survivor.
fn review(target: &Target, survivors: &str) -> Vec<String> {
    let mut unused = target.accepted.to_vec();
    let mut problems = Vec::new();
    for survivor in survivors.lines().filter(|survivor| target.is_decision(survivor)) {
        match unused.iter().position(|(change, _reason)| survivor.ends_with(change)) {
            Some(position) => {
                unused.remove(position);
            }
            None => problems.push(format!("survives without a reason: {survivor}")),
        }
    }
    problems.extend(
        unused.iter().map(|(change, _reason)| format!("is accepted, but does not survive: {change}")),
    );
    problems
}

impl Target {
    fn package(&self) -> String {
        if self.name == "mesarch" { self.name.to_owned() } else { format!("mesarch-{}", self.name) }
    }

    /// Returns true if the mutant is in a listed function. `cargo-mutants` deletes fields also in the other
    /// functions of a file, because it does not apply `--re` to these mutants.
    fn is_decision(&self, mutant: &str) -> bool {
        !mutant.contains(": delete field ")
            || self.decisions().any(|(file, function)| is_in_function(mutant, file, function))
    }

    /// The listed functions, each after its file.
    fn decisions(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        self.functions
            .iter()
            .flat_map(|&(file, functions)| functions.split(' ').map(move |name| (file, name)))
    }
}

/// Returns true if a mutant changes this function. [`pattern`] describes the names of mutants.
fn is_in_function(mutant: &str, file: &str, function: &str) -> bool {
    let end = if mutant.contains(" in ") { None } else { mutant.find(" -> ").or(mutant.find(" with ")) };
    let name = mutant[..end.unwrap_or(mutant.len())].rsplit([' ', ':']).next();
    mutant.contains(&format!("/src/{file}:")) && name == Some(function)
}

/// Installs `cargo-mutants` below `target/` if it is missing, and returns the path of the program.
fn install() -> Result<PathBuf> {
    let folder = root()?.join(format!("target/tools/cargo-mutants-{VERSION}"));
    let program = folder.join("bin/cargo-mutants");
    if !program.exists() {
        // The program mostly waits for cargo, so optimizing it would only cost time.
        let mut install = cargo(&["install", "cargo-mutants", "--locked", "--debug", "--version", VERSION])?;
        install.arg("--root").arg(folder);
        ensure!(finish(install)? == ExitCode::SUCCESS, "cannot install cargo-mutants {VERSION}");
    }
    Ok(program)
}

fn command(program: &Path, target: &Target, folder: &Path, output: &Path) -> Command {
    let mut command = Command::new(program);
    command.current_dir(folder.join("sources")).env("CARGO_TARGET_DIR", folder.join("build"));
    command.args(["mutants", "--in-place", "--timeout", TEST_SECONDS_MAX]);
    hide_package_variables(&mut command);
    // Each mutant changes one function.
    command.env("CARGO_INCREMENTAL", "1");
    // A property test that fails would leave its case for the next mutant.
    command.env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "1");
    // Most runs fail, and backtraces take time.
    command.env("RUST_BACKTRACE", "0");

    command.arg("--output").arg(output).arg("--package").arg(target.package());
    for (file, functions) in target.functions {
        let path = format!("crates/{}/{}/src/{file}", target.group, target.name);
        command.arg(format!("--file={path}")).arg(format!("--re={}", pattern(&path, functions)));
    }
    command.args(target.programs.iter().map(|program| format!("--cargo-arg={program}")));
    command.args(["--", "--"]).args(target.tests);
    command
}

/// Returns a regular expression for the mutants of these functions. Their names have the forms
/// `FILE:1:2: replace TYPE::FUNCTION -> RESULT with VALUE` and `FILE:1:2: CHANGE in TYPE::FUNCTION`.
fn pattern(path: &str, functions: &str) -> String {
    let function = format!("(.*::)?({})", functions.replace(' ', "|"));
    format!("^{path}:[0-9:]+ (replace {function} (->|with) .*|.* in {function})$")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_survivor_in_a_listed_function_needs_its_own_reason() {
        let target = Target {
            functions: &[("a.rs", "check")],
            accepted: &[("delete ! in A::check", "a reason")],
            ..permissions::TARGETS[0]
        };
        let accepted = "crates/x/src/a.rs:1:2: delete ! in A::check\n";
        let field = |function| {
            format!(
                "{accepted}crates/x/src/a.rs:3:4: delete field f from struct A expression in A::{function}"
            )
        };
        for (survivors, problems) in [
            (accepted.to_owned(), 0),
            (accepted.repeat(2), 1),
            (String::new(), 1),
            (field("check"), 1),
            (field("other"), 0),
        ] {
            assert_eq!(review(&target, &survivors).len(), problems, "{survivors}");
        }
    }

    #[test]
    fn each_filter_must_select_a_test_and_each_function_a_mutant() {
        let mutants = "x/src/a.rs:1:2: delete ! in A::check\n\
                       x/src/a.rs:3:4: replace A::admits -> bool with true\n\
                       x/src/a.rs:5:6: replace wipe with ()\n";
        let report = Report {
            baseline: "test fast::a ... ok\ntest system::b ... ignored, needs root\n".to_owned(),
            all: mutants.to_owned(),
            caught: mutants.to_owned(),
            survivors: String::new(),
        };
        let good = Target {
            tests: &["fast::"],
            functions: &[("a.rs", "check admits wipe")],
            ..permissions::TARGETS[0]
        };
        assert_eq!(empty_filters(&good, &report), [""; 0]);

        for target in [
            Target { tests: &["fast::", "renamed::"], ..good },
            Target { tests: &["system::"], ..good },
            Target { functions: &[("a.rs", "check admit")], ..good },
            Target { functions: &[("b.rs", "check")], ..good },
        ] {
            assert_eq!(empty_filters(&target, &report).len(), 1, "{:?} {:?}", target.tests, target.functions);
        }
        assert_eq!(empty_filters(&good, &Report { caught: String::new(), ..report }).len(), 1);
    }

    /// Finds a function that was renamed or moved, without a run of the mutants.
    #[test]
    fn all_listed_functions_exist() {
        for target in targets(None) {
            for (file, functions) in target.functions {
                let path =
                    root().unwrap().join(format!("crates/{}/{}/src/{file}", target.group, target.name));
                let source = fs::read_to_string(&path).unwrap_or_default();
                for function in functions.split(' ') {
                    let exists =
                        ['(', '<'].iter().any(|next| source.contains(&format!("fn {function}{next}")));
                    assert!(exists, "{} has no function {function}; update TARGETS", path.display());
                }
            }
        }
    }
}
