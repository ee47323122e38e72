# The data source of the Grafana in compose.yaml.
apiVersion: 1
datasources:
  - name: Prometheus
    type: prometheus
    access: proxy
    url: http://172.30.71.20:9090
    isDefault: true
    jsonData:
      # The scrape interval of prometheus.yaml.
      timeInterval: 5s
