//! Runs the chaos suite: a few short runs as system tests, and long runs for all other faults.
//!
//! `ops/docs/how-to/chaos.md` describes runs that take hours.

use std::process::Command;

/// Exit status of a run without an anomaly.
const CLEAN: i32 = 0;

/// Defines one test per line, and `RUNS` with the workload and the nemesis of each test.
///
/// The body of a test has the workload, the nemesis with further flags, the random seed, and the time in
/// seconds in which faults begin.
macro_rules! runs {
    (#![$tier:meta] $(#[test] fn $name:ident() { $workload:literal, $nemesis:literal, $seed:literal, $seconds:literal })*) => {
        pub(crate) const RUNS: &[(&str, &str)] = &[$(($workload, $nemesis)),*];
        $(
            #[test]
            #[$tier]
            fn $name() {
                crate::run($workload, $nemesis, $seed, $seconds);
            }
        )*
    };
}

runs! {
    #![ignore = "system: chaos runs need root"]
    #[test] fn failover_framework_kill_leader() { "failover-framework", "kill-leader", 7, 8 }
    #[test] fn reconcile_pause_leader() { "reconcile", "pause-leader", 4, 8 }
    #[test] fn membership_kill_leader() { "membership", "kill-leader", 9, 8 }
    #[test] fn stacks_kill_leader() { "stacks", "kill-leader --min-faults 3", 90, 4 }
    #[test] fn preemption_kill_agent_and_leader() { "preemption", "kill-agent-and-leader --min-faults 3", 120, 4 }
    #[test] fn register_isolate_leader() { "register", "isolate-leader", 12, 8 }
    #[test] fn register_one_way_firewalls() { "register", "one-way-firewalls", 74, 4 }
    #[test] fn register_power_loss_all() { "register", "power-loss-all", 19, 8 }
    #[test] fn stale_reads_disk_fails_then_reboot() { "stale-reads", "disk-fails-then-reboot", 20, 8 }
    #[test] fn register_hung_disk_of_leader() { "register", "hung-disk --target leader", 59, 4 }
}

mod long {
    runs! {
        #![ignore = "long"]
        #[test] fn register_rolling() { "register", "rolling", 6, 8 }
        #[test] fn register_replace() { "register", "replace", 8, 8 }
        #[test] fn register_clocks() { "register", "clocks", 10, 8 }
        #[test] fn register_disorder() { "register", "disorder", 16, 8 }
        #[test] fn updates_kill_agent_and_leader() { "updates", "kill-agent-and-leader", 5, 8 }
        #[test] fn launch_pause_agent() { "launch", "pause-agent", 73, 4 }
        #[test] fn launch_copy_agent() { "launch", "copy-agent", 11, 8 }
        #[test] fn register_masters_low_on_disk() { "register", "masters-low-on-disk", 35, 6 }
        #[test] fn launch_kill_leader() { "launch", "kill-leader", 1, 15 }
        #[test] fn stale_reads_kill_follower() { "stale-reads", "kill-follower", 3, 15 }
        #[test] fn register_kill_all() { "register", "kill-all", 2, 15 }
        #[test] fn register_pause_follower() { "register", "pause-follower", 21, 15 }
        #[test] fn launch_term_leader() { "launch", "term-leader", 22, 15 }
        #[test] fn stale_reads_term_follower() { "stale-reads", "term-follower", 23, 15 }
        #[test] fn register_transfer() { "register", "transfer", 24, 15 }
        #[test] fn register_flip_bit() { "register", "flip-bit", 2, 15 }
        // An unplanned election can hide a reset, so each run has several.
        #[test] fn register_reset_disk() { "register", "reset-disk --min-faults 3", 116, 4 }
        #[test] fn launch_reset_disk_of_five() { "launch", "reset-disk --masters 5 --min-faults 3", 117, 4 }
        #[test] fn updates_kill_agent() { "updates", "kill-agent", 25, 15 }
        #[test] fn launch_reboot_agent() { "launch", "reboot-agent", 18, 15 }
        #[test] fn register_halves() { "register", "halves", 1, 15 }
        #[test] fn register_bridge() { "register", "bridge", 1, 15 }
        #[test] fn stale_reads_one_way() { "stale-reads", "one-way", 13, 15 }
        #[test] fn launch_agents_only() { "launch", "agents-only", 14, 15 }
        #[test] fn register_lose_zone() { "register", "lose-zone --target leader --min-faults 2", 112, 4 }
        #[test] fn launch_lose_zone() { "launch", "lose-zone --min-faults 2", 113, 4 }
        #[test] fn register_flapping() { "register", "flapping", 1, 15 }
        #[test] fn register_loss() { "register", "loss", 15, 15 }
        #[test] fn register_refuse_leader() { "register", "refuse-leader", 17, 15 }
        #[test] fn launch_power_loss() { "launch", "power-loss", 26, 15 }
        #[test] fn register_disk_full() { "register", "disk-full", 27, 15 }
        #[test] fn launch_disk_fails() { "launch", "disk-fails", 28, 15 }
        #[test] fn register_disk_read_only() { "register", "disk-read-only", 29, 15 }
        #[test] fn launch_agent_disk_full() { "launch", "agent-disk-full", 33, 6 }
        #[test] fn launch_hung_volume() { "launch", "hung-volume", 34, 6 }
        #[test] fn launch_pause_single_master() { "launch", "pause-single-master", 36, 4 }
        #[test] fn launch_rotate_ca() { "launch", "rotate-ca", 45, 15 }
        #[test] fn updates_revoke_agent() { "updates", "revoke-agent", 46, 6 }
        #[test] fn failover_framework_security() { "failover-framework", "security", 47, 60 }
        #[test] fn reuse_ids_restore() { "reuse-ids", "restore", 37, 6 }
        #[test] fn failover_framework_mix() { "failover-framework", "mix", 30, 60 }
        #[test] fn register_overlap() { "register", "overlap", 130, 60 }
        #[test] fn updates_overlap() { "updates", "overlap", 131, 60 }
        #[test] fn reconcile_cuts() { "reconcile", "cuts", 31, 60 }
        #[test] fn membership_disks() { "membership", "disks", 32, 60 }
        #[test] fn reuse_ids_mix() { "reuse-ids", "mix", 38, 60 }
        #[test] fn failover_framework_restore() { "failover-framework", "restore", 39, 60 }
        #[test] fn updates_restore() { "updates", "restore", 40, 60 }
        #[test] fn failover_framework_masters_low_on_disk() { "failover-framework", "masters-low-on-disk", 41, 60 }
        #[test] fn reconcile_agent_disk_full() { "reconcile", "agent-disk-full", 42, 60 }
        #[test] fn failover_framework_hung_volume() { "failover-framework", "hung-volume", 43, 60 }
        #[test] fn updates_pause_single_master() { "updates", "pause-single-master", 44, 60 }
        #[test] fn membership_insecure() { "membership", "replace --insecure", 81, 15 }
        // The quiet run shows that the checker expects the right starts and stops. The next two lose the
        // leader 100 times together.
        #[test] fn stacks_quiet() { "stacks", "none", 91, 30 }
        #[test] fn stacks_kill_leader_often() { "stacks", "kill-leader --min-faults 80", 91, 90 }
        #[test] fn stacks_pause_leader_often() { "stacks", "pause-leader --min-faults 20", 91, 90 }
        #[test] fn stacks_kill_agent_and_leader() { "stacks", "kill-agent-and-leader", 92, 30 }
        #[test] fn stacks_cuts() { "stacks", "cuts", 93, 30 }
        #[test] fn stacks_most_distant() { "stacks", "distant --target all --delay 300 --then nothing --lasts 40", 94, 4 }
        #[test] fn preemption_kill_leader() { "preemption", "kill-leader --min-faults 8", 121, 4 }
        #[test] fn preemption_kill_agent() { "preemption", "kill-agent --min-faults 8", 122, 4 }
        #[test] fn preemption_kill_all() { "preemption", "kill-all --min-faults 4", 123, 4 }
        #[test] fn service_agent_power_loss() { "service", "agent-power-loss --min-faults 2", 100, 4 }
        #[test] fn service_cut_agent() { "service", "cut-agent", 101, 4 }
        #[test] fn service_pause_forwarder() { "service", "pause-forwarder", 102, 4 }
        #[test] fn service_pause_instances() { "service", "pause-instances", 103, 4 }
        #[test] fn service_stop_engine() { "service", "stop-engine", 104, 4 }
        #[test] fn service_pause_engine() { "service", "pause-engine", 105, 4 }
        #[test] fn service_flush_rules() { "service", "flush-rules", 106, 4 }
        #[test] fn service_lose_zone() { "service", "lose-zone --target follower", 114, 4 }
        #[test] fn service_lose_zone_with_leader() { "service", "lose-zone --target leader", 115, 4 }
        // These faults must replace no instance.
        #[test] fn service_kill_leader() { "service", "kill-leader", 107, 15 }
        #[test] fn service_pause_leader() { "service", "pause-leader", 108, 15 }
        #[test] fn service_lose_quorum() { "service", "lose-quorum", 109, 4 }
        #[test] fn service_term_agent() { "service", "term-agent", 110, 4 }
        #[test] fn service_most_distant() { "service", "distant --target all --delay 300 --then kill-leader --lasts 40", 111, 4 }
    }

