# Alertmanager's configuration for the rules in alerts.yml. Write your receivers below: until then, nobody is notified.
route:
  receiver: ticket
  # One notification lists all machines or services with the same fault.
  group_by: [job, alertname]
  # A warning waits until an alert that explains it can inhibit it.
  group_wait: 2m
  group_interval: 5m
  repeat_interval: 24h
  routes:
    - matchers: [alertname = MesarchWatchdog]
      receiver: watchdog
      group_wait: 0s
      group_interval: 1m
      repeat_interval: 1m
    - matchers: [severity = critical]
      receiver: page
      group_wait: 15s
      group_interval: 1m
      repeat_interval: 4h
    - matchers: [severity = info]
      receiver: nobody

receivers:
  # Wakes a person.
  - name: page
    # webhook_configs: [{url: "https://pager.example.com/"}]
  # Reaches a person on the next working day.
  - name: ticket
    # webhook_configs: [{url: "https://tickets.example.com/"}]
  # A service elsewhere that pages when these notifications stop.
  - name: watchdog
  - name: nobody

# A cause hides its effects. Nothing hides MesarchServiceDown.
inhibit_rules:
  - source_matchers: [alertname = MesarchZoneLost]
    target_matchers: ['alertname =~ "Mesarch(MasterUnhealthy|AgentMissing)"']
    equal: [job, zone]
  - source_matchers: [alertname = MesarchZoneLost]
    target_matchers: ['alertname =~ "Mesarch(QuorumAtRisk|ManyAgentsMissing|TasksLost)"']
    equal: [job]
  - source_matchers: [alertname = MesarchMasterUnhealthy]
    target_matchers: [alertname = MesarchMasterDown]
    equal: [job, instance]
  # An agent answers Prometheus only while it reaches a master.
  - source_matchers: [alertname = MesarchNoLeader]
    target_matchers: ['alertname =~ "Mesarch(QuorumAtRisk|ManyAgentsMissing|NoActiveAgents|AgentNotScraped)"']
    equal: [job]
