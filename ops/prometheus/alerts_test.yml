# Run with `promtool test rules alerts_test.yml`. Each case has one sample per minute. Its fault begins after an hour, or where
# the values change.
rule_files: [alerts.yml]
evaluation_interval: 1m
group_eval_order: [mesarch-last-known, mesarch-masters, mesarch-processes, mesarch-agents, mesarch-work, mesarch-stacks, mesarch-problems]
tests:
  - name: MesarchNotDiscovered
    interval: 1m
    input_series:
      - {series: 'up{job="m",instance="a",mesarch_component="master"}', values: 1x59 stale}
    alert_rule_test: [{alertname: MesarchNotDiscovered, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchNotDiscovered",alertstate="firing"})', eval_time: 61m, exp_samples: [{value: 1}]}

  - name: MesarchNoLeader
    interval: 1m
    input_series:
      - {series: 'up{job="m",instance="a",mesarch_component="master"}', values: 1x180}
      - {series: 'mesarch_master_leading{job="m",instance="a",mesarch_component="master"}', values: 1x59 0x120}
    alert_rule_test: [{alertname: MesarchNoLeader, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchNoLeader",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchQuorumAtRisk
    interval: 1m
    input_series:
      - {series: 'mesarch_raft_failures_tolerated{job="m",instance="a",mesarch_component="master"}', values: 1x59 0x120}
      - {series: 'mesarch_raft_members{job="m",instance="a",mesarch_component="master",kind="voter"}', values: 3x180}
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
    alert_rule_test: [{alertname: MesarchQuorumAtRisk, eval_time: 66m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchQuorumAtRisk",alertstate="firing"})', eval_time: 67m, exp_samples: [{value: 1}]}

  - name: MesarchMasterDown
    interval: 1m
    input_series:
      - {series: 'up{job="m",instance="a",mesarch_component="master"}', values: 1x59 0x120}
    alert_rule_test: [{alertname: MesarchMasterDown, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchMasterDown",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchMasterUnhealthy
    interval: 1m
    input_series:
      - {series: 'mesarch_raft_member_healthy{job="m",instance="a",mesarch_component="master",node="2"}', values: 1x59 0x120}
      - {series: 'mesarch_raft_member_info{job="m",instance="a",node="2",member="m5:5050"}', values: 1x180}
      - {series: 'mesarch_raft_member_info{job="m",instance="a",node="3",member="m6:5050"}', values: 1x180}
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_raft_member_healthy{job="m",instance="former leader",node="3"}', values: 0x180}
      - {series: 'mesarch_master_leading{job="m",instance="former leader"}', values: 0x180}
    alert_rule_test: [{alertname: MesarchMasterUnhealthy, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count by (instance) (ALERTS{alertname="MesarchMasterUnhealthy",alertstate="firing"})', eval_time: 100m, exp_samples: [{labels: '{instance="m5:5050"}', value: 1}]}

  - name: MesarchMasterFull
    interval: 1m
    input_series:
      - {series: 'mesarch_raft_full{job="m",instance="a",mesarch_component="master"}', values: 0x59 1x120}
    alert_rule_test: [{alertname: MesarchMasterFull, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchMasterFull",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchMasterDiskLow
    interval: 1m
    input_series:
      - {series: 'mesarch_disk_free_bytes{job="m",instance="a",mesarch_component="master"}', values: 16x59 14x120}
      - {series: 'mesarch_disk_size_bytes{job="m",instance="a",mesarch_component="master"}', values: 100x180}
    alert_rule_test: [{alertname: MesarchMasterDiskLow, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchMasterDiskLow",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchStateDiverged
    interval: 1m
    input_series:
      - {series: 'mesarch_state_digest_checks_total{job="m",instance="a",mesarch_component="master",result="agreed"}', values: 0+1x180}
      - {series: 'mesarch_state_digest_checks_total{job="m",instance="a",mesarch_component="master",result="other_differed"}', values: 0x59 1x120}
    alert_rule_test: [{alertname: MesarchStateDiverged, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchStateDiverged",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchHistoryLost
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_problems{job="m",instance="a",code="history_lost"}', values: 0x59 1x120}
    alert_rule_test: [{alertname: MesarchHistoryLost, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchHistoryLost",alertstate="firing"})', eval_time: 61m, exp_samples: [{value: 1}]}

  - name: MesarchStateInvalid
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_problems{job="m",instance="a",code="state_invalid"}', values: 0x59 1x2 0x120}
    alert_rule_test: [{alertname: MesarchStateInvalid, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchStateInvalid",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchLeaderChanges
    interval: 1m
    input_series:
      - {series: 'mesarch_master_terms_begun_total{job="m",instance="a",mesarch_component="master"}', values: 0x49 3x9 4+1x120}
    alert_rule_test: [{alertname: MesarchLeaderChanges, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchLeaderChanges",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchSlowDisk
    interval: 1m
    input_series:
      - {series: 'mesarch_raft_log_sync_seconds_bucket{job="m",instance="a",mesarch_component="master",le="0.25"}', values: 0+60x59 3540x120}
      - {series: 'mesarch_raft_log_sync_seconds_bucket{job="m",instance="a",mesarch_component="master",le="1"}', values: 0+60x180}
      - {series: 'mesarch_raft_log_sync_seconds_bucket{job="m",instance="a",mesarch_component="master",le="+Inf"}', values: 0+60x180}
    alert_rule_test: [{alertname: MesarchSlowDisk, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchSlowDisk",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchSlowCommits
    interval: 1m
    input_series:
      - {series: 'mesarch_raft_commit_seconds_bucket{job="m",instance="a",mesarch_component="master",le="0.25"}', values: 0+60x59 3540x120}
      - {series: 'mesarch_raft_commit_seconds_bucket{job="m",instance="a",mesarch_component="master",le="1"}', values: 0+60x180}
      - {series: 'mesarch_raft_commit_seconds_bucket{job="m",instance="a",mesarch_component="master",le="+Inf"}', values: 0+60x180}
    alert_rule_test: [{alertname: MesarchSlowCommits, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchSlowCommits",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchCallsRejected
    interval: 1m
    input_series:
      - {series: 'mesarch_scheduler_calls_busy_total{job="m",instance="a",mesarch_component="master"}', values: 0+0x59 5+5x120}
    alert_rule_test: [{alertname: MesarchCallsRejected, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchCallsRejected",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchRestarting
    interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="m",instance="a",mesarch_component="master"}', values: 1x49 2x4 3x4 4+1x120}
      - {series: 'process_start_time_seconds{job="other",instance="a"}', values: 1+1x180}
    alert_rule_test: [{alertname: MesarchRestarting, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchRestarting",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchDescriptorsLow
    interval: 1m
    input_series:
      - {series: 'process_open_fds{job="m",instance="a",mesarch_component="master"}', values: 79x59 81x120}
      - {series: 'process_max_fds{job="m",instance="a",mesarch_component="master"}', values: 100x180}
      - {series: 'process_open_fds{job="other",instance="a"}', values: 99x180}
      - {series: 'process_max_fds{job="other",instance="a"}', values: 100x180}
    alert_rule_test: [{alertname: MesarchDescriptorsLow, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchDescriptorsLow",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchClockSkew
    interval: 1m
    input_series:
      - {series: 'mesarch_process_timestamp_seconds{job="m",instance="a",mesarch_component="master"}', values: 5+60x59 3570+60x120}
    alert_rule_test: [{alertname: MesarchClockSkew, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchClockSkew",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchManyAgentsMissing
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_agents{job="m",instance="a",mesarch_component="master",state="active"}', values: 8x59 5x120}
      - {series: 'mesarch_cluster_agents{job="m",instance="a",mesarch_component="master",state="unreachable"}', values: 2x59 3x120}
      - {series: 'mesarch_cluster_agents{job="m",instance="a",mesarch_component="master",state="unresponsive"}', values: 0x59 2x120}
    alert_rule_test: [{alertname: MesarchManyAgentsMissing, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchManyAgentsMissing",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchAgentMissing
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_agent_missing{job="m",instance="a",mesarch_component="master",agent="S1",hostname="h"}', values: _x50 1x4 _x5 1x120}
    alert_rule_test: [{alertname: MesarchAgentMissing, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchAgentMissing",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchAgentNotScraped
    interval: 1m
    input_series:
      - {series: 'up{job="m",instance="a",mesarch_component="agent"}', values: 1x59 0x120}
      - {series: 'mesarch_master_leading{job="m",instance="b"}', values: 1x180}
      - {series: 'up{job="m",instance="c",mesarch_component="agent",agent="S2"}', values: 1x59 0x120}
      - {series: 'mesarch_cluster_agent_missing{job="m",instance="b",agent="S2"}', values: _x60 1x120}
    alert_rule_test: [{alertname: MesarchAgentNotScraped, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchAgentNotScraped",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchAgentStuck
    interval: 1m
    input_series:
      - {series: 'mesarch_agent_stuck{job="m",instance="a",mesarch_component="agent"}', values: 0x59 1 stale}
    alert_rule_test: [{alertname: MesarchAgentStuck, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchAgentStuck",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchAgentDiskLow
    interval: 1m
    input_series:
      - {series: 'mesarch_disk_free_bytes{job="m",instance="a",mesarch_component="agent"}', values: 9x59 4x120}
      - {series: 'mesarch_disk_size_bytes{job="m",instance="a",mesarch_component="agent"}', values: 100x180}
    alert_rule_test: [{alertname: MesarchAgentDiskLow, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchAgentDiskLow",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchAgentFailsTasks
    interval: 1m
    input_series:
      - {series: 'mesarch_agent_task_outcomes_total{job="m",instance="a",state="TASK_FAILED"}', values: 0+2x180}
      - {series: 'mesarch_agent_task_outcomes_total{job="m",instance="b",state="TASK_FAILED"}', values: 0+2x59 118x120}
      - {series: 'mesarch_agent_task_outcomes_total{job="m",instance="b",state="TASK_FINISHED"}', values: 0+0x59 2+2x120}
    alert_rule_test: [{alertname: MesarchAgentFailsTasks, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchAgentFailsTasks",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchTasksFailing
    interval: 1m
    input_series:
      - {series: 'mesarch_task_outcomes_total{job="m",instance="a",mesarch_component="master",state="TASK_FAILED"}', values: 0+2x149 318+20x30}
    alert_rule_test: [{alertname: MesarchTasksFailing, eval_time: 145m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchTasksFailing",alertstate="firing"})', eval_time: 165m, exp_samples: [{value: 1}]}

  - name: MesarchTasksLost
    interval: 1m
    input_series:
      - {series: 'mesarch_task_outcomes_total{job="m",instance="a",mesarch_component="master",state="TASK_FINISHED"}', values: 0+9x180}
      - {series: 'mesarch_task_outcomes_total{job="m",instance="a",mesarch_component="master",state="TASK_LOST"}', values: 0+0x59 2+2x120}
    alert_rule_test: [{alertname: MesarchTasksLost, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchTasksLost",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchClusterFull
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_allocated{job="m",instance="a",mesarch_component="master",resource="cpus"}', values: 89x59 91x120}
      - {series: 'mesarch_cluster_capacity{job="m",instance="a",mesarch_component="master",resource="cpus"}', values: 100x180}
    alert_rule_test: [{alertname: MesarchClusterFull, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchClusterFull",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchLongWait
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_role_queue_wait_seconds{job="m",instance="a",mesarch_component="master",role="web"}', values: 0+60x120}
      - {series: 'mesarch_role_queue_wait_seconds{job="m",instance="a",mesarch_component="master",role="web/preemptible"}', values: 0+60x120}
    alert_rule_test: [{alertname: MesarchLongWait, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchLongWait",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchRoleAtLimit
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_role_quota_consumed{job="m",instance="a",mesarch_component="master",role="web",resource="cpus"}', values: 9x59 10x120}
      - {series: 'mesarch_role_quota_limit{job="m",instance="a",mesarch_component="master",role="web",resource="cpus"}', values: 10x180}
    alert_rule_test: [{alertname: MesarchRoleAtLimit, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchRoleAtLimit",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchFrameworkMissing
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_framework_missing{job="m",instance="a",mesarch_component="master",framework="1",name="f"}', values: _x50 1x4 _x5 1x120}
    alert_rule_test: [{alertname: MesarchFrameworkMissing, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchFrameworkMissing",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchDrainStuck
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_problems{job="m",instance="a",code="drain_stuck"}', values: 0x50 1x4 0x5 1x120}
    alert_rule_test: [{alertname: MesarchDrainStuck, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchDrainStuck",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchForwarderFault
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_problems{job="m",instance="a",code="forwarder_fault"}', values: 0x50 1x2 0x7 1x120}
    alert_rule_test: [{alertname: MesarchForwarderFault, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchForwarderFault",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchBackupsStopped
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_backup_timestamp_seconds{job="m",instance="a"}', values: -86400x180}
    alert_rule_test: [{alertname: MesarchBackupsStopped, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchBackupsStopped",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchNoActiveAgents
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_agents{job="m",instance="a",state="active"}', values: 1x59 0x120}
      - {series: 'mesarch_cluster_agents{job="m",instance="a",state="full"}', values: 1x59 2x120}
      - {series: 'mesarch_agent_condition{condition="work_disk_full",job="m",instance="b"}', values: 1x180}
    alert_rule_test: [{alertname: MesarchNoActiveAgents, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchNoActiveAgents",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: Agents that were lost or drained long ago do not count
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_agents{job="m",instance="a",state="active"}', values: 10x59 7x120}
      - {series: 'mesarch_cluster_agents{job="m",instance="a",state="unreachable"}', values: 3x59 6x120}
      - {series: 'mesarch_cluster_agents{job="m",instance="a",state="drained"}', values: 45x180}
    alert_rule_test: [{alertname: MesarchManyAgentsMissing, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchManyAgentsMissing",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: Another cluster does not hide one that is not discovered
    interval: 1m
    input_series:
      - {series: 'up{job="m",instance="a",mesarch_component="master"}', values: 1x59 stale}
      - {series: 'up{job="n",instance="b",mesarch_component="master"}', values: 1x180}
    alert_rule_test: [{alertname: MesarchNotDiscovered, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchNotDiscovered",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: A failover does not reset an alert, and two voters are at risk
    interval: 1m
    input_series:
      - {series: 'mesarch_raft_failures_tolerated{job="m",instance="a"}', values: 1x59 0x29 stale}
      - {series: 'mesarch_raft_failures_tolerated{job="m",instance="b"}', values: _x91 0x60}
      - {series: 'mesarch_raft_members{job="m",instance="a",kind="voter"}', values: 2x89 stale}
      - {series: 'mesarch_raft_members{job="m",instance="b",kind="voter"}', values: 2x180}
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x89 stale}
      - {series: 'mesarch_master_leading{job="m",instance="b"}', values: _x90 1x60}
    alert_rule_test: [{alertname: MesarchQuorumAtRisk, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchQuorumAtRisk",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: Two agents that fail everything do not hide each other
    interval: 1m
    input_series:
      - {series: 'mesarch_agent_task_outcomes_total{job="m",instance="a",state="TASK_FAILED"}', values: 0+0x59 40+40x120}
      - {series: 'mesarch_agent_task_outcomes_total{job="m",instance="b",state="TASK_FAILED"}', values: 0+0x59 40+40x120}
      - {series: 'mesarch_agent_task_outcomes_total{job="m",instance="c",state="TASK_FINISHED"}', values: 0+1x180}
      - {series: 'mesarch_agent_task_outcomes_total{job="m",instance="d",state="TASK_FINISHED"}', values: 0+1x180}
      - {series: 'mesarch_agent_task_outcomes_total{job="m",instance="e",state="TASK_FINISHED"}', values: 0+1x180}
    alert_rule_test: [{alertname: MesarchAgentFailsTasks, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchAgentFailsTasks",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 2}]}

  - name: MesarchCommitsStalled
    interval: 1m
    input_series:
      - {series: 'mesarch_raft_commands_open{job="m",instance="a"}', values: 2x180}
      - {series: 'mesarch_raft_applied_index{job="m",instance="a"}', values: 0+1x59 59x120}
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
    alert_rule_test: [{alertname: MesarchCommitsStalled, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchCommitsStalled",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchAgentRefusesTasks
    interval: 1m
    input_series:
      - {series: 'mesarch_agent_condition{condition="work_disk_full",job="m",instance="a"}', values: 0x59 1x120}
    alert_rule_test: [{alertname: MesarchAgentRefusesTasks, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchAgentRefusesTasks",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchEngineFault
    interval: 1m
    input_series:
      - {series: 'mesarch_agent_condition{condition="engine_hangs",job="m",instance="a"}', values: 0x50 1x2 0x7 1x120}
      - {series: 'mesarch_agent_condition{condition="packet_rules_missing",job="m",instance="b"}', values: 0x59 1x120}
      - {series: 'mesarch_agent_condition{condition="no_engine",job="m",instance="c"}', values: 1x180}
    alert_rule_test: [{alertname: MesarchEngineFault, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchEngineFault",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 2}]}

  - name: MesarchInstancesMissing
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_stack_problem{job="m",instance="a",stack="s",role="r",code="instances_missing"}', values: _x60 1x120}
      - {series: 'mesarch_cluster_stack_problem{job="m",instance="a",stack="t",role="r",code="other"}', values: 1x180}
    alert_rule_test: [{alertname: MesarchInstancesMissing, eval_time: 64m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchInstancesMissing",alertstate="firing"})', eval_time: 65m, exp_samples: [{value: 1}]}

  - name: MesarchRolloutFailed
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_stack_problem{job="m",instance="a",stack="s",role="r",code="rollout_failed"}', values: _x60 1x120}
      - {series: 'mesarch_cluster_stack_problem{job="m",instance="a",stack="t",role="r",code="other"}', values: 1x180}
    alert_rule_test: [{alertname: MesarchRolloutFailed, eval_time: 64m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchRolloutFailed",alertstate="firing"})', eval_time: 65m, exp_samples: [{value: 1}]}

  - name: MesarchRunFailed
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_stack_problem{job="m",instance="a",stack="s",role="r",code="run_failed"}', values: _x60 1x120}
      - {series: 'mesarch_cluster_stack_problem{job="m",instance="a",stack="t",role="r",code="other"}', values: 1x180}
    alert_rule_test: [{alertname: MesarchRunFailed, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchRunFailed",alertstate="firing"})', eval_time: 60m, exp_samples: [{value: 1}]}

  - name: MesarchRunMissed
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_stack_problem{job="m",instance="a",stack="s",role="r",code="run_missed"}', values: _x60 1x120}
      - {series: 'mesarch_cluster_stack_problem{job="m",instance="a",stack="t",role="r",code="other"}', values: 1x180}
    alert_rule_test: [{alertname: MesarchRunMissed, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchRunMissed",alertstate="firing"})', eval_time: 60m, exp_samples: [{value: 1}]}

  - name: MesarchDataConflict
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_stack_problem{job="m",instance="a",stack="s",role="r",code="data_conflict"}', values: _x60 1x120}
      - {series: 'mesarch_cluster_stack_problem{job="m",instance="a",stack="t",role="r",code="other"}', values: 1x180}
    alert_rule_test: [{alertname: MesarchDataConflict, eval_time: 61m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchDataConflict",alertstate="firing"})', eval_time: 62m, exp_samples: [{value: 1}]}

  - name: MesarchRedundancyLost
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_stack_problem{job="m",instance="a",stack="s",role="r",code="redundancy_lost"}', values: _x60 1x120}
      - {series: 'mesarch_cluster_stack_problem{job="m",instance="a",stack="t",role="r",code="other"}', values: 1x180}
    alert_rule_test: [{alertname: MesarchRedundancyLost, eval_time: 89m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchRedundancyLost",alertstate="firing"})', eval_time: 90m, exp_samples: [{value: 1}]}

  - name: MesarchStackPaused
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_stack_problem{job="m",instance="a",stack="s",role="r",code="stack_paused"}', values: _x60 1x120}
      - {series: 'mesarch_cluster_stack_problem{job="m",instance="a",stack="t",role="r",code="other"}', values: 1x180}
    alert_rule_test: [{alertname: MesarchStackPaused, eval_time: 64m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchStackPaused",alertstate="firing"})', eval_time: 65m, exp_samples: [{value: 1}]}

  - name: MesarchServiceDown fires at once, and continues through a failover
    interval: 15s
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x14 stale}
      - {series: 'mesarch_master_leading{job="m",instance="b"}', values: _x17 1x30}
      - {series: 'mesarch_cluster_service_down_seconds{job="m",instance="a",stack="s",service="web",role="r"}', values: _x8 60+15x6 stale}
      - {series: 'mesarch_cluster_service_down_seconds{job="m",instance="b",stack="s",service="web",role="r"}', values: _x17 195+15x5 stale}
    alert_rule_test:
      - {alertname: MesarchServiceDown, eval_time: 1m, exp_alerts: []}
      - alertname: MesarchServiceDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: critical, job: m, stack: s, service: web, role: r}
            exp_annotations:
              summary: The service s/web has had no ready instance for 4m 0s in all
              runbook_url: file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchservicedown
      - {alertname: MesarchServiceDown, eval_time: 7m, exp_alerts: []}
    promql_expr_test:
      - {expr: 'sum(count_over_time(ALERTS{alertname="MesarchServiceDown",alertstate="firing"}[5m]))', eval_time: 5m, exp_samples: [{value: 4}]}

  - name: MesarchProblem
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_problems{job="m",instance="a",code="master_path_blocked"}', values: 0x59 1x120}
      - {series: 'mesarch_cluster_problems{job="m",instance="a",code="of_a_later_version"}', values: 0x59 1x120}
      - {series: 'mesarch_cluster_problems{job="m",instance="a",code="leader_silent"}', values: 0x180}
      - {series: 'mesarch_master_leader_silent{job="m",instance="b"}', values: 0x59 1x120}
      - {series: 'mesarch_cluster_problems{job="m",instance="a",code="drain_stuck"}', values: 1x180}
    alert_rule_test: [{alertname: MesarchProblem, eval_time: 74m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchProblem",alertstate="firing"})', eval_time: 75m, exp_samples: [{value: 3}]}

  - name: MesarchWatchdog
    interval: 1m
    input_series:
      - {series: 'up{job="m",instance="a",mesarch_component="master"}', values: 1x180}
    alert_rule_test:
      - {alertname: MesarchWatchdog, eval_time: 0m, exp_alerts: [{exp_labels: {severity: info}, exp_annotations: {summary: Prometheus and Alertmanager work, runbook_url: 'file:///usr/share/doc/mesarch/ops/docs/reference/alerts.md#mesarchwatchdog'}}]}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchWatchdog",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchZoneLost
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_cluster_zone_lost{job="m",instance="a",zone="eu/a"}', values: _x60 1x120}
    alert_rule_test: [{alertname: MesarchZoneLost, eval_time: 61m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchZoneLost",alertstate="firing"})', eval_time: 62m, exp_samples: [{value: 1}]}

  - name: MesarchLeaderFull ignores followers
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_raft_full{job="m",instance="a"}', values: 0x59 1x120}
      - {series: 'mesarch_raft_full{job="m",instance="b"}', values: 1x180}
    alert_rule_test: [{alertname: MesarchLeaderFull, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchLeaderFull",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchFrameworkFloods
    interval: 1m
    input_series:
      - {series: 'mesarch_cluster_framework_calls_total{job="m",instance="a",framework="1",name="f"}', values: 0+24000x59 1452000+36000x120}
    alert_rule_test: [{alertname: MesarchFrameworkFloods, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchFrameworkFloods",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchCertificateExpires
    interval: 1m
    input_series:
      - {series: 'mesarch_tls_certificate_expiry_timestamp_seconds{job="m",instance="a"}', values: 608400x180}
    alert_rule_test: [{alertname: MesarchCertificateExpires, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchCertificateExpires",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: MesarchGuaranteeUnmet
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_role_guarantee_unmet_seconds{job="m",instance="a",role="web"}', values: _x50 0+60x120}
    alert_rule_test: [{alertname: MesarchGuaranteeUnmet, eval_time: 59m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchGuaranteeUnmet",alertstate="firing"})', eval_time: 100m, exp_samples: [{value: 1}]}

  - name: An alert continues without a leader, and ends when one knows better
    interval: 1m
    input_series:
      - {series: 'up{job="m",instance="a",mesarch_component="master"}', values: 1x180}
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x69 0x59 1x50}
      - {series: 'mesarch_cluster_problems{job="m",instance="a",code="no_leader"}', values: 0x69 stale _x59 0x50}
      - {series: 'mesarch_cluster_service_down_seconds{job="m",instance="a",stack="s",service="web"}', values: _x60 60+60x9 stale}
    alert_rule_test: [{alertname: MesarchServiceDown, eval_time: 133m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchServiceDown",alertstate="firing"})', eval_time: 129m, exp_samples: [{value: 1}]}

  - name: An alert continues while its agent does not answer
    interval: 1m
    input_series:
      - {series: 'up{job="m",instance="a"}', values: 1x69 0x59 1x50}
      - {series: 'mesarch_agent_condition{job="m",instance="a",condition="engine_hangs"}', values: 0x59 1x9 stale _x59 0x50}
    alert_rule_test: [{alertname: MesarchEngineFault, eval_time: 133m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchEngineFault",alertstate="firing"})', eval_time: 129m, exp_samples: [{value: 1}]}

  - name: A master that is away for three of each four minutes pages
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_raft_members{job="m",instance="a",kind="voter"}', values: 3x180}
      - {series: 'mesarch_raft_failures_tolerated{job="m",instance="a"}', values: 1x9 0 0 0 1 0 0 0 1 0 0 0 1}
    alert_rule_test: [{alertname: MesarchQuorumAtRisk, eval_time: 15m, exp_alerts: []}]
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="MesarchQuorumAtRisk",alertstate="firing"})', eval_time: 19m, exp_samples: [{value: 1}]}

  - name: Three reboots of two minutes page nobody
    interval: 1m
    input_series:
      - {series: 'mesarch_master_leading{job="m",instance="a"}', values: 1x180}
      - {series: 'mesarch_raft_members{job="m",instance="a",kind="voter"}', values: 3x180}
      - {series: 'mesarch_raft_failures_tolerated{job="m",instance="a"}', values: 1x9 0 0 1 0 0 1 0 0 1x20}
    alert_rule_test: [{alertname: MesarchQuorumAtRisk, eval_time: 18m, exp_alerts: []}]
