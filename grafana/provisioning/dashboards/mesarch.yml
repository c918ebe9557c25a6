apiVersion: 1
providers:
  - name: mesarch
    folder: Mesarch
    type: file
    options:
      path: /var/lib/grafana/dashboards/mesarch
