//! Tests the guarantees of the policies: the properties of DRF, the balanced growth of shares, and random
//! choices that follow weights and seeds.

use std::collections::BTreeMap;

use mesarch_allocator::{Allocator, Config, PlannedOffer, Policy};
use mesarch_types::{FrameworkId, Millis, Priority, Role, Weight};
use proptest::{collection::vec, prelude::*};

use crate::world::{self, MANY, World, agent, framework, r};

/// Resources of the cluster. It has a single agent, so that no resources are lost between agents.
const CPUS: i64 = 200;
const MEM: i64 = 300;

/// A simulation in which frameworks launch one task per offer until no further task fits.
struct Game {
    /// CPUs and memory of one task, by framework.
    demands: Vec<(i64, i64)>,
    tasks: Vec<i64>,
    free: (i64, i64),
}

impl Game {
    fn play(demands: &[(i64, i64)]) -> Self {
        let config = Config { min_allocatable: Vec::new(), ..Config::default() };
        let mut world = World::new(config);
        for place in 0..demands.len() {
            world.add_framework(&name(place), &["*"]);
        }
        world.add_agent("n1", &format!("cpus:{CPUS};mem:{MEM}"));
        let mut game = Self { demands: demands.to_vec(), tasks: vec![0; demands.len()], free: (CPUS, MEM) };
        while let Some(plan) = world.news.pop() {
            game.take_turn(&mut world, &plan);
            world.allocate();
        }
        game
    }

    fn take_turn(&mut self, world: &mut World, plan: &PlannedOffer) {
        let place = (0..self.demands.len())
            .find(|place| name(*place) == plan.framework.as_str())
            .expect("one of ours");
        let (cpus, mem) = self.demands[place];
        assert_eq!(
            plan.resources,
            r(&format!("cpus:{};mem:{}", self.free.0, self.free.1)),
            "all that is free"
        );
        if cpus <= self.free.0 && mem <= self.free.1 {
            world.launch(plan.framework.as_str(), "*", "n1", &format!("cpus:{cpus};mem:{mem}"));
            world.decline(plan.framework.as_str(), "n1", 0);
            self.free = (self.free.0 - cpus, self.free.1 - mem);
            self.tasks[place] += 1;
        } else {
            world.decline(plan.framework.as_str(), "n1", 3_600_000);
        }
    }

    /// The dominant share of a number of tasks of a framework.
    fn share(&self, place: usize, tasks: f64) -> f64 {
        let (cpus, mem) = self.demands[place];
        tasks * (cpus as f64 / CPUS as f64).max(mem as f64 / MEM as f64)
    }

    fn largest_task(&self) -> f64 {
        (0..self.demands.len()).map(|place| self.share(place, 1.0)).fold(0.0, f64::max)
    }
}

fn name(place: usize) -> String {
    format!("f{place}")
}

fn role(place: usize) -> Role {
    Role::from(format!("r{place}"))
}

