//! Finds everything that needs the attention of an operator. The command line, the web UI and the alerts show
//! this list.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use mesarch_proto::cluster::{Kind, Problem, master, problem::Code};
use mesarch_state::model::{PolicyFault, Task, stack::Fingerprint};
use mesarch_types::{AgentId, Millis, Reason, Source, TaskState, WallMillis, text::first_few};

use crate::{
    AgentRow, AgentState, BlockedPath, FrameworkRow, FrameworkState, Health, Member, TaskRow, View,
    format::{MINUTE_MS, agreeing, count, counted, duration, percent, precise_duration, share, shortened},
    messages::seconds,
    reports,
    view::has_stack_principal,
};

/// Maximum number of ids in a problem.
const IDS_MAX: usize = 100;
/// Maximum number of problems with one code.
pub(crate) const SAME_CODE_MAX: usize = 20;
/// Number of terms within [`ELECTION_WINDOW_MS`] from which elections count as frequent.
const FREQUENT_ELECTIONS_MIN: usize = 3;
/// Time in which elections are counted. The problem ends after half of this time without an election.
const ELECTION_WINDOW_MS: u64 = 30_000;
/// Time for which a drain without live tasks may wait for frameworks, in milliseconds.
const DRAIN_WAIT_MS: u64 = 10_000;
/// Number of minutes in which failures count as recent.
const RECENT_MINUTES: usize = 10;
/// Number of recent failures up to which failures need no attention.
const FAILURES_TOLERATED: usize = 5;
/// Number of failures in a row from which an agent is suspected.
const FAILURES_IN_A_ROW: usize = 3;
/// Age from which a hold that keeps room idle needs attention.
const LASTING_HOLD_MS: u64 = 3_600_000;

/// Agents with running or finished tasks, by the position of the framework and [`View::template_of`].
type Successes<'a> = BTreeMap<(usize, Option<(&'a str, Fingerprint)>), BTreeSet<&'a AgentId>>;

pub(crate) fn problem(
    code: Code,
    cause: String,
    consequence: impl Into<String>,
    remedy: impl Into<String>,
) -> Problem {
    let is_critical = matches!(
        code,
        Code::NoLeader
            | Code::HistoryLost
            | Code::ServiceDown
            | Code::CommitsStalled
            | Code::FrequentElections
            | Code::MasterFull
            | Code::AgentsUnreachable
            | Code::AgentsDisconnected
            | Code::AgentsUnresponsive
            | Code::RemovalsHeld
            | Code::TasksFailing
    );
    let consequence = consequence.into();
    let remedy = remedy.into();
    Problem { code: code.into(), is_critical, cause, consequence, remedy, ..Problem::default() }
}

/// Adds the affected objects and the start time to a problem.
pub(crate) fn about(
    problem: Problem,
    kind: Kind,
    ids: impl IntoIterator<Item = impl ToString>,
    since: Option<WallMillis>,
) -> Problem {
    let ids = ids.into_iter().take(IDS_MAX).map(|id| id.to_string()).collect();
    Problem { kind: kind.into(), ids, since: since.map(seconds), ..problem }
}

impl View {
    /// Returns all problems, the most urgent one first.
    pub fn problems(&self, health: &Health) -> Vec<Problem> {
        let mut problems: Vec<Problem> = Vec::new();
        problems.extend(leadership(health));
        problems.extend(health.members.iter().filter_map(|member| of_master(health, member)));
        let paths = health.blocked_paths.iter().filter_map(|path| of_blocked_path(health, path));
        problems.extend(paths.take(SAME_CODE_MAX));
        problems.extend(invalid_state(health));
        problems.extend(lost_history(health));

        problems.extend(self.frequent_elections(health.now_ms));
        problems.extend(overloaded_leader(health));
        problems.extend(held_removals(health));
        problems.extend(self.policy_problem(PolicyFault::Failing));
        problems.extend(self.policy_problem(PolicyFault::OverBudget));
        problems.extend(self.forwarder_problems(&health.forwarders));
        problems.extend(self.cached_row_problems.get_or_init(|| self.of_rows()).iter().cloned());

        for code in [Code::FrameworkDisconnected, Code::FrameworkHoarding, Code::FrameworkStarving] {
            let rows = self.frameworks.iter().filter(|row| row.problem(health) == Some(code));
            problems.extend(rows.take(SAME_CODE_MAX).map(|row| self.of_framework(row, code, health)));
        }

        point_to_path_to_leader(health, &mut problems);
        problems.sort_by_key(|problem| {
            let code = problem.code();
            (code != Code::ServiceDown, code != Code::HistoryLost, problem.code)
        });
        problems
    }

