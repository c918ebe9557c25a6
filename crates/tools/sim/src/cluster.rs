//! A cluster that a test controls step by step.

use mesarch_state::model::stack::RunState;
use mesarch_types::{Millis, Quantities};

use crate::{
    convert,
    people::{quantities, set_quota},
    process::StartedTask,
    run::Options,
    scenario::{Step, Work},
    world::World,
};

/// The resources of a usual agent. It has few ports, so that tasks compete for them.
pub const AGENT: &str = "cpus:4;mem:4096;ports:[31000-31007]";
/// The longest wait for a start, in seconds.
const WAIT_SECONDS_MAX: u64 = 200;
/// Number of seeds of which a median is taken.
const SEEDS: u64 = 3;

/// A cluster in virtual time, with the default timers and without random faults.
///
/// Methods that let time pass panic if an invariant is violated. During any panic, the cluster prints the
/// use of its agents, the waiting work and its last events.
pub struct Cluster {
    world: World,
}

impl Cluster {
    /// Starts a cluster with this number of agents of 4 CPUs.
    pub fn new(agents: usize) -> Self {
        Self::with_agents(0, &vec![AGENT; agents])
    }

    /// Starts a cluster whose agents have these resources.
    pub fn with_agents(seed: u64, agents: &[&str]) -> Self {
        let mut world = World::new(seed * 2, Options::default());
        for (number, total) in agents.iter().enumerate() {
            world.add_agent(number, convert::resources(total), number % 2);
        }

        let mut cluster = Self { world };
        cluster.run(2);
        cluster
    }

    /// Plays a case on four agents with several seeds, and panics if the median of its results exceeds `max`.
    #[track_caller]
    pub fn assert_median(max: f64, case: impl Fn(&mut Self) -> f64) {
        let mut results = Vec::new();
        for seed in 0..SEEDS {
            let mut cluster = Self::with_agents(seed, &[AGENT; 4]);
            results.push(case(&mut cluster));

            // A majority on one side of the bound decides, so the remaining seeds need not run.
            let within = results.iter().filter(|result| **result <= max).count() as u64;
            if within > SEEDS / 2 {
                return;
            }
            let above = results.len() as u64 - within;
            assert!(above <= SEEDS / 2, "the median of {SEEDS} seeds exceeds {max}: {results:?}");
        }
    }

    // Settings.

    /// Replaces the quota of a role by a limit, such as `cpus:8`.
    pub fn set_limit(&mut self, role: &str, limit: &str) {
        self.world.submit_call(set_quota(role, &Quantities::default(), quantities(limit)));
    }

    /// Replaces the quota of a role by a guarantee.
    pub fn set_guarantee(&mut self, role: &str, guarantee: &str) {
        self.world.submit_call(set_quota(role, &quantities(guarantee), Quantities::default()));
    }

    /// Replaces the quota of a role by a guarantee and a limit.
    pub fn set_quota(&mut self, role: &str, guarantee: &str, limit: &str) {
        self.world.submit_call(set_quota(role, &quantities(guarantee), quantities(limit)));
    }

    /// Sets the weight of a role.
    pub fn set_weight(&mut self, team: &'static str, weight: u64) {
        self.take(Step::SetWeight { team, weight });
    }

    /// Sets the priority of a role, and selects the policy that uses it.
    pub fn set_priority(&mut self, team: &'static str, priority: i32) {
        self.take(Step::SetPriority { team, priority });
    }

    // Events.

    /// Takes any step of a scenario, and returns at once.
    pub fn take(&mut self, step: Step) {
        self.world.take_step(step);
    }

    /// Submits work, and returns at once.
    pub fn submit(&mut self, work: Work) {
        self.take(Step::Submit(work));
    }

    /// Submits work for which there is room, and waits until it runs.
    #[track_caller]
    pub fn start(&mut self, work: Work) {
        self.submit(work);
        self.run(4);

        let expected = if work.is_stream() { 1 } else { work.tasks as usize };
        assert!(self.started(work.name) >= expected, "{} has not started", work.name);
    }

    /// Lets time pass.
    #[track_caller]
    pub fn run(&mut self, seconds: u64) {
        self.run_millis(seconds * 1000);
    }

    /// Like [`Self::run`], in milliseconds.
    #[track_caller]
    pub fn run_millis(&mut self, millis: u64) {
        self.world.play_for(Millis(millis));
        if let Some(violation) = &self.world.watch.violation {
            panic!("{violation}");
        }
    }

    /// The number of the agent with the first running task of some work.
    pub fn agent_of(&self, name: &str) -> usize {
        let task = self.tasks_of(name).find(|task| task.ended.is_none());
        task.expect("the work has a running task").agent
    }

    /// Lets all tasks of some work on an agent crash.
    pub fn crash(&mut self, name: &str, agent: usize) {
        let tasks = self.tasks_of(name).filter(|task| task.ended.is_none() && task.agent == agent);
        for run in tasks.map(|task| task.run.clone()).collect::<Vec<_>>() {
            self.world.exit(agent, &run);
        }
    }

