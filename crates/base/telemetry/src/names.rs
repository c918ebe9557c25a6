//! The declarations of all metrics. Code that records a metric uses its constant from this module.
//!
//! Renaming a metric in [`METRICS`] breaks dashboards and alerts of users.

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

/// Declares a list of metrics, and a constant with the name of each.
macro_rules! declare_metrics {
    (
        $(#[$documentation:meta])*
        $list:ident:
        $($constant:ident = $name:literal: $kind:ident in $unit:ident $(by [$($label:literal),+])?, $help:literal;)+
    ) => {
        $(
            #[doc = $help]
            pub const $constant: &str = $name;
        )+

        $(#[$documentation])*
        pub const $list: &[Metric] = &[$(
            Metric { name: $name, kind: Kind::$kind, unit: Unit::$unit, help: $help, labels: &[$($($label),+)?] }
        ),+];
    };
}

declare_metrics! {
    /// Metrics for dashboards and alerts, whose names and labels are stable.
    METRICS:

    BUILD_INFO = "mesarch_build_info": Gauge in Count by ["component", "version"],
        "Always 1; the labels contain the component and the version of this process.";
    START_SECONDS = "process_start_time_seconds": Gauge in Seconds,
        "Start time of this process, in seconds since the Unix epoch.";
    CPU_SECONDS = "process_cpu_seconds_total": Counter in Seconds,
        "User and system CPU time of this process, without that of tasks.";
    RESIDENT_MEMORY_BYTES = "process_resident_memory_bytes": Gauge in Bytes,
        "Resident memory of this process.";
    VIRTUAL_MEMORY_BYTES = "process_virtual_memory_bytes": Gauge in Bytes,
        "Size of the address space of this process.";
    SENT_BYTES = "mesarch_network_sent_bytes_total": Counter in Bytes by ["channel"],
        "Bytes sent, without the overhead of TLS, by channel: api (the API port), raft (between masters), link (from this agent to masters) or zookeeper.";
    RECEIVED_BYTES = "mesarch_network_received_bytes_total": Counter in Bytes by ["channel"],
        "Bytes received, without the overhead of TLS, by channel: api, raft, link or zookeeper.";
    HTTP_RESPONSES = "mesarch_http_responses_total": Counter in Count by ["result"],
        "Responses to HTTP requests and gRPC calls, by result: ok, redirect, client_error or server_error. A stream counts when it begins.";
    RAFT_PEER_ROUND_TRIP_SECONDS = "mesarch_raft_peer_round_trip_seconds": Histogram in Seconds by ["node"],
        "Time until another master answers a heartbeat, by its node id.";
    RAFT_PEER_FAILURES = "mesarch_raft_peer_failures_total": Counter in Count by ["node"],
        "Streams of heartbeats to another master that broke or could not be opened, by its node id.";
    AGENT_MASTER_ROUND_TRIP_SECONDS = "mesarch_agent_master_round_trip_seconds": Histogram in Seconds,
        "Time until a master answers a check-in of this agent.";
    AGENT_MASTER_FAILURES = "mesarch_agent_master_failures_total": Counter in Count,
        "Connections of this agent to a master that ended or could not be opened.";
    LOG_LINES_DROPPED = "mesarch_log_lines_dropped_total": Counter in Count,
        "Log lines that were dropped, because standard error was not read or could not be written.";
    RAFT_TERM = "mesarch_raft_term": Gauge in Count,
        "Newest Raft term that this master knows; increases with each election.";
    RAFT_IS_LEADER = "mesarch_raft_is_leader": Gauge in Count,
        "1 if this master is the Raft leader, 0 otherwise.";
    RAFT_LEADER_CHANGES = "mesarch_raft_leader_changes_total": Counter in Count,
        "Leader changes observed by this master.";
    RAFT_APPLIED_INDEX = "mesarch_raft_applied_index": Gauge in Count,
        "Index of the newest log entry that this master has applied.";
    RAFT_COMMANDS_APPLIED = "mesarch_raft_commands_applied_total": Counter in Count,
        "Commands applied; a log entry can contain several commands.";
    RAFT_COMMIT_SECONDS = "mesarch_raft_commit_seconds": Histogram in Seconds,
        "Time from the proposal of a log entry to its result, on the leader.";
    RAFT_HANDOVERS = "mesarch_raft_handovers_total": Counter in Count by ["trouble"],
        "Handovers of the leadership because this master could not work, by trouble: slow, stalled, cut_off, lacks_resources or misplaced.";
    RAFT_CRASH_ELECTIONS = "mesarch_raft_crash_elections_total": Counter in Count,
        "Elections started because the process of the leader had ended.";
    RAFT_FULL = "mesarch_raft_full": Gauge in Count,
        "1 while commands are rejected because memory, file descriptors or disk space are nearly exhausted.";
    RAFT_NEAREST_VOTER_BEHIND_SECONDS = "mesarch_raft_nearest_voter_behind_seconds": Gauge in Seconds,
        "Smallest delay of another voter in applying committed entries; above 0.1 the leader slows down.";
    RAFT_LOG_SYNC_SECONDS = "mesarch_raft_log_sync_seconds": Histogram in Seconds,
        "Time to sync the log to disk.";
    FEATURE_LEVEL = "mesarch_feature_level": Gauge in Count,
        "Feature level of the cluster; increases when all masters support a higher one.";
    STATE_DIGEST_CHECKS = "mesarch_state_digest_checks_total": Counter in Count by ["result"],
        "Comparisons of this master's state with that of the other masters, by result; `differed` and `split` mean corruption.";
    RAFT_LOG_BYTES = "mesarch_raft_log_bytes": Gauge in Bytes,
        "Size of the entries in the log.";
    MASTER_LEADING = "mesarch_master_leading": Gauge in Count,
        "1 while this master is the leader and has started its term.";
    MASTER_LEADER_SILENT = "mesarch_master_leader_silent": Gauge in Count,
        "1 if the leader's client port does not answer this follower, which asks once a minute.";
    LEADER_LAG_SECONDS = "mesarch_leader_lag_seconds": Histogram in Seconds,
        "Time for which the leader's work waits in its own queues, and for a CPU. The timeouts of agents and frameworks wait as long.";
    MASTER_LEADERLESS_SECONDS = "mesarch_master_leaderless_seconds": Histogram in Seconds,
        "Time without a working leader before each term that this master began.";
    CLUSTER_LAST_LEADERLESS_SECONDS = "mesarch_cluster_last_leaderless_seconds": Gauge in Seconds,
        "Time without a working leader before the present term.";
    SCHEDULER_STREAMS = "mesarch_scheduler_streams": Gauge in Count,
        "Open event streams to frameworks.";
    SCHEDULER_CALLS = "mesarch_scheduler_calls_total": Counter in Count by ["type"],
        "Calls from frameworks, by type.";
    SCHEDULER_CALLS_BUSY = "mesarch_scheduler_calls_busy_total": Counter in Count,
        "Calls from frameworks rejected because the queue was full.";
    OPERATOR_STREAMS = "mesarch_operator_streams": Gauge in Count,
        "Open event streams to operators.";
    OPERATOR_STREAMS_ENDED = "mesarch_operator_streams_ended_total": Counter in Count by ["reason"],
        "Event streams to operators that this master closed, by reason.";
    TASK_OUTCOMES = "mesarch_task_outcomes_total": Counter in Count by ["state"],
        "Tasks that ended, were refused or became unreachable while this master led, by state.";
    TASK_OOM_KILLS = "mesarch_task_oom_kills_total": Counter in Count,
        "Processes of tasks that the kernel killed for lack of memory, recorded while this master led.";
    TASK_PREEMPTIONS = "mesarch_task_preemptions_total": Counter in Count,
        "Tasks that ended by preemption while this master led. They count neither as outcomes nor as failures.";
    MASTER_AGENT_REMOVALS = "mesarch_master_agent_removals_total": Counter in Count by ["reason"],
        "Agents that were removed while this master led, by reason: unreachable or operator.";
    MASTER_AGENT_REMOVALS_HELD = "mesarch_master_agent_removals_held": Gauge in Count,
        "Agents to be marked unreachable that are held back, because too many are disconnected or clients were refused.";
    MAINTENANCE_MACHINES = "mesarch_maintenance_machines": Gauge in Count by ["mode"],
        "Machines in the maintenance schedule, by mode: draining or down.";
    MASTER_AGENT_LINKS = "mesarch_master_agent_links": Gauge in Count,
        "Agents connected to this leader.";
    MASTER_AGENT_LINKS_WITHOUT_KEY = "mesarch_master_agent_links_without_key": Gauge in Count,
        "Agents that only --accept-insecure admits.";
    MASTER_AGENT_ATTACH = "mesarch_master_agent_attach_total": Counter in Count by ["how"],
        "Agents attached to this leader, by method: new registration, matching digest or full inventory.";
    AGENT_ATTACHED = "mesarch_agent_attached": Gauge in Count,
        "1 while this agent is attached to a leader.";
    AGENT_STUCK = "mesarch_agent_stuck": Gauge in Count,
        "1 while this agent waits for the disk of its work directory. It then answers no pings.";
    AGENT_ATTACH_SECONDS = "mesarch_agent_attach_seconds": Histogram in Seconds,
        "Time from the start or the loss of the leader until the agent is attached.";
    AGENT_TASKS = "mesarch_agent_tasks": Gauge in Count,
        "Tasks on this agent without an acknowledged terminal update.";
    AGENT_EXECUTORS = "mesarch_agent_executors": Gauge in Count,
        "Executors on this agent.";
    AGENT_LAUNCHES = "mesarch_agent_launches_total": Counter in Count,
        "Executors started by this agent.";
    AGENT_CHECKPOINT_SECONDS = "mesarch_agent_checkpoint_seconds": Histogram in Seconds,
        "Time to write and sync a batch of checkpoint records.";
    AGENT_TASK_OUTCOMES = "mesarch_agent_task_outcomes_total": Counter in Count by ["state"],
        "Tasks that ended on this agent, by state.";
    DISK_FREE_BYTES = "mesarch_disk_free_bytes": Gauge in Bytes,
        "Free space on the disk of the data directory or work directory.";
    DISK_SIZE_BYTES = "mesarch_disk_size_bytes": Gauge in Bytes,
        "Size of the disk of the data directory or work directory.";
    RAFT_FAILURES_TOLERATED = "mesarch_raft_failures_tolerated": Gauge in Count,
        "Voters that may still fail, so that the others elect a leader; NaN on masters that are not the leader.";
    TASK_FAILURES = "mesarch_task_failures_total": Counter in Count by ["state", "reason"],
        "Tasks that failed, were refused or were lost while this master led, by state and reason.";
    CLUSTER_CAPACITY = "mesarch_cluster_capacity": Gauge in Count by ["resource"],
        "Resources of all active agents; cpus in cores, mem and disk in bytes.";
    CLUSTER_ALLOCATED = "mesarch_cluster_allocated": Gauge in Count by ["resource"],
        "Resources of active agents that tasks and executors hold; cpus in cores, mem and disk in bytes.";
    CLUSTER_OFFERED = "mesarch_cluster_offered": Gauge in Count by ["resource"],
        "Resources of active agents in open offers; cpus in cores, mem and disk in bytes.";
    CLUSTER_AGENTS = "mesarch_cluster_agents": Gauge in Count by ["state"],
        "Agents by state, as in `mesarch get agents`.";
    CLUSTER_PROBLEMS = "mesarch_cluster_problems": Gauge in Count by ["code"],
        "Problems by code, as in `mesarch status`.";
    CLUSTER_AGENT_MISSING = "mesarch_cluster_agent_missing": Gauge in Count by ["agent", "hostname", "zone"],
        "1 for each of at most 100 unresponsive, disconnected or unreachable agents.";
    CLUSTER_FRAMEWORKS = "mesarch_cluster_frameworks": Gauge in Count by ["state"],
        "Frameworks by state: active, queued or disconnected.";
    CLUSTER_FRAMEWORK_MISSING = "mesarch_cluster_framework_missing": Gauge in Count by ["framework", "name"],
        "1 for each of at most 100 disconnected frameworks.";
    CLUSTER_STACKS = "mesarch_cluster_stacks": Gauge in Count by ["state"],
        "Stacks by state, without those of `mesarch run`.";
    CLUSTER_STACK_PROBLEM = "mesarch_cluster_stack_problem": Gauge in Count by ["stack", "role", "code"],
        "1 for each stack and code of its problems, as in `mesarch status`.";
    CLUSTER_SERVICE_DOWN_SECONDS = "mesarch_cluster_service_down_seconds": Gauge in Seconds by ["stack", "role", "service"],
        "Total time without a ready instance for each service that is down, or has been ready again for less than a minute.";
    CLUSTER_INSTANCES_DESIRED = "mesarch_cluster_instances_desired": Gauge in Count by ["stack", "role"],
        "Slots of services that should have an instance, by stack and role.";
    CLUSTER_INSTANCES_READY = "mesarch_cluster_instances_ready": Gauge in Count by ["stack", "role"],
        "Slots of services that have a ready instance, by stack and role.";
    CLUSTER_TASKS = "mesarch_cluster_tasks": Gauge in Count by ["state"],
        "Tasks that have not ended, by state.";
    ROLE_ALLOCATED = "mesarch_role_allocated": Gauge in Count by ["role", "resource"],
        "Resources that the tasks and executors of a role hold; cpus in cores, mem and disk in bytes.";
    ROLE_ALLOCATED_SECONDS = "mesarch_role_allocated_seconds_total": Counter in Seconds by ["role", "resource"],
        "Resources that a role has held, multiplied by the time; cpus in cores, mem and disk in bytes. Every master counts all of them.";
    ROLE_QUOTA_GUARANTEE = "mesarch_role_quota_guarantee": Gauge in Count by ["role", "resource"],
        "Guarantee of a role; cpus in cores, mem and disk in bytes.";
    ROLE_QUOTA_LIMIT = "mesarch_role_quota_limit": Gauge in Count by ["role", "resource"],
        "Limit of a role; cpus in cores, mem and disk in bytes.";
    ROLE_QUOTA_CONSUMED = "mesarch_role_quota_consumed": Gauge in Count by ["role", "resource"],
        "Allocated and reserved resources of a role with a quota, and of its subroles; cpus in cores, mem and disk in bytes.";
    CLUSTER_BACKUP_TIMESTAMP_SECONDS = "mesarch_cluster_backup_timestamp_seconds": Gauge in Seconds,
        "Unix time at which `mesarch snapshot save` last stored a backup. Before the first one, the time at which the cluster was created.";
    CLUSTER_ZONE_LOST = "mesarch_cluster_zone_lost": Gauge in Count by ["zone"],
        "1 for each zone in which several machines are missing, and no master or agent answers.";
    CLUSTER_FRAMEWORK_CALLS = "mesarch_cluster_framework_calls_total": Counter in Count by ["framework", "name"],
        "Calls since a framework last subscribed, without batches of acknowledgements, for the 100 frameworks with the most.";
    ROLE_GUARANTEE_UNMET_SECONDS = "mesarch_role_guarantee_unmet_seconds": Gauge in Seconds by ["role"],
        "Age of the longest wait for room of which one task would fit into the unused guarantee of a role; missing if there is none.";
    RAFT_MEMBER_INFO = "mesarch_raft_member_info": Gauge in Count by ["node", "member", "zone"],
        "Always 1; `member` is the label `instance` of the master with this node id.";
    TLS_CERTIFICATE_EXPIRY = "mesarch_tls_certificate_expiry_timestamp_seconds": Gauge in Seconds,
        "Unix time at which the certificate of --tls-cert that is in use expires; missing without that flag.";
    CLUSTER_QUEUE_ENTRIES = "mesarch_cluster_queue_entries": Gauge in Count by ["cause"],
        "Jobs, services and frameworks that wait for resources, by cause: room, hold, quota or blocked.";
    ROLE_QUEUE_ENTRIES = "mesarch_role_queue_entries": Gauge in Count by ["role"],
        "Jobs, services and frameworks of a role that wait for resources; missing if none waits.";
    ROLE_QUEUE_WAIT_SECONDS = "mesarch_role_queue_wait_seconds": Gauge in Seconds by ["role"],
        "Age of the longest present wait in a role; missing if nothing waits.";
    ROLE_QUEUE_DEMAND = "mesarch_role_queue_demand": Gauge in Count by ["role", "resource"],
        "Resources of the waiting tasks of a role, with one task for each framework; cpus in cores, mem and disk in bytes.";
    TIME_SECONDS = "mesarch_process_timestamp_seconds": Gauge in Seconds,
        "Time of this machine, in seconds since the Unix epoch.";
    OPEN_FDS = "process_open_fds": Gauge in Count,
        "Open file descriptors of this process.";
    MAX_FDS = "process_max_fds": Gauge in Count,
        "Limit of open file descriptors of this process.";
    AGENT_CONDITION = "mesarch_agent_condition": Gauge in Count by ["condition"],
        "1 while this agent has the condition: work_disk_full, victims_stuck, no_engine, remaps_users, engine_stopped, engine_hangs, engine_disk_full or packet_rules_missing.";
    AGENT_LAUNCH_FAILURES = "mesarch_agent_launch_failures_total": Counter in Count,
        "Tasks whose container could not be started.";
    AGENT_TASKS_CPU_SECONDS = "mesarch_agent_tasks_cpu_seconds_total": Counter in Seconds,
        "CPU time of all tasks and executors on this agent's machine.";
    AGENT_TASKS_DISK_BYTES = "mesarch_agent_tasks_disk_bytes": Gauge in Bytes,
        "Disk space in the sandboxes of running executors.";
    AGENT_TASKS_MEMORY_BYTES = "mesarch_agent_tasks_memory_bytes": Gauge in Bytes,
        "Working set of all tasks and executors on this agent's machine.";
    ALLOCATOR_PLAN_SECONDS = "mesarch_allocator_plan_seconds": Histogram in Seconds,
        "Time from the start of an allocation plan with offers until its last offer is applied or rejected, on the leader.";
    MASTER_TERMS_BEGUN = "mesarch_master_terms_begun_total": Counter in Count,
        "Terms that this master started as leader.";
    RAFT_COMMANDS_OPEN = "mesarch_raft_commands_open": Gauge in Count,
        "Proposed commands without a result yet.";
    RAFT_MEMBERS = "mesarch_raft_members": Gauge in Count by ["kind"],
        "Members of the cluster as this master knows them, by kind: voter or learner.";
    RAFT_MEMBER_HEALTHY = "mesarch_raft_member_healthy": Gauge in Count by ["node"],
        "1 if a member responds to the leader and keeps up with its log; NaN on masters that are not the leader.";
    RAFT_MEMBER_LAG_ENTRIES = "mesarch_raft_member_lag_entries": Gauge in Count by ["node"],
        "Entries of the leader's log that a member has not confirmed; NaN on masters that are not the leader.";
    RAFT_MEMBER_SILENT_SECONDS = "mesarch_raft_member_silent_seconds": Gauge in Seconds by ["node"],
        "Time since another master last answered this one, by its node id.";
}

declare_metrics! {
    /// Further metrics for troubleshooting. Some of them appear only after their event has occurred once.
    FURTHER:

    ZOOKEEPER_CONNECTIONS = "mesarch_zookeeper_connections": Gauge in Count,
        "Open connections to the ZooKeeper listener.";
    ZOOKEEPER_REFUSALS = "mesarch_zookeeper_refusals_total": Counter in Count by ["reason"],
        "Writes that the ZooKeeper listener refused and connections that it closed, by reason: write, limit, no_leader, client_ahead, malformed or timeout.";
    HTTP_CONNECTIONS = "mesarch_http_connections": Gauge in Count,
        "Open connections.";
    HTTP_BODY_BYTES = "mesarch_http_body_bytes": Gauge in Bytes,
        "Memory of large request bodies that are being received or processed.";
    HTTP_CONNECTIONS_REFUSED = "mesarch_http_connections_refused_total": Counter in Count,
        "Connections rejected because of the connection limit or missing file descriptors.";
    HTTP_REQUESTS_REFUSED = "mesarch_http_requests_refused_total": Counter in Count by ["reason"],
        "Requests rejected before their handler ran, by reason.";
    HTTP_ANONYMOUS_REQUESTS = "mesarch_http_anonymous_requests_total": Counter in Count,
        "Requests without credentials, accepted because of --accept-insecure.";
    RAFT_ENTRY_COMMANDS = "mesarch_raft_entry_commands": Histogram in Count,
        "Commands in a log entry.";
    RAFT_LOG_APPENDED_BYTES = "mesarch_raft_log_appended_bytes_total": Counter in Bytes,
        "Bytes of entries appended to the log.";
    RAFT_LOG_ENTRIES = "mesarch_raft_log_entries": Gauge in Count,
        "Entries in the log.";
    RAFT_LOG_SYNC_ENTRIES = "mesarch_raft_log_sync_entries": Histogram in Count,
        "Entries written to disk by one sync.";
    RAFT_MEMBER_STABLE_SECONDS = "mesarch_raft_member_stable_seconds": Gauge in Seconds by ["node"],
        "Time since a member last became healthy or unhealthy under the current leader; NaN on masters that are not the leader.";
    RAFT_MEMBER_SNAPSHOT_SENT_BYTES = "mesarch_raft_member_snapshot_sent_bytes": Gauge in Bytes by ["node"],
        "Bytes of a snapshot that the leader has sent to a member; NaN while no snapshot is being sent.";
    RAFT_MEMBER_SNAPSHOT_BYTES = "mesarch_raft_member_snapshot_bytes": Gauge in Bytes by ["node"],
        "Size of the snapshot that is being sent to a member; NaN while no snapshot is being sent.";
    RAFT_REFUSED_PEERS = "mesarch_raft_refused_peers_total": Counter in Count,
        "Rejected requests from non-members, and from peers with a wrong cluster, incarnation, node ID, disk ID or term.";
    RAFT_SNAPSHOT_BYTES = "mesarch_raft_snapshot_bytes": Gauge in Bytes,
        "Size of the newest snapshot file.";
    RAFT_SNAPSHOT_WRITE_SECONDS = "mesarch_raft_snapshot_write_seconds": Histogram in Seconds,
        "Time to write a snapshot file.";
    STATE_DIGEST_SECONDS = "mesarch_state_digest_seconds": Histogram in Seconds,
        "Time to compute the digest of a state, on a background thread.";
    LEADER_JOB_LAST_RUN_TIMESTAMP_SECONDS = "mesarch_leader_job_last_run_timestamp_seconds": Gauge in Seconds by ["name"],
        "End of the last pass of each background job, since 1970. It advances only while this master leads.";
    LEADER_JOB_LAST_RUN_SECONDS = "mesarch_leader_job_last_run_seconds": Gauge in Seconds by ["name"],
        "Duration of that pass.";
    LEADER_PROPOSALS_TOO_LARGE = "mesarch_leader_proposals_too_large_total": Counter in Count,
        "Proposals of the leader itself that were too large for a log entry.";
    SCHEDULER_STREAM_OVERFLOWS = "mesarch_scheduler_stream_overflows_total": Counter in Count,
        "Event streams closed because they were not read in time.";
    MASTER_AGENT_LINK_OVERFLOWS = "mesarch_master_agent_link_overflows_total": Counter in Count,
        "Connections to agents closed because messages were not read in time.";
    MASTER_AGENT_LINKS_REFUSED = "mesarch_master_agent_links_refused_total": Counter in Count,
        "Connections to agents closed because the masters cannot accept a message.";
    MASTER_JOINS_REFUSED = "mesarch_master_joins_refused_total": Counter in Count by ["reason"],
        "Refused requests of machines to join, by reason: invalid_token, expired_token, used_token, missing_token or other.";
    MASTER_MESSAGES_DROPPED = "mesarch_master_messages_dropped_total": Counter in Count,
        "Messages between schedulers and executors that the master dropped because the receiver read too slowly.";
    ALLOCATOR_PLAN_OFFERS = "mesarch_allocator_plan_offers": Histogram in Count,
        "Offers in an allocation plan; plans without offers are not counted.";
    ALLOCATOR_OFFERS_EXPIRED = "mesarch_allocator_offers_expired_total": Counter in Count,
        "Unanswered offers that were rescinded, because another framework could get their resources.";
    ALLOCATOR_HOARDING_FRAMEWORKS = "mesarch_allocator_hoarding_frameworks": Gauge in Count,
        "Frameworks that come last until they answer an offer, because they have let one expire.";
    AGENT_LINKS = "mesarch_agent_links_total": Counter in Count,
        "Connections opened to a leader.";
    AGENT_MESSAGES_DROPPED = "mesarch_agent_messages_dropped_total": Counter in Count,
        "Messages between schedulers and executors that the agent dropped because the receiver read too slowly.";
    AGENT_UPDATES_SENT = "mesarch_agent_updates_sent_total": Counter in Count,
        "Status updates sent to the leader, including repetitions.";
    AGENT_CHECKPOINT_WRITTEN_BYTES = "mesarch_agent_checkpoint_written_bytes_total": Counter in Bytes,
        "Bytes written to the checkpoint.";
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

        // These are a label from discovery, and the starts of patterns for several names.
        names.retain(|name| *name != "mesarch_component" && !name.ends_with('_'));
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
            // The series of last known values have the name of a metric in a label.
            let text = fs::read_to_string(&path).unwrap().replace("metric=\"", "mesarch_");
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
