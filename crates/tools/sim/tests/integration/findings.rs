//! Runs the scenarios in `tests/findings`. The first line of each names a promise.
//!
//! While that promise is set aside, the scenario must violate it. After the repair, the scenario must pass.

use mesarch_sim::{Options, SET_ASIDE, Scenario, run};

/// Number of seeds with which a scenario may look for its violation. Some violations are races.
const SEEDS_TO_FAIL: u64 = 64;
/// Number of seeds with which a repaired scenario must pass in `cargo test`.
const SEEDS_TO_PASS: u64 = 2;
/// Marks a scenario that must pass, although other faults still break its promise.
const REPAIRED: &str = "// Repaired: ";

macro_rules! findings {
    ($($name:ident,)*) => {
        const ALL: &[&str] = &[$(include_str!(concat!("../findings/", stringify!($name), ".ron"))),*];
        $(
            #[test]
            fn $name() {
                check(include_str!(concat!("../findings/", stringify!($name), ".ron")), SEEDS_TO_PASS);
            }
        )*
    };
}

findings! {
    blocked_new_service_is_not_named,
    blocked_slot_keeps_room_from_sibling,
    drain_sticks_at_limit,
    growing_slot_blocks_owed_one,
    guarantee_lets_stream_pass_hold,
    held_room_is_idle_beside_short_job,
    hold_frees_guarantee_of_slot,
    hold_gathers_beyond_limit,
    hold_outlives_demand,
    hold_takes_rest_of_new_agent,
    hopeless_gangs_leave_cluster_idle,
    hung_framework_delays_each_slot,
    hung_frameworks_keep_only_agent,
    large_service_blocks_small_one,
    lost_quota_counts_twice,
    met_guarantee_outlasts_hold,
    moment_of_readiness_hides_late_start,
    new_writer_waits_for_nobody,
    offers_take_headroom,
    offers_take_headroom_of_hold,
    port_is_not_held,
    queue_takes_new_agent,
    queue_takes_quota_of_lost_instance,
    restore_counts_port_twice,
    restore_keeps_quota_of_drain,
    retry_avoids_rebooted_agent,
    return_of_agent_hides_outage,
    returned_place_exceeds_limit,
    rollback_undoes_migration,
    service_waits_behind_hold_of_job,
    service_waits_for_its_own_quota,
    stall_hides_other_service,
    stuck_drain_is_not_named,
    taken_port_is_not_named,
    two_writers_after_gone,
    two_writers_after_maintenance,
    update_sticks_at_limit,
}

fn promise_of(text: &'static str) -> &'static str {
    text.lines()
        .next()
        .and_then(|line| line.strip_prefix("// Promise: "))
        .expect("the first line names a promise")
}

fn check(text: &'static str, seeds_to_pass: u64) {
    let promise = promise_of(text);
    let scenario = Scenario::parse(text).expect("a valid scenario");
    let is_set_aside = SET_ASIDE.contains(&promise) && !text.contains(REPAIRED);
    let seeds = if is_set_aside { SEEDS_TO_FAIL } else { seeds_to_pass };

    for seed in scenario.seed..scenario.seed + seeds {
        let report = run(
            &Scenario { seed, ..scenario.clone() },
            Options { enforced: Some(promise), ..Options::default() },
        );
        match report.violation {
            Some(violation) if is_set_aside && violation.invariant == promise => return,
            Some(violation) => panic!("{}\nseed {seed}: {violation}", report.lines.join("\n")),
            None => {}
        }
    }
    assert!(!is_set_aside, "the scenario keeps its promise; if that is repaired, remove it from SET_ASIDE");
}

#[test]
fn each_promise_that_is_set_aside_has_a_scenario() {
    for promise in SET_ASIDE {
        assert!(ALL.iter().any(|text| promise_of(text) == *promise && !text.contains(REPAIRED)), "{promise}");
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn repaired_scenarios_pass_with_all_seeds() {
        for text in ALL {
            check(text, SEEDS_TO_FAIL);
        }
    }
}