    /// Kills the process of an agent, but not its tasks. The agent starts again within 8 s.
    pub fn restart_agent(&mut self, agent: usize) {
        self.take(Step::StopAgent { host: agent, seconds: Some(0) });
    }

    /// Cuts the power of an agent, which never returns.
    pub fn lose_agent(&mut self, agent: usize) {
        self.take(Step::LosePower { host: agent, seconds: None });
    }

    /// Like [`Self::lose_agent`], and an operator marks the agent gone at once.
    pub fn remove_agent(&mut self, agent: usize) {
        self.lose_agent(agent);
        self.take(Step::MarkGone { host: agent });
    }

    /// Kills the leader. Another one is elected within 3 s.
    pub fn fail_over(&mut self) {
        self.take(Step::KillLeader { clock_error_seconds: 0 });
    }

    // Measurements that let time pass.

    /// Waits for the next start of a task of some work. Returns the seconds until then, or infinity.
    #[track_caller]
    pub fn seconds_until_start(&mut self, name: &str) -> f64 {
        let began = self.world.now;
        let earlier = self.started(name);
        for _ in 0..WAIT_SECONDS_MAX {
            self.run(1);
            if let Some(task) = self.tasks_of(name).nth(earlier) {
                return task.started.saturating_sub(began).0 as f64 / 1000.0;
            }
        }
        f64::INFINITY
    }

    /// Returns the mean fraction of all CPUs that no task uses in the next `seconds`.
    #[track_caller]
    pub fn idle_fraction(&mut self, seconds: u64) -> f64 {
        1.0 - self.used_fraction(seconds, |_| true)
    }

    /// Returns the mean fraction of all CPUs that some work uses in the next `seconds`.
    #[track_caller]
    pub fn share(&mut self, name: &str, seconds: u64) -> f64 {
        self.used_fraction(seconds, |work| work.name == name)
    }

    #[track_caller]
    fn used_fraction(&mut self, seconds: u64, counts: impl Fn(&Work) -> bool) -> f64 {
        let began = self.world.now;
        self.run(seconds);

        let mut cpu_ms = 0;
        for task in &self.world.history {
            if let Some(work) = task.work.filter(&counts) {
                let time = task.ended.unwrap_or(self.world.now).saturating_sub(task.started.max(began));
                cpu_ms += time.0 * u64::from(work.cpus);
            }
        }
        let cpus: f64 = self.world.hosts.iter().map(|host| host.total.size_of("cpus").to_f64()).sum();
        cpu_ms as f64 / (cpus * seconds as f64 * 1000.0)
    }

    // Counts.

    fn tasks_of(&self, name: &str) -> impl Iterator<Item = &StartedTask> {
        self.world.history.iter().filter(move |task| task.work.is_some_and(|work| work.name == name))
    }

    /// Number of tasks of some work that have started on a host.
    pub fn started(&self, name: &str) -> usize {
        self.tasks_of(name).count()
    }

    /// Number of tasks of some work that run on a host.
    pub fn running(&self, name: &str) -> usize {
        self.tasks_of(name).filter(|task| task.ended.is_none()).count()
    }

    /// Number of tasks of some work that have run to their end.
    pub fn finished(&self, name: &str) -> usize {
        self.tasks_of(name).filter(|task| task.has_finished).count()
    }

    /// Number of tasks of some work that the masters have launched, and that have not ended.
    pub fn active(&self, name: &str) -> usize {
        let frameworks = self.world.works.iter().filter(|(_, work)| work.name == name);
        let tasks = frameworks.flat_map(|(framework, _)| self.world.master.state.tasks_of(framework));
        tasks.filter(|task| !task.state.is_terminal()).count()
    }

    /// Returns true if the last run of a job has failed.
    pub fn has_failed(&self, name: &str) -> bool {
        let job = self.world.master.state.stack(name).and_then(|stack| stack.services.get(name));
        job.and_then(|job| job.runs.last()).is_some_and(|run| run.state == RunState::Failed)
    }

    /// Returns true if the state records a hold for some work.
    pub fn has_hold(&self, name: &str) -> bool {
        let ids = self.world.works.iter().filter(|(_, work)| work.name == name).map(|(id, _)| id);
        let mut waits =
            ids.filter_map(|id| self.world.master.state.framework(id)).flat_map(|known| &known.waits);
        waits.any(|wait| wait.hold.is_some())
    }

    /// Number of victims. An executor with its tasks counts as one.
    pub fn preemptions(&self) -> usize {
        self.world.watch.preemptions.count()
    }

    /// The name of the work of each task, in the order of their starts.
    pub fn start_order(&self) -> Vec<&'static str> {
        self.world.history.iter().filter_map(|task| Some(task.work?.name)).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for line in &self.world.lines {
                eprintln!("  {line}");
            }
            eprintln!("{}", self.world.describe());
        }
    }
}
