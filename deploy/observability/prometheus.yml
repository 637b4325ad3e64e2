# Scrapes the metrics_address of each process (docs/configuration.md). These addresses are on
# loopback by default, so run Prometheus or its agent on each host.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: mailraft
    static_configs:
      - targets: ["127.0.0.1:7501", "127.0.0.1:7502", "127.0.0.1:7503"]
        labels: {process: node}
      - targets: ["127.0.0.1:7500"]
        labels: {process: router}
