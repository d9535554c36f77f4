# Prometheus configuration for Holdfast. Two files are mounted beside it: alerts.yml, and targets.yml (for
# compose.cluster.yaml, targets.cluster.yml under that name). For real hosts, see targets.fleet.example.yml.
global:
  # With these intervals, a stopped or frozen service raises an alert within 15 s.
  scrape_interval: 2s
  scrape_timeout: 2s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: holdfast
    honor_labels: true  # keep the labels `service` and `host` that each service reports
    file_sd_configs:
      - files: [targets.yml]
