# Scrapes the three nodes of compose.yaml. Alerts and the dashboard name the cluster by `job`, and a node by `instance`.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - /etc/prometheus/flotte.rules.yaml

scrape_configs:
  - job_name: flotte
    static_configs:
      - targets: ["172.30.71.11:8080"]
        labels: {instance: node1, node: node1}
      - targets: ["172.30.71.12:8080"]
        labels: {instance: node2, node: node2}
      - targets: ["172.30.71.13:8080"]
        labels: {instance: node3, node: node3}