    fn frequent_elections(&self, now_ms: u64) -> Option<Problem> {
        let starts = self.state.term_starts();
        let last = starts.last().filter(|last| last.at.0 + ELECTION_WINDOW_MS / 2 > now_ms)?;
        let recent: Vec<_> =
            starts.iter().filter(|start| start.at.0 + ELECTION_WINDOW_MS > last.at.0).collect();
        if recent.len() < FREQUENT_ELECTIONS_MIN {
            return None;
        }

        let found = problem(
            Code::FrequentElections,
            format!("A leader was elected {} times within {}", recent.len(), duration(ELECTION_WINDOW_MS)),
            "Agents and frameworks must connect again each time",
            "`mesarch events elected` has the cause of each election",
        );
        Some(about(found, Kind::Master, [""; 0], Some(recent[0].at)))
    }

    fn policy_problem(&self, fault: PolicyFault) -> Option<Problem> {
        let since = self.state.policy_script()?.present(fault)?.at;
        let name = self.state.policy();
        let found = match fault {
            PolicyFault::Failing => problem(
                Code::PolicyFailing,
                format!("The allocation policy {name} fails for some roles or frameworks"),
                "They come last, and get only what the others leave",
                "`mesarch policy get` shows the error. Set a corrected file, or run `mesarch policy set drf`",
            ),
            PolicyFault::OverBudget => problem(
                Code::PolicyOverBudget,
                format!("The allocation policy {name} needs more operations than its budget allows"),
                "The policy drf then decides for a second",
                "`mesarch policy get` shows the cost. A policy is cheaper if it is shorter, or does not use `agent`",
            ),
        };
        Some(Problem { since: Some(seconds(since)), ..found })
    }

    fn of_rows(&self) -> Vec<Problem> {
        let states = [
            AgentState::Unreachable,
            AgentState::Disconnected,
            AgentState::Unresponsive,
            AgentState::Replaced,
            AgentState::Full,
        ];
        let mut problems: Vec<_> = states.into_iter().filter_map(|state| self.of_agents_in(state)).collect();
        problems.extend(self.witnesses_of_lost_history());
        problems.extend(self.condition_problems());
        problems.extend(self.failing_agents().take(SAME_CODE_MAX));
        problems.extend(self.agents.iter().filter_map(|row| self.stuck_drain(row)).take(SAME_CODE_MAX));
        problems.extend(self.rising_failures());
        problems.extend(self.frameworks.iter().filter_map(|row| self.lasting_hold(row)).take(SAME_CODE_MAX));
        problems.extend(self.stack_problems(&self.stacks().collect::<Vec<_>>()));
        problems
    }

    fn witnesses_of_lost_history(&self) -> Option<Problem> {
        let is_witness = |row: &&AgentRow| self.state.is_witness_of_lost_history(&row.agent);
        let rows: Vec<&AgentRow> = self.agents.iter().filter(is_witness).collect();
        let since = rows.iter().filter_map(|row| row.agent.silence).map(|silence| silence.since).min()?;

        let names = first_few(rows.iter().map(|row| self.agent_label(row)));
        let found = problem(
            Code::HistoryLost,
            format!(
                "The masters have lost changes, as reported by {}: {names}",
                counted(rows.len(), "agent")
            ),
            "The masters continue from an older state, as after the rollback of their disks. They refuse such an \
             agent, so its tasks continue, and none of them is replaced",
            "Restore the newest backup, as the runbook describes under \"When the cluster has lost history\". If no \
             disk was reset, the agent is faulty, and `mesarch gone` removes it",
        );
        let ids = rows.iter().map(|row| &row.agent.id);
        Some(about(found, Kind::Agent, ids, Some(self.state.wall_time(since))))
    }

