# Scrapes one Mesarch cluster. Replace the addresses of the masters; ops/docs/how-to/monitoring.md explains the token and the CA.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

alerting:
  alertmanagers:
    - static_configs: [{targets: ["localhost:9093"]}]

scrape_configs:
  # The name of the job is the name of the cluster in alerts and dashboards.
  - job_name: mesarch
    scheme: https
    authorization: &token {type: Bearer, credentials_file: mesarch.token}
    tls_config: &tls {ca_file: mesarch-ca.pem}
    sample_limit: 20000
    # An agent must not be able to raise or silence the alerts about the masters.
    metric_relabel_configs:
      - {source_labels: [mesarch_component, __name__], regex: "agent;(mesarch_(cluster|master|raft|role|scheduler|state|task)_|.*:).*", action: drop}
    # Each master lists all masters and agents. Prometheus scrapes each of them once.
    http_sd_configs:
      - {url: "https://10.0.0.1:5050/v1/discovery/machines", refresh_interval: 30s, authorization: *token, tls_config: *tls}
      - {url: "https://10.0.0.2:5050/v1/discovery/machines", refresh_interval: 30s, authorization: *token, tls_config: *tls}
      - {url: "https://10.0.0.3:5050/v1/discovery/machines", refresh_interval: 30s, authorization: *token, tls_config: *tls}
