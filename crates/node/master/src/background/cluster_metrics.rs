//! Metrics about the whole cluster: resources, agents, frameworks, stacks, tasks and roles.
//!
//! Only the leader has them, so that sums over all masters are correct. They need a pass over all agents and
//! tasks, so the leader renders them in the background, and a scrape only copies the text.
//! `mesarch_telemetry::names` describes them.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use mesarch_cluster_view::{
    AgentState, FrameworkState, Health, StackState, View,
    amounts::{Amounts, Kind},
};
use mesarch_proto::cluster::{Problem, QueueEntry, problem::Code, queue_entry::Cause};
use mesarch_state::State;
use mesarch_telemetry::names;
use mesarch_types::{FrameworkId, Quantities, Role, TaskState, WallMillis, acl::Permissions};
use metrics::{counter, gauge};
use strum::VariantArray;
use tokio::task::spawn_blocking;

use super::problem_events;
use crate::leader::LeaderHandle;
use crate::{context::ServerContext, operator::health};

/// Minimum time between two renderings. It also keeps the first one out of the failover.
pub(super) const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The pause is this multiple of the time of a rendering, which limits their share of a processor.
const PAUSE_FACTOR: u32 = 100;
/// Maximum time between two renderings.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Maximum number of agents, and of frameworks, with a series of their own.
const NAMED_MAX: usize = 100;
/// Maximum number of roles in a metric. Roles that come later in the alphabet are left out.
pub(super) const ROLES_MAX: usize = 500;
/// Maximum length of a name in a label, in bytes.
const NAME_BYTES_MAX: usize = 256;

const MB: f64 = (1 << 20) as f64;
/// The reported resources, each with the factor from the unit of the API to that of the metrics.
pub(super) const RESOURCES: [(&str, f64); 4] = [("cpus", 1.0), ("mem", MB), ("disk", MB), ("gpus", 1.0)];

pub(super) fn named(amounts: Amounts) -> impl Iterator<Item = (&'static str, f64)> {
    Kind::ALL
        .into_iter()
        .zip(RESOURCES)
        .map(move |(kind, (name, factor))| (name, amounts.rounded(kind) * factor))
}

/// Updates [`LeaderHandle::cluster_metrics`], and the events of the problems that it finds. Returns the pause
/// before the next pass.
pub(super) async fn refresh(server: &ServerContext, leader: &LeaderHandle) -> Duration {
    let health = health::local(server);
    let views = server.views.clone();
    let published = server.newest();
    let calls = server.streams.call_counts();
    let began = Instant::now();
    let write = move || {
        let view = views.get(&Permissions::all(), &health.allocation.agents, published.index, || published);
        let problems = view.problems(&health);
        (render(&view, &health, &problems, calls), problems)
    };
    let written = spawn_blocking(write).await;
    let pause = pause_after(began.elapsed());

    if let Ok((text, problems)) = written {
        leader.cluster_metrics.store(Arc::new(text));
        problem_events::record(server, leader, &problems).await;
    }
    pause
}

/// Returns the pause after a pass over all agents that took this long.
pub(super) fn pause_after(pass: Duration) -> Duration {
    (pass * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)
}

fn render(view: &View, health: &Health, problems: &[Problem], calls: Vec<(FrameworkId, u64)>) -> String {
    let queue = view.queue_entries(health);
    let now = health.now_ms as f64 / 1000.0;
    mesarch_telemetry::metrics::render_separately(|| {
        record_resources(view);
        record_agents(view);
        record_zones(view, health);
        record_frameworks(view);
        record_calls(&view.state, calls);
        record_stacks(view, health.now_ms);
        record_tasks(view);
        record_quotas(&view.state);
        record_queue(&queue, now);
        record_unmet_guarantees(&view.state, &queue, now);
        record_problems(problems);
        record_backup(&view.state);
        record_leaderless(&view.state);
    })
}

/// The exporter takes a backslash before a quote or another backslash for an escape, so two names could get
/// the same label.
pub(super) fn label(name: &str) -> String {
    name[..name.floor_char_boundary(NAME_BYTES_MAX)].replace('\\', "\\\\")
}

fn record_resources(view: &View) {
    let totals = view.totals();
    for (metric, amounts) in [
        (names::CLUSTER_CAPACITY, totals.capacity),
        (names::CLUSTER_ALLOCATED, totals.usage.used),
        (names::CLUSTER_OFFERED, totals.usage.offered),
    ] {
        for (name, amount) in named(amounts) {
            gauge!(metric, "resource" => name).set(amount);
        }
    }
    for (role, usage) in view.role_usage.iter().take(ROLES_MAX) {
        for (name, amount) in named(usage.used).filter(|(_, amount)| *amount > 0.0) {
            gauge!(names::ROLE_ALLOCATED, "role" => label(role.as_str()), "resource" => name).set(amount);
        }
    }
}

/// The values of an enum of the API without `Unknown`, which is always the first one.
fn known<E: VariantArray>() -> &'static [E] {
    &E::VARIANTS[1..]
}

