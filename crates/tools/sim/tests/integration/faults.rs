//! Tests that the checks of stacks and of sharing can fail: each must detect the known bug that removes its
//! rule. A bug stays enabled until its process ends, so the tests run the program.
//! `cargo xtask verify --full simulator` runs them.

use std::process::Command;

use mesarch_fault_injection::Fault;

fn assert_detected(fault: Fault, check: &str) {
    assert_all_detected(300, fault, &[check]);
}

fn assert_all_detected(seeds: u32, fault: Fault, checks: &[&str]) {
    let mut simulator = Command::new(env!("CARGO_BIN_EXE_mesarch-sim"));
    simulator.args(["--seeds", &seeds.to_string(), "--no-shrink", "--fault", fault.name()]);
    let output = simulator.output().expect("the simulator starts");

    let report = String::from_utf8_lossy(&output.stdout);
    let failures: Vec<_> = report.lines().filter_map(|line| line.strip_prefix("FAILED: ")).collect();
    for check in checks {
        assert!(failures.iter().any(|failure| failure.starts_with(check)), "{failures:#?}");
    }
}

#[test]
fn a_start_away_from_the_data_is_detected() {
    assert_detected(Fault::IgnoreVolumeLocation, "an instance starts on the data of its predecessors");
}

#[test]
fn a_second_writer_is_detected() {
    assert_detected(Fault::IgnorePredecessor, "the data of a slot has one writer");
}

#[test]
fn changes_without_consent_are_detected() {
    let invariants =
        ["a service loses data only with consent", "data gets a second writer only with consent"];
    assert_all_detected(300, Fault::IgnoreConsent, &invariants);
}

#[test]
fn a_start_beside_victims_is_detected() {
    assert_detected(Fault::StartBesideVictims, "started tasks never exceed their agent");
}

#[test]
fn a_regular_victim_is_detected() {
    assert_detected(Fault::PreemptRegular, "regular work is never preempted");
}

#[test]
fn a_needless_victim_is_detected() {
    assert_detected(Fault::PreemptAll, "each preemption has a launch or reservation that needed it");
}

#[test]
fn a_partial_gang_is_detected() {
    assert_detected(Fault::PartialGang, "no gang is launched in part");
}

#[test]
fn starvation_is_detected() {
    // Few seeds have a large task that surely comes before a stream.
    assert_all_detected(3000, Fault::NoHolds, &["small tasks do not starve a large one"]);
}

#[test]
fn a_forgotten_launch_is_detected() {
    assert_detected(Fault::OpenWorkForgotten, "each launch reaches its agent");
}

#[test]
fn a_lost_place_is_detected() {
    assert_detected(Fault::ReleaseVacantPlace, "no framework takes the place of a slot");
}

#[test]
fn a_run_beside_its_predecessor_is_detected() {
    assert_detected(Fault::OverlapRuns, "a run does not start beside its predecessor");
}
