//! Names of the master's Prometheus metrics, and functions to update them.

use std::sync::atomic::{AtomicU64, Ordering};

use mesarch_proto::mesos::v1::{scheduler::call::Type, task_status};
use mesarch_state::{State, model::MachineMode};
use mesarch_types::{NodeId, Reason, TaskState};

/// Gauge, 0 or 1: this master leads and has begun its term.
pub const LEADING: &str = "mesarch_master_leading";
/// Counter: terms that this master has begun as leader.
pub const TERMS_BEGUN: &str = "mesarch_master_terms_begun_total";
/// Histogram in seconds: time without a working leader before each term of this master.
pub const LEADERLESS: &str = "mesarch_master_leaderless_seconds";
/// Gauge by `node`, in seconds: time since the member last answered this master. NaN after its removal.
pub const MEMBER_SILENT: &str = "mesarch_raft_member_silent_seconds";
/// Gauge by `name`: end of the last pass of a background job of the leader, in seconds since 1970.
pub const JOB_LAST_RUN: &str = "mesarch_leader_job_last_run_timestamp_seconds";
/// Gauge by `name`: duration of that pass, in seconds.
pub const JOB_SECONDS: &str = "mesarch_leader_job_last_run_seconds";
/// Gauge: schedulers with an open event stream on this master.
pub const STREAMS: &str = "mesarch_scheduler_streams";
/// Counter: event streams that were closed because the scheduler read too slowly.
pub const STREAM_OVERFLOWS: &str = "mesarch_scheduler_stream_overflows_total";
/// Counter by `type`: well-formed scheduler calls.
pub const CALLS: &str = "mesarch_scheduler_calls_total";
/// Counter: proposals of the leader itself that were too large for a log entry.
pub const TOO_LARGE: &str = "mesarch_leader_proposals_too_large_total";
/// Counter: calls that were rejected with 503 because they could not be queued in time.
pub const BUSY: &str = "mesarch_scheduler_calls_busy_total";
/// Gauge: agents with an open link to this master.
pub const LINKS: &str = "mesarch_master_agent_links";
/// Gauge: links that only `--accept-insecure` admits.
pub const KEYLESS_LINKS: &str = "mesarch_master_agent_links_without_key";
/// Counter: agent links that were closed because the agent read too slowly.
pub const LINK_OVERFLOWS: &str = "mesarch_master_agent_link_overflows_total";
/// Counter by `how`: agents that attached.
pub const ATTACHES: &str = "mesarch_master_agent_attach_total";
/// Counter: messages between schedulers and executors that were dropped because the receiver read too slowly.
pub const MESSAGES_DROPPED: &str = "mesarch_master_messages_dropped_total";
/// Counter: unanswered offers that were rescinded for other frameworks.
pub const OFFERS_EXPIRED: &str = "mesarch_allocator_offers_expired_total";
/// Gauge: frameworks that come last, because they have answered no offer since one expired.
pub const HOARDING: &str = "mesarch_allocator_hoarding_frameworks";
/// Histogram in seconds, on the leader: time from the start of an offer plan until its last offer is applied
/// or rejected. Plans run one at a time.
pub const PLAN_SECONDS: &str = "mesarch_allocator_plan_seconds";
/// Histogram on the leader: number of offers per plan, without empty plans.
pub const PLAN_OFFERS: &str = "mesarch_allocator_plan_offers";

/// Gauge: feature level of the cluster, according to the log entries that this master has applied.
pub const FEATURE_LEVEL: &str = "mesarch_feature_level";

/// Gauge: healthy voters that may still fail. NaN on masters that do not lead.
pub const FAILURES_TOLERATED: &str = "mesarch_raft_failures_tolerated";

/// Gauge: operators that are subscribed to state changes on this master.
pub const SUBSCRIBERS: &str = "mesarch_operator_streams";
/// Counter by `reason`: operator streams that this master has closed.
pub const SUBSCRIBERS_ENDED: &str = "mesarch_operator_streams_ended_total";