    pub(crate) mod gray_failures {
        runs! {
            #![ignore = "long"]
            #[test] fn launch_slow_follower_disk() { "launch", "slow-disk --target follower --delay 600 --then kill-leader", 50, 4 }
            #[test] fn launch_slow_disks() { "launch", "slow-disk --target all --delay 350 --then restart-leader", 51, 4 }
            #[test] fn launch_slowest_disks() { "launch", "slow-disk --target all --delay 1000 --then restart-leader", 52, 4 }
            #[test] fn register_slow_dns() { "register", "slow-dns --target all --delay 250", 53, 4 }
            #[test] fn register_slowest_dns() { "register", "slow-dns --target all --delay 5000", 54, 4 }
            #[test] fn launch_distant() { "launch", "distant --target all --delay 110 --then kill-leader", 55, 4 }
            #[test] fn launch_most_distant() { "launch", "distant --target all --delay 300 --then kill-leader", 56, 4 }
            #[test] fn register_blocked_log_of_leader() { "register", "blocked-log --target leader --then nothing", 57, 4 }
            #[test] fn launch_blocked_logs() { "launch", "blocked-log --target all --then kill-leader", 58, 4 }
            #[test] fn register_hung_disks() { "register", "hung-disk --target all", 60, 4 }
            #[test] fn launch_leader_drops_clients() { "launch", "block-clients --target leader --firewall drop", 61, 4 }
            #[test] fn register_leader_rejects_clients() { "register", "block-clients --target leader --firewall reject", 62, 4 }
            #[test] fn register_all_reject_clients() { "register", "block-clients --target all --firewall reject", 63, 4 }
            #[test] fn register_rejected_follower() { "register", "block-outgoing --target follower --firewall reject", 64, 4 }
            #[test] fn register_block_incoming() { "register", "block-incoming --target leader --firewall drop", 65, 4 }
            #[test] fn stale_reads_block_link() { "stale-reads", "block-link --target follower --firewall reject", 66, 4 }
            #[test] fn register_block_pair() { "register", "block-pair --target leader --firewall reject", 67, 4 }
            #[test] fn register_one_way_firewalls_of_five() { "register", "one-way-firewalls --masters 5", 75, 60 }
            #[test] fn register_drop_large() { "register", "drop-large --target leader", 68, 4 }
            #[test] fn register_drop_syn() { "register", "drop-syn --target leader", 69, 4 }
            #[test] fn register_silent_framework() { "register", "silent-frameworks --target leader", 70, 4 }
            #[test] fn register_silent_frameworks() { "register", "silent-frameworks --target all", 71, 4 }
            #[test] fn register_dead_agent() { "register", "dead-agent", 72, 4 }
            #[test] fn launch_sick() { "launch", "sick", 80, 90 }
        }
    }
}

/// Runs the chaos suite once. Fails unless the run is clean and writes a history with a diagram.
#[expect(clippy::print_stdout, reason = "the test harness shows the report if the test fails")]
fn run(workload: &str, nemesis: &str, seed: u32, seconds: u32) {
    let mut folder = tempfile::tempdir().expect("a folder");
    let history = folder.path().join("history.edn");
    let output = Command::new(env!("CARGO_BIN_EXE_mesarch-jepsen"))
        .args(["--workload", workload, "--nemesis"])
        .args(nemesis.split(' '))
        .args(["--seed", &seed.to_string(), "--time", &seconds.to_string(), "--history"])
        .arg(&history)
        .output()
        .expect("it starts");
    let text = String::from_utf8_lossy(&output.stdout);
    folder.disable_cleanup(output.status.code() != Some(CLEAN));
    assert_eq!(output.status.code(), Some(CLEAN), "{text}{}", String::from_utf8_lossy(&output.stderr));
    println!("{text}");
    let page = std::fs::read_to_string(history.with_extension("html")).expect("a page beside the history");
    assert!(history.is_file() && page.contains("<svg"), "no history, or no picture of it");
    assert!(page.contains(&format!("--nemesis {nemesis} --seed {seed}")), "the page has another command");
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
    let runs = [RUNS, long::RUNS, long::gray_failures::RUNS].concat();
    for workload in possible("--workload") {
        assert!(runs.iter().any(|(used, _)| *used == workload), "no run of the workload {workload}");
    }
    for nemesis in possible("--nemesis").iter().filter(|nemesis| *nemesis != "none") {
        assert!(
            runs.iter().any(|(_, words)| words.split(' ').next() == Some(nemesis)),
            "no run of the nemesis {nemesis}"
        );
    }
}
