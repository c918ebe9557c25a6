# Alert rules for Mesarch. They expect one job per cluster, with the labels of the masters' service discovery (prometheus.yml).
# Severities: `critical` needs a person now, `warning` on the next working day, `info` nobody.
#
# One good moment ends no alert:
# - A rule looks back for a minute, with `max_over_time(...[1m])`.
# - Rules about masters measure the share of bad time. Their subqueries have 100 steps, so that `count_over_time` is a percentage.
groups:
  # Not knowing resolves nothing. These two series repeat the last values of a source while it does not answer. Their label `metric` is the
  # name of the original, without `mesarch_`.
  - name: mesarch-last-known
    rules:
      - record: job_metric:mesarch:last_known
        expr: |
          max without (instance) (label_replace(
            {__name__=~"mesarch_cluster_(agents|allocated|capacity|problems|stack_problem|zone_lost|.+_missing|.+_seconds)|mesarch_raft_(failures_tolerated|full|members|member_healthy|member_info)|mesarch_role_(quota_.+|.+_seconds)"}
              and on (job, instance) mesarch_master_leading == 1,
            "metric", "$1", "__name__", "mesarch_(.+)"
          ))
          or (
            job_metric:mesarch:last_known
            unless on (job) (mesarch_cluster_problems and on (job, instance) mesarch_master_leading == 1)
            and on (job) last_over_time(up{mesarch_component="master"}[1d])
          )
      - record: instance_metric:mesarch:last_known
        expr: |
          label_replace(
            {__name__=~"mesarch_(raft_full|disk_free_bytes|disk_size_bytes|tls_certificate_expiry_timestamp_seconds)"} or mesarch_agent_condition == 1,
            "metric", "$1", "__name__", "mesarch_(.+)"
          )
          or (instance_metric:mesarch:last_known and on (job, instance) up == 0)

  - name: mesarch-masters
    rules:
      - record: job:mesarch_leader:missing
        expr: count by (job) (up{mesarch_component="master"}) unless on (job) mesarch_master_leading == 1
      # The dashboard Failover shows the age of an outage with this.
      - record: job:mesarch_leader:last_seen_timestamp_seconds
        expr: |
          max by (job) (timestamp(mesarch_master_leading == 1))
          or (job:mesarch_leader:last_seen_timestamp_seconds and on (job) job:mesarch_leader:missing)
      - record: job:mesarch_quorum:at_risk
        expr: |
          max by (job) (job_metric:mesarch:last_known{metric="raft_failures_tolerated"}) == 0
          and max by (job) (job_metric:mesarch:last_known{metric="raft_members",kind="voter"}) >= 2
      - record: job:mesarch_leader:full
        expr: max by (job) (job_metric:mesarch:last_known{metric="raft_full"}) == 1
      - record: job_zone:mesarch_zone:lost
        expr: max by (job, zone) (job_metric:mesarch:last_known{metric="cluster_zone_lost"})

      - alert: MesarchWatchdog
        expr: vector(1)
        labels: {severity: info}
        annotations:
          summary: 'Prometheus and Alertmanager work'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchwatchdog

      - alert: MesarchNotDiscovered
        expr: |
          (count by (job) (last_over_time(up{mesarch_component="master"}[1d])) unless count by (job) (up{mesarch_component="master"}))
          or absent(last_over_time(up{mesarch_component="master"}[1d]))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'Prometheus knows no master of {{ or $labels.job "Mesarch" }}'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchnotdiscovered

      - alert: MesarchNoLeader
        expr: count_over_time(job:mesarch_leader:missing[5m:3s]) > 20 and present_over_time(job:mesarch_leader:missing[1m])
        labels: {severity: critical}
        annotations:
          summary: 'No master of {{ $labels.job }} leads'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchnoleader

      - alert: MesarchZoneLost
        expr: count_over_time(job_zone:mesarch_zone:lost[15m:9s]) > 10 and present_over_time(job_zone:mesarch_zone:lost[1m])
        labels: {severity: critical}
        annotations:
          summary: 'No master or agent in the zone {{ $labels.zone }} of {{ $labels.job }} answers'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchzonelost

      - alert: MesarchQuorumAtRisk
        # To reboot three masters in turn should wake nobody.
        expr: count_over_time(job:mesarch_quorum:at_risk[10m:6s]) > 65 and present_over_time(job:mesarch_quorum:at_risk[1m])
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.job }} loses its quorum with the next master'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchquorumatrisk

      - alert: MesarchMasterDown
        expr: count_over_time((up{mesarch_component="master"} == 0)[15m:9s]) > 33 and min_over_time(up[1m]) == 0
        labels: {severity: warning}
        annotations:
          summary: 'The master {{ $labels.instance }} does not answer Prometheus'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchmasterdown

      - alert: MesarchMasterUnhealthy
        expr: |
          max by (job, node, instance, zone) (label_replace(job_metric:mesarch:last_known{metric="raft_member_info"}, "instance", "$1", "member", "(.+)"))
          and on (job, node) count_over_time((job_metric:mesarch:last_known{metric="raft_member_healthy"} == 0)[15m:9s]) > 33
          and on (job, node) min_over_time(job_metric:mesarch:last_known{metric="raft_member_healthy"}[1m]) == 0
        labels: {severity: warning}
        annotations:
          summary: 'Master {{ $labels.node }} ({{ $labels.instance }}) of {{ $labels.job }} is silent, lags behind the leader, or has a disk that hangs'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchmasterunhealthy

      - alert: MesarchLeaderFull
        expr: count_over_time(job:mesarch_leader:full[5m:3s]) > 20 and present_over_time(job:mesarch_leader:full[1m])
        labels: {severity: critical}
        annotations:
          summary: 'The leader of {{ $labels.job }} lacks disk space, memory or file descriptors, and rejects changes'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchleaderfull

      - alert: MesarchMasterFull
        expr: max without (metric) (max_over_time(instance_metric:mesarch:last_known{metric="raft_full"}[1m])) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'The master {{ $labels.instance }} lacks disk space, memory or file descriptors'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchmasterfull

      - alert: MesarchMasterDiskLow
        expr: |
          min_over_time(instance_metric:mesarch:last_known{metric="disk_free_bytes",mesarch_component="master"}[1m])
          / ignoring (metric) instance_metric:mesarch:last_known{metric="disk_size_bytes"} < 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The master {{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchmasterdisklow

      - alert: MesarchStateDiverged
        expr: sum by (job) (increase(mesarch_state_digest_checks_total{result=~"other_differed|split"}[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: 'The masters of {{ $labels.job }} have different states'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchstatediverged

      - alert: MesarchHistoryLost
        expr: max by (job) (max_over_time(job_metric:mesarch:last_known{metric="cluster_problems",code="history_lost"}[1m])) > 0
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.job }} has lost committed changes'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchhistorylost

      - alert: MesarchStateInvalid
        expr: max by (job) (max_over_time(job_metric:mesarch:last_known{metric="cluster_problems",code="state_invalid"}[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: 'The state of {{ $labels.job }} violates an invariant'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchstateinvalid

      - alert: MesarchLeaderChanges
        expr: sum by (job) (increase(mesarch_master_terms_begun_total[15m])) >= 5
        labels: {severity: warning}
        annotations:
          summary: 'The leader of {{ $labels.job }} has changed {{ $value | printf "%.0f" }} times in 15 minutes'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchleaderchanges

      - alert: MesarchSlowDisk
        expr: histogram_quantile(0.99, rate(mesarch_raft_log_sync_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The master {{ $labels.instance }} needs {{ $value | humanizeDuration }} to sync its log'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchslowdisk

      - alert: MesarchSlowCommits
        expr: histogram_quantile(0.99, sum by (job, le) (rate(mesarch_raft_commit_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Changes in {{ $labels.job }} take {{ $value | humanizeDuration }}'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchslowcommits

      - alert: MesarchCommitsStalled
        expr: min_over_time(mesarch_raft_commands_open[1m]) > 0 and changes(mesarch_raft_applied_index[1m]) == 0 and mesarch_master_leading == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'The leader {{ $labels.instance }} commits nothing'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchcommitsstalled

      - alert: MesarchCallsRejected
        expr: sum by (job) (rate(mesarch_scheduler_calls_busy_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The leader of {{ $labels.job }} rejects calls'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchcallsrejected

      - alert: MesarchFrameworkFloods
        expr: sum by (job, framework, name) (rate(mesarch_cluster_framework_calls_total[5m])) > 500
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The framework {{ $labels.name }} sends {{ $value | printf "%.0f" }} calls per second to the leader of {{ $labels.job }}'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchframeworkfloods

      - alert: MesarchCertificateExpires
        expr: max without (metric) (instance_metric:mesarch:last_known{metric="tls_certificate_expiry_timestamp_seconds"}) < time() + 7 * 86400
        labels: {severity: warning}
        annotations:
          summary: 'The --tls-cert of {{ $labels.instance }} is valid only until {{ $value | humanizeTimestamp }}'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchcertificateexpires

      - alert: MesarchBackupsStopped
        expr: time() - max by (job) (max_over_time(job_metric:mesarch:last_known{metric="cluster_backup_timestamp_seconds"}[1m])) > 25 * 3600
        labels: {severity: warning}
        annotations:
          summary: 'No backup of {{ $labels.job }} has been stored for {{ $value | humanizeDuration }}'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchbackupsstopped

  - name: mesarch-processes
    rules:
      - alert: MesarchRestarting
        expr: changes(process_start_time_seconds{mesarch_component!=""}[30m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has restarted {{ $value }} times in 30 minutes'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchrestarting

      - alert: MesarchDescriptorsLow
        expr: max_over_time(process_open_fds{mesarch_component!=""}[1m]) / process_max_fds > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchdescriptorslow

      - alert: MesarchClockSkew
        expr: abs(mesarch_process_timestamp_seconds - timestamp(mesarch_process_timestamp_seconds)) > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The clock of {{ $labels.instance }} differs from that of Prometheus by {{ $value | humanizeDuration }}'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchclockskew

  - name: mesarch-agents
    rules:
      - record: job_state:mesarch_cluster_agents:last
        expr: max by (job, state) (last_over_time(job_metric:mesarch:last_known{metric="cluster_agents"}[1m]))
      - record: job:mesarch_agents_missing:sum
        expr: sum by (job) (job_state:mesarch_cluster_agents:last{state=~"unresponsive|disconnected|unreachable"})
      # Agents that were lost one by one on earlier days are no outage.
      - record: job:mesarch_agents_missing:increase1d
        expr: job:mesarch_agents_missing:sum - min_over_time(job:mesarch_agents_missing:sum[1d])
      - record: job:mesarch_agents_missing:many
        expr: |
          job:mesarch_agents_missing:increase1d >= 2
          and 4 * job:mesarch_agents_missing:increase1d > sum by (job) (job_state:mesarch_cluster_agents:last{state=~"active|draining"})
      - record: job:mesarch_agents:none_active
        expr: |
          sum by (job) (job_state:mesarch_cluster_agents:last{state="active"}) == 0
          and sum by (job) (job_state:mesarch_cluster_agents:last) > 0
      - record: instance:mesarch_agent_tasks_failed:increase15m
        expr: sum by (job, instance, agent) (increase(mesarch_agent_task_outcomes_total{state=~"TASK_FAILED|TASK_ERROR|TASK_DROPPED"}[15m]))
      - record: instance:mesarch_agent_tasks_ended:increase15m
        expr: sum by (job, instance, agent) (increase(mesarch_agent_task_outcomes_total[15m]))

      - alert: MesarchNoActiveAgents
        expr: count_over_time(job:mesarch_agents:none_active[15m:9s]) > 66 and present_over_time(job:mesarch_agents:none_active[1m])
        labels: {severity: critical}
        annotations:
          summary: 'No agent of {{ $labels.job }} can start tasks'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchnoactiveagents

      - alert: MesarchManyAgentsMissing
        expr: max_over_time(job:mesarch_agents_missing:many[1m]) and count_over_time(job:mesarch_agents_missing:many[10m:6s]) > 50
        labels: {severity: critical}
        annotations:
          summary: '{{ $value }} agents of {{ $labels.job }} have become disconnected or unreachable'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchmanyagentsmissing

      - alert: MesarchAgentMissing
        expr: max by (job, agent, hostname, zone) (max_over_time(job_metric:mesarch:last_known{metric="cluster_agent_missing"}[1m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The agent on {{ $labels.hostname }} is disconnected or unreachable'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchagentmissing

      - alert: MesarchDrainStuck
        expr: max by (job) (max_over_time(job_metric:mesarch:last_known{metric="cluster_problems",code="drain_stuck"}[1m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'A drain in {{ $labels.job }} waits for a service or a framework'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchdrainstuck

      - alert: MesarchAgentNotScraped
        expr: |
          min_over_time(up{mesarch_component="agent"}[1m]) == 0
          unless on (job, agent) max_over_time(job_metric:mesarch:last_known{metric="cluster_agent_missing"}[1m])
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'The agent {{ $labels.instance }} does not answer Prometheus'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchagentnotscraped

      - alert: MesarchAgentStuck
        # The agent soon becomes unreachable, and is then no longer scraped.
        expr: last_over_time(mesarch_agent_stuck[1h]) == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'The disk of the agent {{ $labels.instance }} hangs'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchagentstuck

      - alert: MesarchAgentRefusesTasks
        expr: max without (metric) (max_over_time(instance_metric:mesarch:last_known{metric="agent_condition",condition=~"work_disk_full|victims_stuck"}[1m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The agent {{ $labels.instance }} starts no tasks'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchagentrefusestasks

      - alert: MesarchEngineFault
        expr: max without (metric) (max_over_time(instance_metric:mesarch:last_known{metric="agent_condition",condition=~"engine_.*|packet_rules_missing"}[1m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The Docker Engine of the agent {{ $labels.instance }} does not work: {{ $labels.condition }}'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchenginefault

      - alert: MesarchAgentDiskLow
        expr: |
          min_over_time(instance_metric:mesarch:last_known{metric="disk_free_bytes",mesarch_component="agent"}[1m])
          / ignoring (metric) instance_metric:mesarch:last_known{metric="disk_size_bytes"} < 0.05
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'The agent {{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchagentdisklow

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
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchagentfailstasks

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
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchtasksfailing

      - alert: MesarchTasksLost
        expr: sum by (job) (increase(mesarch_task_outcomes_total{state=~"TASK_LOST|TASK_GONE|TASK_UNREACHABLE"}[10m])) >= 10
        # If a zone is the cause, MesarchZoneLost must fire first.
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | printf "%.0f" }} tasks of {{ $labels.job }} were lost in 10 minutes'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchtaskslost

      - alert: MesarchClusterFull
        expr: |
          max by (job, resource) (
            max_over_time(job_metric:mesarch:last_known{metric="cluster_allocated"}[1m])
            / ignoring (metric) last_over_time(job_metric:mesarch:last_known{metric="cluster_capacity"}[1m])
          ) > 0.9
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the {{ $labels.resource }} of {{ $labels.job }} are allocated'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchclusterfull

      - alert: MesarchLongWait
        expr: max by (job, role) (max_over_time(job_metric:mesarch:last_known{metric="role_queue_wait_seconds",role!~"(.*/)?preemptible"}[1m])) > 60 * 60
        labels: {severity: warning}
        annotations:
          summary: 'Work of the role {{ $labels.role }} has waited for resources for {{ $value | humanizeDuration }}'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchlongwait

      - alert: MesarchGuaranteeUnmet
        expr: max by (job, role) (max_over_time(job_metric:mesarch:last_known{metric="role_guarantee_unmet_seconds"}[1m])) > 15 * 60
        labels: {severity: warning}
        annotations:
          summary: 'Work within the guarantee of the role {{ $labels.role }} has waited for {{ $value | humanizeDuration }}'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchguaranteeunmet

      - alert: MesarchRoleAtLimit
        expr: |
          max by (job, role, resource) (
            max_over_time(job_metric:mesarch:last_known{metric="role_quota_consumed"}[1m])
            / ignoring (metric) (last_over_time(job_metric:mesarch:last_known{metric="role_quota_limit"}[1m]) > 0)
          ) > 0.95
        for: 30m
        labels: {severity: info}
        annotations:
          summary: 'The role {{ $labels.role }} uses {{ $value | humanizePercentage }} of its limit of {{ $labels.resource }}'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchroleatlimit

      - alert: MesarchFrameworkMissing
        expr: max by (job, framework, name) (max_over_time(job_metric:mesarch:last_known{metric="cluster_framework_missing"}[1m]))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'The framework {{ $labels.name }} is disconnected'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchframeworkmissing

  - name: mesarch-stacks
    rules:
      # The masters have already waited for a minute.
      - alert: MesarchServiceDown
        expr: max by (job, stack, service, role) (last_over_time(job_metric:mesarch:last_known{metric="cluster_service_down_seconds"}[1m]))
        labels: {severity: critical}
        annotations:
          summary: 'The service {{ $labels.stack }}/{{ $labels.service }} has had no ready instance for {{ $value | humanizeDuration }} in all'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchservicedown

      - alert: MesarchInstancesMissing
        expr: max by (job, stack, role) (max_over_time(job_metric:mesarch:last_known{metric="cluster_stack_problem",code="instances_missing"}[1m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'A service of the stack {{ $labels.stack }} lacks instances'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchinstancesmissing

      - alert: MesarchRolloutFailed
        expr: max by (job, stack, role) (max_over_time(job_metric:mesarch:last_known{metric="cluster_stack_problem",code="rollout_failed"}[1m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'A rollout of the stack {{ $labels.stack }} has failed'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchrolloutfailed

      - alert: MesarchRunFailed
        expr: max by (job, stack, role) (max_over_time(job_metric:mesarch:last_known{metric="cluster_stack_problem",code="run_failed"}[1m]))
        labels: {severity: warning}
        annotations:
          summary: 'A job of the stack {{ $labels.stack }} has failed'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchrunfailed

      - alert: MesarchRunMissed
        expr: max by (job, stack, role) (max_over_time(job_metric:mesarch:last_known{metric="cluster_stack_problem",code="run_missed"}[1m]))
        labels: {severity: warning}
        annotations:
          summary: 'A job of the stack {{ $labels.stack }} did not start at its scheduled time'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchrunmissed

      - alert: MesarchDataConflict
        expr: max by (job, stack, role) (max_over_time(job_metric:mesarch:last_known{metric="cluster_stack_problem",code="data_conflict"}[1m]))
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Data of the stack {{ $labels.stack }} has several copies, and needs a choice'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchdataconflict

      - alert: MesarchRedundancyLost
        expr: max by (job, stack, role) (max_over_time(job_metric:mesarch:last_known{metric="cluster_stack_problem",code="redundancy_lost"}[1m]))
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: 'All replicas of a service of the stack {{ $labels.stack }} run on one agent or in one zone'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchredundancylost

      - alert: MesarchForwarderFault
        expr: max by (job) (max_over_time(job_metric:mesarch:last_known{metric="cluster_problems",code="forwarder_fault"}[1m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Some connections to services in {{ $labels.job }} fail'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchforwarderfault

      - alert: MesarchStackPaused
        expr: max by (job, stack, role) (max_over_time(job_metric:mesarch:last_known{metric="cluster_stack_problem",code="stack_paused"}[1m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The stack {{ $labels.stack }} is paused, and replaces no instances'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchstackpaused

  - name: mesarch-problems
    rules:
      # Reports each problem of `mesarch status`, also a future one, except those that a rule above always reports.
      - alert: MesarchProblem
        expr: |
          max by (job, code) (max_over_time(job_metric:mesarch:last_known{metric="cluster_problems",
            code!~"master_unreachable|master_full|history_lost|state_invalid|framework_disconnected",
            code!~"agents_unreachable|agents_disconnected|agents_unresponsive|drain_stuck|engine_fault|forwarder_fault",
            code!~"service_down|instances_missing|rollout_failed|run_failed|run_missed|data_conflict|redundancy_lost"
          }[1m])) > 0
          or label_replace(max by (job) (mesarch_master_leader_silent) > 0, "code", "leader_silent", "", "")
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '`mesarch status` reports the problem {{ $labels.code }} in {{ $labels.job }}'
          runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchproblem
