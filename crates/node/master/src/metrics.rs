//! Functions to update the master's Prometheus metrics.

use std::sync::atomic::{AtomicU64, Ordering};

use mesarch_cluster_view::Health;
use mesarch_proto::mesos::v1::{scheduler::call::Type, task_status};
use mesarch_state::{State, model::MachineMode};
use mesarch_telemetry::names;
use mesarch_types::{NodeId, Reason, TaskState};

/// Sets the series that would otherwise appear only with their first change. Alerts need a value from the
/// start.
pub(crate) fn begin() {
    leading(false);
    subscribers_open(0);
    streams_open(0);
    links_open(0);
    for state in
        TaskState::ALL.into_iter().filter(|state| state.is_terminal() || *state == TaskState::Unreachable)
    {
        metrics::counter!(names::TASK_OUTCOMES, "state" => state.name()).increment(0);
        if is_failure(state) {
            for reason in Reason::ALL.map(Some).into_iter().chain([None]) {
                task_failures(state, reason).increment(0);
            }
        }
    }
    for kind in (0..CALL_TYPES as i32).filter_map(|number| Type::try_from(number).ok()) {
        metrics::counter!(names::SCHEDULER_CALLS, "type" => kind.as_str_name()).increment(0);
    }
}

fn is_failure(state: TaskState) -> bool {
    !matches!(state, TaskState::Finished | TaskState::Killed)
}

pub(crate) fn member_silence(node: NodeId, silence: Option<std::time::Duration>) {
    let seconds = silence.map_or(f64::NAN, |silence| silence.as_secs_f64());
    metrics::gauge!(names::RAFT_MEMBER_SILENT_SECONDS, "node" => node.to_string()).set(seconds);
}

/// Renders the names of the members. The global recorder would keep those of former ones.
pub(crate) fn render_members(health: &Health) -> String {
    mesarch_telemetry::metrics::render_separately(|| {
        for member in &health.members {
            let labels = [
                ("node", member.node.to_string()),
                ("member", health.instance_of(member)),
                ("zone", member.domain.clone().unwrap_or_default()),
            ];
            metrics::gauge!(names::RAFT_MEMBER_INFO, &labels).set(1);
        }
    })
}

pub(crate) fn task_outcome(state: TaskState, reason: Option<Reason>) {
    if reason == Some(Reason::ContainerPreempted) {
        metrics::counter!(names::TASK_PREEMPTIONS).increment(1);
        return;
    }

    metrics::counter!(names::TASK_OUTCOMES, "state" => state.name()).increment(1);
    if is_failure(state) {
        task_failures(state, reason).increment(1);
    }
}

fn task_failures(state: TaskState, reason: Option<Reason>) -> metrics::Counter {
    // The numbers are those of the API.
    let reason = reason.and_then(|reason| task_status::Reason::try_from(reason as i32).ok());
    let reason = reason.map_or("none", |reason| reason.as_str_name());
    metrics::counter!(names::TASK_FAILURES, "state" => state.name(), "reason" => reason)
}

pub(crate) fn failures_tolerated(voters: Option<u32>) {
    metrics::gauge!(names::RAFT_FAILURES_TOLERATED).set(voters.map_or(f64::NAN, f64::from));
}

pub(crate) fn agent_removed(why: &'static str) {
    metrics::counter!(names::MASTER_AGENT_REMOVALS, "reason" => why).increment(1);
}

pub(crate) fn join_refused(reason: &'static str) {
    metrics::counter!(names::MASTER_JOINS_REFUSED, "reason" => reason).increment(1);
}

pub(crate) fn subscribers_open(count: usize) {
    metrics::gauge!(names::OPERATOR_STREAMS).set(count as f64);
}

pub(crate) fn subscriber_ended(why: &'static str) {
    metrics::counter!(names::OPERATOR_STREAMS_ENDED, "reason" => why).increment(1);
}

pub(crate) fn zookeeper_connections(count: usize) {
    metrics::gauge!(names::ZOOKEEPER_CONNECTIONS).set(count as f64);
}

pub(crate) fn zookeeper_refused(reason: &'static str) {
    metrics::counter!(names::ZOOKEEPER_REFUSALS, "reason" => reason).increment(1);
}

pub(crate) fn feature_level(level: u32) {
    metrics::gauge!(names::FEATURE_LEVEL).set(f64::from(level));
}

/// `expired` is the number of offers that have expired since the last call.
pub(crate) fn unanswered_offers(expired: u64, hoarding_frameworks: usize) {
    metrics::counter!(names::ALLOCATOR_OFFERS_EXPIRED).increment(expired);
    metrics::gauge!(names::ALLOCATOR_HOARDING_FRAMEWORKS).set(hoarding_frameworks as f64);
}

