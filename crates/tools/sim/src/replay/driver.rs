//! Runs the state, one leader and the scheduler of stacks in virtual time.
//!
//! Messages take no time. All proposals of one millisecond are committed together in the next one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mesarch_leader_core::{Config, FromAgent, Input, Leader, Output, ProposalId, ToAgent};
use mesarch_services_core::{Inputs, decide};
use mesarch_state::{
    Change, Command, Effect, FEATURE_LEVEL_MAX, Outcome, State,
    command::{BeginTerm, Link, StackChange},
};
use mesarch_types::{
    AgentConditions, ClusterId, CommandStamp, ConditionsByAgent, Millis, TaskKey, WallMillis,
};

use super::{
    Job, Settings,
    agents::{Agents, registration},
    pacing::{LeaderPacing, poll_time},
    workload::change_stack,
};

const TERM: u64 = 1;
const COMMIT_TIME: Millis = Millis(1);
/// Time from the start of the cluster to the first submission.
const WARM_UP: Millis = Millis::from_secs(600);
/// The agents never fail, so the leader may wait this long for the answer to a ping.
const PING_TIMEOUT: Millis = Millis::from_secs(86_400);
/// Number of days for which jobs may wait in an empty cluster before the replay fails.
const IDLE_DAYS_MAX: u64 = 30;
/// The name of a job's stack is this prefix and the job's index in the window.
const STACK_PREFIX: &str = "job-";

/// Reason for which the cores have not run a job to its end. `job` is its number in the log.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text says it")]
pub enum ReplayError {
    #[error("the masters refuse job {job}: {reason}")]
    Refused { job: u32, reason: String },
    #[error("job {job} was killed before the end of its run time")]
    Killed { job: u32 },
    #[error("job {job} does not start, although the cluster has been empty for {IDLE_DAYS_MAX} days")]
    Stuck { job: u32 },
}

/// The recipient of a command's outcome.
enum Proposer {
    Leader(ProposalId),
    /// The user who submits or removes the job with this index.
    User(usize),
    /// The scheduler of the job with this index.
    Stack(usize),
}

/// The time of each stack's next decision, by the index of its job.
#[derive(Default)]
struct StackWakes {
    times: BTreeMap<usize, Millis>,
    queue: BTreeSet<(Millis, usize)>,
}

impl StackWakes {
    /// Replaces the stack's planned decision.
    fn set(&mut self, job: usize, at: Millis) {
        if let Some(planned) = self.times.insert(job, at) {
            self.queue.remove(&(planned, job));
        }
        self.queue.insert((at, job));
    }

    fn next(&self) -> Option<Millis> {
        self.queue.first().map(|(at, _)| *at)
    }

    fn pop_due(&mut self, now: Millis) -> Option<usize> {
        if self.next()? > now {
            return None;
        }

        let (_, job) = self.queue.pop_first()?;
        self.times.remove(&job);
        Some(job)
    }
}

struct Driver<'a> {
    jobs: &'a [Job],
    settings: &'a Settings,
    /// The time of the log plus [`WARM_UP`]. It serves as cluster time and as time of day.
    now: Millis,
    state: State,
    /// Log index of the last entry.
    index: u64,
    proposals: Vec<(Proposer, Command)>,
    leader: Leader,
    /// The inputs that the leader has not handled yet.
    inputs: VecDeque<Input>,
    pacing: LeaderPacing,
    stack_wakes: StackWakes,
    agents: Agents,
    /// Number of the jobs that have been submitted.
    submitted: usize,
    /// The start of each job that has started, by its index, in the time of the log.
    starts: BTreeMap<usize, Millis>,
    /// The last time at which a task ran, or no job waited.
    idle_since: Millis,
}

/// Returns the start time of each job. The jobs must be in the order of their submission.
pub(super) fn start_times(jobs: &[Job], settings: &Settings) -> Result<Vec<Millis>, ReplayError> {
    let mut driver = Driver::new(jobs, settings);
    while driver.starts.len() < jobs.len() {
        driver.step()?;
        driver.advance_clock()?;
    }
    Ok(driver.starts.into_values().collect())
}

fn stamp(index: u64, now: Millis) -> CommandStamp {
    CommandStamp { index, position: 0, term: TERM, now, wall: WallMillis(now.0) }
}

fn stack_name(job: usize) -> String {
    format!("{STACK_PREFIX}{job}")
}

