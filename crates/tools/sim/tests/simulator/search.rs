//! Searches all orders of the events of one task. `--no-capture` shows the numbers of states.

use mesarch_sim::search::{Bounds, search};

#[expect(clippy::print_stdout, reason = "the size of a search is a part of its result")]
fn check(failovers: u8, agent_restarts: u8, has_prompt_clients: bool) {
    let bounds = Bounds { failovers, agent_restarts, has_prompt_clients };
    let result = search(bounds);
    println!("{bounds:?}: {} states", result.states);

    assert_eq!(result.violation, None);
    assert!(result.states_at_rest > 0, "liveness was never checked");
}

#[test]
fn a_task_survives_every_order_without_failures() {
    check(0, 0, true);
}

#[test]
#[ignore = "slow"]
fn a_task_survives_a_failover_at_every_point() {
    check(1, 0, true);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn a_task_survives_a_failover_in_every_order() {
        check(1, 0, false);
    }

    #[test]
    #[ignore = "long"]
    fn a_task_survives_a_restart_of_its_agent_in_every_order() {
        check(0, 1, false);
    }

    #[test]
    #[ignore = "long"]
    fn a_task_survives_both_failures_at_every_point() {
        check(1, 1, true);
    }
}
