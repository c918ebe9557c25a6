//! The part of one state that a user may see, with the rows and sums that the pages share.
//!
//! Building a view reads every agent and task once. The master caches views, so the overview does not.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{Arc, OnceLock},
};

use mesarch_state::{
    Published, State, Viewer,
    model::{Agent, Attachment, COMPLETED_TASKS_MAX, DrainState, Framework, Task},
};
use mesarch_types::{
    AgentId, FrameworkId, Millis, Quantities, Role, TaskState, WallMillis, acl::Permissions,
};

use crate::{
    amounts::{Amounts, Kind, Usage},
    components::Tone,
    fields,
    format::{HOUR_MS, shortened, words},
    pages::OverviewData,
    route::{Section, encode},
};

/// The part of one state that a user may see.
#[derive(Debug)]
pub struct View {
    pub(crate) state: State,
    /// Log index of the state.
    pub index: u64,
    /// The time at which the view was built.
    pub(crate) built: WallMillis,
    /// True if the ACLs can hide objects from the user.
    pub(crate) is_restricted: bool,
    prefix: String,
    /// Present agents, then unreachable ones.
    pub(crate) agents: Vec<AgentRow>,
    agent_positions: HashMap<AgentId, usize>,
    /// Present frameworks, then removed ones.
    pub(crate) frameworks: Vec<FrameworkRow>,
    framework_positions: HashMap<FrameworkId, usize>,
    pub(crate) tasks: Vec<TaskRow>,
    /// The usage of each role, without its subroles.
    pub(crate) role_usage: BTreeMap<Role, Usage>,
    /// The resources of all agents except unreachable ones.
    pub(crate) total: Amounts,
    /// The agents by status.
    pub(crate) agent_counts: BTreeMap<AgentStatus, usize>,
    overview: OnceLock<OverviewData>,
    consumption: OnceLock<BTreeMap<Role, Quantities>>,
}

/// The status of an agent, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AgentStatus {
    Unreachable,
    Disconnected,
    Draining,
    Drained,
    Deactivated,
    /// The machine is down for maintenance.
    Down,
    Active,
}

#[derive(Debug)]
pub(crate) struct AgentRow {
    pub(crate) agent: Arc<Agent>,
    pub(crate) status: AgentStatus,
    /// The start of `status`, if the state has it.
    pub(crate) since: Option<WallMillis>,
    /// `region/zone`; empty without a fault domain.
    pub(crate) zone: String,
    pub(crate) total: Amounts,
    pub(crate) usage: Usage,
    /// The largest used share of CPUs, memory and GPUs.
    pub(crate) load: f64,
    /// Number of tasks that have not ended.
    pub(crate) tasks: usize,
    /// Positions of all tasks of the agent in [`View::tasks`].
    task_positions: Vec<usize>,
    /// Number of tasks that failed in the last hour.
    pub(crate) failures: usize,
}

#[derive(Debug)]
pub(crate) struct FrameworkRow {
    pub(crate) framework: Arc<Framework>,
    /// The name for display, or the id of a framework without a name.
    pub(crate) name: String,
    /// The id after [`WHOLE_ID_MARK`], if it needs one.
    marked_id: Option<String>,
    pub(crate) removed: Option<WallMillis>,
    pub(crate) usage: Usage,
    /// Positions of the framework's tasks in [`View::tasks`].
    pub(crate) tasks: std::ops::Range<usize>,
    /// Number of tasks that have not ended.
    pub(crate) live_tasks: usize,
    /// Number of tasks that failed in the last hour.
    pub(crate) failures: usize,
    /// True if the framework has declined resources for more than ten seconds.
    pub(crate) has_filters: bool,
}

#[derive(Debug)]
pub(crate) struct TaskRow {
    pub(crate) task: Arc<Task>,
    /// Position in [`View::frameworks`].
    pub(crate) framework: usize,
    /// Position in [`View::agents`]; `None` if the agent was removed.
    pub(crate) agent: Option<usize>,
    pub(crate) state: TaskState,
    /// Times of the first and of the last status; `None` before the first status.
    pub(crate) times: Option<(WallMillis, WallMillis)>,
}

impl AgentStatus {
    pub(crate) fn label(self) -> String {
        format!("{self:?}")
    }

    pub(crate) fn tone(self) -> Tone {
        match self {
            Self::Unreachable | Self::Disconnected => Tone::Lost,
            Self::Draining => Tone::Warn,
            Self::Drained | Self::Deactivated | Self::Down => Tone::Off,
            Self::Active => Tone::Run,
        }
    }