proptest! {
    #![proptest_config(world::cases(64))]

    /// Sharing incentive: each of n frameworks gets at least as much as from 1/n of the cluster, up to the
    /// size of tasks.
    #[test]
    fn sharing_is_never_worse_than_an_equal_split(demands in vec((1..5i64, 1..5i64), 2..6)) {
        let game = Game::play(&demands);
        let part = 1.0 / demands.len() as f64;
        for (place, tasks) in game.tasks.iter().enumerate() {
            let share = game.share(place, *tasks as f64);
            prop_assert!(share >= part - 2.0 * game.largest_task(), "{place}: {share} of {part}");
        }
    }

    /// Envy-freeness: no framework could run more tasks with the resources of another one, up to the size of
    /// tasks.
    #[test]
    fn no_framework_prefers_the_allocation_of_another(demands in vec((1..5i64, 1..5i64), 2..6)) {
        let game = Game::play(&demands);
        for (place, (cpus, mem)) in demands.iter().enumerate() {
            let own = game.share(place, game.tasks[place] as f64);
            for (other, (their_cpus, their_mem)) in demands.iter().enumerate() {
                let tasks = game.tasks[other] as f64;
                let with_theirs =
                    (tasks * *their_cpus as f64 / *cpus as f64).min(tasks * *their_mem as f64 / *mem as f64);
                let envied = game.share(place, with_theirs);
                prop_assert!(envied <= own + 5.0 * game.largest_task(), "{place} envies {other}: {own}, {envied}");
            }
        }
    }

    /// Pareto efficiency: no framework could use the remaining resources.
    #[test]
    fn no_usable_resources_stay_unallocated(demands in vec((1..5i64, 1..5i64), 1..6)) {
        let game = Game::play(&demands);
        for (cpus, mem) in &demands {
            prop_assert!(*cpus > game.free.0 || *mem > game.free.1, "{:?} are left", game.free);
        }
    }

    /// Progressive filling: weighted shares differ at most by the last agent that a framework got.
    #[test]
    fn weighted_shares_grow_together(
        weights in vec(500..4000u64, 2..8),
        demands in vec((1..5i64, 1..5i64), 1..60),
    ) {
        let mut allocator = Allocator::new(Config::default());
        for (place, weight) in weights.iter().enumerate() {
            allocator.set_framework(framework(&name(place), &[role(place).as_str()]));
            allocator.set_weight(&role(place), Weight::from_thousandths(*weight).expect("in range"));
        }
        for (place, (cpus, mem)) in demands.iter().enumerate() {
            allocator.set_agent(agent(&format!("n{place}"), r(&format!("cpus:{cpus};mem:{}", mem * 1024))));
        }
        let plans = allocator.plan(Millis::ZERO, MANY);
        prop_assert_eq!(plans.len(), demands.len(), "each agent whole to somebody");
        let mut before_last: BTreeMap<Role, f64> = BTreeMap::new();
        for plan in &plans {
            before_last.insert(plan.role.clone(), allocator.role_share(&plan.role).as_f64());
            allocator.track_allocation(&plan.framework, &plan.role, &plan.agent, &plan.resources);
        }
        let weight = |place: usize| weights[place] as f64;
        let finals: Vec<f64> =
            (0..weights.len()).map(|place| allocator.role_share(&role(place)).as_f64() / weight(place)).collect();
        for place in 0..weights.len() {
            if let Some(before) = before_last.get(&role(place)) {
                let poorest = finals.iter().copied().fold(f64::INFINITY, f64::min);
                prop_assert!(before / weight(place) <= poorest + 1e-9);
            }
        }
    }

    /// Offers depend on the seed, but not on the order in which agents and frameworks were added.
    #[test]
    fn random_order_depends_only_on_seed_and_plan(seed in any::<u64>(), agents in 20..60usize, frameworks in 2..6usize) {
        let deal = |seed: u64, backwards: bool| {
            let config = Config { policy: Policy::Random, seed, ..Config::default() };
            let mut allocator = Allocator::new(config);
            let turned = |count: usize, place: usize| if backwards { count - 1 - place } else { place };
            for place in 0..frameworks {
                let place = turned(frameworks, place);
                allocator.set_framework(framework(&name(place), &[role(place % 2).as_str()]));
            }
            for place in 0..agents {
                allocator.set_agent(agent(&format!("n{}", turned(agents, place)), r("cpus:1;mem:64")));
            }
            allocator.plan(Millis::ZERO, MANY)
        };
        let plans = deal(seed, false);
        prop_assert_eq!(plans.len(), agents);
        prop_assert_eq!(&deal(seed, true), &plans);
        prop_assert_ne!(deal(seed.wrapping_add(1), false), plans);
    }

    /// A policy that is set at run time gives the same order as one that was set from the beginning.
    #[test]
    fn changing_the_policy_gives_the_same_order_as_starting_with_it(
        priorities in vec(-3..4i64, 2..6),
        held in vec(0..4i64, 6),
    ) {
        let build = |policy: Policy| {
            let mut allocator = Allocator::new(Config { policy, ..Config::default() });
            for (place, priority) in priorities.iter().enumerate() {
                allocator.set_framework(framework(&name(place), &[role(place).as_str()]));
                allocator.set_role_priority(&role(place), Priority::new(*priority).expect("in range"));
                let id = FrameworkId::from(name(place));
                let resources = r(&format!("cpus:{};mem:32", held[place]));
                allocator.track_allocation(&id, &role(place), &"busy".into(), &resources);
            }
            allocator.set_agent(agent("busy", r("cpus:99;mem:999;disk:1")));
            for number in 0..8 {
                allocator.set_agent(agent(&format!("n{number}"), r("cpus:1;mem:64")));
            }
            allocator
        };
        for (from, to) in [
            (Policy::Drf, Policy::Priority),
            (Policy::Random, Policy::Drf),
            (Policy::Priority, Policy::Random),
        ] {
            let mut changed = build(from);
            let mut fresh = build(to.clone());
            changed.set_policy(to);
            prop_assert_eq!(changed.plan(Millis::ZERO, MANY), fresh.plan(Millis::ZERO, MANY));
        }
    }
}