/// Gauge: open connections to the ZooKeeper listener.
pub const ZOOKEEPER_CONNECTIONS: &str = "mesarch_zookeeper_connections";
/// Counter by `reason`: writes that the ZooKeeper listener has refused, and connections that it has closed.
pub const ZOOKEEPER_REFUSALS: &str = "mesarch_zookeeper_refusals_total";

/// Counter by `state`: tasks that ended, were refused or became unreachable while this master led.
pub const TASK_OUTCOMES: &str = "mesarch_task_outcomes_total";
/// Counter by `state` and `reason`: the part of [`TASK_OUTCOMES`] that neither finished nor was killed.
pub const TASK_FAILURES: &str = "mesarch_task_failures_total";
/// Counter: tasks that ended by preemption while this master led. They are not part of [`TASK_OUTCOMES`],
/// where alerts would take them for lost.
pub const TASK_PREEMPTIONS: &str = "mesarch_task_preemptions_total";
/// Counter: processes of tasks that the kernel killed for lack of memory, recorded while this master led.
pub const TASK_OOM_KILLS: &str = "mesarch_task_oom_kills_total";
/// Counter by `reason` (`unreachable` or `operator`): agents that were removed while this master led.
pub const AGENT_REMOVALS: &str = "mesarch_master_agent_removals_total";

/// Gauge on the leader: agents that should be marked unreachable but are held back, because too many agents
/// are disconnected at once.
pub const REMOVALS_HELD: &str = "mesarch_master_agent_removals_held";
/// Counter: connections to agents closed because the masters cannot accept a message.
pub const AGENTS_REFUSED: &str = "mesarch_master_agent_links_refused_total";
/// Counter by `reason`: requests of machines to join that this master has refused.
pub const JOINS_REFUSED: &str = "mesarch_master_joins_refused_total";
/// Gauge by `mode` (`draining` or `down`): machines in the maintenance schedule.
pub const MACHINES: &str = "mesarch_maintenance_machines";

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
        metrics::counter!(TASK_OUTCOMES, "state" => state.name()).increment(0);
        if is_failure(state) {
            for reason in Reason::ALL.map(Some).into_iter().chain([None]) {
                task_failures(state, reason).increment(0);
            }
        }
    }
    for kind in (0..CALL_TYPES as i32).filter_map(|number| Type::try_from(number).ok()) {
        metrics::counter!(CALLS, "type" => kind.as_str_name()).increment(0);
    }
}

fn is_failure(state: TaskState) -> bool {
    !matches!(state, TaskState::Finished | TaskState::Killed)
}

pub(crate) fn member_silence(node: NodeId, silence: Option<std::time::Duration>) {
    let seconds = silence.map_or(f64::NAN, |silence| silence.as_secs_f64());
    metrics::gauge!(MEMBER_SILENT, "node" => node.to_string()).set(seconds);
}

pub(crate) fn task_outcome(state: TaskState, reason: Option<Reason>) {
    if reason == Some(Reason::ContainerPreempted) {
        metrics::counter!(TASK_PREEMPTIONS).increment(1);
        return;
    }

    metrics::counter!(TASK_OUTCOMES, "state" => state.name()).increment(1);
    if is_failure(state) {
        task_failures(state, reason).increment(1);
    }
}

fn task_failures(state: TaskState, reason: Option<Reason>) -> metrics::Counter {
    // The numbers are those of the API.
    let reason = reason.and_then(|reason| task_status::Reason::try_from(reason as i32).ok());
    let reason = reason.map_or("none", |reason| reason.as_str_name());
    metrics::counter!(TASK_FAILURES, "state" => state.name(), "reason" => reason)
}

pub(crate) fn failures_tolerated(voters: Option<u32>) {
    metrics::gauge!(FAILURES_TOLERATED).set(voters.map_or(f64::NAN, f64::from));
}

pub(crate) fn agent_removed(why: &'static str) {
    metrics::counter!(AGENT_REMOVALS, "reason" => why).increment(1);
}

pub(crate) fn join_refused(reason: &'static str) {
    metrics::counter!(JOINS_REFUSED, "reason" => reason).increment(1);
}

