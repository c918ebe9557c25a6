//! Draws a scenario from a seed: a cluster, its workloads, and a weight for each fault.
//!
//! Workloads, operators and faults know nothing of each other, as in FoundationDB's simulator. Most weights
//! are zero, as in TigerBeetle's: a run with few kinds of faults gets deeper into each, and has the quiet
//! times in which deadlines can pass.

use std::collections::BTreeMap;

use super::{ENDLESS, OfferAnswer, Scenario, Step, Work, draw_stacks};
use crate::rng::Rng;

const TEAMS: [&str; 3] = ["a", "b", "c"];
const REGULAR_ROLES: [&str; 6] = ["a", "a", "a", "a/batch", "b", "c"];
const PREEMPTIBLE_ROLES: [&str; 3] = ["a/preemptible", "b/preemptible", "preemptible"];
/// The names of jobs and frameworks, which also limit their number.
const WORK_NAMES: [&str; 8] = ["w0", "w1", "w2", "w3", "w4", "w5", "w6", "w7"];
/// More attempts than the faults of a run can use.
const ATTEMPTS: u32 = 50;
/// Percentage of the seeds that may have faults. The others test the rules of sharing without interruptions.
const FAULTY_PERCENT: u64 = 75;
/// Percentage of the seeds in which a kind of fault or operation has a weight above zero.
const ACTIVE_PERCENT: u64 = 25;

/// The weights of an event that changes the cluster for long. A weight is the number of events in a run.
const RARE: &[u64] = &[1, 1, 2, 4];
/// The weights of an event from which the cluster recovers at once.
const FREQUENT: &[u64] = &[1, 3, 10, 30];

/// A scenario in the making.
pub(super) struct Draw {
    pub(super) rng: Rng,
    steps: Vec<(u64, Step)>,
    /// The time in which steps begin, in ms.
    duration: u64,
    hosts: usize,
    zones: usize,
    /// The time and the host of each fault and operation so far.
    incidents: Vec<(u64, usize)>,
}

impl Scenario {
    /// Returns the scenario of a seed.
    pub fn draw(seed: u64) -> Self {
        let mut rng = Rng::new(!seed);
        // The guard against mass removals applies only to more than ten lost agents.
        let hosts = if rng.chance(4) { 14 } else { rng.pick(&[2, 2, 3, 3, 4, 4, 6]) };
        let mut draw = Draw {
            steps: Vec::new(),
            duration: rng.pick(&[60_000, 120_000, 240_000]),
            hosts,
            zones: rng.pick(&[1, 2, 3]),
            incidents: Vec::new(),
            rng,
        };

        draw.cluster();
        draw.workloads();
        draw.quotas();
        if draw.rng.chance(FAULTY_PERCENT) {
            draw.faults();
        }
        draw.operations();

        draw.steps.sort_by_key(|(at, _)| *at);
        Self { seed, steps: draw.steps }
    }
}

impl Draw {
    pub(super) fn push(&mut self, at: u64, step: Step) {
        self.steps.push((at, step));
    }

    /// Returns a time, which is often shortly after another step. Races need that.
    pub(super) fn time(&mut self) -> u64 {
        if self.rng.chance(70) {
            return self.rng.between(2000, self.duration);
        }

        let (other, _) = self.steps[self.rng.index(self.steps.len())];
        let within = self.rng.pick(&[50, 2000, 15_000]);
        other + self.rng.between(1, within)
    }

    /// Returns the time of a submission. Most work arrives early, so that the other steps meet it.
    pub(super) fn arrival(&mut self) -> u64 {
        if self.rng.chance(60) { self.rng.between(2000, 20_000) } else { self.time() }
    }

