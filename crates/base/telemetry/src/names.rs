//! Names and help texts of the metrics that tools, dashboards and alerts use.
//!
//! Names that only one crate uses stay in that crate. Renaming a metric in this list breaks dashboards and
//! alerts of users.

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

/// Type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A value that only increases. Starts at 0 with the process.
    Counter,
    /// The current value.
    Gauge,
    /// A distribution of values in fixed buckets.
    Histogram,
}

/// Name and description of a metric.
#[derive(Clone, Copy, Debug)]
pub struct Metric {
    /// Full name in the output of `/metrics`.
    pub name: &'static str,
    /// Type of the metric.
    pub kind: Kind,
    /// Unit of the value.
    pub unit: Unit,
    /// Help text for operators.
    pub help: &'static str,
    /// Names of the labels that each series has.
    pub labels: &'static [&'static str],
}

impl Metric {
    const fn by(self, labels: &'static [&'static str]) -> Self {
        Self { labels, ..self }
    }
}

/// Gauge, always 1. The labels `version` and `component` (`master` or `agent`) describe the process.
pub const BUILD_INFO: &str = "mesarch_build_info";
/// Gauge: start time of the process, in seconds since the Unix epoch.
pub const START_SECONDS: &str = "process_start_time_seconds";
/// Gauge: time of this machine when the metrics were rendered, in seconds since the Unix epoch.
pub const TIME_SECONDS: &str = "mesarch_process_timestamp_seconds";
/// Gauge: number of open file descriptors.
pub const OPEN_FDS: &str = "process_open_fds";
/// Gauge: limit of open file descriptors.
pub const MAX_FDS: &str = "process_max_fds";
/// Gauge: resident memory of the process, in bytes.
pub const RESIDENT_MEMORY_BYTES: &str = "process_resident_memory_bytes";
/// Gauge: size of the address space of the process, in bytes.
pub const VIRTUAL_MEMORY_BYTES: &str = "process_virtual_memory_bytes";
/// Counter by `channel`: bytes sent on connections.
pub const SENT_BYTES: &str = "mesarch_network_sent_bytes_total";
/// Counter by `channel`: bytes received on connections.
pub const RECEIVED_BYTES: &str = "mesarch_network_received_bytes_total";
/// Counter: log lines that standard error did not accept.
pub const LOG_LINES_DROPPED: &str = "mesarch_log_lines_dropped_total";
/// Gauge: free space on the file system of the data directory or work directory, in bytes.
pub const DISK_FREE_BYTES: &str = "mesarch_disk_free_bytes";
/// Gauge: size of that file system, in bytes.
pub const DISK_SIZE_BYTES: &str = "mesarch_disk_size_bytes";

pub(crate) const CPU_SECONDS: Metric = metric(
    "process_cpu_seconds_total",
    Kind::Counter,
    Unit::Seconds,
    "User and system CPU time of this process, without that of tasks.",
);