pub(crate) fn subscribers_open(count: usize) {
    metrics::gauge!(SUBSCRIBERS).set(count as f64);
}

pub(crate) fn subscriber_ended(why: &'static str) {
    metrics::counter!(SUBSCRIBERS_ENDED, "reason" => why).increment(1);
}

pub(crate) fn zookeeper_connections(count: usize) {
    metrics::gauge!(ZOOKEEPER_CONNECTIONS).set(count as f64);
}

pub(crate) fn zookeeper_refused(reason: &'static str) {
    metrics::counter!(ZOOKEEPER_REFUSALS, "reason" => reason).increment(1);
}

pub(crate) fn feature_level(level: u32) {
    metrics::gauge!(FEATURE_LEVEL).set(f64::from(level));
}

/// `expired` is the number of offers that have expired since the last call.
pub(crate) fn unanswered_offers(expired: u64, hoarding_frameworks: usize) {
    metrics::counter!(OFFERS_EXPIRED).increment(expired);
    metrics::gauge!(HOARDING).set(hoarding_frameworks as f64);
}

pub(crate) fn plan_landed(offers: usize, took: std::time::Duration) {
    metrics::histogram!(PLAN_SECONDS).record(took.as_secs_f64());
    metrics::histogram!(PLAN_OFFERS).record(offers as f64);
}

pub(crate) fn removals_held(agents: u64) {
    metrics::gauge!(REMOVALS_HELD).set(agents as f64);
}

pub(crate) fn leading(yes: bool) {
    unanswered_offers(0, 0);
    removals_held(0);
    metrics::gauge!(LEADING).set(if yes { 1.0 } else { 0.0 });
}

pub(crate) fn job_ran(name: &'static str, took: std::time::Duration) {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    metrics::gauge!(JOB_LAST_RUN, "name" => name).set(now);
    metrics::gauge!(JOB_SECONDS, "name" => name).set(took);
}

pub(crate) fn term_begun(leaderless_seconds: Option<f64>) {
    metrics::counter!(TERMS_BEGUN).increment(1);
    if let Some(seconds) = leaderless_seconds {
        metrics::histogram!(LEADERLESS).record(seconds);
    }
}

pub(crate) fn streams_open(count: usize) {
    metrics::gauge!(STREAMS).set(count as f64);
}

pub(crate) fn stream_overflowed() {
    metrics::counter!(STREAM_OVERFLOWS).increment(1);
}

/// The same counts as in [`CALLS`], for the metrics endpoint with the names of Mesos.
static CALLED: [AtomicU64; CALL_TYPES] = [const { AtomicU64::new(0) }; CALL_TYPES];
/// Upper limit for the numbers of call types.
const CALL_TYPES: usize = 32;

pub(crate) fn called(kind: Type) {
    metrics::counter!(CALLS, "type" => kind.as_str_name()).increment(1);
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
        metrics::gauge!(MACHINES, "mode" => label).set(machines as f64);
    }
}

pub(crate) fn too_large() {
    metrics::counter!(TOO_LARGE).increment(1);
}

pub(crate) fn busy() {
    metrics::counter!(BUSY).increment(1);
}

pub(crate) fn links_open(count: usize) {
    metrics::gauge!(LINKS).set(count as f64);
}

/// Counts in [`KEYLESS_LINKS`] until it is dropped.
pub(crate) struct KeylessLink(());

impl KeylessLink {
    pub(crate) fn count() -> Self {
        metrics::gauge!(KEYLESS_LINKS).increment(1);
        Self(())
    }
}

impl Drop for KeylessLink {
    fn drop(&mut self) {
        metrics::gauge!(KEYLESS_LINKS).decrement(1);
    }
}

pub(crate) fn link_overflowed() {
    metrics::counter!(LINK_OVERFLOWS).increment(1);
}

pub(crate) fn agent_refused() {
    metrics::counter!(AGENTS_REFUSED).increment(1);
}

pub(crate) fn message_dropped() {
    metrics::counter!(MESSAGES_DROPPED).increment(1);
}

pub(crate) fn attached(how: &'static str) {
    metrics::counter!(ATTACHES, "how" => how).increment(1);
}
