apiVersion: 1
datasources:
  - name: Prometheus for Mesarch
    uid: mesarch
    type: prometheus
    access: proxy
    url: http://prometheus:9090
    jsonData:
      timeInterval: 15s
