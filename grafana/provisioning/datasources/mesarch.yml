apiVersion: 1
datasources:
  - name: Prometheus for Mesarch
    uid: mesarch
    type: prometheus
    access: proxy
    url: http://localhost:9090
    jsonData:
      timeInterval: 15s
