# An example configuration for a Prometheus on the same machine as `dfs dashboard`; see docs/prometheus.md.
# The alert rules and the Grafana board rely on the job names and on the `cluster` label.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yaml]

scrape_configs:
  # Health checks, volumes and backups.
  - job_name: dfs-dashboard
    authorization: {type: Bearer, credentials_file: dfs-metrics-token}
    static_configs:
      - targets: ["127.0.0.1:8480"]
    relabel_configs:
      - &cluster {target_label: cluster, replacement: main}

  # The dashboard lists the metrics ports of all daemons, with the labels `node`, `daemon` and `zone`.
  - job_name: dfs-daemons
    http_sd_configs:
      - url: http://127.0.0.1:8480/sd
        authorization: {type: Bearer, credentials_file: dfs-metrics-token}
    relabel_configs:
      - *cluster
      - {source_labels: [node, daemon], separator: /, regex: (.+/.+), target_label: instance}

  # List the address of each `dfs mount --metrics HOST:PORT` and `dfs mount-service --metrics HOST:PORT`.
  - job_name: dfs-mounts
    static_configs:
      - targets: []
    relabel_configs:
      - *cluster
