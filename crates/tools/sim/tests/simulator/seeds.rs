//! Runs a few fixed seeds, and tests that a seed determines the whole run. `cargo xtask verify --full
//! simulator` runs new seeds.

use std::ops::Range;

use mesarch_sim::{Coverage, Options, Scenario, run};

fn play(seeds: Range<u64>) -> Coverage {
    let mut coverage = Coverage::default();
    for seed in seeds {
        let report = run(&Scenario::draw(seed), Options::default());
        if let Some(violation) = report.violation {
            panic!("{violation}\n`cargo xtask sim --seed {seed}` shrinks this failure");
        }
        coverage.add(&report.coverage);
    }
    coverage
}

#[test]
fn clusters_keep_their_promises() {
    play(0..2);
}

#[test]
#[ignore = "slow"]
fn clusters_keep_their_promises_with_more_seeds() {
    play(2..46);
}

#[test]
#[ignore = "slow"]
fn equal_scenarios_produce_equal_traces() {
    let trace = |seed| run(&Scenario::draw(seed), Options { traces_events: true, ..Options::default() });
    for seed in 0..3 {
        assert!(trace(seed) == trace(seed), "seed {seed}");
    }
    assert!(trace(0) != trace(1));
}

#[test]
fn a_short_campaign_lacks_situations() {
    assert!(Coverage::default().missing().contains(&"step MarkGone".to_owned()));
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long"]
    fn each_kind_of_step_wait_and_hold_occurs() {
        assert_eq!(play(46..2000).missing(), [""; 0]);
    }
}
