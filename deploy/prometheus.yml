# Scrapes the brokers of compose.yaml. For other brokers, change the targets.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: ringlog
    static_configs:
      - targets: ["broker1:9555", "broker2:9555", "broker3:9555"]