    /// Returns true if the masters have removed the agent's resources from the cluster.
    pub(crate) fn is_away(self) -> bool {
        matches!(self, Self::Unreachable | Self::Down)
    }
}

pub(crate) fn state_label(state: TaskState) -> String {
    words(&format!("{state:?}"))
}

/// Returns the value of the parameter `state` for tasks in this state.
pub(crate) fn state_parameter(state: TaskState) -> String {
    state.name().trim_start_matches("TASK_").to_lowercase()
}

pub(crate) fn state_tone(state: TaskState) -> Tone {
    match state {
        TaskState::Staging | TaskState::Starting => Tone::Wait,
        TaskState::Running => Tone::Run,
        TaskState::Killing => Tone::Warn,
        TaskState::Finished => Tone::Done,
        TaskState::Killed => Tone::Off,
        TaskState::Failed | TaskState::Error => Tone::Bad,
        _ => Tone::Lost,
    }
}

impl AgentRow {
    /// Returns the unused resources that cannot be offered because of the agent's status.
    pub(crate) fn out_of_service(&self) -> Amounts {
        if self.status == AgentStatus::Active {
            Amounts::default()
        } else {
            self.total.without(self.usage.used)
        }
    }
}

impl TaskRow {
    pub(crate) fn started(&self) -> Option<WallMillis> {
        self.times.map(|(first, _)| first)
    }

    pub(crate) fn ended(&self) -> Option<WallMillis> {
        self.times.filter(|_| self.state.is_terminal()).map(|(_, last)| last)
    }

    /// Returns the time of the failure, if the task has failed since `since`.
    pub(crate) fn failed_since(&self, since: u64) -> Option<WallMillis> {
        self.ended().filter(|ended| self.state == TaskState::Failed && ended.0 >= since)
    }
}

impl FrameworkRow {
    /// Returns true for a removed framework, and for a detached run whose tasks have ended.
    pub(crate) fn has_ended(&self) -> bool {
        self.removed.is_some() || self.framework.is_ended_run()
    }

    /// Returns true if the state has dropped tasks that ended since `since`.
    pub(crate) fn lacks_history(&self, since: u64) -> bool {
        let completed = &self.framework.completed;
        let oldest = completed.front().and_then(|task| task.statuses.last());
        completed.len() >= COMPLETED_TASKS_MAX && oldest.is_some_and(|last| last.at.0 > since)
    }
}

/// Returns the beginning of all ids that this cluster assigns.
fn id_prefix(state: &State) -> String {
    state.cluster().map(|cluster| format!("{cluster}-")).unwrap_or_default()
}

/// Marks the whole id of a framework that has chosen an id in the form of a short one.
const WHOLE_ID_MARK: char = '=';

/// Returns true if a text has the form of an assigned id without the cluster's prefix, such as `1-0007` or `1-S7`.
fn is_short_id(text: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    text.split_once('-')
        .is_some_and(|(first, second)| is_number(first) && is_number(second.trim_start_matches('S')))
}

/// Returns the id that a name in a path stands for. The result does not depend on the other objects, so that no framework can
/// take over the address of another one.
fn full_id(prefix: &str, name: &str) -> String {
    match name.strip_prefix(WHOLE_ID_MARK) {
        Some(whole) => whole.to_owned(),
        None if is_short_id(name) => format!("{prefix}{name}"),
        None => name.to_owned(),
    }
}

/// Finds a present or removed framework by its name in a path.
pub(crate) fn find_framework<'a>(state: &'a State, name: &str) -> Option<&'a Framework> {
    let id = full_id(&id_prefix(state), name).into();
    state.framework(&id).or_else(|| state.removed_framework(&id)?.record.as_deref())
}

impl View {
    /// Builds the view of a user with these permissions.
    pub fn new(published: &Published, permissions: &Permissions, now: WallMillis) -> Self {
        let is_restricted = !Viewer(permissions).sees_all();
        let state = match is_restricted {
            true => Viewer(permissions).restrict(&published.state),
            false => published.state.clone(),
        };
        let mut view = Self {
            prefix: id_prefix(&state),
            state: state.clone(),
            index: published.index,
            built: now,
            is_restricted,
            agents: Vec::new(),
            agent_positions: HashMap::new(),
            frameworks: Vec::new(),
            framework_positions: HashMap::new(),
            tasks: Vec::with_capacity(state.counts().tasks),
            role_usage: BTreeMap::new(),
            total: Amounts::default(),
            agent_counts: BTreeMap::new(),
            overview: OnceLock::new(),
            consumption: OnceLock::new(),
        };
        view.add_frameworks(&state);
        view.add_agents(&state);
        (0..view.frameworks.len()).for_each(|position| view.add_tasks(&state, position));
        view
    }