    fn of_agents_in(&self, state: AgentState) -> Option<Problem> {
        let needs_attention = |row: &&AgentRow| {
            row.state == state
                && (state != AgentState::Replaced || row.tasks > 0)
                && !self.state.is_witness_of_lost_history(&row.agent)
        };
        let rows: Vec<&AgentRow> = self.agents.iter().filter(needs_attention).collect();
        let cause = match rows[..] {
            [] => return None,
            [row] => format!("Agent {} is {state}", self.agent_label(row)),
            _ => {
                let names = first_few(rows.iter().map(|row| self.agent_label(row)));
                format!("{} are {state}{}: {names}", counted(rows.len(), "agent"), common_location(&rows))
            }
        };

        let mut affected = match rows.iter().map(|row| row.tasks).sum() {
            0 if self.is_restricted => "No task that you may see is affected".to_owned(),
            0 => "No task is affected".to_owned(),
            tasks => format!("{} may still run there", counted(tasks, "task")),
        };
        let mut remedy =
            "Check the machine and its agent. `mesarch gone` removes a machine that never returns".to_owned();
        let volumes = first_few(rows.iter().flat_map(|row| self.volumes_on(&row.agent.id)));
        if !volumes.is_empty() {
            affected += &format!(". The data of {volumes} is there, and its users start nowhere else");
            remedy += ". Then copy its volumes from a backup to another agent, and run `mesarch stack volume assign`";
        }

        let mut found = match state {
            AgentState::Unreachable => problem(Code::AgentsUnreachable, cause, affected, remedy),
            AgentState::Disconnected => problem(Code::AgentsDisconnected, cause, affected, remedy),
            AgentState::Unresponsive => problem(
                Code::AgentsUnresponsive,
                cause,
                affected,
                "Check the process of the agent, the disk of its work directory and its network",
            ),
            AgentState::Replaced => problem(
                Code::AgentsReplaced,
                cause,
                affected,
                "Start the agent with its earlier work directory. If that is lost, reboot the machine to end the old tasks, and run \
                 `mesarch gone` with the old id",
            ),
            _ => problem(
                Code::AgentsFull,
                cause,
                "No task starts there, for lack of disk space or file descriptors",
                "Free the disk of the work directory. The log of the agent has the figures",
            ),
        };

        if is_missing(state)
            && let Some(advice) = self.advice_on_common_cause()
        {
            found.remedy.insert_str(0, &advice);
        }

        let since = rows.iter().filter_map(|row| row.since).max();
        Some(about(found, Kind::Agent, rows.iter().map(|row| &row.agent.id), since))
    }

    /// Returns the zones in which several machines are missing, and no master or agent answers.
    pub fn lost_zones<'a>(&'a self, health: &'a Health) -> Vec<&'a str> {
        let mut missing = BTreeMap::<&str, usize>::new();
        let mut answering = BTreeSet::new();
        for row in &self.agents {
            if is_missing(row.state) {
                *missing.entry(&row.zone).or_default() += 1;
            } else if answers(row) {
                answering.insert(row.zone.as_str());
            }
        }
        for member in &health.members {
            let Some(zone) = member.domain.as_deref() else { continue };
            if health.state_of(member) == master::State::Unreachable {
                *missing.entry(zone).or_default() += 1;
            } else {
                answering.insert(zone);
            }
        }

        missing.retain(|zone, machines| *machines >= 2 && !zone.is_empty() && !answering.contains(zone));
        missing.into_keys().collect()
    }

    /// Says where to look first if the missing agents seem to have a common cause.
    fn advice_on_common_cause(&self) -> Option<String> {
        let missing: Vec<_> = self.agents.iter().filter(|row| is_missing(row.state)).collect();
        if missing.len() < 2 {
            return None;
        }

        let answering: Vec<_> = self.agents.iter().filter(|row| answers(row)).collect();
        let mut silent_zones: BTreeSet<&str> =
            missing.iter().map(|row| row.zone.as_str()).filter(|zone| !zone.is_empty()).collect();
        for row in &answering {
            silent_zones.remove(row.zone.as_str());
        }

        if !silent_zones.is_empty() && !answering.is_empty() {
            let zones = first_few(silent_zones);
            return Some(format!(
                "No agent in {zones} answers, so check the power and the network there first. "
            ));
        }
        if missing.len() > answering.len() {
            return Some("Most agents are missing, so check the network of the masters first. ".to_owned());
        }
        None
    }

    /// Finds the agents whose newest tasks have all failed.
    ///
    /// A program that fails everywhere says nothing about its agent. The executors of different programs must
    /// therefore have failed to start, or the framework must have success on another agent. In a stack, only
    /// an instance with the same template counts as that success.
    fn failing_agents(&self) -> impl Iterator<Item = Problem> {
        let is_suspect =
            |agent: &&AgentRow| agent.state == AgentState::Active && agent.failures >= FAILURES_IN_A_ROW;
        let suspects: Vec<_> = self.agents.iter().filter(is_suspect).collect();
        let successes = if suspects.is_empty() { Successes::new() } else { self.successes() };
        suspects.into_iter().filter_map(move |agent| self.failing_agent(agent, &successes))
    }