#[test]
fn starving_low_priority_frameworks_are_counted() {
    let config = Config { policy: Policy::Priority, ..Config::default() };
    let mut world = World::new(config);
    world.allocator.set_role_priority(&Role::from("prod"), Priority::new(1).expect("in range"));
    world.add_framework("p", &["prod"]);
    world.add_framework("t", &["test"]);
    world.add_agent("n1", "cpus:1;mem:64");
    world.expect(&[("p", "prod", "n1", "cpus:1;mem:64")]);
    world.advance(20_000);
    assert_eq!(world.allocator.queue(world.now).len(), 1);
    world.suppress("p");
    world.decline("p", "n1", 0);
    world.plan();
    world.expect(&[("t", "test", "n1", "cpus:1;mem:64")]);
    assert_eq!(world.allocator.queue(world.now), []);
}

/// No plan has anything to give, so only the time passes.
#[test]
fn frameworks_starve_while_a_whitelist_excludes_all_agents() {
    let mut world = World::default();
    world.allocator.set_whitelist(Some(Default::default()));
    world.add_agent("n1", "cpus:1;mem:64");
    world.advance(60_000);
    world.add_framework("f", &["r"]);
    assert_eq!(world.allocator.queue(world.now), []);
    assert!(world.allocator.queue(Millis(world.now.0 + 11_000))[0].is_starving);
}

#[test]
fn the_queue_has_a_framework_with_a_size_until_it_declines() {
    for role in ["eng", "eng/preemptible"] {
        let mut world = World::default();
        let mut view = framework("f", &[role]);
        view.min_allocatable.insert(role.into(), vec!["cpus:1".parse().unwrap()]);
        world.set_framework(view);
        assert_eq!(world.allocator.queue(world.now).len(), 1);

        world.add_agent("n1", "cpus:1;mem:64");
        world.decline("f", "n1", 5000);
        assert_eq!(world.allocator.queue(world.now), []);
    }
}

#[test]
fn a_framework_of_higher_priority_is_first_within_its_role() {
    let mut world = World::new(Config { policy: Policy::Priority, ..Config::default() });
    world.allocator.set_framework_priority(&FrameworkId::from("z"), Priority::new(3).expect("in range"));
    world.add_framework("a", &["r"]);
    world.add_framework("z", &["r"]);
    for id in ["n1", "n2", "n3"] {
        world.add_agent(id, "cpus:1;mem:64");
    }
    assert!(world.news.iter().all(|plan| plan.framework.as_str() == "z"));
    world.allocator.set_framework_priority(&FrameworkId::from("z"), Priority::default());
    world.add_agent("n4", "cpus:1;mem:64");
    assert_eq!(world.news.last().expect("offered").framework.as_str(), "a");
}