/// Metrics for dashboards and alerts, whose names and labels are stable. Names without a constant belong to
/// the crates that write them.
pub const METRICS: &[Metric] = &[
    metric(
        BUILD_INFO,
        Kind::Gauge,
        Unit::Count,
        "Always 1; the labels contain the component and the version of this process.",
    )
    .by(&["component", "version"]),
    metric(
        START_SECONDS,
        Kind::Gauge,
        Unit::Seconds,
        "Start time of this process, in seconds since the Unix epoch.",
    ),
    CPU_SECONDS,
    metric(RESIDENT_MEMORY_BYTES, Kind::Gauge, Unit::Bytes, "Resident memory of this process."),
    metric(VIRTUAL_MEMORY_BYTES, Kind::Gauge, Unit::Bytes, "Size of the address space of this process."),
    metric(
        SENT_BYTES,
        Kind::Counter,
        Unit::Bytes,
        "Bytes sent, without the overhead of TLS, by channel: api (the API port), raft (between masters), link (from this agent to masters) or zookeeper.",
    )
    .by(&["channel"]),
    metric(
        RECEIVED_BYTES,
        Kind::Counter,
        Unit::Bytes,
        "Bytes received, without the overhead of TLS, by channel: api, raft, link or zookeeper.",
    )
    .by(&["channel"]),
    metric(
        "mesarch_http_responses_total",
        Kind::Counter,
        Unit::Count,
        "Responses to HTTP requests and gRPC calls, by result: ok, redirect, client_error or server_error. A stream counts when it begins.",
    )
    .by(&["result"]),
    metric(
        "mesarch_raft_peer_round_trip_seconds",
        Kind::Histogram,
        Unit::Seconds,
        "Time until another master answers a heartbeat, by its node id.",
    )
    .by(&["node"]),
    metric(
        "mesarch_raft_peer_failures_total",
        Kind::Counter,
        Unit::Count,
        "Streams of heartbeats to another master that broke or could not be opened, by its node id.",
    )
    .by(&["node"]),
    metric(
        "mesarch_agent_master_round_trip_seconds",
        Kind::Histogram,
        Unit::Seconds,
        "Time until a master answers a check-in of this agent.",
    ),
    metric(
        "mesarch_agent_master_failures_total",
        Kind::Counter,
        Unit::Count,
        "Connections of this agent to a master that ended or could not be opened.",
    ),
    metric(
        LOG_LINES_DROPPED,
        Kind::Counter,
        Unit::Count,
        "Log lines that were dropped, because standard error was not read or could not be written.",
    ),
    metric(
        "mesarch_raft_term",
        Kind::Gauge,
        Unit::Count,
        "Newest Raft term that this master knows; increases with each election.",
    ),
    metric(
        "mesarch_raft_is_leader",
        Kind::Gauge,
        Unit::Count,
        "1 if this master is the Raft leader, 0 otherwise.",
    ),
    metric(
        "mesarch_raft_leader_changes_total",
        Kind::Counter,
        Unit::Count,
        "Leader changes observed by this master.",
    ),
    metric(
        "mesarch_raft_applied_index",
        Kind::Gauge,
        Unit::Count,
        "Index of the newest log entry that this master has applied.",
    ),
    metric(
        "mesarch_raft_commands_applied_total",
        Kind::Counter,
        Unit::Count,
        "Commands applied; a log entry can contain several commands.",
    ),
    metric(
        "mesarch_raft_commit_seconds",
        Kind::Histogram,
        Unit::Seconds,
        "Time from the proposal of a log entry to its result, on the leader.",
    ),
    metric(
        "mesarch_raft_handovers_total",
        Kind::Counter,
        Unit::Count,
        "Handovers of the leadership because this master could not work, by trouble: slow, stalled, cut_off, lacks_resources or misplaced.",
    )
    .by(&["trouble"]),
    metric(
        "mesarch_raft_crash_elections_total",
        Kind::Counter,
        Unit::Count,
        "Elections started because the process of the leader had ended.",
    ),
    metric(
        "mesarch_raft_full",
        Kind::Gauge,
        Unit::Count,
        "1 while commands are rejected because memory, file descriptors or disk space are nearly exhausted.",
    ),
    metric(
        "mesarch_raft_nearest_voter_behind_seconds",
        Kind::Gauge,
        Unit::Seconds,
        "Smallest delay of another voter in applying committed entries; above 0.1 the leader slows down.",
    ),
    metric("mesarch_raft_log_sync_seconds", Kind::Histogram, Unit::Seconds, "Time to sync the log to disk."),
    metric(
        "mesarch_feature_level",
        Kind::Gauge,
        Unit::Count,
        "Feature level of the cluster; increases when all masters support a higher one.",
    ),
    metric(
        "mesarch_state_digest_checks_total",
        Kind::Counter,
        Unit::Count,
        "Comparisons of this master's state with that of the other masters, by result; `differed` and `split` mean corruption.",
    )
    .by(&["result"]),
    metric("mesarch_raft_log_bytes", Kind::Gauge, Unit::Bytes, "Size of the entries in the log."),
    metric(
        "mesarch_master_leading",
        Kind::Gauge,
        Unit::Count,
        "1 while this master is the leader and has started its term.",
    ),
    metric(
        "mesarch_master_leader_silent",
        Kind::Gauge,
        Unit::Count,
        "1 if the leader's client port does not answer this follower, which asks once a minute.",
    ),
    metric(
        "mesarch_master_leaderless_seconds",
        Kind::Histogram,
        Unit::Seconds,
        "Time without a working leader before each term that this master began.",
    ),
    metric(
        "mesarch_cluster_last_leaderless_seconds",
        Kind::Gauge,
        Unit::Seconds,
        "Time without a working leader before the present term.",
    ),
    metric("mesarch_scheduler_streams", Kind::Gauge, Unit::Count, "Open event streams to frameworks."),
    metric("mesarch_scheduler_calls_total", Kind::Counter, Unit::Count, "Calls from frameworks, by type.")
        .by(&["type"]),
    metric(
        "mesarch_scheduler_calls_busy_total",
        Kind::Counter,
        Unit::Count,
        "Calls from frameworks rejected because the queue was full.",
    ),
    metric("mesarch_operator_streams", Kind::Gauge, Unit::Count, "Open event streams to operators."),
    metric(
        "mesarch_operator_streams_ended_total",
        Kind::Counter,
        Unit::Count,
        "Event streams to operators that this master closed, by reason.",
    )
    .by(&["reason"]),
    metric(
        "mesarch_task_outcomes_total",
        Kind::Counter,
        Unit::Count,
        "Tasks that ended, were refused or became unreachable while this master led, by state.",
    )
    .by(&["state"]),
    metric(
        "mesarch_task_oom_kills_total",
        Kind::Counter,
        Unit::Count,
        "Processes of tasks that the kernel killed for lack of memory, recorded while this master led.",
    ),
    metric(
        "mesarch_task_preemptions_total",
        Kind::Counter,
        Unit::Count,
        "Tasks that ended by preemption while this master led. They count neither as outcomes nor as failures.",
    ),
    metric(
        "mesarch_master_agent_removals_total",
        Kind::Counter,
        Unit::Count,
        "Agents that were removed while this master led, by reason: unreachable or operator.",
    )
    .by(&["reason"]),
    metric(
        "mesarch_master_agent_removals_held",
        Kind::Gauge,
        Unit::Count,
        "Agents to be marked unreachable that are held back, because too many are disconnected or clients were refused.",
    ),
    metric(
        "mesarch_maintenance_machines",
        Kind::Gauge,
        Unit::Count,
        "Machines in the maintenance schedule, by mode: draining or down.",
    )
    .by(&["mode"]),
    metric("mesarch_master_agent_links", Kind::Gauge, Unit::Count, "Agents connected to this leader."),
    metric(
        "mesarch_master_agent_links_without_key",
        Kind::Gauge,
        Unit::Count,
        "Agents that only --accept-insecure admits.",
    ),
    metric(
        "mesarch_master_agent_attach_total",
        Kind::Counter,
        Unit::Count,
        "Agents attached to this leader, by method: new registration, matching digest or full inventory.",
    )
    .by(&["how"]),
    metric("mesarch_agent_attached", Kind::Gauge, Unit::Count, "1 while this agent is attached to a leader."),
    metric(
        "mesarch_agent_stuck",
        Kind::Gauge,
        Unit::Count,
        "1 while this agent waits for the disk of its work directory. It then answers no pings.",
    ),
    metric(
        "mesarch_agent_attach_seconds",
        Kind::Histogram,
        Unit::Seconds,
        "Time from the start or the loss of the leader until the agent is attached.",
    ),
    metric(
        "mesarch_agent_tasks",
        Kind::Gauge,
        Unit::Count,
        "Tasks on this agent without an acknowledged terminal update.",
    ),
    metric("mesarch_agent_executors", Kind::Gauge, Unit::Count, "Executors on this agent."),
    metric("mesarch_agent_launches_total", Kind::Counter, Unit::Count, "Executors started by this agent."),
    metric(
        "mesarch_agent_checkpoint_seconds",
        Kind::Histogram,
        Unit::Seconds,
        "Time to write and sync a batch of checkpoint records.",
    ),
    metric(
        "mesarch_agent_task_outcomes_total",
        Kind::Counter,
        Unit::Count,
        "Tasks that ended on this agent, by state.",
    )
    .by(&["state"]),
    metric(
        DISK_FREE_BYTES,
        Kind::Gauge,
        Unit::Bytes,
        "Free space on the disk of the data directory or work directory.",
    ),
    metric(
        DISK_SIZE_BYTES,
        Kind::Gauge,
        Unit::Bytes,
        "Size of the disk of the data directory or work directory.",
    ),
    metric(
        "mesarch_raft_failures_tolerated",
        Kind::Gauge,
        Unit::Count,
        "Voters that may still fail, so that the others elect a leader; NaN on masters that are not the leader.",
    ),
    metric(
        "mesarch_task_failures_total",
        Kind::Counter,
        Unit::Count,
        "Tasks that failed, were refused or were lost while this master led, by state and reason.",
    )
    .by(&["state", "reason"]),
    metric(
        "mesarch_cluster_capacity",
        Kind::Gauge,
        Unit::Count,
        "Resources of all active agents; cpus in cores, mem and disk in bytes.",
    )
    .by(&["resource"]),
    metric(
        "mesarch_cluster_allocated",
        Kind::Gauge,
        Unit::Count,
        "Resources of active agents that tasks and executors hold; cpus in cores, mem and disk in bytes.",
    )
    .by(&["resource"]),
    metric(
        "mesarch_cluster_offered",
        Kind::Gauge,
        Unit::Count,
        "Resources of active agents in open offers; cpus in cores, mem and disk in bytes.",
    )
    .by(&["resource"]),
    metric(
        "mesarch_cluster_agents",
        Kind::Gauge,
        Unit::Count,
        "Agents by state, as in `mesarch get agents`.",
    )
    .by(&["state"]),
    metric("mesarch_cluster_problems", Kind::Gauge, Unit::Count, "Problems by code, as in `mesarch status`.")
        .by(&["code"]),
    metric(
        "mesarch_cluster_agent_missing",
        Kind::Gauge,
        Unit::Count,
        "1 for each of at most 100 unresponsive, disconnected or unreachable agents.",
    )
    .by(&["agent", "hostname"]),
    metric(
        "mesarch_cluster_frameworks",
        Kind::Gauge,
        Unit::Count,
        "Frameworks by state: active, queued or disconnected.",
    )
    .by(&["state"]),
    metric(
        "mesarch_cluster_framework_missing",
        Kind::Gauge,
        Unit::Count,
        "1 for each of at most 100 disconnected frameworks.",
    )
    .by(&["framework", "name"]),
    metric(
        "mesarch_cluster_stacks",
        Kind::Gauge,
        Unit::Count,
        "Stacks by state, without those of `mesarch run`.",
    )
    .by(&["state"]),
    metric(
        "mesarch_cluster_stack_problem",
        Kind::Gauge,
        Unit::Count,
        "1 for each stack and code of its problems, as in `mesarch status`.",
    )
    .by(&["stack", "role", "code"]),
    metric(
        "mesarch_cluster_service_down_seconds",
        Kind::Gauge,
        Unit::Seconds,
        "Time without a ready instance for each service that is down, by stack, service and role.",
    )
    .by(&["stack", "role", "service"]),
    metric(
        "mesarch_cluster_instances_desired",
        Kind::Gauge,
        Unit::Count,
        "Slots of services that should have an instance, by stack and role.",
    )
    .by(&["stack", "role"]),
    metric(
        "mesarch_cluster_instances_ready",
        Kind::Gauge,
        Unit::Count,
        "Slots of services that have a ready instance, by stack and role.",
    )
    .by(&["stack", "role"]),
    metric("mesarch_cluster_tasks", Kind::Gauge, Unit::Count, "Tasks that have not ended, by state.")
        .by(&["state"]),
    metric(
        "mesarch_role_allocated",
        Kind::Gauge,
        Unit::Count,
        "Resources that the tasks and executors of a role hold; cpus in cores, mem and disk in bytes.",
    )
    .by(&["role", "resource"]),
    metric(
        "mesarch_role_allocated_seconds_total",
        Kind::Counter,
        Unit::Seconds,
        "Resources that a role has held, multiplied by the time; cpus in cores, mem and disk in bytes. Every master counts all of them.",
    )
    .by(&["role", "resource"]),
    metric(
        "mesarch_role_quota_guarantee",
        Kind::Gauge,
        Unit::Count,
        "Guarantee of a role; cpus in cores, mem and disk in bytes.",
    )
    .by(&["role", "resource"]),
    metric(
        "mesarch_role_quota_limit",
        Kind::Gauge,
        Unit::Count,
        "Limit of a role; cpus in cores, mem and disk in bytes.",
    )
    .by(&["role", "resource"]),
    metric(
        "mesarch_role_quota_consumed",
        Kind::Gauge,
        Unit::Count,
        "Allocated and reserved resources of a role with a quota, and of its subroles; cpus in cores, mem and disk in bytes.",
    )
    .by(&["role", "resource"]),
    metric(
        "mesarch_cluster_backup_timestamp_seconds",
        Kind::Gauge,
        Unit::Seconds,
        "Unix time at which the last backup was requested from a leader; missing if the audit log has none.",
    ),
    metric(
        "mesarch_cluster_queue_entries",
        Kind::Gauge,
        Unit::Count,
        "Jobs, services and frameworks that wait for resources, by cause: room, hold, quota or blocked.",
    )
    .by(&["cause"]),
    metric(
        "mesarch_role_queue_entries",
        Kind::Gauge,
        Unit::Count,
        "Jobs, services and frameworks of a role that wait for resources; missing if none waits.",
    )
    .by(&["role"]),
    metric(
        "mesarch_role_queue_wait_seconds",
        Kind::Gauge,
        Unit::Seconds,
        "Age of the longest present wait in a role; missing if nothing waits.",
    )
    .by(&["role"]),
    metric(
        "mesarch_role_queue_demand",
        Kind::Gauge,
        Unit::Count,
        "Resources of the waiting tasks of a role, with one task for each framework; cpus in cores, mem and disk in bytes.",
    )
    .by(&["role", "resource"]),
    metric(
        TIME_SECONDS,
        Kind::Gauge,
        Unit::Seconds,
        "Time of this machine, in seconds since the Unix epoch.",
    ),
    metric(OPEN_FDS, Kind::Gauge, Unit::Count, "Open file descriptors of this process."),
    metric(MAX_FDS, Kind::Gauge, Unit::Count, "Limit of open file descriptors of this process."),
    metric(
        "mesarch_agent_condition",
        Kind::Gauge,
        Unit::Count,
        "1 while this agent has the condition: work_disk_full, victims_stuck, no_engine, remaps_users, engine_stopped, engine_hangs, engine_disk_full or packet_rules_missing.",
    )
    .by(&["condition"]),
    metric(
        "mesarch_agent_launch_failures_total",
        Kind::Counter,
        Unit::Count,
        "Tasks whose container could not be started.",
    ),
    metric(
        "mesarch_agent_tasks_cpu_seconds_total",
        Kind::Counter,
        Unit::Seconds,
        "CPU time of all tasks and executors on this agent's machine.",
    ),
    metric(
        "mesarch_agent_tasks_disk_bytes",
        Kind::Gauge,
        Unit::Bytes,
        "Disk space in the sandboxes of running executors.",
    ),
    metric(
        "mesarch_agent_tasks_memory_bytes",
        Kind::Gauge,
        Unit::Bytes,
        "Working set of all tasks and executors on this agent's machine.",
    ),
    metric(
        "mesarch_allocator_plan_seconds",
        Kind::Histogram,
        Unit::Seconds,
        "Time from the start of an allocation plan with offers until its last offer is applied or rejected, on the leader.",
    ),
    metric(
        "mesarch_master_terms_begun_total",
        Kind::Counter,
        Unit::Count,
        "Terms that this master started as leader.",
    ),
    metric("mesarch_raft_commands_open", Kind::Gauge, Unit::Count, "Proposed commands without a result yet."),
    metric(
        "mesarch_raft_members",
        Kind::Gauge,
        Unit::Count,
        "Members of the cluster as this master knows them, by kind: voter or learner.",
    )
    .by(&["kind"]),
    metric(
        "mesarch_raft_member_healthy",
        Kind::Gauge,
        Unit::Count,
        "1 if a member responds to the leader and keeps up with its log; NaN on masters that are not the leader.",
    )
    .by(&["node"]),
    metric(
        "mesarch_raft_member_lag_entries",
        Kind::Gauge,
        Unit::Count,
        "Entries of the leader's log that a member has not confirmed; NaN on masters that are not the leader.",
    )
    .by(&["node"]),
    metric(
        "mesarch_raft_member_silent_seconds",
        Kind::Gauge,
        Unit::Seconds,
        "Time since another master last answered this one, by its node id.",
    )
    .by(&["node"]),
];

