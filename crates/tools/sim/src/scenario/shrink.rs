//! Reduces a failing scenario to the steps and settings that its failure needs.
//!
//! Each change also shifts the random delays of the run, so a race seems to need steps that only provide its
//! timing. The second round therefore tries each change with several seeds.

use super::{Scenario, Service, Step, Work};

/// Number of seeds with which the second round tries a change.
const SEEDS_PER_CHANGE: u64 = 6;

impl Scenario {
    /// Drops the steps and settings without which the scenario still `fails`.
    pub fn shrink(&self, fails: impl Fn(&Self) -> bool) -> Self {
        let mut shrinker = Shrinker { best: self.clone(), fails: &fails, seeds: 1 };
        shrinker.drop_steps();
        shrinker.simplify_steps();

        shrinker.seeds = SEEDS_PER_CHANGE;
        shrinker.drop_steps();
        shrinker.simplify_steps();
        shrinker.round_times();
        shrinker.drop_steps();
        shrinker.best
    }
}

struct Shrinker<'a> {
    best: Scenario,
    fails: &'a dyn Fn(&Scenario) -> bool,
    /// Number of seeds with which a change is tried.
    seeds: u64,
}

impl Shrinker<'_> {
    /// Keeps a change if the scenario still fails with it. Returns true in that case.
    fn attempt(&mut self, change: impl FnOnce(&mut Vec<(u64, Step)>)) -> bool {
        let mut candidate = self.best.clone();
        change(&mut candidate.steps);
        if candidate == self.best {
            return false;
        }

        for _ in 0..self.seeds {
            if (self.fails)(&candidate) {
                self.best = candidate;
                return true;
            }
            candidate.seed = candidate.seed.wrapping_add(1);
        }
        false
    }

    /// Drops whole kinds of steps, then ever shorter runs of steps. Late steps go first.
    fn drop_steps(&mut self) {
        let mut kinds: Vec<&'static str> = self.best.steps.iter().map(|(_, step)| step.into()).collect();
        kinds.sort_unstable();
        kinds.dedup();
        for kind in kinds {
            self.attempt(|steps| steps.retain(|(_, step)| <&str>::from(step) != kind));
        }

        let mut length = self.best.steps.len() / 2;
        while length > 0 {
            let mut end = self.best.steps.len();
            while end > 0 {
                let start = end.saturating_sub(length);
                self.attempt(|steps| drop(steps.drain(start..end)));
                end = start;
            }
            length /= 2;
        }
    }

    fn simplify_steps(&mut self) {
        for position in 0..self.best.steps.len() {
            loop {
                let mut candidates = simpler_steps(&self.best.steps[position].1).into_iter();
                if !candidates.any(|step| self.attempt(|steps| steps[position].1 = step)) {
                    break;
                }
            }
        }
    }

    /// Gives each pause between two steps the shortest round length with which the scenario fails.
    fn round_times(&mut self) {
        for position in 1..self.best.steps.len() {
            let pause = self.best.steps[position].0 - self.best.steps[position - 1].0;
            for shorter in [0, 1000, 5000, 20_000, 60_000, pause / 1000 * 1000] {
                let shift = |steps: &mut Vec<(u64, Step)>| {
                    for (at, _) in &mut steps[position..] {
                        *at -= pause - shorter;
                    }
                };
                if shorter >= pause || self.attempt(shift) {
                    break;
                }
            }
        }
    }
}

/// Returns variants of a step that each have one setting less. Some of them may equal the step.
fn simpler_steps(step: &Step) -> Vec<Step> {
    match *step {
        Step::AddAgent { host, cpus, gpus, zone } => {
            vec![Step::AddAgent { host, cpus, gpus: 0, zone }, Step::AddAgent { host, cpus, gpus, zone: 0 }]
        }
        Step::SetQuota { team, limit, .. } => vec![Step::SetQuota { team, guarantee: 0, limit }],
        Step::Drain { host, .. } => vec![Step::Drain { host, deadline_seconds: None, marks_gone: false }],
        Step::KillLeader { .. } => vec![Step::KillLeader { clock_error_seconds: 0 }],
        Step::Submit(work) => simpler_work(work).into_iter().map(Step::Submit).collect(),
        Step::Deploy { stack, role, ref services, consents } => {
            let deploy = |services| Step::Deploy { stack, role, services, consents };
            let mut steps: Vec<_> = simpler_files(services).into_iter().map(deploy).collect();
            steps.push(Step::Deploy { stack, role, services: services.clone(), consents: false });
            steps
        }
        _ => Vec::new(),
    }
}

fn simpler_work(work: Work) -> Vec<Work> {
    let plain = Work::framework(work.name, work.role);
    vec![
        Work { tasks: 1, is_gang: false, ..work },
        Work { mem: plain.mem, ..work },
        Work { gpus: 0, ..work },
        Work { stop_seconds: 0, ..work },
        Work { attempts: None, ..work },
        Work { has_port: false, ..work },
        Work { has_executor: false, ..work },
        Work { answer: plain.answer, ..work },
    ]
}

fn simpler_files(services: &[Service]) -> Vec<Vec<Service>> {
    let changes: [fn(&mut Service); 16] = [
        |service| service.replicas = service.replicas.saturating_sub(1).max(1),
        |service| service.mem = 0,
        |service| service.gpus = 0,
        |service| service.port = None,
        |service| service.version = 0,
        |service| service.is_broken = false,
        |service| service.rolls_back = false,
        |service| service.has_check = false,
        |service| service.stops_first = false,
        |service| service.parallelism = None,
        |service| service.deadline_seconds = None,
        |service| service.restart_delay_seconds = None,
        |service| service.grace_seconds = None,
        |service| service.has_image = false,
        |service| drop(service.mounts.pop_first()),
        |service| drop(service.mounts.pop_last()),
    ];

    let mut files = Vec::new();
    for position in 0..services.len() {
        if services.len() > 1 {
            files.push([&services[..position], &services[position + 1..]].concat());
        }
        for change in changes {
            let mut file = services.to_vec();
            change(&mut file[position]);
            files.push(file);
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_steps_and_settings_of_a_failure_remain() {
        let is_gang = |step: &Step| matches!(step, Step::Submit(work) if work.is_gang);
        let is_outage = |step: &Step| matches!(step, Step::LosePower { .. });
        let fails = |scenario: &Scenario| {
            let steps = || scenario.steps.iter().map(|(_, step)| step);
            steps().any(is_gang) && steps().any(is_outage)
        };
        let scenario = (0..100).map(Scenario::draw).find(fails).expect("a seed has both");

        let steps = scenario.shrink(fails).steps;
        assert_eq!(steps.len(), 2);
        assert_eq!(steps[0].0, steps[1].0);
        assert!(steps.iter().any(|(_, step)| matches!(step, Step::Submit(work) if work.attempts.is_none())));
    }
}