pub(crate) fn plan_landed(offers: usize, took: std::time::Duration) {
    metrics::histogram!(names::ALLOCATOR_PLAN_SECONDS).record(took.as_secs_f64());
    metrics::histogram!(names::ALLOCATOR_PLAN_OFFERS).record(offers as f64);
}

pub(crate) fn leader_lag(lag: mesarch_types::Millis) {
    metrics::histogram!(names::LEADER_LAG_SECONDS).record(std::time::Duration::from_millis(lag.0));
}

pub(crate) fn removals_held(agents: u64) {
    metrics::gauge!(names::MASTER_AGENT_REMOVALS_HELD).set(agents as f64);
}

pub(crate) fn leading(yes: bool) {
    unanswered_offers(0, 0);
    removals_held(0);
    metrics::gauge!(names::MASTER_LEADING).set(if yes { 1.0 } else { 0.0 });
}

pub(crate) fn job_ran(name: &'static str, took: std::time::Duration) {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    metrics::gauge!(names::LEADER_JOB_LAST_RUN_TIMESTAMP_SECONDS, "name" => name).set(now);
    metrics::gauge!(names::LEADER_JOB_LAST_RUN_SECONDS, "name" => name).set(took);
}

pub(crate) fn term_begun(leaderless_seconds: Option<f64>) {
    metrics::counter!(names::MASTER_TERMS_BEGUN).increment(1);
    if let Some(seconds) = leaderless_seconds {
        metrics::histogram!(names::MASTER_LEADERLESS_SECONDS).record(seconds);
    }
}

pub(crate) fn streams_open(count: usize) {
    metrics::gauge!(names::SCHEDULER_STREAMS).set(count as f64);
}

pub(crate) fn stream_overflowed() {
    metrics::counter!(names::SCHEDULER_STREAM_OVERFLOWS).increment(1);
}

/// The same counts as in [`names::SCHEDULER_CALLS`], for the metrics endpoint with the names of Mesos.
static CALLED: [AtomicU64; CALL_TYPES] = [const { AtomicU64::new(0) }; CALL_TYPES];
/// Upper limit for the numbers of call types.
const CALL_TYPES: usize = 32;

pub(crate) fn called(kind: Type) {
    metrics::counter!(names::SCHEDULER_CALLS, "type" => kind.as_str_name()).increment(1);
    if let Some(called) = CALLED.get(kind as usize) {
        called.fetch_add(1, Ordering::Relaxed);
    }
}

/// Returns the number of well-formed calls of this type since the process started.
pub(crate) fn calls_of(kind: Type) -> u64 {
    CALLED.get(kind as usize).map_or(0, |called| called.load(Ordering::Relaxed))
}

/// Updates the metrics about maintenance from the applied state.
pub(crate) fn maintenance(state: &State) {
    for (mode, label) in [(MachineMode::Draining, "draining"), (MachineMode::Down, "down")] {
        let machines = state.machines().filter(|(_, machine)| machine.mode == mode).count();
        metrics::gauge!(names::MAINTENANCE_MACHINES, "mode" => label).set(machines as f64);
    }
}

pub(crate) fn too_large() {
    metrics::counter!(names::LEADER_PROPOSALS_TOO_LARGE).increment(1);
}

pub(crate) fn busy() {
    metrics::counter!(names::SCHEDULER_CALLS_BUSY).increment(1);
}

pub(crate) fn links_open(count: usize) {
    metrics::gauge!(names::MASTER_AGENT_LINKS).set(count as f64);
}

/// Counts in [`names::MASTER_AGENT_LINKS_WITHOUT_KEY`] until it is dropped.
pub(crate) struct KeylessLink(());

impl KeylessLink {
    pub(crate) fn count() -> Self {
        metrics::gauge!(names::MASTER_AGENT_LINKS_WITHOUT_KEY).increment(1);
        Self(())
    }
}

impl Drop for KeylessLink {
    fn drop(&mut self) {
        metrics::gauge!(names::MASTER_AGENT_LINKS_WITHOUT_KEY).decrement(1);
    }
}

pub(crate) fn link_overflowed() {
    metrics::counter!(names::MASTER_AGENT_LINK_OVERFLOWS).increment(1);
}

pub(crate) fn agent_refused() {
    metrics::counter!(names::MASTER_AGENT_LINKS_REFUSED).increment(1);
}

pub(crate) fn message_dropped() {
    metrics::counter!(names::MASTER_MESSAGES_DROPPED).increment(1);
}

pub(crate) fn attached(how: &'static str) {
    metrics::counter!(names::MASTER_AGENT_ATTACH, "how" => how).increment(1);
}