    /// Finds up to two agents for each framework with failures. They are enough to know that it has success
    /// on another agent than a given one.
    fn successes(&self) -> Successes<'_> {
        let mut successes = Successes::new();
        for (position, row) in self.frameworks.iter().enumerate().filter(|(_, row)| row.failures > 0) {
            let inactive = self.inactive_tasks_of(row).iter().map(|inactive| &*inactive.task);
            for task in
                self.state.tasks_of(&row.framework.id).chain(inactive).filter(|task| is_successful(task))
            {
                let agents = successes.entry((position, self.template_of(task))).or_default();
                if agents.len() < 2 {
                    agents.insert(&task.agent);
                } else if !row.framework.is_built_in() {
                    break;
                }
            }
        }
        successes
    }

    fn failing_agent(&self, agent: &AgentRow, successes: &Successes<'_>) -> Option<Problem> {
        // Tasks that a crash of the machine has ended say nothing about the next ones.
        let is_recent = |row: &TaskRow| !has_run(row) || row.started() >= agent.agent.reregistered;
        let has_failed = |row: &TaskRow| row.failed_since(self.hour_ago()).is_some() && is_recent(row);
        let mut newest: Vec<_> =
            self.tasks_on(agent).filter(|row| is_successful(&row.task) || has_failed(row)).collect();
        newest.sort_by_key(|row| Reverse(row.launch));
        let failed: Vec<_> = newest.into_iter().take_while(|row| has_failed(row)).collect();
        let last = failed.first()?;

        let not_started = failed.iter().filter(|row| could_not_start(row));
        let programs = not_started.map(|row| match self.template_of(&row.task) {
            Some((service, _)) => (Some(row.framework), service),
            None => (None, row.name()),
        });
        let are_different = programs.collect::<BTreeSet<_>>().len() > 1;
        let caused_by_agent = failed.iter().filter(|row| {
            let agents = successes.get(&(row.framework, self.template_of(&row.task)));
            let succeeds_elsewhere = agents.into_iter().flatten().any(|other| **other != row.task.agent);
            (are_different && could_not_start(row)) || succeeds_elsewhere
        });
        if caused_by_agent.count() < FAILURES_IN_A_ROW {
            return None;
        }

        let found = problem(
            Code::AgentFailing,
            format!("The last {} on {} failed", counted(failed.len(), "task"), self.agent_label(agent)),
            shortened(&reports::last_message(&last.task)),
            self.failing_agent_remedy(agent),
        );
        Some(about(found, Kind::Agent, [&agent.agent.id], failed.last().and_then(|row| row.ended())))
    }

    fn failing_agent_remedy(&self, agent: &AgentRow) -> String {
        let remedy = "Read the log of the agent";
        if self.agents_with(AgentState::Active) == 1 {
            return remedy.to_owned();
        }
        format!("{remedy}. `mesarch deactivate {}` keeps tasks away", self.short_id(&agent.agent.id))
    }

    /// The service and the template of a task that is an instance of a stack.
    fn template_of<'a>(&self, task: &'a Task) -> Option<(&'a str, Fingerprint)> {
        let (service, _, fingerprint) = self.state.stack_of(&task.framework)?.parse_task_id(&task.spec.id)?;
        Some((service, fingerprint))
    }

    /// The time at which a drain began, or at which the last task ended on its agent.
    pub(crate) fn last_drain_progress(&self, row: &AgentRow) -> Option<WallMillis> {
        self.tasks_on(row).filter_map(TaskRow::ended).chain(row.since).max()
    }

    fn stuck_drain(&self, row: &AgentRow) -> Option<Problem> {
        if row.state != AgentState::Draining {
            return None;
        }
        if row.tasks > 0 {
            return self.drain_without_successor(row);
        }
        // A user who does not see all tasks cannot know that they have ended.
        if self.is_restricted {
            return None;
        }

        let since = self.last_drain_progress(row);
        if since?.0 + DRAIN_WAIT_MS >= self.built.0 {
            return None;
        }

        let of_operations = row.agent.operations.iter().map(|(id, _)| id);
        let owners: BTreeSet<_> = row.agent.tasks.iter().map(|(id, _)| id).chain(of_operations).collect();
        let owners = owners.iter().filter_map(|id| Some(self.framework_label(self.framework(id.as_str())?)));
        let found = problem(
            Code::DrainStuck,
            format!("The drain of {} waits for {}", self.agent_label(row), first_few(owners)),
            "The tasks have ended, but their framework does not acknowledge this",
            format!(
                "Start or tear down the framework. `mesarch reactivate {}` takes the drain back",
                self.short_id(&row.agent.id)
            ),
        );
        Some(about(found, Kind::Agent, [&row.agent.id], since))
    }

    fn lasting_hold(&self, row: &FrameworkRow) -> Option<Problem> {
        let has_free_cpus =
            |id| self.state.agent(id).is_some_and(|agent| !agent.available().size_of("cpus").is_zero());
        let holds = row.framework.waits.iter().filter_map(|wait| wait.hold.as_ref());
        let hold =
            holds.filter(|hold| hold.places.iter().any(has_free_cpus)).min_by_key(|hold| hold.since)?;
        let since = self.state.wall_time(hold.since);
        if since.0 + LASTING_HOLD_MS > self.built.0 || !row.is_present() {
            return None;
        }

        let kind = if row.framework.is_built_in() { "stack" } else { "framework" };
        let hosts: BTreeSet<_> = hold.places.iter().map(|agent| self.state.host_of(agent)).collect();
        let found = problem(
            Code::HoldLasting,
            format!(
                "Room on {} has been held for the {kind} {} for over an hour",
                first_few(hosts),
                row.name
            ),
            "Long tasks are in its way, and only jobs with a short time limit can use the idle room",
            "`mesarch queue` shows what it needs. Ask for less, add an agent, or give jobs a `--time-limit`",
        );
        Some(about(found, Kind::Framework, [&row.framework.id], Some(since)))
    }

    fn rising_failures(&self) -> Option<Problem> {
        let failures = &self.totals().failures;
        let recent: usize = failures.per_minute[..RECENT_MINUTES].iter().sum();
        let usual = failures.usual * RECENT_MINUTES;
        if recent <= FAILURES_TOLERATED.max(3 * usual) {
            return None;
        }

        let recently = self.built.0.saturating_sub(RECENT_MINUTES as u64 * MINUTE_MS);
        let (framework, reason, tasks) = self.failure_reasons(recently).into_iter().next()?;
        let usually =
            if failures.is_incomplete { String::new() } else { format!(", usually {}", count(usual)) };
        let owner = &self.frameworks[framework];
        let kind = if owner.framework.is_built_in() { "stack" } else { "framework" };
        let part = percent(share(tasks as f64, recent as f64));

        let found = problem(
            Code::TasksFailing,
            format!("{} failed in {RECENT_MINUTES} minutes{usually}", counted(recent, "task")),
            format!("{part} are from the {kind} {}: {reason}", owner.name),
            "`mesarch get tasks --state failed` lists them",
        );
        let since = self.inactive_tasks.iter().filter_map(|row| row.failed_since(recently)).min();
        Some(about(found, Kind::Task, [""; 0], since))
    }

    fn of_framework(&self, row: &FrameworkRow, code: Code, health: &Health) -> Problem {
        let name = &row.name;
        let id = self.short_id(&row.framework.id);
        let found = match code {
            Code::FrameworkDisconnected if has_stack_principal(&row.framework) => problem(
                code,
                format!("Stack {name} is not in the restored backup"),
                "Instances that still run continue, but none is replaced, Traefik and DNS do not list them, and an agent that restarts loses their routes",
                format!(
                    "`mesarch stack deploy` with its file replaces them, and `mesarch teardown {id}` kills them. `mesarch job` does not know its jobs, and their queued tasks are lost: submit those again"
                ),
            ),
            Code::FrameworkDisconnected => problem(
                code,
                format!("Framework {name} is disconnected"),
                self.failover_consequence(row, health),
                format!("Start its scheduler. `mesarch teardown {id}` removes it now"),
            ),
            Code::FrameworkHoarding => problem(
                code,
                format!("Framework {name} does not answer its offers"),
                "Other frameworks wait for these resources until the offers expire",
                format!("Check its scheduler. `mesarch teardown {id}` removes it"),
            ),
            _ => problem(
                code,
                format!("Framework {name} gets no offers"),
                "It wants offers, and holds no resources",
                format!("`mesarch describe framework {id}` has the reason"),
            ),
        };
        about(found, Kind::Framework, [&row.framework.id], row.since)
    }

    /// Says what happens to a disconnected framework.
    pub fn failover_consequence(&self, row: &FrameworkRow, health: &Health) -> String {
        let end = health.allocation.failover_ends.get(row.framework.id.as_str());
        let when = match end.map(|end| self.wall_time(Millis(*end)).0.saturating_sub(health.now_ms)) {
            None => "after its failover timeout".to_owned(),
            Some(..MINUTE_MS) => "soon".to_owned(),
            Some(left) => format!("in about {}", duration(left.max(2 * MINUTE_MS))),
        };

        match row.live_tasks {
            0 => format!("It will be removed {when} unless it reconnects"),
            tasks => format!("Its {} will be killed {when} unless it reconnects", counted(tasks, "task")),
        }
    }
}

