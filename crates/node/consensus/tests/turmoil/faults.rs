//! One run of the simulation: a sequence of faults, a time without faults, and the final checks.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use turmoil::Sim;

use crate::node::{Machine, name};
use crate::story::Story;

/// Number of faults per run.
const FAULTS: usize = 8;
/// Duration of a fault, and of the pause after it, in ms.
const LASTS_MS: std::ops::Range<u64> = 50..3000;
const CALM_MS: std::ops::Range<u64> = 10..3000;
/// Maximum time until a cluster without faults completes an operation. An election by timeout takes up to
/// three times `election_max`, and longer after a split vote.
const SERVES_WITHIN: Duration = Duration::from_secs(10);
/// Maximum time until all nodes have applied everything.
const SETTLES_WITHIN: Duration = Duration::from_secs(10);
/// Normal maximum latency of a message.
const LATENCY: Duration = Duration::from_millis(5);
/// Maximum latency of a message while the network is slow.
const SLOW: Duration = Duration::from_millis(300);

/// Number of steps between two pauses in real time, and the duration of a pause. It is longer than
/// `election_max`.
const PAUSE_EVERY: u32 = 2_000;
const PAUSE: Duration = Duration::from_millis(600);

/// Runs a simulation with three nodes for an even seed, or five for an odd one. With `pauses`, the process
/// sometimes sleeps in real time.
///
/// # Errors
/// A guarantee was broken, or a node ended by itself.
pub(crate) fn play(seed: u64, pauses: bool) -> Result<Arc<Story>, String> {
    mesarch_storage::turmoil_runtime::begin(seed);
    let story = Arc::new(Story::default());
    let members = if seed.is_multiple_of(2) { 3 } else { 5 };
    let machine = |id| Arc::new(Machine::new(id, members, seed, story.clone()));
    let machines: Vec<Arc<Machine>> = (1..=members).map(machine).collect();
    let mut sim = turmoil::Builder::new()
        .rng_seed(seed)
        .min_message_latency(Duration::from_micros(100))
        .max_message_latency(LATENCY)
        .tcp_capacity(1 << 16)
        .enable_random_order()
        .build();
    for (machine, id) in machines.iter().zip(1..) {
        let machine = machine.clone();
        sim.host(name(id), move || machine.clone().run());
    }
    let mut scene =
        Scene { sim, story: story.clone(), random: StdRng::seed_from_u64(seed), members, pauses, steps: 0 };
    let played = scene.play();
    let histories: Vec<Vec<u64>> = machines.iter().map(|machine| machine.history()).collect();
    let checked = story.end(scene.sim.elapsed(), &histories);
    played.and(checked).map(|()| story.clone()).map_err(|why| format!("{why}\n{}", story.results()))
}

struct Scene<'a> {
    sim: Sim<'a>,
    story: Arc<Story>,
    random: StdRng,
    members: u64,
    pauses: bool,
    steps: u32,
}

impl Scene<'_> {
    fn play(&mut self) -> Result<(), String> {
        self.serves()?;
        for _ in 0..FAULTS {
            let (nodes, rest) = self.split();
            match self.random.random_range(0..6) {
                0 => self.crash(&nodes)?,
                1 => self.crash(&[nodes, rest].concat())?,
                2 => self.cut(&nodes, &rest)?,
                3 => self.cut_one_way(&nodes, &rest)?,
                4 => self.hold(&nodes, &rest)?,
                _ => self.slow()?,
            }
            self.pass(CALM_MS)?;
        }
        self.serves()?;
        self.story.close();
        self.run(SETTLES_WITHIN)
    }

    /// Divides the nodes into two sides. The first side is a minority, and contains the leader in at least
    /// half of the cases, because faults of the leader have the largest effect.
    fn split(&mut self) -> (Vec<String>, Vec<String>) {
        let mut nodes: Vec<String> = (1..=self.members).map(name).collect();
        nodes.shuffle(&mut self.random);
        if self.random.random_bool(0.5) {
            let leader = self.story.leader().map(name);
            nodes.sort_by_key(|node| Some(node) != leader.as_ref());
        }
        let rest = nodes.split_off(self.random.random_range(1..=nodes.len() / 2));
        (nodes, rest)
    }

    fn record(&self, what: &str) {
        self.story.record_at(self.sim.elapsed(), what);
    }

    fn run(&mut self, time: Duration) -> Result<(), String> {
        let until = self.sim.elapsed() + time;
        while self.sim.elapsed() < until {
            self.sim.step().map_err(|error| error.to_string())?;
            self.steps += 1;
            if self.pauses && self.steps.is_multiple_of(PAUSE_EVERY) {
                thread::sleep(PAUSE);
            }
        }
        Ok(())
    }

    fn pass(&mut self, ms: std::ops::Range<u64>) -> Result<(), String> {
        let time = Duration::from_millis(self.random.random_range(ms));
        self.run(time)
    }

    /// Waits until the cluster completes an operation.
    fn serves(&mut self) -> Result<(), String> {
        let before = self.story.answered();
        let until = self.sim.elapsed() + SERVES_WITHIN;
        while self.story.answered() == before {
            if self.sim.elapsed() >= until {
                return Err(format!("nothing is done for {} s", SERVES_WITHIN.as_secs()));
            }
            self.run(Duration::from_millis(10))?;
        }
        Ok(())
    }

    fn crash(&mut self, nodes: &[String]) -> Result<(), String> {
        self.record(&format!("{nodes:?} crash"));
        for node in nodes {
            self.sim.crash(node.as_str());
        }
        self.pass(LASTS_MS)?;
        for node in nodes {
            self.sim.bounce(node.as_str());
        }
        Ok(())
    }

    fn cut(&mut self, side: &[String], other: &[String]) -> Result<(), String> {
        let what = format!("{side:?} are cut off");
        self.meanwhile(
            &what,
            |sim| pairs(side, other, |a, b| sim.partition(a, b)),
            |sim| pairs(side, other, |a, b| sim.repair(a, b)),
        )
    }

    fn cut_one_way(&mut self, from: &[String], to: &[String]) -> Result<(), String> {
        let (from, to) = if self.random.random_bool(0.5) { (from, to) } else { (to, from) };
        let what = format!("{from:?} are not heard by {to:?}");
        self.meanwhile(
            &what,
            |sim| pairs(from, to, |a, b| sim.partition_oneway(a, b)),
            |sim| pairs(from, to, |a, b| sim.repair_oneway(a, b)),
        )
    }

    /// Holds back all messages between the two sides and then delivers them at once.
    fn hold(&mut self, side: &[String], other: &[String]) -> Result<(), String> {
        let what = format!("what {side:?} say and hear is held up");
        self.meanwhile(
            &what,
            |sim| pairs(side, other, |a, b| sim.hold(a, b)),
            |sim| pairs(side, other, |a, b| sim.release(a, b)),
        )
    }

    fn slow(&mut self) -> Result<(), String> {
        self.meanwhile(
            "the network is slow",
            |sim| sim.set_max_message_latency(SLOW),
            |sim| sim.set_max_message_latency(LATENCY),
        )
    }

    /// Applies a network fault for a random time.
    fn meanwhile(
        &mut self,
        what: &str,
        begin: impl FnOnce(&Sim<'_>),
        end: impl FnOnce(&Sim<'_>),
    ) -> Result<(), String> {
        self.record(what);
        begin(&self.sim);
        self.pass(LASTS_MS)?;
        end(&self.sim);
        Ok(())
    }
}

fn pairs(side: &[String], other: &[String], mut each: impl FnMut(&str, &str)) {
    for one in side {
        for another in other {
            each(one, another);
        }
    }
}
