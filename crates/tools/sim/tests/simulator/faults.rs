//! Tests that the checks of stacks and of sharing can fail: each must detect the known bug that removes its
//! rule. A bug stays enabled until its process ends, so the tests run the program.
//! `cargo xtask verify --full simulator` runs them.

use std::process::Command;

use mesarch_fault_injection::Fault;

fn assert_detected(fault: Fault, check: &str) {
    assert_all_detected(300, fault, &[check]);
}

fn assert_all_detected(seeds: u32, fault: Fault, checks: &[&str]) {
    assert_run_fails(&["--no-shrink", "--seeds", &seeds.to_string()], fault, checks);
}

/// Uses a scenario in `tests/findings`, for a bug that few seeds reveal.
fn assert_detected_in(scenario: &str, fault: Fault, check: &str) {
    let path = format!("{}/tests/findings/{scenario}.ron", env!("CARGO_MANIFEST_DIR"));
    assert_run_fails(&["--no-shrink", "--scenario", &path], fault, &[check]);
}

fn assert_run_fails(arguments: &[&str], fault: Fault, checks: &[&str]) {
    let mut simulator = Command::new(env!("CARGO_BIN_EXE_mesarch-sim"));
    simulator.args(arguments).args(["--fault", fault.name()]);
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
fn a_successor_beside_a_writer_on_a_removed_agent_is_detected() {
    for scenario in ["two_writers_after_gone", "two_writers_after_maintenance"] {
        let check = "the writer on a removed agent ends before its successor starts";
        assert_detected_in(scenario, Fault::ForgetWriter, check);
    }
}

#[test]
fn undeclared_replicas_on_the_same_data_are_detected() {
    assert_detected(Fault::IgnoreSingleWriter, "replicas share data only if their file says so");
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

#[test]
fn a_slot_without_its_own_quota_is_detected() {
    let fault = Fault::ReleaseSlotQuota;
    assert_all_detected(600, fault, &["no owed slot waits for its team's limit"]);
    assert_detected_in("drain_sticks_at_limit", fault, "a drain does not wait for a team's limit");
    assert_detected_in("update_sticks_at_limit", fault, "an update that has begun does not wait");
}

#[test]
fn a_new_agent_that_goes_to_the_queue_is_detected() {
    let check = "no later work gets the only room of a waiting slot";
    assert_all_detected(600, Fault::OfferArrivalsAtOnce, &[check]);
}

#[test]
fn a_service_behind_the_hold_of_a_job_is_detected() {
    let check = "no slot waits behind the hold of a job";
    assert_detected_in("service_waits_behind_hold_of_job", Fault::ServicesAwaitHolds, check);
}

#[test]
fn a_hold_beside_old_tasks_is_detected() {
    let check = "a hold that waits for old tasks keeps no room idle";
    assert_detected_in("hopeless_gangs_leave_cluster_idle", Fault::EndlessPatience, check);
}

#[test]
fn a_hold_beyond_the_limit_is_detected() {
    let check = "a hold keeps no more idle than its team's unused limit";
    assert_detected_in("hold_gathers_beyond_limit", Fault::GatherBeyondLimit, check);
}

#[test]
fn too_little_and_too_much_backfill_are_detected() {
    let scenario = "held_room_is_idle_beside_short_job";
    assert_detected_in(scenario, Fault::NoBackfill, "a job whose time limit ends before");
    assert_detected_in(scenario, Fault::BackfillAnyLimit, "the time limit of a backfilled task ends");
}

#[test]
fn the_search_finds_the_bugs_of_launches_and_updates() {
    for (fault, check) in [
        (Fault::DuplicateLaunch, "a launch runs at most once"),
        (Fault::OpenWorkForgotten, "a killed task ends"),
        (Fault::UpdateAcknowledgedEarly, "the end of a task is reported"),
    ] {
        assert_run_fails(&["search", "--prompt-clients"], fault, &[check]);
    }
}
