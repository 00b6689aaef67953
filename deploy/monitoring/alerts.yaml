# Prometheus alert rules for dfs; see docs/prometheus.md. They expect the job names and the `cluster` label of
# prometheus.yml. After a change, run `promtool test rules alerts.test.yaml` and `python ../k8s/chart.py`.
groups:
  # The dashboard exports the checks of `dfs health`. Each code becomes an alert of its own, so new codes need no rule.
  - name: dfs-health
    rules:
      - alert: DfsHealthError
        expr: max by (cluster, code) (dfs_health_check{severity="error", muted="false"})
        for: 1m
        labels: {severity: critical}
        annotations: &check
          summary: "{{ $labels.code }} is raised. Run `dfs health` for the details and the remedy."
          runbook: "docs/reference/health.md#{{ $labels.code | toLower }}"
      - alert: DfsHealthWarning
        expr: max by (cluster, code) (dfs_health_check{severity="warning", muted="false"})
        for: 2m
        labels: {severity: warning}
        annotations: *check
      # These two name the volume, so that you can route them to its owner. Mutes do not affect them.
      - alert: DfsVolumeFailing
        expr: max by (cluster, volume, state) (dfs_volume_state{state=~"damaged|unavailable"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The volume {{ $labels.volume }} is {{ $labels.state }}.
          runbook: docs/monitoring.md#volume-states
      - alert: DfsVolumeAtRisk
        expr: max by (cluster, volume) (dfs_volume_state{state=~"degraded|unknown"}) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The volume {{ $labels.volume }} has been degraded or unchecked for an hour.
          runbook: docs/monitoring.md#volume-states
      - alert: DfsDashboardAbsent
        expr: (group by (cluster) (up{job=~"dfs-.+"}) unless on (cluster) (dfs_health_status unless dfs_health_report_age_seconds > 120)) or absent(up{job=~"dfs-.+"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No dashboard delivers a current report, so health checks raise no alerts.
          runbook: docs/prometheus.md#setting-up-prometheus
      - alert: DfsDaemonsAbsent
        expr: group by (cluster) (dfs_health_status) unless on (cluster) up{job="dfs-daemons"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No daemon is being scraped. Check the service discovery and the daemons' metrics ports.
          runbook: docs/prometheus.md#setting-up-prometheus

  # These rules need no dashboard, and `dfs health mute` does not affect them.
  - name: dfs-processes
    rules:
      - alert: DfsTargetDown
        expr: up{job=~"dfs-daemons|dfs-mounts|dfs-s3|dfs-kv"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}.
          runbook: docs/troubleshooting.md#logs
      - alert: DfsDataLost
        # Every replica reports the same lost chunk, so a sum would count it several times.
        expr: max by (cluster) (dfs_chunks_lost) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Chunks without an intact replica: at least {{ $value }}. Run `dfs fsck --lost` to list the files."
          runbook: docs/reference/health.md#data_lost
      - alert: DfsDiskFull
        expr: max by (cluster, instance) (dfs_disk_level{level="full"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} is full and refuses writes.
          runbook: docs/operations.md#disk-space
      - alert: DfsDiskNearFull
        expr: max by (cluster, instance) (dfs_disk_level{level=~"near|backfill"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} is nearly full.
          runbook: docs/operations.md#disk-space
      - alert: DfsDiskFillingUp
        # Writes fail when 5 % are left. The second condition ignores an import into a mostly empty disk.
        expr: >-
          predict_linear(dfs_disk_free_bytes[6h], 24 * 3600) < 0.05 * dfs_disk_total_bytes
          and dfs_disk_free_bytes < 0.5 * dfs_disk_total_bytes
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: At the rate of the last 6 hours, the disk of {{ $labels.instance }} will be full within a day.
          runbook: docs/operations.md#disk-space
      - alert: DfsScrubOverdue
        expr: dfs_scrub_age_seconds > 2 * (dfs_scrub_period_seconds > 0)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The chunkserver {{ $labels.instance }} has completed no scrub for two scrub periods.
          runbook: docs/reference/health.md#scrub_overdue
      - alert: DfsMountDown
        expr: dfs_mount_up == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A mount on {{ $labels.instance }} does not respond. The log of the mount service names it.
          runbook: docs/prometheus.md#mounts-of-containers
      - alert: DfsMountFenced
        expr: dfs_mount_fenced == 1
        labels: {severity: warning}
        annotations:
          summary: A mount on {{ $labels.instance }} is fenced. Mount it again, or restart its containers.
          runbook: docs/troubleshooting.md#a-fenced-mount
      - alert: DfsMountSessionLost
        # A remount resets the counter to 1, which `increase` alone would count.
        # Only the mount service can report a mount whose process has died.
        expr: (increase(dfs_mount_sessions_total[10m]) > 0 and dfs_mount_sessions_total > 1) or time() - (dfs_mount_died_timestamp_seconds > 0) < 600
        labels: {severity: warning}
        annotations:
          summary: The mount {{ $labels.instance }} lost its session, so unsynced writes may be lost.
          runbook: docs/troubleshooting.md#inputoutput-error-eio