/// Further metrics for troubleshooting. Some of them appear only after their event has occurred once.
pub const FURTHER: &[Metric] = &[
    metric(
        "mesarch_zookeeper_connections",
        Kind::Gauge,
        Unit::Count,
        "Open connections to the ZooKeeper listener.",
    ),
    metric(
        "mesarch_zookeeper_refusals_total",
        Kind::Counter,
        Unit::Count,
        "Writes that the ZooKeeper listener refused and connections that it closed, by reason: write, limit, no_leader, client_ahead, malformed or timeout.",
    )
    .by(&["reason"]),
    metric("mesarch_http_connections", Kind::Gauge, Unit::Count, "Open connections."),
    metric(
        "mesarch_http_body_bytes",
        Kind::Gauge,
        Unit::Bytes,
        "Memory of large request bodies that are being received or processed.",
    ),
    metric(
        "mesarch_http_connections_refused_total",
        Kind::Counter,
        Unit::Count,
        "Connections rejected because of the connection limit or missing file descriptors.",
    ),
    metric(
        "mesarch_http_requests_refused_total",
        Kind::Counter,
        Unit::Count,
        "Requests rejected before their handler ran, by reason.",
    )
    .by(&["reason"]),
    metric(
        "mesarch_http_anonymous_requests_total",
        Kind::Counter,
        Unit::Count,
        "Requests without credentials, accepted because of --accept-insecure.",
    ),
    metric("mesarch_raft_entry_commands", Kind::Histogram, Unit::Count, "Commands in a log entry."),
    metric(
        "mesarch_raft_log_appended_bytes_total",
        Kind::Counter,
        Unit::Bytes,
        "Bytes of entries appended to the log.",
    ),
    metric("mesarch_raft_log_entries", Kind::Gauge, Unit::Count, "Entries in the log."),
    metric(
        "mesarch_raft_log_sync_entries",
        Kind::Histogram,
        Unit::Count,
        "Entries written to disk by one sync.",
    ),
    metric(
        "mesarch_raft_member_stable_seconds",
        Kind::Gauge,
        Unit::Seconds,
        "Time since a member last became healthy or unhealthy under the current leader; NaN on masters that are not the leader.",
    )
    .by(&["node"]),
    metric(
        "mesarch_raft_member_snapshot_sent_bytes",
        Kind::Gauge,
        Unit::Bytes,
        "Bytes of a snapshot that the leader has sent to a member; NaN while no snapshot is being sent.",
    )
    .by(&["node"]),
    metric(
        "mesarch_raft_member_snapshot_bytes",
        Kind::Gauge,
        Unit::Bytes,
        "Size of the snapshot that is being sent to a member; NaN while no snapshot is being sent.",
    )
    .by(&["node"]),
    metric(
        "mesarch_raft_refused_peers_total",
        Kind::Counter,
        Unit::Count,
        "Rejected requests from non-members, and from peers with a wrong cluster, incarnation, node ID, disk ID or term.",
    ),
    metric("mesarch_raft_snapshot_bytes", Kind::Gauge, Unit::Bytes, "Size of the newest snapshot file."),
    metric(
        "mesarch_raft_snapshot_write_seconds",
        Kind::Histogram,
        Unit::Seconds,
        "Time to write a snapshot file.",
    ),
    metric(
        "mesarch_state_digest_seconds",
        Kind::Histogram,
        Unit::Seconds,
        "Time to compute the digest of a state, on a background thread.",
    ),
    metric(
        "mesarch_leader_job_last_run_timestamp_seconds",
        Kind::Gauge,
        Unit::Seconds,
        "End of the last pass of each background job, since 1970. It advances only while this master leads.",
    )
    .by(&["name"]),
    metric("mesarch_leader_job_last_run_seconds", Kind::Gauge, Unit::Seconds, "Duration of that pass.")
        .by(&["name"]),
    metric(
        "mesarch_leader_proposals_too_large_total",
        Kind::Counter,
        Unit::Count,
        "Proposals of the leader itself that were too large for a log entry.",
    ),
    metric(
        "mesarch_scheduler_stream_overflows_total",
        Kind::Counter,
        Unit::Count,
        "Event streams closed because they were not read in time.",
    ),
    metric(
        "mesarch_master_agent_link_overflows_total",
        Kind::Counter,
        Unit::Count,
        "Connections to agents closed because messages were not read in time.",
    ),
    metric(
        "mesarch_master_agent_links_refused_total",
        Kind::Counter,
        Unit::Count,
        "Connections to agents closed because the masters cannot accept a message.",
    ),
    metric(
        "mesarch_master_joins_refused_total",
        Kind::Counter,
        Unit::Count,
        "Refused requests of machines to join, by reason: invalid_token, expired_token, used_token, missing_token or other.",
    )
    .by(&["reason"]),
    metric(
        "mesarch_master_messages_dropped_total",
        Kind::Counter,
        Unit::Count,
        "Messages between schedulers and executors that the master dropped because the receiver read too slowly.",
    ),
    metric(
        "mesarch_allocator_plan_offers",
        Kind::Histogram,
        Unit::Count,
        "Offers in an allocation plan; plans without offers are not counted.",
    ),
    metric(
        "mesarch_allocator_offers_expired_total",
        Kind::Counter,
        Unit::Count,
        "Unanswered offers that were rescinded, because another framework could get their resources.",
    ),
    metric(
        "mesarch_allocator_hoarding_frameworks",
        Kind::Gauge,
        Unit::Count,
        "Frameworks that come last until they answer an offer, because they have let one expire.",
    ),
    metric("mesarch_agent_links_total", Kind::Counter, Unit::Count, "Connections opened to a leader."),
    metric(
        "mesarch_agent_messages_dropped_total",
        Kind::Counter,
        Unit::Count,
        "Messages between schedulers and executors that the agent dropped because the receiver read too slowly.",
    ),
    metric(
        "mesarch_agent_updates_sent_total",
        Kind::Counter,
        Unit::Count,
        "Status updates sent to the leader, including repetitions.",
    ),
    metric(
        "mesarch_agent_checkpoint_written_bytes_total",
        Kind::Counter,
        Unit::Bytes,
        "Bytes written to the checkpoint.",
    ),
];