fn job_of(stack: &str) -> usize {
    let index = stack.strip_prefix(STACK_PREFIX).and_then(|index| index.parse().ok());
    index.expect("all stacks and frameworks have their name from `stack_name`")
}

impl<'a> Driver<'a> {
    fn new(jobs: &'a [Job], settings: &'a Settings) -> Self {
        let now = jobs.first().map_or(Millis::ZERO, |job| job.submitted);
        let index = 1;
        let mut state = State::new();
        let begin = BeginTerm {
            cluster: ClusterId([0xc1; 16]),
            incarnation: 1,
            level: FEATURE_LEVEL_MAX,
            policy: None,
            election: None,
        };
        state.apply(stamp(index, now), Command::BeginTerm(begin));

        let config =
            Config { ping_timeout: PING_TIMEOUT, unresponsive_after: PING_TIMEOUT, ..Config::default() };
        let (leader, outputs) = Leader::begin(config, &state, index, now);
        let links = (1..=settings.machines).map(|serial| Link { term: TERM, serial: serial.into() });

        let mut driver = Self {
            jobs,
            settings,
            now,
            state,
            index,
            proposals: Vec::new(),
            leader,
            inputs: links.map(|link| registration(link, settings)).collect(),
            pacing: LeaderPacing::new(settings.stretch),
            stack_wakes: StackWakes::default(),
            agents: Agents::default(),
            submitted: 0,
            starts: BTreeMap::new(),
            idle_since: now,
        };
        driver.carry_out(outputs).expect("a cluster without tasks kills none");
        driver
    }

    /// Does everything that is due in this millisecond.
    fn step(&mut self) -> Result<(), ReplayError> {
        self.commit()?;
        self.submit_jobs()?;
        while let Some(report) = self.agents.end_task(self.now) {
            self.inputs.push_back(report);
            self.pacing.note_event(self.now);
        }

        self.run_leader()?;
        if self.leader_wake() == Some(self.now) {
            let proposals = self.proposals.len();
            self.inputs.push_back(Input::Wake);
            self.run_leader()?;
            self.pacing.note_wake(self.now, self.proposals.len() > proposals);
        }

        while let Some(job) = self.stack_wakes.pop_due(self.now) {
            self.decide(job);
        }
        Ok(())
    }

    fn advance_clock(&mut self) -> Result<(), ReplayError> {
        let next_commit = self.now.saturating_add(COMMIT_TIME);
        if self.proposals.is_empty() {
            let times =
                [self.next_submission(), self.agents.next_end(), self.leader_wake(), self.stack_wakes.next()];
            self.now = times.into_iter().flatten().min().unwrap_or(Millis::FOREVER).max(next_commit);
        } else {
            self.now = next_commit;
        }

        if self.agents.next_end().is_some() || self.starts.len() == self.submitted {
            self.idle_since = self.now;
        }
        if self.now.saturating_sub(self.idle_since) > Millis::from_secs(IDLE_DAYS_MAX * 86_400)
            && let Some(job) = (0..self.submitted).find(|job| !self.starts.contains_key(job))
        {
            return Err(ReplayError::Stuck { job: self.jobs[job].number });
        }
        Ok(())
    }

    // The log.

    /// Applies all proposals as one entry.
    fn commit(&mut self) -> Result<(), ReplayError> {
        if self.proposals.is_empty() {
            return Ok(());
        }

        self.index += 1;
        let index = self.index;
        let mut changes = Vec::new();
        let mut effects = Vec::new();
        let mut answers = Vec::new();
        for (position, (proposer, command)) in (0..).zip(std::mem::take(&mut self.proposals)) {
            let applied = self.state.apply(CommandStamp { position, ..stamp(index, self.now) }, command);
            changes.extend(applied.changes);
            effects.extend(applied.effects);
            match (proposer, applied.outcome) {
                (Proposer::Leader(id), outcome) => answers.push(Input::Answered { id, outcome, index }),
                (Proposer::Stack(job), _) => self.stack_wakes.set(job, self.now),
                (Proposer::User(_), Outcome::StackChanged(_)) => {}
                (Proposer::User(job), outcome) => {
                    let reason = format!("{outcome:?}");
                    return Err(ReplayError::Refused { job: self.jobs[job].number, reason });
                }
            }
        }

        for change in &changes {
            if let Change::Stack(name) = change {
                self.stack_wakes.set(job_of(name), self.now);
            }
        }
        self.inputs.push_back(Input::Applied { index, changes, effects });
        self.inputs.extend(answers);
        Ok(())
    }