    fn add_frameworks(&mut self, state: &State) {
        let filtering: HashSet<_> = state.filters().map(|filter| filter.framework).collect();
        let present = state.frameworks().map(|framework| (Arc::new(framework.clone()), None));
        let removed =
            state.removed_frameworks().filter_map(|(_, it)| Some((it.record.clone()?, Some(it.wall))));
        for (framework, removed) in present.chain(removed) {
            self.framework_positions.insert(framework.id.clone(), self.frameworks.len());
            let (has_filters, usage) = (filtering.contains(&framework.id), Usage::default());
            let (tasks, live_tasks, failures) = (0..0, 0, 0);
            let name = Some(&*framework.spec.name).filter(|name| !name.trim().is_empty());
            let id = framework.id.as_str();
            self.frameworks.push(FrameworkRow {
                marked_id: (is_short_id(id) || id.starts_with(WHOLE_ID_MARK))
                    .then(|| format!("{WHOLE_ID_MARK}{id}")),
                name: shortened(name.unwrap_or(id)),
                framework,
                removed,
                usage,
                tasks,
                live_tasks,
                failures,
                has_filters,
            });
        }
    }

    fn add_agents(&mut self, state: &State) {
        for agent in state.agent_arcs() {
            let (status, since) = match (state.attachment(agent), agent.administration.drain) {
                (Attachment::Detached { at, .. }, _) => (AgentStatus::Disconnected, Some(self.wall_time(at))),
                (_, Some(drain)) if drain.state == DrainState::Draining => {
                    (AgentStatus::Draining, Some(drain.since))
                }
                (_, Some(_)) => (AgentStatus::Drained, None),
                _ if agent.administration.deactivated => (AgentStatus::Deactivated, None),
                _ => (AgentStatus::Active, None),
            };
            self.add_agent(agent, status, since);
        }
        for away in state.unreachable_agents() {
            let is_down = state.is_down(&away.agent.spec.hostname);
            let status = if is_down { AgentStatus::Down } else { AgentStatus::Unreachable };
            self.add_agent(&away.agent, status, Some(away.wall));
        }
    }

    fn add_agent(&mut self, agent: &Arc<Agent>, status: AgentStatus, since: Option<WallMillis>) {
        let (total, none, mut usage) = (Amounts::of(&agent.total()), Amounts::default(), Usage::default());
        let used = agent.ledger.used().iter().map(|(holder, it)| (holder, Amounts::of(it), none));
        let offered = agent.ledger.offered().iter().map(|(holder, it)| (holder, none, Amounts::of(it)));
        for ((framework, role), used, offered) in used.chain(offered) {
            let held = Usage { used, offered };
            usage += held;
            *self.role_usage.entry(role.clone()).or_default() += held;
            if let Some(position) = self.framework_positions.get(framework) {
                self.frameworks[*position].usage += held;
            }
        }
        if !status.is_away() {
            self.total += total;
        }
        let zone =
            fields::fault_domain(agent).map(|(region, zone)| format!("{region}/{zone}")).unwrap_or_default();
        let (_, load) = usage.used.largest_share(total, &[Kind::Cpus, Kind::Memory, Kind::Gpus]);
        *self.agent_counts.entry(status).or_default() += 1;
        self.agent_positions.insert(agent.id.clone(), self.agents.len());
        let (agent, tasks, task_positions, failures) = (agent.clone(), 0, Vec::new(), 0);
        self.agents.push(AgentRow {
            agent,
            status,
            since,
            zone,
            total,
            usage,
            load,
            tasks,
            task_positions,
            failures,
        });
    }

