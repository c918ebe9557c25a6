//! Runs the scenarios in `tests/findings`. Each once broke the promise that its first line names.

use mesarch_sim::{Options, Scenario, run};

/// Number of seeds for each scenario in `cargo test`.
const SEEDS: u64 = 2;
/// Number of seeds in the long test. Some faults were races.
const SEEDS_OF_LONG_TEST: u64 = 64;

macro_rules! findings {
    ($($name:ident,)*) => {
        const ALL: &[&str] = &[$(include_str!(concat!("../findings/", stringify!($name), ".ron"))),*];
        $(
            #[test]
            fn $name() {
                check(include_str!(concat!("../findings/", stringify!($name), ".ron")), SEEDS);
            }
        )*
    };
}

findings! {
    backfill_keeps_hold_from_gathering,
    blocked_new_service_is_not_named,
    blocked_slot_keeps_room_from_sibling,
    crashes_keep_agent_from_new_work,
    declined_agent_keeps_headroom,
    drain_sticks_at_limit,
    failed_update_multiplies_quota,
    gang_loses_rescinded_offer,
    growing_slot_blocks_owed_one,
    guarantee_lets_stream_pass_hold,
    held_room_is_idle_beside_short_job,
    hold_frees_guarantee_of_slot,
    hold_gathers_beyond_limit,
    hold_outlives_demand,
    hold_takes_rest_of_new_agent,
    holds_of_later_framework_starve_job,
    hopeless_gangs_leave_cluster_idle,
    hung_framework_delays_each_global_slot,
    hung_framework_delays_each_slot,
    hung_frameworks_keep_only_agent,
    large_service_blocks_small_one,
    late_start_looks_healthy,
    lost_quota_counts_twice,
    met_guarantee_outlasts_hold,
    moment_of_readiness_hides_late_start,
    new_writer_waits_for_nobody,
    offers_take_headroom,
    offers_take_headroom_of_hold,
    paused_rollout_keeps_removed_slots,
    port_is_not_held,
    queue_takes_new_agent,
    queue_takes_quota_of_lost_instance,
    restore_counts_port_twice,
    restore_keeps_quota_of_drain,
    restore_leaves_instance_unready,
    retry_avoids_rebooted_agent,
    return_of_agent_hides_outage,
    returned_place_exceeds_limit,
    rollback_undoes_migration,
    service_waits_behind_hold_of_job,
    service_waits_for_its_own_quota,
    stall_hides_other_service,
    stream_takes_room_of_scaled_down_service,
    stuck_drain_is_not_named,
    taken_port_is_not_named,
    transition_declines_offer,
    two_writers_after_gone,
    two_writers_after_maintenance,
    update_sticks_at_limit,
}

fn check(text: &'static str, seeds: u64) {
    let scenario = Scenario::parse(text).expect("a valid scenario");

    for seed in scenario.seed..scenario.seed + seeds {
        let report = run(&Scenario { seed, ..scenario.clone() }, Options::default());
        if let Some(violation) = report.violation {
            panic!("{}\nseed {seed}: {violation}", report.lines.join("\n"));
        }
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn repaired_scenarios_pass_with_all_seeds() {
        for text in ALL {
            check(text, SEEDS_OF_LONG_TEST);
        }
    }
}
