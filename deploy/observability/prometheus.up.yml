# Prometheus configuration for a rehearsal on `holdfast up`: see docs/alerts.md.
global: {scrape_interval: 2s, scrape_timeout: 2s}

rule_files: [alerts.yml]

scrape_configs:
  - job_name: holdfast
    honor_labels: true
    static_configs:
      - {targets: ["127.0.0.1:9468"], labels: {service: monitor, host: lab}}