fn record_agents(view: &View) {
    for state in known::<AgentState>() {
        gauge!(names::CLUSTER_AGENTS, "state" => state.to_string()).set(view.agents_with(*state) as f64);
    }
    let missing = view.agents.iter().filter(|row| {
        matches!(row.state, AgentState::Unresponsive | AgentState::Disconnected | AgentState::Unreachable)
    });
    for row in missing.take(NAMED_MAX) {
        let id = label(row.agent.id.as_str());
        let hostname = label(&row.agent.spec.hostname);
        let zone = label(&row.zone);
        gauge!(names::CLUSTER_AGENT_MISSING, "agent" => id, "hostname" => hostname, "zone" => zone).set(1);
    }
}

fn record_zones(view: &View, health: &Health) {
    for zone in view.lost_zones(health).into_iter().take(NAMED_MAX) {
        gauge!(names::CLUSTER_ZONE_LOST, "zone" => label(zone)).set(1);
    }
}

fn record_calls(state: &State, mut calls: Vec<(FrameworkId, u64)>) {
    calls.sort_by_key(|(_, count)| Reverse(*count));
    for (id, count) in calls.into_iter().take(NAMED_MAX) {
        let Some(framework) = state.framework(&id) else { continue };
        let name = label(&framework.spec.name);
        counter!(names::CLUSTER_FRAMEWORK_CALLS, "framework" => label(id.as_str()), "name" => name)
            .absolute(count);
    }
}

fn record_frameworks(view: &View) {
    let in_state = |state| view.frameworks.iter().filter(move |row| row.state == state);
    for state in [FrameworkState::Active, FrameworkState::Queued, FrameworkState::Disconnected] {
        gauge!(names::CLUSTER_FRAMEWORKS, "state" => state.to_string()).set(in_state(state).count() as f64);
    }
    for row in in_state(FrameworkState::Disconnected).take(NAMED_MAX) {
        let id = label(row.framework.id.as_str());
        let name = label(&row.framework.spec.name);
        gauge!(names::CLUSTER_FRAMEWORK_MISSING, "framework" => id, "name" => name).set(1);
    }
}

/// `STACKS_MAX` limits the number of series. With a lower limit, the stacks of one team could hide the alerts
/// of another.
fn record_stacks(view: &View, now_ms: u64) {
    let stacks = || view.stacks().filter(|row| !row.stack.is_detached_run);
    for state in known::<StackState>() {
        let found = stacks().filter(|row| row.state == *state).count();
        gauge!(names::CLUSTER_STACKS, "state" => state.to_string()).set(found as f64);
    }
    for row in stacks() {
        let (ready, desired) = row.ready_and_desired();
        let labels = [("stack", label(&row.stack.name)), ("role", label(row.stack.role.as_str()))];
        gauge!(names::CLUSTER_INSTANCES_READY, &labels).set(ready as f64);
        gauge!(names::CLUSTER_INSTANCES_DESIRED, &labels).set(desired as f64);
        for code in row.problems().map(<&str>::from) {
            let labels = [&labels[..], &[("code", code.to_owned())]].concat();
            gauge!(names::CLUSTER_STACK_PROBLEM, &labels).set(1);
        }
        for (service, outage) in row.down_services() {
            let labels = [&labels[..], &[("service", label(service))]].concat();
            let seconds = outage.downtime(WallMillis(now_ms)).0 as f64 / 1000.0;
            gauge!(names::CLUSTER_SERVICE_DOWN_SECONDS, &labels).set(seconds);
        }
    }
}

fn record_tasks(view: &View) {
    for state in
        TaskState::ALL.into_iter().filter(|state| !state.is_terminal() && *state != TaskState::Unknown)
    {
        let tasks = view.totals().live_tasks.get(&state).copied().unwrap_or_default();
        gauge!(names::CLUSTER_TASKS, "state" => state.name()).set(tasks as f64);
    }
}

fn record_problems(problems: &[Problem]) {
    for code in known::<Code>() {
        let found = problems.iter().filter(|problem| problem.code() == *code).count();
        gauge!(names::CLUSTER_PROBLEMS, "code" => code.to_string()).set(found as f64);
    }
}

fn record_quotas(state: &State) {
    let mut quotas = state.quotas().take(ROLES_MAX).peekable();
    if quotas.peek().is_none() {
        return;
    }
    let consumption = state.consumption_in_use();
    let nothing = Quantities::default();
    for quota in quotas {
        let consumed = consumption.get(quota.role()).unwrap_or(&nothing);
        for (name, factor) in RESOURCES {
            let guarantee = quota.guarantees().get_exact(name);
            let limit = quota.limits().get_exact(name);
            for (metric, amount) in [
                (names::ROLE_QUOTA_GUARANTEE, guarantee),
                (names::ROLE_QUOTA_LIMIT, limit),
                (names::ROLE_QUOTA_CONSUMED, guarantee.or(limit).map(|_| consumed.get(name))),
            ] {
                let Some(amount) = amount else { continue };
                let role = label(quota.role().as_str());
                gauge!(metric, "role" => role, "resource" => name).set(amount.to_f64() * factor);
            }
        }
    }
}

