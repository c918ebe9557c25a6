# Alert rules for Mesarch. They expect one job per cluster, with the labels of the masters' service discovery (prometheus.yml).
# Severities: `critical` needs a person now, `warning` on the next working day, `info` nobody.
# Only the leader has some metrics. A range of one minute bridges their gap at a failover, which would reset an alert.
groups:
  - name: mesarch-masters
    rules:
      # A former leader that is cut off continues to report all others as unhealthy.
      - record: job:mesarch_raft_failures_tolerated:min
        expr: min by (job) (mesarch_raft_failures_tolerated and on (job, instance) mesarch_master_leading == 1)
      - record: job_node:mesarch_raft_member_healthy:min
        expr: min by (job, node) (mesarch_raft_member_healthy and on (job, instance) mesarch_master_leading == 1)

      - alert: MesarchNotDiscovered
        expr: |
          (count by (job) (last_over_time(up{mesarch_component="master"}[1d])) unless count by (job) (up{mesarch_component="master"}))
          or absent(last_over_time(up{mesarch_component="master"}[1d]))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: 'Prometheus knows no master of {{ or $labels.job "Mesarch" }}'
          runbook: ops/docs/reference/alerts.md#mesarchnotdiscovered

      - alert: MesarchNoLeader
        expr: count by (job) (up{mesarch_component="master"}) unless on (job) mesarch_master_leading == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'No master of {{ $labels.job }} leads'
          runbook: ops/docs/reference/alerts.md#mesarchnoleader

      - alert: MesarchQuorumAtRisk
        expr: |
          last_over_time(job:mesarch_raft_failures_tolerated:min[1m]) == 0
          and max by (job) (mesarch_raft_members{kind="voter"}) >= 2
        # The reboot of one of three masters should wake nobody.
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.job }} loses its quorum with the next master'
          runbook: ops/docs/reference/alerts.md#mesarchquorumatrisk

      - alert: MesarchMasterDown
        expr: up{mesarch_component="master"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The master {{ $labels.instance }} does not answer Prometheus'
          runbook: ops/docs/reference/alerts.md#mesarchmasterdown

      - alert: MesarchMasterUnhealthy
        expr: last_over_time(job_node:mesarch_raft_member_healthy:min[1m]) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Master {{ $labels.node }} of {{ $labels.job }} is silent, lags behind the leader, or has a disk that hangs'
          runbook: ops/docs/reference/alerts.md#mesarchmasterunhealthy

      - alert: MesarchMasterFull
        expr: mesarch_raft_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'The master {{ $labels.instance }} lacks disk space, memory or file descriptors'
          runbook: ops/docs/reference/alerts.md#mesarchmasterfull

      - alert: MesarchMasterDiskLow
        expr: mesarch_disk_free_bytes{mesarch_component="master"} / mesarch_disk_size_bytes < 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The master {{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left'
          runbook: ops/docs/reference/alerts.md#mesarchmasterdisklow

      - alert: MesarchStateDiverged
        expr: sum by (job) (increase(mesarch_state_digest_checks_total{result=~"other_differed|split"}[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: 'The masters of {{ $labels.job }} have different states'
          runbook: ops/docs/reference/alerts.md#mesarchstatediverged

      - alert: MesarchHistoryLost
        expr: max by (job) (max_over_time(mesarch_cluster_problems{code="history_lost"}[1m])) > 0
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.job }} has lost committed changes'
          runbook: ops/docs/reference/alerts.md#mesarchhistorylost

      - alert: MesarchStateInvalid
        expr: max by (job) (max_over_time(mesarch_cluster_problems{code="state_invalid"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: 'The state of {{ $labels.job }} violates an invariant'
          runbook: ops/docs/reference/alerts.md#mesarchstateinvalid

      - alert: MesarchLeaderChanges
        expr: sum by (job) (increase(mesarch_master_terms_begun_total[15m])) >= 5
        labels: {severity: warning}
        annotations:
          summary: 'The leader of {{ $labels.job }} has changed {{ $value | printf "%.0f" }} times in 15 minutes'
          runbook: ops/docs/reference/alerts.md#mesarchleaderchanges

      - alert: MesarchSlowDisk
        expr: histogram_quantile(0.99, rate(mesarch_raft_log_sync_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The master {{ $labels.instance }} needs {{ $value | humanizeDuration }} to sync its log'
          runbook: ops/docs/reference/alerts.md#mesarchslowdisk

      - alert: MesarchSlowCommits
        expr: histogram_quantile(0.99, sum by (job, le) (rate(mesarch_raft_commit_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Changes in {{ $labels.job }} take {{ $value | humanizeDuration }}'
          runbook: ops/docs/reference/alerts.md#mesarchslowcommits

      - alert: MesarchCommitsStalled
        expr: min_over_time(mesarch_raft_commands_open[1m]) > 0 and changes(mesarch_raft_applied_index[1m]) == 0 and mesarch_master_leading == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'The leader {{ $labels.instance }} commits nothing'
          runbook: ops/docs/reference/alerts.md#mesarchcommitsstalled

      - alert: MesarchCallsRejected
        expr: sum by (job) (rate(mesarch_scheduler_calls_busy_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The leader of {{ $labels.job }} rejects calls'
          runbook: ops/docs/reference/alerts.md#mesarchcallsrejected

      - alert: MesarchBackupsStopped
        expr: time() - max by (job) (max_over_time(mesarch_cluster_backup_timestamp_seconds[7d])) > 25 * 3600
        labels: {severity: warning}
        annotations:
          summary: 'The last backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old'
          runbook: ops/docs/reference/alerts.md#mesarchbackupsstopped

  - name: mesarch-processes
    rules:
      - alert: MesarchRestarting
        expr: changes(process_start_time_seconds[30m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes'
          runbook: ops/docs/reference/alerts.md#mesarchrestarting

      - alert: MesarchDescriptorsLow
        expr: process_open_fds / process_max_fds > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors'
          runbook: ops/docs/reference/alerts.md#mesarchdescriptorslow

      - alert: MesarchClockSkew
        expr: abs(mesarch_process_timestamp_seconds - timestamp(mesarch_process_timestamp_seconds)) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The clock of {{ $labels.instance }} differs from that of Prometheus by {{ $value | humanizeDuration }}'
          runbook: ops/docs/reference/alerts.md#mesarchclockskew

  - name: mesarch-agents
    rules:
      - record: job_state:mesarch_cluster_agents:last
        expr: max by (job, state) (last_over_time(mesarch_cluster_agents[1m]))
      - record: job:mesarch_agents_missing:sum
        expr: sum by (job) (job_state:mesarch_cluster_agents:last{state=~"unresponsive|disconnected|unreachable"})
      # Agents that were lost one by one on earlier days are no outage.
      - record: job:mesarch_agents_missing:increase1d
        expr: job:mesarch_agents_missing:sum - min_over_time(job:mesarch_agents_missing:sum[1d])
      - record: instance:mesarch_agent_tasks_failed:increase15m
        expr: sum by (job, instance, agent) (increase(mesarch_agent_task_outcomes_total{state=~"TASK_FAILED|TASK_ERROR|TASK_DROPPED"}[15m]))
      - record: instance:mesarch_agent_tasks_ended:increase15m
        expr: sum by (job, instance, agent) (increase(mesarch_agent_task_outcomes_total[15m]))

      - alert: MesarchNoActiveAgents
        expr: |
          sum by (job) (job_state:mesarch_cluster_agents:last{state="active"}) == 0
          and sum by (job) (job_state:mesarch_cluster_agents:last) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: 'No agent of {{ $labels.job }} can start tasks'
          runbook: ops/docs/reference/alerts.md#mesarchnoactiveagents

      - alert: MesarchManyAgentsMissing
        expr: |
          job:mesarch_agents_missing:increase1d >= 2
          and 4 * job:mesarch_agents_missing:increase1d > sum by (job) (job_state:mesarch_cluster_agents:last{state=~"active|draining"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} agents of {{ $labels.job }} have become disconnected or unreachable'
          runbook: ops/docs/reference/alerts.md#mesarchmanyagentsmissing

      - alert: MesarchAgentMissing
        expr: max by (job, agent, hostname) (max_over_time(mesarch_cluster_agent_missing[1m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The agent on {{ $labels.hostname }} is disconnected or unreachable'
          runbook: ops/docs/reference/alerts.md#mesarchagentmissing

      - alert: MesarchDrainStuck
        expr: max by (job) (max_over_time(mesarch_cluster_problems{code="drain_stuck"}[1m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'A drain in {{ $labels.job }} waits for a service or a framework'
          runbook: ops/docs/reference/alerts.md#mesarchdrainstuck

      - alert: MesarchAgentNotScraped
        expr: up{mesarch_component="agent"} == 0 and on (job) max_over_time(mesarch_master_leading[1m]) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'The agent {{ $labels.instance }} does not answer Prometheus'
          runbook: ops/docs/reference/alerts.md#mesarchagentnotscraped

      - alert: MesarchAgentStuck
        # The agent soon becomes unreachable, and is then no longer scraped.
        expr: last_over_time(mesarch_agent_stuck[1h]) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'The disk of the agent {{ $labels.instance }} hangs'
          runbook: ops/docs/reference/alerts.md#mesarchagentstuck

      - alert: MesarchAgentRefusesTasks
        expr: mesarch_agent_condition{condition=~"work_disk_full|victims_stuck"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The agent {{ $labels.instance }} starts no tasks'
          runbook: ops/docs/reference/alerts.md#mesarchagentrefusestasks

      - alert: MesarchEngineFault
        expr: mesarch_agent_condition{condition=~"engine_.*|packet_rules_missing"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The Docker Engine of the agent {{ $labels.instance }} does not work: {{ $labels.condition }}'
          runbook: ops/docs/reference/alerts.md#mesarchenginefault

      - alert: MesarchAgentDiskLow
        expr: mesarch_disk_free_bytes{mesarch_component="agent"} / mesarch_disk_size_bytes < 0.05
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'The agent {{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left'
          runbook: ops/docs/reference/alerts.md#mesarchagentdisklow

      - alert: MesarchAgentFailsTasks
        expr: |
          instance:mesarch_agent_tasks_failed:increase15m >= 5
          and instance:mesarch_agent_tasks_failed:increase15m / instance:mesarch_agent_tasks_ended:increase15m > 0.9
          # If half of the other agents fail half of their tasks too, the cause is not this agent.
          unless on (job)
            (count by (job) (instance:mesarch_agent_tasks_failed:increase15m / instance:mesarch_agent_tasks_ended:increase15m >= 0.5) - 1)
            / (count by (job) (instance:mesarch_agent_tasks_ended:increase15m > 0 or on (job, instance) mesarch_agent_tasks > 0) - 1)
            >= 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Nearly all tasks fail on the agent {{ $labels.instance }}'
          runbook: ops/docs/reference/alerts.md#mesarchagentfailstasks

  - name: mesarch-work
    rules:
      - record: job:mesarch_tasks_failed:increase10m
        expr: sum by (job) (increase(mesarch_task_outcomes_total{state=~"TASK_FAILED|TASK_ERROR|TASK_DROPPED"}[10m]))

      - alert: MesarchTasksFailing
        expr: |
          job:mesarch_tasks_failed:increase10m >= 10
          unless job:mesarch_tasks_failed:increase10m <= 3 * avg_over_time(job:mesarch_tasks_failed:increase10m[1d] offset 1h)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | printf "%.0f" }} tasks of {{ $labels.job }} failed in 10 minutes, over three times as many as usual'
          runbook: ops/docs/reference/alerts.md#mesarchtasksfailing

      - alert: MesarchTasksLost
        expr: sum by (job) (increase(mesarch_task_outcomes_total{state=~"TASK_LOST|TASK_GONE|TASK_UNREACHABLE"}[10m])) >= 10
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | printf "%.0f" }} tasks of {{ $labels.job }} were lost in 10 minutes'
          runbook: ops/docs/reference/alerts.md#mesarchtaskslost

      - alert: MesarchClusterFull
        expr: max by (job, resource) (last_over_time(mesarch_cluster_allocated[1m]) / last_over_time(mesarch_cluster_capacity[1m])) > 0.9
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the {{ $labels.resource }} of {{ $labels.job }} are allocated'
          runbook: ops/docs/reference/alerts.md#mesarchclusterfull

      - alert: MesarchLongWait
        expr: max by (job, role) (max_over_time(mesarch_role_queue_wait_seconds{role!~"(.*/)?preemptible"}[1m])) > 60 * 60
        labels: {severity: warning}
        annotations:
          summary: 'Work of the role {{ $labels.role }} has waited for resources for {{ $value | humanizeDuration }}'
          runbook: ops/docs/reference/alerts.md#mesarchlongwait

      - alert: MesarchRoleAtLimit
        expr: |
          max by (job, role, resource) (
            last_over_time(mesarch_role_quota_consumed[1m]) / (last_over_time(mesarch_role_quota_limit[1m]) > 0)
          ) > 0.95
        for: 30m
        labels: {severity: info}
        annotations:
          summary: 'The role {{ $labels.role }} uses {{ $value | humanizePercentage }} of its limit of {{ $labels.resource }}'
          runbook: ops/docs/reference/alerts.md#mesarchroleatlimit

      - alert: MesarchFrameworkMissing
        expr: max by (job, framework, name) (max_over_time(mesarch_cluster_framework_missing[1m]))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'The framework {{ $labels.name }} is disconnected'
          runbook: ops/docs/reference/alerts.md#mesarchframeworkmissing

  - name: mesarch-stacks
    rules:
      # The masters have already waited for a minute.
      - alert: MesarchServiceDown
        expr: max by (job, stack, service, role) (last_over_time(mesarch_cluster_service_down_seconds[1m]))
        labels: {severity: critical}
        annotations:
          summary: 'The service {{ $labels.stack }}/{{ $labels.service }} has been down for {{ $value | humanizeDuration }}'
          runbook: ops/docs/reference/alerts.md#mesarchservicedown

      - alert: MesarchInstancesMissing
        expr: max by (job, stack, role) (max_over_time(mesarch_cluster_stack_problem{code="instances_missing"}[1m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'A service of the stack {{ $labels.stack }} lacks instances'
          runbook: ops/docs/reference/alerts.md#mesarchinstancesmissing

      - alert: MesarchRolloutFailed
        expr: max by (job, stack, role) (max_over_time(mesarch_cluster_stack_problem{code="rollout_failed"}[1m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'A rollout of the stack {{ $labels.stack }} has failed'
          runbook: ops/docs/reference/alerts.md#mesarchrolloutfailed

      - alert: MesarchRunFailed
        expr: max by (job, stack, role) (max_over_time(mesarch_cluster_stack_problem{code="run_failed"}[1m]))
        labels: {severity: warning}
        annotations:
          summary: 'A job of the stack {{ $labels.stack }} has failed'
          runbook: ops/docs/reference/alerts.md#mesarchrunfailed

      - alert: MesarchRunMissed
        expr: max by (job, stack, role) (max_over_time(mesarch_cluster_stack_problem{code="run_missed"}[1m]))
        labels: {severity: warning}
        annotations:
          summary: 'A job of the stack {{ $labels.stack }} did not start at its scheduled time'
          runbook: ops/docs/reference/alerts.md#mesarchrunmissed

      - alert: MesarchDataConflict
        expr: max by (job, stack, role) (max_over_time(mesarch_cluster_stack_problem{code="data_conflict"}[1m]))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Data of the stack {{ $labels.stack }} has several copies, and needs a choice'
          runbook: ops/docs/reference/alerts.md#mesarchdataconflict

      - alert: MesarchRedundancyLost
        expr: max by (job, stack, role) (max_over_time(mesarch_cluster_stack_problem{code="redundancy_lost"}[1m]))
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: 'All replicas of a service of the stack {{ $labels.stack }} run on one agent or in one zone'
          runbook: ops/docs/reference/alerts.md#mesarchredundancylost

      - alert: MesarchForwarderFault
        expr: max by (job) (max_over_time(mesarch_cluster_problems{code="forwarder_fault"}[1m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Some connections to services in {{ $labels.job }} fail'
          runbook: ops/docs/reference/alerts.md#mesarchforwarderfault

      - alert: MesarchStackPaused
        expr: max by (job, stack, role) (max_over_time(mesarch_cluster_stack_problem{code="stack_paused"}[1m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The stack {{ $labels.stack }} is paused, and replaces no instances'
          runbook: ops/docs/reference/alerts.md#mesarchstackpaused

  - name: mesarch-problems
    rules:
      # Reports each problem of `mesarch status`, also a future one, except those that a rule above always reports.
      - alert: MesarchProblem
        expr: |
          max by (job, code) (max_over_time(mesarch_cluster_problems{
            code!~"master_unreachable|master_full|history_lost|state_invalid|framework_disconnected",
            code!~"agents_unreachable|agents_disconnected|agents_unresponsive|drain_stuck|engine_fault|forwarder_fault",
            code!~"service_down|instances_missing|rollout_failed|run_failed|run_missed|data_conflict|redundancy_lost"
          }[1m])) > 0
          or label_replace(max by (job) (mesarch_master_leader_silent) > 0, "code", "leader_silent", "", "")
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '`mesarch status` reports the problem {{ $labels.code }} in {{ $labels.job }}'
          runbook: ops/docs/reference/alerts.md#mesarchproblem