    pub(super) fn regular_role(&mut self) -> &'static str {
        self.rng.pick(&REGULAR_ROLES)
    }

    /// Returns the time and the host of a fault or an operation. It often follows another one on the same
    /// host.
    fn incident(&mut self) -> (u64, usize) {
        let mut incident = (self.time(), self.rng.index(self.hosts));
        if !self.incidents.is_empty() && self.rng.chance(35) {
            let (at, host) = self.rng.pick(&self.incidents);
            let within = self.rng.pick(&[50, 2000, 30_000]);
            incident = (at + self.rng.between(1, within), host);
        }

        self.incidents.push(incident);
        incident
    }

    /// Draws the weight of a kind of event, and returns a time and a host for each occurrence.
    fn occurrences(&mut self, weights: &[u64]) -> Vec<(u64, usize)> {
        let weight = if self.rng.chance(ACTIVE_PERCENT) { self.rng.pick(weights) } else { 0 };
        (0..weight).map(|_| self.incident()).collect()
    }

    /// Adds the occurrences of a step. `step` gets the host of each.
    fn repeat(&mut self, weights: &[u64], step: impl Fn(&mut Self, usize) -> Step) {
        for (at, host) in self.occurrences(weights) {
            let step = step(self, host);
            self.push(at, step);
        }
    }

    // The cluster.

    fn cluster(&mut self) {
        for _ in 0..std::mem::take(&mut self.hosts) {
            let agent = self.new_agent();
            self.push(0, agent);
        }
    }

    fn quotas(&mut self) {
        for team in TEAMS {
            if self.rng.chance(55) {
                let quota = self.quota(team);
                self.push(1000, quota);
            }
            if self.rng.chance(15) {
                let priority = self.rng.pick(&[-1, 1, 10]);
                self.push(1000, Step::SetPriority { team, priority });
            }
        }
    }

    fn new_agent(&mut self) -> Step {
        self.hosts += 1;
        Step::AddAgent {
            host: self.hosts - 1,
            cpus: self.rng.pick(&[2, 4, 4, 4, 8, 8]),
            gpus: self.rng.chance(15).into(),
            zone: self.rng.index(self.zones),
        }
    }

    fn quota(&mut self, team: &'static str) -> Step {
        // The rules of quota matter when a team is close to it.
        let for_services = self.service_cpus(team).ceil() as u32;
        let cpus = (for_services + self.rng.pick(&[0, 0, 1, 1, 2, 4, 8])).max(2);
        match self.rng.between(0, 100) {
            0..65 => Step::SetQuota { team, guarantee: 0, limit: Some(cpus) },
            65..85 => Step::SetQuota { team, guarantee: cpus, limit: None },
            _ => Step::SetQuota { team, guarantee: cpus / 2, limit: Some(cpus) },
        }
    }

    /// The CPUs of the services in the first files of a team's stacks.
    fn service_cpus(&self, team: &str) -> f64 {
        let mut by_stack = BTreeMap::new();
        for (_, step) in &self.steps {
            if let Step::Deploy { stack, role, services, .. } = step
                && role.starts_with(team)
            {
                let cpus = services.iter().map(|service| service.cpus * f64::from(service.replicas));
                by_stack.entry(stack).or_insert(cpus.sum::<f64>());
            }
        }
        by_stack.values().sum()
    }

    // Workloads.

    fn workloads(&mut self) {
        draw_stacks::users(self);

        if self.rng.chance(15) {
            let at = self.arrival();
            let replaces = self.rng.chance(50);
            self.push(at, Step::Schedule { replaces });
        }

        for role in ["a", "b", "b/c"].into_iter().take(self.rng.pick(&[0, 0, 0, 0, 1, 3])) {
            let at = self.arrival();
            let checkpoints = self.rng.chance(70);
            let is_partition_aware = self.rng.chance(80);
            self.push(at, Step::StartErratic { role, checkpoints, is_partition_aware });
        }

        // A stream of small tasks takes each CPU as soon as it is free.
        if self.rng.chance(15) {
            let stream = Work::stream("stream", self.regular_role());
            self.push(2000, Step::Submit(stream));
        }

        for name in WORK_NAMES.into_iter().take(self.rng.pick(&[0, 1, 2, 2, 3, 4, 5, 8])) {
            let at = self.arrival();
            let work = self.work(name);
            self.push(at, Step::Submit(work));
            if self.rng.chance(10) {
                let at = self.time();
                self.push(at, Step::Remove { name });
            }
        }
    }

    fn work(&mut self, name: &'static str) -> Work {
        let rng = &mut self.rng;
        let is_preemptible = rng.chance(20);
        let role = if is_preemptible { rng.pick(&PREEMPTIBLE_ROLES) } else { rng.pick(&REGULAR_ROLES) };

        let job = Work {
            attempts: Some(ATTEMPTS),
            timeout_seconds: rng.pick(&[None, None, None, Some(10), Some(25), Some(45), Some(10_000)]),
            user: rng.pick(&["", "", "ann"]),
            ..Work::job(name, role)
        };
        let kind = match rng.between(0, 100) {
            0..20 => Work { is_gang: true, tasks: rng.pick(&[2, 2, 3]), ..job },
            20..55 => Work { tasks: rng.pick(&[1, 1, 3, 30]), ..job },
            _ => Work {
                tasks: rng.pick(&[1, 1, 3, u32::MAX, u32::MAX]),
                declares_size: rng.chance(70),
                has_port: rng.chance(40),
                has_executor: rng.chance(30),
                answer: match rng.between(0, 100) {
                    0..10 if !is_preemptible => OfferAnswer::LaunchAndReserve,
                    0..20 => OfferAnswer::LaunchAfter(3),
                    20..30 => OfferAnswer::Keep,
                    30..33 => OfferAnswer::DeclineAndRevive,
                    _ => OfferAnswer::Launch,
                },
                ..Work::framework(name, role)
            },
        };

        Work {
            cpus: rng.pick(&[1, 1, 1, 2, 2, 3, 4]),
            mem: rng.pick(&[128, 128, 128, 1024, 2048]),
            gpus: rng.chance(8).into(),
            seconds: rng.pick(&[(5, 20), (5, 20), (20, 40), (3600, 7200), ENDLESS]),
            stop_seconds: rng.pick(&[0, 0, 2, 10]),
            ..kind
        }
    }

    // Operators.

    fn operations(&mut self) {
        self.repeat(RARE, |draw, _| draw.new_agent());
        self.repeat(RARE, |_, host| Step::MarkGone { host });
        self.repeat(RARE, Self::sharing_change);

        // Drains are the most common operation.
        for (at, host) in [self.occurrences(RARE), self.occurrences(&[1])].concat() {
            let deadline_seconds = self.rng.chance(20).then_some(20);
            let marks_gone = self.rng.chance(15);
            let step = match self.rng.between(0, 100) {
                0..85 => Step::Drain { host, deadline_seconds, marks_gone },
                _ => Step::Deactivate { host },
            };
            self.push(at, step);
            self.follow_up(at, Step::Reactivate { host });
        }

        for (at, host) in self.occurrences(&[1]) {
            let in_seconds = self.rng.pick(&[30, 620, 3600]);
            self.push(at, Step::PlanMaintenance { host, in_seconds });
            let at = self.follow_up(at, Step::StartMaintenance { host });
            self.follow_up(at, Step::EndMaintenance { host });
        }

        for (at, host) in self.occurrences(&[0, 1, 2]) {
            let team = self.rng.pick(&TEAMS);
            self.push(at, Step::Reserve { host, team });
            self.follow_up(at, Step::Unreserve { host });
        }

        for (at, _) in self.occurrences(&[1, 1, 2]) {
            self.push(at, Step::BackUp);
            self.follow_up(at, Step::Restore);
        }
    }

    /// Usually adds a step soon after `at`, or minutes later. Returns its time.
    fn follow_up(&mut self, at: u64, step: Step) -> u64 {
        let within = self.rng.pick(&[10_000, 60_000, 150_000]);
        let later = at + self.rng.between(1000, within);
        if self.rng.chance(70) {
            self.push(later, step);
        }
        later
    }

    fn sharing_change(&mut self, host: usize) -> Step {
        let team = self.rng.pick(&TEAMS);
        match self.rng.between(0, 100) {
            0..50 => self.quota(team),
            50..65 => Step::SetWeight { team, weight: self.rng.pick(&[1, 3]) },
            65..80 => Step::SetPolicy { name: self.rng.pick(&["drf", "priority", "random"]) },
            _ => Step::Exclude { host: self.rng.chance(70).then_some(host) },
        }
    }

    // Faults.

    fn faults(&mut self) {
        self.repeat(RARE, |draw, host| Step::LosePower { host, seconds: draw.outage() });
        self.repeat(RARE, |draw, host| Step::LoseNetwork { host, seconds: draw.outage() });
        self.repeat(RARE, |draw, host| Step::StopAgent { host, seconds: draw.outage() });
        self.repeat(&[1], |draw, _| {
            let zone = draw.rng.index(draw.zones);
            let seconds = draw.outage();
            if draw.rng.chance(50) {
                Step::ZoneLosesPower { zone, seconds }
            } else {
                Step::ZoneLosesNetwork { zone, seconds }
            }
        });
        self.repeat(RARE, |draw, host| Step::SlowDown {
            host,
            seconds: draw.rng.pick(&[20, 120]),
            start_seconds: draw.rng.pick(&[0, 3, 40]),
            stop_seconds: draw.rng.pick(&[0, 3, 20, 70]),
        });

        self.repeat(FREQUENT, |_, host| Step::CrashAfterWrite { host });
        self.repeat(FREQUENT, |_, host| Step::BreakLink { host });
        self.repeat(FREQUENT, |draw, _| Step::BreakStream { nth: draw.rng.index(8) });
        self.repeat(FREQUENT, |draw, host| {
            let nth = draw.rng.index(8);
            match draw.rng.between(0, 3) {
                0 => Step::KillExecutor { host, nth },
                1 => Step::FailProgram { host, nth },
                _ => Step::FailCheck { host, nth },
            }
        });
        self.repeat(FREQUENT, |draw, _| Step::KillLeader {
            clock_error_seconds: draw.rng.pick(&[0, 0, 0, 0, 30, -30, 3600, -3600]),
        });
        self.repeat(RARE, |draw, _| Step::Overload { seconds: draw.rng.pick(&[5, 60]) });
    }

    /// The end of an outage: before the masters react, before they give the agent up, after that, or never.
    fn outage(&mut self) -> Option<u64> {
        match self.rng.between(0, 100) {
            0..25 => Some(self.rng.between(1, 5)),
            25..55 => Some(self.rng.between(5, 70)),
            55..80 => Some(self.rng.between(70, 200)),
            _ => None,
        }
    }
}
