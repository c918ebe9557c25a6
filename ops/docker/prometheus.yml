# Scrapes the cluster of compose.yml.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: mesarch
    http_sd_configs:
      - {url: "http://master1:5050/v1/discovery/machines", refresh_interval: 15s}
      - {url: "http://master2:5050/v1/discovery/machines", refresh_interval: 15s}
      - {url: "http://master3:5050/v1/discovery/machines", refresh_interval: 15s}
