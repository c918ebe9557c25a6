//! Metrics about the whole cluster: resources, agents, frameworks, tasks and roles.
//!
//! Only the leader has them, so that sums over all masters are correct. They need a pass over all agents and tasks, so the
//! leader renders them in the background, and a scrape only copies the text. `mesarch_telemetry::names` describes them.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use mesarch_state::{
    State,
    model::{Agent, Attachment, DrainState},
};
use mesarch_types::{FrameworkId, Quantities, Role, TaskState, resource::Resources};
use metrics::gauge;
use tokio::{sync::oneshot, task::spawn_blocking, time::sleep};

use super::{LeaderHandle, LeaderInput};
use crate::api::BACKUP_ACTION;

/// Minimum time between two renderings. It also keeps the first one out of the failover.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The pause is this multiple of the time of a rendering, which limits their share of a processor.
const PAUSE_FACTOR: u32 = 100;
/// Maximum time between two renderings.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Maximum number of agents, and of frameworks, with a series of their own.
const NAMED_MAX: usize = 100;
/// Maximum number of roles in a metric. Roles that come later in the alphabet are left out.
const ROLES_MAX: usize = 500;
/// Maximum length of a name in a label, in bytes.
const NAME_BYTES_MAX: usize = 256;

const MB: f64 = (1 << 20) as f64;
/// The reported resources, each with the factor from the unit of the API to that of the metrics.
const RESOURCES: [(&str, f64); 4] = [("cpus", 1.0), ("mem", MB), ("disk", MB), ("gpus", 1.0)];

/// Amounts in the order and the units of [`RESOURCES`].
#[derive(Clone, Copy, Default)]
struct Amounts([f64; RESOURCES.len()]);

impl Amounts {
    fn add(&mut self, resources: &Resources) {
        for resource in resources.iter().filter(|resource| !resource.revocable) {
            let position = RESOURCES.iter().position(|(name, _)| **name == *resource.name);
            if let Some((position, amount)) = position.zip(resource.value.as_scalar()) {
                self.0[position] += amount.to_f64() * RESOURCES[position].1;
            }
        }
    }

    fn named(self) -> impl Iterator<Item = (&'static str, f64)> {
        RESOURCES.map(|(name, _)| name).into_iter().zip(self.0)
    }
}