    // Jobs.

    fn next_submission(&self) -> Option<Millis> {
        self.jobs.get(self.submitted).map(|job| job.submitted.saturating_add(WARM_UP))
    }

    fn submit_jobs(&mut self) -> Result<(), ReplayError> {
        while self.next_submission().is_some_and(|at| at <= self.now) {
            let job = self.submitted;
            let request = self.jobs[job].submission(&stack_name(job), self.settings)?;
            self.proposals.push((Proposer::User(job), Command::ChangeStack(request)));
            self.submitted += 1;
            self.pacing.note_event(self.now);
        }
        Ok(())
    }

    fn decide(&mut self, job: usize) {
        let name = stack_name(job);
        let Some(stack) = self.state.stack(&name) else { return };

        // The history of ended jobs would only slow down the replay.
        if stack.is_ended_run() && !stack.is_removing && self.starts.contains_key(&job) {
            let request = change_stack(&name, stack.revision(), StackChange::Remove);
            self.proposals.push((Proposer::User(job), Command::ChangeStack(request)));
            return;
        }

        let inputs = Inputs {
            now: self.now,
            wall: WallMillis(self.now.0),
            conditions: &ConditionsByAgent::new(),
            last_shortage: None,
            pulls: None,
        };
        let decision = decide(&self.state, stack, inputs);
        if let Some(step) = decision.step {
            self.proposals.push((Proposer::Stack(job), Command::StepStack(step)));
            return;
        }

        let age = self.log_time().saturating_sub(self.jobs[job].submitted);
        let poll = decision.poll.map(|due| poll_time(self.now, due, age, self.settings.stretch));
        if let Some(at) = decision.timer.into_iter().chain(poll).min() {
            self.stack_wakes.set(job, at);
        }
    }

    fn log_time(&self) -> Millis {
        self.now.saturating_sub(WARM_UP)
    }

    // The leader and its agents.

    fn leader_wake(&self) -> Option<Millis> {
        self.leader.next_wake().map(|due| self.pacing.wake_time(due.max(self.now)))
    }

    fn run_leader(&mut self) -> Result<(), ReplayError> {
        while let Some(input) = self.inputs.pop_front() {
            let outputs = self.leader.step(&self.state, self.now, input);
            self.carry_out(outputs)?;
        }
        Ok(())
    }

    fn carry_out(&mut self, outputs: Vec<Output>) -> Result<(), ReplayError> {
        for output in outputs {
            match output {
                Output::Propose { id, command } => self.proposals.push((Proposer::Leader(id), command)),
                Output::Send { link, message: ToAgent::Ping { number } } => {
                    self.inputs.push_back(Input::Pong {
                        link,
                        number,
                        conditions: AgentConditions::default(),
                    });
                }
                Output::Send { link, message: ToAgent::Effect(effect) } => self.act_as_agent(link, effect)?,
                Output::Send { .. } | Output::CloseLink { .. } | Output::Perform(_) => {}
            }
        }
        Ok(())
    }

    fn act_as_agent(&mut self, link: Link, effect: Effect) -> Result<(), ReplayError> {
        match effect {
            Effect::RunTask { framework, task, launch, .. } => {
                self.start_task(link, TaskKey { framework, task, launch });
            }
            Effect::SendAcknowledgement { framework, task, launch, uuid, .. } => {
                let acknowledged = vec![(framework, task, launch, uuid)];
                let message = FromAgent::Forgot { acknowledged, frameworks: Vec::new() };
                self.inputs.push_back(Input::FromAgent { link, message });
            }
            Effect::ShutdownFramework { framework, .. } => {
                let message = FromAgent::Forgot { acknowledged: Vec::new(), frameworks: vec![framework] };
                self.inputs.push_back(Input::FromAgent { link, message });
            }
            // No job exceeds its limit, and an early end would make the waits of the others look better.
            Effect::KillTask { framework, .. } => {
                return Err(ReplayError::Killed { job: self.jobs[job_of(framework.as_str())].number });
            }
            _ => {}
        }
        Ok(())
    }

    fn start_task(&mut self, link: Link, key: TaskKey) {
        let job = job_of(key.framework.as_str());
        self.starts.insert(job, self.log_time());
        self.pacing.note_event(self.now);

        let end = self.now.saturating_add(self.jobs[job].run_time);
        self.inputs.push_back(self.agents.start_task(link, key, end));
    }
}