impl FrameworkRow {
    /// Returns the problem of the framework, if it has one.
    pub fn problem(&self, health: &Health) -> Option<Code> {
        let id = self.framework.id.as_str();
        let allocation = &health.allocation;
        let is_idle = self.live_tasks == 0 && self.framework.offers.is_empty() && !self.has_filters;
        let is_starving = allocation.waits_of(id).any(|wait| wait.is_starving);

        match self.state {
            // The slots of a stack say what it lacks.
            _ if self.framework.is_built_in() => None,
            FrameworkState::Disconnected => Some(Code::FrameworkDisconnected),
            FrameworkState::Active if allocation.hoarding.contains(id) => Some(Code::FrameworkHoarding),
            FrameworkState::Active if is_idle && is_starving => Some(Code::FrameworkStarving),
            _ => None,
        }
    }
}

fn has_run(row: &TaskRow) -> bool {
    row.task.statuses.iter().any(|status| status.state == TaskState::Running)
}

fn is_successful(task: &Task) -> bool {
    matches!(task.state, TaskState::Running | TaskState::Finished)
}

/// Returns true if the agent has failed to start the container or the built-in executor of a task.
fn could_not_start(row: &TaskRow) -> bool {
    let Some(status) = row.task.statuses.last() else { return false };
    match status.reason {
        // An executor reports this for a wrong program, image or URL, which is usually the user's mistake.
        Some(Reason::ContainerLaunchFailed) => status.source != Source::Executor,
        Some(Reason::ExecutorTerminated | Reason::ExecutorRegistrationTimeout) => {
            row.task.spec.executor.is_none() && !has_run(row)
        }
        _ => false,
    }
}

