//! Runs all scenario files of the project.
#![expect(clippy::disallowed_methods, reason = "tests read their files")]
#![expect(clippy::unwrap_used, reason = "a test")]

use std::{fs, path::PathBuf};

use mesarch_allocator::{
    Policy, Script,
    scenario::{self, Scenario, StepReport, Verdict},
};

const EXAMPLES: &str = "ops/examples/policies";

fn path(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../..").join(name)
}

fn read(path: PathBuf) -> Scenario {
    let text = fs::read_to_string(&path).unwrap();
    scenario::read(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn conformance_scenarios() -> Vec<Scenario> {
    let folder = fs::read_dir(path("tests/conformance/allocator")).unwrap();
    let mut paths: Vec<PathBuf> = folder.map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "json"));
    paths.sort();

    assert!(paths.len() >= 31, "only {} files were found", paths.len());
    paths.into_iter().map(read).collect()
}

fn example_policy(name: &str) -> Policy {
    let source = fs::read_to_string(path(&format!("{EXAMPLES}/{name}.rhai"))).unwrap();
    Policy::Script(Script::compile(&source).unwrap().into())
}

fn play(scenario: &Scenario, policy: Option<Policy>) -> (Verdict, Vec<StepReport>) {
    let mut reports = Vec::new();
    let verdict = scenario::play(scenario, policy, &mut |report| reports.push(report));
    (verdict, reports)
}

#[test]
fn every_scenario_file_passes() {
    let verdicts = conformance_scenarios().into_iter().map(|scenario| play(&scenario, None).0);
    let failures: Vec<String> =
        verdicts.filter(|verdict| !verdict.passed()).map(|verdict| verdict.to_string()).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn the_script_of_drf_gives_the_same_offers_as_the_built_in_policy() {
    let script = example_policy("drf");
    for scenario in conformance_scenarios() {
        if scenario.policy.as_deref().is_none_or(|name| name == "drf") {
            assert_eq!(play(&scenario, Some(script.clone())), play(&scenario, None), "{}", scenario.name);
        }
    }
}

#[test]
fn the_examples_pass_their_scenarios_and_drf_does_not() {
    for name in ["near-data", "production-first"] {
        let scenario = read(path(&format!("{EXAMPLES}/{name}.json")));
        let (verdict, _) = play(&scenario, Some(example_policy(name)));
        assert!(verdict.passed(), "{verdict}");
        assert!(!play(&scenario, None).0.passed(), "{name}");
    }
}