/// `now` is in seconds since 1970.
fn record_queue(entries: &[QueueEntry], now: f64) {
    for cause in known::<Cause>() {
        let found = entries.iter().filter(|entry| entry.cause() == *cause).count();
        gauge!(names::CLUSTER_QUEUE_ENTRIES, "cause" => cause.to_string()).set(found as f64);
    }

    // The roles with the longest waits get the series, so that many new roles cannot hide an alert.
    let mut oldest_first: Vec<&QueueEntry> = entries.iter().collect();
    oldest_first.sort_by(|one, other| one.since.total_cmp(&other.since));
    let mut by_role = BTreeMap::<String, Vec<&QueueEntry>>::new();
    for entry in oldest_first {
        let role = label(&entry.role);
        if by_role.len() < ROLES_MAX || by_role.contains_key(&role) {
            by_role.entry(role).or_default().push(entry);
        }
    }

    for (role, entries) in by_role {
        let longest = (now - entries[0].since).max(0.0);
        gauge!(names::ROLE_QUEUE_WAIT_SECONDS, "role" => role.clone()).set(longest);
        gauge!(names::ROLE_QUEUE_ENTRIES, "role" => role.clone()).set(entries.len() as f64);
        for (name, factor) in RESOURCES {
            let amount: f64 = entries
                .iter()
                .filter_map(|entry| Some(entry.resources.get(name)? * f64::from(entry.tasks.unwrap_or(1))))
                .sum();
            if amount > 0.0 {
                gauge!(names::ROLE_QUEUE_DEMAND, "role" => role.clone(), "resource" => name)
                    .set(amount * factor);
            }
        }
    }
}

/// A guarantee is unmet while work of its role waits for room, although one more task would stay within it.
fn record_unmet_guarantees(state: &State, entries: &[QueueEntry], now: f64) {
    let mut waits = BTreeMap::<String, Vec<&QueueEntry>>::new();
    for entry in entries.iter().filter(|entry| matches!(entry.cause(), Cause::Room | Cause::Hold)) {
        let Some(role) = Role::parse(&entry.role).ok().filter(|role| !role.is_preemptible()) else {
            continue;
        };
        for name in role.ancestors().chain([role.as_str()]) {
            waits.entry(name.to_owned()).or_default().push(entry);
        }
    }
    if waits.is_empty() {
        return;
    }

    let consumption = state.consumption_in_use();
    for quota in state.quotas().filter(|quota| !quota.guarantees().is_empty()).take(ROLES_MAX) {
        let used = |name: &str| consumption.get(quota.role()).map_or(0.0, |used| used.get(name).to_f64());
        let is_within_guarantee = |entry: &&&QueueEntry| {
            quota.guarantees().iter().all(|(name, guarantee)| {
                let wanted = entry.resources.get(&name.to_string()).copied().unwrap_or_default();
                let left = guarantee.to_f64() - used(name);
                left > 0.0 && wanted <= left
            })
        };

        let own = waits.get(quota.role().as_str()).into_iter().flatten();
        if let Some(since) = own.filter(is_within_guarantee).map(|entry| entry.since).reduce(f64::min) {
            let role = label(quota.role().as_str());
            gauge!(names::ROLE_GUARANTEE_UNMET_SECONDS, "role" => role).set((now - since).max(0.0));
        }
    }
}

/// Prometheus misses an increase of the histogram that precedes the first scrape of a restarted master.
fn record_leaderless(state: &State) {
    if let Some(time) = state.term_starts().last().and_then(|start| start.leaderless) {
        gauge!(names::CLUSTER_LAST_LEADERLESS_SECONDS).set(time.0 as f64 / 1000.0);
    }
}

fn record_backup(state: &State) {
    if let Some(time) = state.backup_time() {
        gauge!(names::CLUSTER_BACKUP_TIMESTAMP_SECONDS).set(time.0 as f64 / 1000.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metrics_of_the_queue_keep_the_roles_with_the_longest_waits() {
        let entry = |role: &str, since: f64| QueueEntry {
            role: role.to_owned(),
            since,
            tasks: Some(3),
            resources: [("cpus".to_owned(), 2.0)].into(),
            ..QueueEntry::default()
        };
        let mut entries: Vec<_> = (0..ROLES_MAX).map(|number| entry(&format!("a{number}"), 90.0)).collect();
        entries.extend([entry("z", 95.0), entry("z", 40.0)]);

        let text = mesarch_telemetry::metrics::render_separately(|| record_queue(&entries, 100.0));
        assert!(!text.contains(r#"cause="unknown""#), "{text}");
        assert_eq!(text.matches("queue_wait_seconds{").count(), ROLES_MAX);
        for line in [
            r#"queue_wait_seconds{role="z"} 60"#,
            r#"queue_demand{role="z",resource="cpus"} 12"#,
            r#"queue_entries{cause="hold"} 0"#,
        ] {
            assert!(text.contains(line), "{line} is not in {text}");
        }
    }
}