    fn add_tasks(&mut self, state: &State, position: usize) {
        let (framework, first) = (self.frameworks[position].framework.clone(), self.tasks.len());
        let unreachable = framework.unreachable.iter().filter_map(|(task, agent)| {
            state.unreachable_agent(agent)?.tasks.get(&(framework.id.clone(), task.clone()))
        });
        for task in state.task_arcs_of(&framework.id).chain(unreachable).chain(&framework.completed) {
            let agent = self.agent_positions.get(&task.agent).copied();
            let times =
                task.statuses.first().zip(task.statuses.last()).map(|(first, last)| (first.at, last.at));
            let row = TaskRow { task: task.clone(), framework: position, agent, state: task.state, times };
            let live = usize::from(!row.state.is_terminal());
            let failed = usize::from(row.failed_since(self.hour_ago()).is_some());
            self.frameworks[position].live_tasks += live;
            self.frameworks[position].failures += failed;
            if let Some(agent) = agent {
                self.agents[agent].tasks += live;
                self.agents[agent].task_positions.push(self.tasks.len());
                self.agents[agent].failures += failed;
            }
            self.tasks.push(row);
        }
        self.frameworks[position].tasks = first..self.tasks.len();
    }

    /// Returns the framework that a path names, unless it was removed.
    pub fn present_framework(&self, id: &str) -> Option<&Framework> {
        self.find_framework(id).filter(|row| row.removed.is_none()).map(|row| &*row.framework)
    }

    /// Number of agents, including unreachable ones.
    pub fn agent_count(&self) -> usize {
        self.agents.len()
    }

    pub(crate) fn agents_with(&self, status: AgentStatus) -> usize {
        self.agent_counts.get(&status).copied().unwrap_or_default()
    }

    pub(crate) fn overview(&self) -> &OverviewData {
        self.overview.get_or_init(|| OverviewData::new(self))
    }

    /// Returns the resources that count for the quota of a top-level role: reserved and used ones.
    pub(crate) fn consumption(&self, role: &Role) -> Quantities {
        self.consumption
            .get_or_init(|| self.state.consumption_in_use())
            .get(role)
            .cloned()
            .unwrap_or_default()
    }

    pub(crate) fn hour_ago(&self) -> u64 {
        self.built.0.saturating_sub(HOUR_MS)
    }

    /// Converts cluster time to the time of day.
    pub(crate) fn wall_time(&self, at: Millis) -> WallMillis {
        WallMillis(self.state.wall().0.saturating_add(at.0).saturating_sub(self.state.now().0))
    }

    /// Returns the name of an agent or framework in paths: its id, without the cluster's prefix if possible.
    pub(crate) fn short<'a>(&'a self, id: &'a (impl AsRef<str> + ?Sized)) -> &'a str {
        let id = id.as_ref();
        let marked = || self.framework(id)?.marked_id.as_deref();
        id.strip_prefix(&self.prefix).filter(|rest| is_short_id(rest)).or_else(marked).unwrap_or(id)
    }

    /// The inverse of [`Self::short`].
    pub(crate) fn full_id(&self, name: &str) -> String {
        full_id(&self.prefix, name)
    }

    pub(crate) fn agent(&self, id: &str) -> Option<&AgentRow> {
        self.agent_positions.get(id).map(|position| &self.agents[*position])
    }

    /// Finds an agent by its id, or by a host name that no other agent has. Unreachable agents count only if the host has no
    /// other one.
    pub(crate) fn find_agent(&self, name: &str) -> Option<&AgentRow> {
        self.agent(&self.full_id(name)).or_else(|| {
            let mut named = self.agents.iter().filter(|row| &*row.agent.spec.hostname == name);
            let first = named.next()?;
            named
                .next()
                .is_none_or(|second| second.status.is_away() && !first.status.is_away())
                .then_some(first)
        })
    }

    pub(crate) fn framework(&self, id: &str) -> Option<&FrameworkRow> {
        self.framework_positions.get(id).map(|position| &self.frameworks[*position])
    }

    pub(crate) fn find_framework(&self, id: &str) -> Option<&FrameworkRow> {
        self.framework(&self.full_id(id))
    }

    pub(crate) fn tasks_of(&self, row: &FrameworkRow) -> &[TaskRow] {
        &self.tasks[row.tasks.clone()]
    }

    pub(crate) fn tasks_on<'a>(&'a self, row: &'a AgentRow) -> impl Iterator<Item = &'a TaskRow> {
        row.task_positions.iter().map(|position| &self.tasks[*position])
    }

    pub(crate) fn agent_path(&self, id: &AgentId) -> String {
        Section::Agents.object_path(self.short(id))
    }

    pub(crate) fn framework_path(&self, id: &FrameworkId) -> String {
        Section::Frameworks.object_path(self.short(id))
    }

    pub(crate) fn task_path(&self, task: &Task) -> String {
        format!(
            "{}/{}",
            Section::Tasks.object_path(self.short(&task.framework)),
            encode(task.spec.id.as_str())
        )
    }
}