const fn metric(name: &'static str, kind: Kind, unit: Unit, help: &'static str) -> Metric {
    Metric { name, kind, unit, help, labels: &[] }
}

/// Registers the help texts of all metrics in [`METRICS`] and [`FURTHER`] with the installed recorder.
pub fn describe() {
    for metric in METRICS.iter().chain(FURTHER) {
        match metric.kind {
            Kind::Counter => describe_counter!(metric.name, metric.unit, metric.help),
            Kind::Gauge => describe_gauge!(metric.name, metric.unit, metric.help),
            Kind::Histogram => describe_histogram!(metric.name, metric.unit, metric.help),
        }
    }
}

/// Sets the metrics that describe the process. `component` is `master` or `agent`, `version` is the version
/// of this program. Starts the counters and histograms of the component at 0.
pub fn record_start(component: &'static str, version: &'static str) {
    let since_epoch = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    metrics::gauge!(BUILD_INFO, "component" => component, "version" => version).set(1.0);
    metrics::gauge!(START_SECONDS).set(since_epoch.as_secs_f64());
    crate::initial_series::register(component);
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs, path::Path};

    use super::*;

    /// Returns the names of our metrics in a text with queries that are not in [`METRICS`].
    fn unstable_names(text: &str) -> BTreeSet<&str> {
        // With its colons, the name of a recording rule is one word.
        let words = text.split(|character: char| !character.is_alphanumeric() && !"_:".contains(character));
        let mut names: BTreeSet<_> =
            words.filter(|word| word.starts_with("mesarch_") || word.starts_with("process_")).collect();

        // These are a label from discovery, and the start of a pattern for several names.
        names.retain(|name| !matches!(*name, "mesarch_component" | "mesarch_role_"));
        for metric in METRICS {
            names.retain(|name| {
                !matches!(name.strip_prefix(metric.name), Some("" | "_bucket" | "_sum" | "_count"))
            });
        }
        names
    }

    #[test]
    fn our_alerts_and_dashboards_use_only_stable_metrics() {
        let query = "rate(mesarch_raft_commit_seconds_sum[1m]) / mesarch_raft_log_entries{}";
        assert_eq!(unstable_names(query), BTreeSet::from(["mesarch_raft_log_entries"]));

        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
        let dashboards = fs::read_dir(root.join("grafana/dashboards")).unwrap();
        for path in
            dashboards.map(|file| file.unwrap().path()).chain([root.join("ops/prometheus/alerts.yml")])
        {
            let text = fs::read_to_string(&path).unwrap();
            let names = unstable_names(&text);
            assert!(names.is_empty(), "{} uses {names:?}; move them to `METRICS`", path.display());
        }
    }

    #[test]
    fn metric_names_are_unique_and_have_prefix_and_suffix() {
        let mut names: Vec<_> = METRICS.iter().chain(FURTHER).map(|metric| metric.name).collect();
        names.sort_unstable();
        assert!(names.windows(2).all(|pair| pair[0] != pair[1]));
        for metric in METRICS.iter().chain(FURTHER) {
            assert!(
                matches!(metric.name.split_once('_'), Some(("mesarch" | "process", _))),
                "{}",
                metric.name
            );
            assert_eq!(metric.kind == Kind::Counter, metric.name.ends_with("_total"), "{}", metric.name);
            let quantity = metric.name.trim_end_matches("_total");
            assert_eq!(metric.unit == Unit::Seconds, quantity.ends_with("_seconds"), "{}", metric.name);
        }
    }
}