fn leadership(health: &Health) -> Option<Problem> {
    let found = match (health.leader, health.failures_tolerated) {
        (Some(_), Some(_)) => return None,
        (Some(leader), None) => problem(
            Code::LeaderSilent,
            format!("The leader, master {}, does not answer this master", health.label_of(leader)),
            "Problems that only the leader knows are not shown",
            "Check the load of the leader, and the way to its client port",
        ),
        (None, _) => problem(
            Code::NoLeader,
            "This master sees no leader".to_owned(),
            "Tasks keep running, but nothing can start or change through this master",
            format!(
                "An election needs {} of {} that reach each other. This master may be cut off from a working majority, so run `mesarch status` on the others. Only if they are lost for good, see `mesarch recover --help`",
                health.quorum(),
                counted(health.voters(), "master")
            ),
        ),
    };
    Some(about(found, Kind::Master, health.leader, None))
}

/// Returns the most specific problem of a master.
pub(crate) fn of_master(health: &Health, member: &Member) -> Option<Problem> {
    // Lost history is a problem of its own. The remedies for a master that is behind or unreachable would
    // destroy the last copy.
    if member.kept_history.is_some() {
        return None;
    }

    let state = health.state_of(member);
    let vitals = member.vitals.unwrap_or_default();
    let name = format!("Master {}", member.label_at(&member.client));
    let consequence = match health.failures_tolerated {
        _ if !member.is_voter => "It is a learner, and does not count for the quorum".to_owned(),
        Some(more @ 1..) => format!("{} more can fail", count(more)),
        Some(0) => "If another master fails, the cluster accepts no changes".to_owned(),
        None => "It does not count for the quorum".to_owned(),
    };

    // A blocked path is a problem of its own, and explains why a master is silent or behind.
    let is_blocked = health.is_blocked(member);
    let is_unhealthy = member.is_healthy == Some(false);
    let is_stalled = vitals.stall_ms.is_some() && health.leader.is_some();

    let found = if vitals.is_misplaced {
        let cause = format!("{name} runs at another address than the one in the membership");
        let remedy =
            "Its log has both addresses. Restart it with the old one, or run `mesarch members update`";
        problem(Code::MasterMisplaced, cause, "It cannot work as the leader", remedy)
    } else if state == master::State::Unreachable && !is_blocked && !member.is_voter {
        let remedy =
            format!("Start it, or run `mesarch members remove {}` if it is gone for good", member.node);
        problem(Code::MasterUnreachable, format!("{name} is unreachable"), consequence, remedy)
    } else if state == master::State::Unreachable && !is_blocked {
        // From here, a failed link between two sites looks the same as the loss of one.
        let remedy = "It may still run behind a failed network link, so check that link and its process. Only a \
                      machine that is lost for good needs a replacement";
        problem(Code::MasterUnreachable, format!("{name} is unreachable"), consequence, remedy)
    } else if vitals.lacks_resources {
        let cause = format!("{name} lacks disk space, memory or file descriptors");
        problem(Code::MasterFull, cause, "As the leader, it accepts no new work", "Its log says what to free")
    } else if let Some(ms) = vitals.slow_write_ms {
        let cause = format!("{name} needs {} for a write to its disk", precise_duration(ms));
        let remedy = "Check the disk, and stop other work on it. A master that lacks CPU time looks the same";
        problem(Code::MasterSlow, cause, "Every change waits for the disks of a majority", remedy)
    } else if state == master::State::Leader
        && let Some(ms) = vitals.stall_ms
    {
        let cause = format!("{name} leads, and has committed nothing for {}", duration(ms));
        problem(
            Code::CommitsStalled,
            cause,
            "Nothing can start or change",
            "Check the network between the masters",
        )
    } else if vitals.is_cut_off {
        let cause = format!("{name} is not reached by most agents");
        let remedy = "Agents return to a restarted master within about 10 s. If they do not, check the \
                      firewalls before its client port";
        problem(Code::MasterCutOff, cause, "It cannot work as the leader", remedy)
    } else if (is_unhealthy && !is_blocked) || is_stalled {
        let remedy = "`mesarch members list` shows whether it catches up";
        problem(Code::MasterBehind, format!("{name} is behind the leader"), consequence, remedy)
    } else {
        return None;
    };

    let is_critical = found.is_critical || (is_unhealthy && member.is_voter);
    let since = if is_unhealthy { member.health_changed_ms.map(WallMillis) } else { None };
    Some(about(Problem { is_critical, ..found }, Kind::Master, [member.node], since))
}

