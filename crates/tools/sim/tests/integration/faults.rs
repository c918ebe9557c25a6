//! Tests that the invariants of stacks and of sharing can fail: each must detect the known bug that removes
//! its rule. A bug stays enabled until its process ends, so the tests run the program.
//! `cargo xtask verify --full simulator` runs them.

use std::process::Command;

use mesarch_fault_injection::Fault;

fn assert_detected(fault: Fault, invariant: &str) {
    assert_all_detected(&["--stacks", "--operators", "--seeds=200"], fault, &[invariant]);
}

fn assert_detected_in_sharing(fault: Fault, invariant: &str) {
    assert_all_detected(&["--sharing", "--seeds=100"], fault, &[invariant]);
}

fn assert_all_detected(options: &[&str], fault: Fault, invariants: &[&str]) {
    let mut simulator = Command::new(env!("CARGO_BIN_EXE_mesarch-sim"));
    simulator.args(options).args(["--quick", "--fault", fault.name()]);
    let output = simulator.output().expect("the simulator starts");
    let errors = String::from_utf8_lossy(&output.stderr);
    let violations: Vec<_> =
        errors.lines().filter_map(|line| Some(line.split_once(" FAILED: ")?.1)).collect();
    for invariant in invariants {
        assert!(violations.iter().any(|violation| violation.starts_with(invariant)), "{violations:#?}");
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
    assert_all_detected(&["--edits", "--seeds=30"], Fault::IgnoreConsent, &invariants);
}

#[test]
fn a_start_beside_victims_is_detected() {
    assert_detected_in_sharing(Fault::StartBesideVictims, "started tasks never exceed their agent");
}

#[test]
fn a_regular_victim_is_detected() {
    assert_detected_in_sharing(Fault::PreemptRegular, "regular work is never preempted");
}

#[test]
fn a_needless_victim_is_detected() {
    assert_detected_in_sharing(
        Fault::PreemptAll,
        "each preemption has a launch or reservation that needed it",
    );
}

#[test]
fn a_partial_gang_is_detected() {
    assert_detected_in_sharing(Fault::PartialGang, "no gang is launched in part");
}

#[test]
fn starvation_is_detected() {
    assert_detected_in_sharing(Fault::NoHolds, "small tasks do not starve a large one");
}

#[test]
fn work_that_never_starts_is_detected() {
    assert_detected_in_sharing(Fault::OpenWorkForgotten, "all work that fits starts");
}

#[test]
fn a_lost_place_is_detected() {
    assert_detected(Fault::ReleaseVacantPlace, "no framework takes the place of a slot");
}

#[test]
fn a_run_beside_its_predecessor_is_detected() {
    assert_detected(Fault::OverlapRuns, "a run does not start beside its predecessor");
}