/// Keeps [`LeaderHandle::cluster_metrics`] up to date until the term ends. Never returns.
pub(super) async fn refresh(leader: &LeaderHandle) {
    let mut pause = PAUSE_MIN;
    loop {
        sleep(pause).await;
        let (answer, starving) = oneshot::channel();
        leader.send(LeaderInput::Starving { answer }).await;
        let (starving, published) = (starving.await.unwrap_or_default(), leader.handles.newest());
        let began = Instant::now();
        if let Ok(text) = spawn_blocking(move || render(&published.state, &starving)).await {
            leader.cluster_metrics.store(Arc::new(text));
        }
        pause = (began.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
    }
}

fn render(state: &State, starving: &[(FrameworkId, Role)]) -> String {
    mesarch_telemetry::metrics::render_separately(|| {
        record_resources(state);
        record_agents(state);
        record_frameworks(state);
        record_tasks(state);
        record_quotas(state);
        record_starving(state, starving);
        record_backup(state);
    })
}

/// The exporter takes a backslash before a quote or another backslash for an escape, so two names could get the same label.
fn label(name: &str) -> String {
    name[..name.floor_char_boundary(NAME_BYTES_MAX)].replace('\\', "\\\\")
}

fn record_resources(state: &State) {
    let [mut capacity, mut allocated, mut offered] = [Amounts::default(); 3];
    let mut by_role = BTreeMap::<&Role, Amounts>::new();
    for agent in state.agents() {
        for ((_, role), held) in agent.ledger.used() {
            by_role.entry(role).or_default().add(held);
        }
        if agent.is_active() {
            capacity.add(&agent.total());
            agent.ledger.used().values().for_each(|held| allocated.add(held));
            agent.ledger.offered().values().for_each(|held| offered.add(held));
        }
    }
    for (metric, amounts) in [
        ("mesarch_cluster_capacity", capacity),
        ("mesarch_cluster_allocated", allocated),
        ("mesarch_cluster_offered", offered),
    ] {
        amounts.named().for_each(|(name, amount)| gauge!(metric, "resource" => name).set(amount));
    }
    for (role, amounts) in by_role.into_iter().take(ROLES_MAX) {
        for (name, amount) in amounts.named().filter(|(_, amount)| *amount > 0.0) {
            gauge!("mesarch_role_allocated", "role" => label(role.as_str()), "resource" => name).set(amount);
        }
    }
}

/// All values of the label `state` of agents.
const AGENT_STATES: [&str; 7] =
    ["active", "draining", "drained", "deactivated", "down", "disconnected", "unreachable"];

/// `absence` is the state of an agent without a link. It does not count if an operator has taken the agent out of service,
/// and it has no tasks.
fn agent_state(state: &State, agent: &Agent, absence: Option<&'static str>, has_tasks: bool) -> &'static str {
    match (agent.administration.drain.map(|drain| drain.state), absence) {
        (_, Some(_)) if state.is_down(&agent.spec.hostname) => "down",
        (Some(DrainState::Draining), _) => absence.unwrap_or("draining"),
        (Some(DrainState::Drained), _) => "drained",
        (None, Some(absence)) if has_tasks => absence,
        (None, _) if agent.administration.deactivated => "deactivated",
        (None, _) => absence.unwrap_or("active"),
    }
}

fn record_agents(state: &State) {
    let is_detached = |agent| matches!(state.attachment(agent), Attachment::Detached { .. });
    let present = state
        .agents()
        .map(|agent| (agent, is_detached(agent).then_some("disconnected"), !agent.ledger.used().is_empty()));
    let unreachable =
        state.unreachable_agents().map(|away| (&*away.agent, Some("unreachable"), !away.tasks.is_empty()));
    let (mut counts, mut named) = (BTreeMap::from(AGENT_STATES.map(|name| (name, 0_u32))), 0);
    for (agent, absence, has_tasks) in present.chain(unreachable) {
        let name = agent_state(state, agent, absence, has_tasks);
        *counts.entry(name).or_default() += 1;
        if absence == Some(name) && named < NAMED_MAX {
            let (id, hostname) = (label(agent.id.as_str()), label(&agent.spec.hostname));
            gauge!("mesarch_cluster_agent_missing", "agent" => id, "hostname" => hostname).set(1);
            named += 1;
        }
    }
    counts.into_iter().for_each(|(name, count)| gauge!("mesarch_cluster_agents", "state" => name).set(count));
}

fn record_frameworks(state: &State) {
    let (mut active, mut detached, mut disconnected) = (0_usize, 0, 0);
    for framework in state.frameworks().filter(|framework| !framework.is_ended_run()) {
        if framework.is_active() {
            active += 1;
        } else if framework.is_detached_run() {
            detached += 1;
        } else {
            disconnected += 1;
            if disconnected <= NAMED_MAX {
                let (id, name) = (label(framework.id.as_str()), label(&framework.spec.name));
                gauge!("mesarch_cluster_framework_missing", "framework" => id, "name" => name).set(1);
            }
        }
    }
    for (name, count) in [("active", active), ("detached", detached), ("disconnected", disconnected)] {
        gauge!("mesarch_cluster_frameworks", "state" => name).set(count as f64);
    }
}

fn record_tasks(state: &State) {
    let live =
        TaskState::ALL.into_iter().filter(|state| !state.is_terminal() && *state != TaskState::Unknown);
    let mut counts: BTreeMap<TaskState, usize> = live.map(|state| (state, 0)).collect();
    for task in state.tasks() {
        counts.entry(task.state).and_modify(|count| *count += 1);
    }
    counts.insert(TaskState::Unreachable, state.unreachable_agents().map(|agent| agent.tasks.len()).sum());
    for (state, count) in counts {
        gauge!("mesarch_cluster_tasks", "state" => state.name()).set(count as f64);
    }
}

fn record_quotas(state: &State) {
    let mut quotas = state.quotas().take(ROLES_MAX).peekable();
    if quotas.peek().is_none() {
        return;
    }
    let (consumption, nothing) = (state.consumption_in_use(), Quantities::default());
    for quota in quotas {
        let consumed = consumption.get(quota.role()).unwrap_or(&nothing);
        for (name, factor) in RESOURCES {
            let (guarantee, limit) = (quota.guarantees().get_exact(name), quota.limits().get_exact(name));
            for (metric, amount) in [
                ("mesarch_role_quota_guarantee", guarantee),
                ("mesarch_role_quota_limit", limit),
                ("mesarch_role_quota_consumed", guarantee.or(limit).map(|_| consumed.get(name))),
            ] {
                let Some(amount) = amount else { continue };
                let role = label(quota.role().as_str());
                gauge!(metric, "role" => role, "resource" => name).set(amount.to_f64() * factor);
            }
        }
    }
}

fn record_starving(state: &State, starving: &[(FrameworkId, Role)]) {
    // An idle framework that declines all offers for a long time does not starve.
    let declining: HashSet<_> = state.filters().map(|filter| (filter.framework, filter.role)).collect();
    let mut by_role = BTreeMap::<&Role, u32>::new();
    for (_, role) in starving.iter().filter(|client| !declining.contains(*client)) {
        *by_role.entry(role).or_default() += 1;
    }
    for (role, count) in by_role.into_iter().take(ROLES_MAX) {
        gauge!("mesarch_role_starving_frameworks", "role" => label(role.as_str())).set(count);
    }
}

fn record_backup(state: &State) {
    if let Some(record) = state.audit().rfind(|record| record.action == BACKUP_ACTION) {
        gauge!("mesarch_cluster_backup_time_seconds").set(record.at.0 as f64 / 1000.0);
    }
}