/// Returns one problem for all masters that keep committed entries which the leader lacks.
fn lost_history(health: &Health) -> Option<Problem> {
    let keepers: Vec<(u64, u64)> =
        health.members.iter().filter_map(|member| Some((member.node, member.kept_history?))).collect();
    if keepers.is_empty() {
        return None;
    }

    let names = first_few(
        keepers
            .iter()
            .map(|(node, index)| format!("master {} (up to entry {index})", health.label_of(*node))),
    );
    let found = problem(
        Code::HistoryLost,
        format!("The cluster has lost committed changes, which are kept only by {names}"),
        "The leader continues from an older state, as after the rollback of a disk. A master that keeps the \
         changes does not count for the quorum",
        "Do not replace such a master yet. Choose one of the two histories, as the runbook describes under \
         \"When the cluster has lost history\"",
    );
    Some(about(found, Kind::Master, keepers.iter().map(|(node, _)| node), None))
}

/// Returns one problem for all masters, because they have the same state.
fn invalid_state(health: &Health) -> Option<Problem> {
    let invariant = health.members.iter().find_map(|member| member.violated_invariant.as_ref())?;
    let found = problem(
        Code::StateInvalid,
        format!("The state of the masters violates the invariant \"{invariant}\""),
        "This is a bug in Mesarch. The cluster keeps running, but may decide wrongly",
        "Keep your older backups, save a new one with `mesarch snapshot save`, and report the bug",
    );

    let reporters = health.members.iter().filter(|member| member.violated_invariant.is_some());
    Some(about(found, Kind::Master, reporters.map(|member| member.node), None))
}

fn of_blocked_path(health: &Health, path: &BlockedPath) -> Option<Problem> {
    let label = |node| health.member(node).map(|member| member.label_at(&member.raft));
    let from = label(path.from)?;
    let to = label(path.to)?;
    let consequence = match health.failures_tolerated {
        Some(more @ 1..) => format!("{} may still fail", counted(more as usize, "master")),
        Some(0) => "If a master fails, the others may elect no leader".to_owned(),
        None => "Elections can fail".to_owned(),
    };

    let found = if path.loses_only_large_packets {
        let cause = format!("Large packets from master {from} do not reach master {to}");
        problem(
            Code::MasterPathBlocked,
            cause,
            consequence,
            "Check the MTU of both machines and of the network between them, and that both have CPU time",
        )
    } else {
        let cause = format!("Master {from} does not reach master {to}, although both run");
        problem(
            Code::MasterPathBlocked,
            cause,
            consequence,
            "Check the firewalls, routes and DNS names in this direction",
        )
    };

    let is_critical = health.failures_tolerated.unwrap_or(0) == 0;
    Some(about(Problem { is_critical, ..found }, Kind::Master, [path.from, path.to], None))
}

/// Returns false also for agents that have left or were replaced, which say nothing about the network.
fn answers(row: &AgentRow) -> bool {
    row.absence.is_none() && row.agent.silence.is_none()
}

fn is_missing(state: AgentState) -> bool {
    matches!(state, AgentState::Unreachable | AgentState::Disconnected | AgentState::Unresponsive)
}

/// Changes the remedy for absent agents if some agents still reach another master. Their machines then work.
fn point_to_path_to_leader(health: &Health, problems: &mut [Problem]) {
    let Some(leader) = health.leader.and_then(|node| health.member(node)) else { return };
    let missing = leader.vitals.unwrap_or_default().missing_agents as usize;
    if missing == 0 {
        return;
    }

    let absences = [Code::AgentsUnreachable, Code::AgentsDisconnected, Code::AgentsUnresponsive];
    for problem in problems.iter_mut().filter(|problem| absences.contains(&problem.code())) {
        problem.remedy = format!(
            "{} {} another master, but not the leader, master {}. Check the firewalls and routes to it",
            counted(missing, "agent"),
            agreeing(missing, "reaches", "reach"),
            leader.label_at(&leader.client)
        );
    }
}

fn overloaded_leader(health: &Health) -> Option<Problem> {
    let lag_ms = health.allocation.overload_lag_ms?;
    let found = problem(
        Code::LeaderOverloaded,
        format!("The leader is overloaded: its work waits for up to {}", precise_duration(lag_ms)),
        "Offers and updates are late, and lost agents are noticed and replaced later",
        "Give the masters more CPU time, or slow down the framework with the most calls; the dashboard \
         Failover shows them",
    );
    Some(about(found, Kind::Master, health.leader, None))
}

fn held_removals(health: &Health) -> Option<Problem> {
    let held = health.allocation.removals_held as usize;
    if held == 0 {
        return None;
    }

    let found = problem(
        Code::RemovalsHeld,
        format!(
            "{} lost, but not marked unreachable",
            counted(held, "agent") + agreeing(held, " is", " are")
        ),
        "Their tasks seem to run, because too many agents are disconnected at once",
        "Bring the agents back. If they stay away, raise --agent-removal-limit-percent, so that frameworks \
         learn of the loss",
    );
    Some(about(found, Kind::Agent, [""; 0], None))
}

/// Names the zone and the racks of agents, if they have one zone and at most two racks.
fn common_location(rows: &[&AgentRow]) -> String {
    let mut parts: Vec<String> = Vec::new();

    let zones: BTreeSet<&str> = rows.iter().map(|row| &*row.zone).collect();
    if zones.len() == 1
        && let Some(zone) = zones.first()
        && !zone.is_empty()
    {
        parts.push(shortened(zone));
    }

    let racks: Option<BTreeSet<_>> = rows.iter().copied().map(rack).collect();
    if let Some(racks) = racks
        && racks.len() <= 2
    {
        let names: Vec<_> = racks.into_iter().collect();
        parts.push(format!("{} {}", agreeing(names.len(), "rack", "racks"), names.join(" and ")));
    }

    if parts.is_empty() { String::new() } else { format!(", all in {}", parts.join(", ")) }
}

fn rack(row: &AgentRow) -> Option<String> {
    let attribute = row.agent.spec.attributes.iter().find(|attribute| &*attribute.name == "rack")?;
    Some(shortened(&attribute.value.to_string()))
}
