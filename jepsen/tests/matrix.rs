//! Runs the chaos suite: short runs for most workloads, and ignored runs for all other faults.
//!
//! `cargo xtask verify --full` includes the ignored runs. `ops/chaos.md` describes runs that take hours.

use std::process::Command;

use mesarch_testkit::skip;

/// Exit status of a run without an anomaly.
const CLEAN: i32 = 0;
/// Exit status of an inconclusive run.
const PROVES_NOTHING: i32 = 2;
/// Error texts of `mesarch-jepsen` on a machine without private networks or without FUSE.
const UNSUPPORTED: [&str; 2] = ["there is no private network", "there is no FUSE"];

/// Defines one test per line, and `RUNS` with the workload and the nemesis of each test.
///
/// The body of a test has the workload, the nemesis, the random seed, and the duration of the faults in seconds.
macro_rules! runs {
    ($($(#[$attribute:meta])* fn $name:ident() { $workload:literal, $nemesis:literal, $seed:literal, $seconds:literal })*) => {
        const RUNS: &[(&str, &str)] = &[$(($workload, $nemesis)),*];
        $(
            $(#[$attribute])*
            fn $name() {
                run($workload, $nemesis, $seed, $seconds);
            }
        )*
    };
}

runs! {
    #[test] fn failover_framework_kill_leader() { "failover-framework", "kill-leader", 7, 8 }
    #[test] fn reconcile_pause_leader() { "reconcile", "pause-leader", 4, 8 }
    #[test] fn register_rolling() { "register", "rolling", 6, 8 }
    #[test] fn register_replace() { "register", "replace", 8, 8 }
    #[test] fn membership_kill_leader() { "membership", "kill-leader", 9, 8 }
    #[test] fn register_clocks() { "register", "clocks", 10, 8 }
    #[test] fn register_isolate_leader() { "register", "isolate-leader", 12, 8 }
    #[test] fn register_disorder() { "register", "disorder", 16, 8 }
    #[test] fn updates_kill_agent_and_leader() { "updates", "kill-agent-and-leader", 5, 8 }
    #[test] fn launch_copy_agent() { "launch", "copy-agent", 11, 8 }
    #[test] fn register_power_loss_all() { "register", "power-loss-all", 19, 8 }
    #[test] fn register_masters_low_on_disk() { "register", "masters-low-on-disk", 35, 6 }
    #[test] fn stale_reads_disk_fails_then_reboot() { "stale-reads", "disk-fails-then-reboot", 20, 8 }

    #[test] #[ignore = "long"] fn launch_kill_leader() { "launch", "kill-leader", 1, 15 }
    #[test] #[ignore = "long"] fn stale_reads_kill_follower() { "stale-reads", "kill-follower", 3, 15 }
    #[test] #[ignore = "long"] fn register_kill_all() { "register", "kill-all", 2, 15 }
    #[test] #[ignore = "long"] fn register_pause_follower() { "register", "pause-follower", 21, 15 }
    #[test] #[ignore = "long"] fn launch_term_leader() { "launch", "term-leader", 22, 15 }
    #[test] #[ignore = "long"] fn stale_reads_term_follower() { "stale-reads", "term-follower", 23, 15 }
    #[test] #[ignore = "long"] fn register_transfer() { "register", "transfer", 24, 15 }
    #[test] #[ignore = "long"] fn register_flip_bit() { "register", "flip-bit", 2, 15 }
    #[test] #[ignore = "long"] fn updates_kill_agent() { "updates", "kill-agent", 25, 15 }
    #[test] #[ignore = "long"] fn launch_reboot_agent() { "launch", "reboot-agent", 18, 15 }
    #[test] #[ignore = "long"] fn register_halves() { "register", "halves", 1, 15 }
    #[test] #[ignore = "long"] fn register_bridge() { "register", "bridge", 1, 15 }
    #[test] #[ignore = "long"] fn stale_reads_one_way() { "stale-reads", "one-way", 13, 15 }
    #[test] #[ignore = "long"] fn launch_agents_only() { "launch", "agents-only", 14, 15 }
    #[test] #[ignore = "long"] fn register_flapping() { "register", "flapping", 1, 15 }
    #[test] #[ignore = "long"] fn register_loss() { "register", "loss", 15, 15 }
    #[test] #[ignore = "long"] fn register_refuse_leader() { "register", "refuse-leader", 17, 15 }
    #[test] #[ignore = "long"] fn launch_power_loss() { "launch", "power-loss", 26, 15 }
    #[test] #[ignore = "long"] fn register_disk_full() { "register", "disk-full", 27, 15 }
    #[test] #[ignore = "long"] fn launch_disk_fails() { "launch", "disk-fails", 28, 15 }
    #[test] #[ignore = "long"] fn register_disk_read_only() { "register", "disk-read-only", 29, 15 }
    #[test] #[ignore = "long"] fn launch_agent_disk_full() { "launch", "agent-disk-full", 33, 6 }
    #[test] #[ignore = "long"] fn launch_hung_volume() { "launch", "hung-volume", 34, 6 }
    #[test] #[ignore = "long"] fn launch_pause_single_master() { "launch", "pause-single-master", 36, 4 }
    #[test] #[ignore = "long"] fn launch_rotate_ca() { "launch", "rotate-ca", 45, 15 }
    #[test] #[ignore = "long"] fn updates_revoke_agent() { "updates", "revoke-agent", 46, 6 }
    #[test] #[ignore = "long"] fn failover_framework_security() { "failover-framework", "security", 47, 60 }
    #[test] #[ignore = "long"] fn reuse_ids_restore() { "reuse-ids", "restore", 37, 6 }
    #[test] #[ignore = "long"] fn failover_framework_mix() { "failover-framework", "mix", 30, 60 }
    #[test] #[ignore = "long"] fn reconcile_cuts() { "reconcile", "cuts", 31, 60 }
    #[test] #[ignore = "long"] fn membership_disks() { "membership", "disks", 32, 60 }
    #[test] #[ignore = "long"] fn reuse_ids_mix() { "reuse-ids", "mix", 38, 60 }
    #[test] #[ignore = "long"] fn failover_framework_restore() { "failover-framework", "restore", 39, 60 }
    #[test] #[ignore = "long"] fn updates_restore() { "updates", "restore", 40, 60 }
    #[test] #[ignore = "long"] fn failover_framework_masters_low_on_disk() { "failover-framework", "masters-low-on-disk", 41, 60 }
    #[test] #[ignore = "long"] fn reconcile_agent_disk_full() { "reconcile", "agent-disk-full", 42, 60 }
    #[test] #[ignore = "long"] fn failover_framework_hung_volume() { "failover-framework", "hung-volume", 43, 60 }
    #[test] #[ignore = "long"] fn updates_pause_single_master() { "updates", "pause-single-master", 44, 60 }
}

/// Runs the chaos suite once. Fails unless the run is clean and writes a history with a diagram.
#[expect(clippy::print_stdout, reason = "the test harness shows the report if the test fails")]
fn run(workload: &str, nemesis: &str, seed: u32, seconds: u32) {
    let mut folder = tempfile::tempdir().expect("a folder");
    let history = folder.path().join("history.edn");
    let output = Command::new(env!("CARGO_BIN_EXE_mesarch-jepsen"))
        .args(["--workload", workload, "--nemesis", nemesis])
        .args(["--seed", &seed.to_string(), "--time", &seconds.to_string(), "--history"])
        .arg(&history)
        .output()
        .expect("it starts");
    let text = String::from_utf8_lossy(&output.stdout);
    let unsupported = text.lines().find(|line| UNSUPPORTED.iter().any(|error| line.contains(error)));
    if let (Some(PROVES_NOTHING), Some(why)) = (output.status.code(), unsupported) {
        return skip(why);
    }
    folder.disable_cleanup(output.status.code() != Some(CLEAN));
    assert_eq!(output.status.code(), Some(CLEAN), "{text}{}", String::from_utf8_lossy(&output.stderr));
    println!("{text}");
    let page = std::fs::read_to_string(history.with_extension("html")).expect("a page beside the history");
    assert!(history.is_file() && page.contains("<svg"), "no history, or no picture of it");
}

/// Returns the possible values of an option of `mesarch-jepsen`.
fn possible(option: &str) -> Vec<String> {
    let mut program = Command::new(env!("CARGO_BIN_EXE_mesarch-jepsen"));
    let refused = program.args([option, "?"]).output().expect("it starts");
    let error = String::from_utf8(refused.stderr).expect("text");
    let values = error.split_once("[possible values: ").and_then(|(_, rest)| rest.split_once(']'));
    values.expect("a list of values").0.split(", ").map(str::to_owned).collect()
}

#[test]
fn every_workload_and_nemesis_has_a_run() {
    for workload in possible("--workload") {
        assert!(RUNS.iter().any(|run| run.0 == workload), "no run of the workload {workload}");
    }
    for nemesis in possible("--nemesis").iter().filter(|nemesis| *nemesis != "none") {
        assert!(RUNS.iter().any(|run| run.1 == nemesis), "no run of the nemesis {nemesis}");
    }
}
