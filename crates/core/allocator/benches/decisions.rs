//! Benchmarks for single decisions on a fully allocated cluster: `cargo bench -p mesarch-allocator`.
//!
//! Each decision is undone afterwards, so that all repetitions measure the same work. The time for undoing is
//! not counted.
#![expect(missing_docs, reason = "made by the macros")]
#![expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "it measures time")]

use std::time::{Duration, Instant};

use criterion::{BenchmarkId, Criterion, criterion_group, criterion_main};
use mesarch_allocator::{
    PlannedOffer, RecoveryCause,
    synthetic_cluster::{Shape, SyntheticCluster},
};
use mesarch_types::{Millis, Resources, Role, parse_resources};

/// Numbers of agents and frameworks. Each framework has its own role.
const SIZES: [(usize, usize); 2] = [(1_000, 200), (50_000, 6_000)];
/// Distance between the agents of two consecutive decisions, so that they do not share cache lines.
const STRIDE: usize = 7;

/// Runs a decision the given number of times and returns the total time.
type Decision = fn(&mut SyntheticCluster, u64) -> Duration;

fn full(agents: usize, frameworks: usize) -> SyntheticCluster {
    let mut load = SyntheticCluster::new(Shape { agents, frameworks, roles: frameworks, ..Shape::default() });
    let plans = load.plan();
    load.take(plans);
    load
}

fn task() -> Resources {
    parse_resources("cpus:1;mem:1024", &Role::any()).expect("a constant")
}

/// Returns the total time of `decision` for `count` offers. The time of `undo` is not included.
fn timed<T>(
    load: &mut SyntheticCluster,
    count: u64,
    mut decision: impl FnMut(&mut SyntheticCluster, &PlannedOffer) -> T,
    mut undo: impl FnMut(&mut SyntheticCluster, &PlannedOffer, T),
) -> Duration {
    let offers = load.outstanding().to_vec();
    let mut time = Duration::ZERO;
    for number in 0..count as usize {
        let offer = &offers[number * STRIDE % offers.len()];
        let begin = Instant::now();
        let result = decision(load, offer);
        time += begin.elapsed();
        undo(load, offer, result);
    }
    time
}

fn a_task_ends(load: &mut SyntheticCluster, count: u64) -> Duration {
    let task = task();
    let decision = |load: &mut SyntheticCluster, offer: &PlannedOffer| {
        load.allocator.recover_resources(
            &offer.framework,
            &offer.role,
            &offer.agent,
            &task,
            RecoveryCause::Freed,
        );
        load.plan_now()
    };
    timed(load, count, decision, |load, offer, plans| {
        assert_eq!(plans.len(), 1);
        load.allocator.track_allocation(&offer.framework, &offer.role, &offer.agent, &task);
    })
}

fn a_framework_revives(load: &mut SyntheticCluster, count: u64) -> Duration {
    let decision = |load: &mut SyntheticCluster, offer: &PlannedOffer| {
        load.allocator.revive(&offer.framework, &[]);
        load.plan_now()
    };
    timed(load, count, decision, |_, _, plans| assert!(plans.is_empty()))
}

fn an_agent_is_added(load: &mut SyntheticCluster, count: u64) -> Duration {
    let new = load.another_agent();
    let id = new.id.clone();
    let decision = |load: &mut SyntheticCluster, _: &PlannedOffer| {
        load.allocator.set_agent(new.clone());
        load.plan_now()
    };
    timed(load, count, decision, |load, _, plans| {
        assert_eq!(plans.len(), 1);
        load.allocator.remove_agent(&id);
    })
}

/// Explains why the last framework gets no offer of an agent that another framework has just declined. This
/// evaluates the complete order.
fn a_pair_is_explained(load: &mut SyntheticCluster, count: u64) -> Duration {
    let asking = load.outstanding().last().expect("offers").framework.clone();
    let declined = load.outstanding()[0].clone();
    let PlannedOffer { framework, role, agent, resources, .. } = &declined;
    let now = Millis(u64::from(u32::MAX));
    load.allocator.recover_resources(framework, role, agent, resources, RecoveryCause::Declined { now });
    let decision =
        |load: &mut SyntheticCluster, _: &PlannedOffer| load.allocator.explain(&asking, Some(agent), now);
    let time = timed(load, count, decision, |_, _, why| assert_eq!(why.len(), 1));
    load.allocator.track_allocation(framework, role, agent, resources);
    time
}

fn decisions(criterion: &mut Criterion) {
    let all: [(&str, Decision); 4] = [
        ("task_ends", a_task_ends),
        ("framework_revives", a_framework_revives),
        ("agent_added", an_agent_is_added),
        ("explain_pair", a_pair_is_explained),
    ];
    for (name, decision) in all {
        let mut group = criterion.benchmark_group(name);
        for (agents, frameworks) in SIZES {
            let mut load = full(agents, frameworks);
            group.bench_function(BenchmarkId::from_parameter(agents), |bencher| {
                bencher.iter_custom(|count| decision(&mut load, count));
            });
        }
        group.finish();
    }
}

criterion_group!(benches, decisions);
criterion_main!(benches);
