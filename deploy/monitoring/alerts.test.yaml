# Unit tests of the alert rules: promtool test rules alerts.test.yaml
# Series have one sample per minute. A case without `exp_alerts` expects no alert.
rule_files: [alerts.yaml]
tests:
  - name: A check alerts once with two dashboards, and not after it is muted
    interval: 1m
    input_series:
      - {series: 'dfs_health_check{instance="a", code="NO_QUORUM", severity="error", muted="false"}', values: 1x4 stale}
      - {series: 'dfs_health_check{instance="b", code="NO_QUORUM", severity="error", muted="false"}', values: 1x4 stale}
      - {series: 'dfs_health_check{instance="a", code="NO_QUORUM", severity="error", muted="true"}', values: _x5 1x5}
      - {series: 'dfs_health_check{instance="a", code="NODE_DOWN", severity="warning", muted="false"}', values: 1x4 stale}
      - {series: 'dfs_health_check{instance="a", code="NODE_DOWN", severity="warning", muted="true"}', values: _x5 1x5}
      - {series: 'dfs_health_check{instance="a", code="FOR_INFORMATION", severity="ok", muted="false"}', values: 1x10}
    alert_rule_test:
      - {alertname: DfsHealthError, eval_time: 0m}
      - alertname: DfsHealthError
        eval_time: 3m
        exp_alerts:
          - exp_labels: {code: NO_QUORUM, severity: critical}
            exp_annotations:
              summary: "NO_QUORUM is raised. Run `dfs health` for the details and the remedy."
              runbook: docs/reference/health.md#no_quorum
      - {alertname: DfsHealthError, eval_time: 9m}
      - {alertname: DfsHealthWarning, eval_time: 1m}
      - alertname: DfsHealthWarning
        eval_time: 3m
        exp_alerts:
          - exp_labels: {code: NODE_DOWN, severity: warning}
            exp_annotations:
              summary: "NODE_DOWN is raised. Run `dfs health` for the details and the remedy."
              runbook: docs/reference/health.md#node_down
      - {alertname: DfsHealthWarning, eval_time: 9m}

  - name: The dashboard of one of two clusters stops
    interval: 1m
    input_series:
      - {series: 'up{job="dfs-dashboard", cluster="a"}', values: 1x20}
      - {series: 'up{job="dfs-dashboard", cluster="b"}', values: 1x5 0x15}
      - {series: 'dfs_health_status{cluster="a"}', values: 0x20}
      - {series: 'dfs_health_status{cluster="b"}', values: 0x5 stale}
    alert_rule_test:
      - {alertname: DfsDashboardAbsent, eval_time: 10m}
      - alertname: DfsDashboardAbsent
        eval_time: 11m
        exp_alerts:
          - exp_labels: {cluster: b, severity: warning}
            exp_annotations:
              summary: "No dashboard delivers a current report, so health checks raise no alerts."
              runbook: docs/prometheus.md#setting-up-prometheus
      - {alertname: DfsTargetDown, eval_time: 11m}

  - name: No job has the expected name
    interval: 1m
    input_series:
      - {series: 'up{job="storage"}', values: 1x10}
    alert_rule_test:
      - alertname: DfsDashboardAbsent
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "No dashboard delivers a current report, so health checks raise no alerts."
              runbook: docs/prometheus.md#setting-up-prometheus

  - name: The service discovery of one of two clusters finds nothing
    interval: 1m
    input_series:
      - {series: 'dfs_health_status{cluster="a"}', values: 0x10}
      - {series: 'dfs_health_status{cluster="b"}', values: 0x10}
      - {series: 'up{job="dfs-daemons", cluster="a"}', values: 1x10}
    alert_rule_test:
      - {alertname: DfsDaemonsAbsent, eval_time: 4m}
      - alertname: DfsDaemonsAbsent
        eval_time: 5m
        exp_alerts:
          - exp_labels: {cluster: b, severity: warning}
            exp_annotations:
              summary: "No daemon is being scraped. Check the service discovery and the daemons' metrics ports."
              runbook: docs/prometheus.md#setting-up-prometheus

  - name: A daemon stays down, while another only restarts
    interval: 1m
    input_series:
      - {series: 'up{job="dfs-daemons", instance="a"}', values: 1 0 0 0}
      - {series: 'up{job="dfs-daemons", instance="b"}', values: 1 1 0 0}
      - {series: 'up{job="other"}', values: 0x3}
    alert_rule_test:
      - alertname: DfsTargetDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: dfs-daemons, instance: a, severity: warning}
            exp_annotations:
              summary: "Prometheus cannot scrape a."
              runbook: docs/troubleshooting.md#logs

  - name: Two servers report the same lost chunks
    interval: 1m
    input_series:
      - {series: 'dfs_chunks_lost{instance="a"}', values: 0 0 2 2}
      - {series: 'dfs_chunks_lost{instance="b"}', values: 0 0 2 2}
    alert_rule_test:
      - {alertname: DfsDataLost, eval_time: 2m}
      - alertname: DfsDataLost
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "Chunks without an intact replica: at least 2. Run `dfs fsck --lost` to list the files."
              runbook: docs/reference/health.md#data_lost

  - name: A disk passes through all levels
    interval: 1m
    input_series:
      - {series: 'dfs_disk_level{instance="a", level="ok"}', values: 1x9 0x20}
      - {series: 'dfs_disk_level{instance="a", level="near"}', values: 0x9 1x2 0x17}
      - {series: 'dfs_disk_level{instance="a", level="backfill"}', values: 0x12 1x6 0x10}
      - {series: 'dfs_disk_level{instance="a", level="full"}', values: 0x19 1x10}
    alert_rule_test:
      - {alertname: DfsDiskNearFull, eval_time: 14m}
      - alertname: DfsDiskNearFull
        eval_time: 15m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations:
              summary: "The disk of a is nearly full."
              runbook: docs/operations.md#disk-space
      - {alertname: DfsDiskFull, eval_time: 19m}
      - alertname: DfsDiskFull
        eval_time: 21m
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations:
              summary: "The disk of a is full and refuses writes."
              runbook: docs/operations.md#disk-space
      - {alertname: DfsDiskNearFull, eval_time: 21m}

  - name: Only a disk that fills quickly and is half full gets a forecast
    interval: 1m
    input_series:
      - {series: 'dfs_disk_free_bytes{instance="quick"}', values: 4000-3x60}
      - {series: 'dfs_disk_total_bytes{instance="quick"}', values: 10000x60}
      - {series: 'dfs_disk_free_bytes{instance="slow"}', values: 4000-1x60}
      - {series: 'dfs_disk_total_bytes{instance="slow"}', values: 10000x60}
      - {series: 'dfs_disk_free_bytes{instance="empty"}', values: 9000-20x60}
      - {series: 'dfs_disk_total_bytes{instance="empty"}', values: 10000x60}
    alert_rule_test:
      - {alertname: DfsDiskFillingUp, eval_time: 20m}
      - alertname: DfsDiskFillingUp
        eval_time: 1h
        exp_alerts:
          - exp_labels: {instance: quick, severity: warning}
            exp_annotations:
              summary: "At the rate of the last 6 hours, the disk of quick will be full within a day."
              runbook: docs/operations.md#disk-space

  - name: A mount loses its session, while another is remounted
    interval: 1m
    input_series:
      - {series: 'dfs_mount_sessions_total{instance="a"}', values: 1 1 2x20}
      - {series: 'dfs_mount_sessions_total{instance="b"}', values: 3 3 1x20}
    alert_rule_test:
      - alertname: DfsMountSessionLost
        eval_time: 3m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations:
              summary: "The mount a lost its session, so unsynced writes may be lost."
              runbook: docs/troubleshooting.md#inputoutput-error-eio
      - {alertname: DfsMountSessionLost, eval_time: 15m}

  - name: One scrubber is late, one is on time, and one is turned off
    interval: 1m
    input_series:
      - {series: 'dfs_scrub_age_seconds{instance="late"}', values: 2100x60}
      - {series: 'dfs_scrub_period_seconds{instance="late"}', values: 1000x60}
      - {series: 'dfs_scrub_age_seconds{instance="timely"}', values: 1700x60}
      - {series: 'dfs_scrub_period_seconds{instance="timely"}', values: 1000x60}
      - {series: 'dfs_scrub_age_seconds{instance="off"}', values: 2100x60}
      - {series: 'dfs_scrub_period_seconds{instance="off"}', values: 0x60}
    alert_rule_test:
      - {alertname: DfsScrubOverdue, eval_time: 20m}
      - alertname: DfsScrubOverdue
        eval_time: 40m
        exp_alerts:
          - exp_labels: {instance: late, severity: warning}
            exp_annotations:
              summary: "The chunkserver late has completed no scrub for two scrub periods."
              runbook: docs/reference/health.md#scrub_overdue

  - name: One volume is damaged, and one stays degraded
    interval: 1m
    input_series:
      - {series: 'dfs_volume_state{volume="a", state="damaged"}', values: 1x70}
      - {series: 'dfs_volume_state{volume="a", state="degraded"}', values: 0x70}
      - {series: 'dfs_volume_state{volume="b", state="damaged"}', values: 0x70}
      - {series: 'dfs_volume_state{volume="b", state="degraded"}', values: 1x70}
    alert_rule_test:
      - alertname: DfsVolumeFailing
        eval_time: 2m
        exp_alerts:
          - exp_labels: {volume: a, state: damaged, severity: critical}
            exp_annotations:
              summary: "The volume a is damaged."
              runbook: docs/monitoring.md#volume-states
      - {alertname: DfsVolumeAtRisk, eval_time: 50m}
      - alertname: DfsVolumeAtRisk
        eval_time: 65m
        exp_alerts:
          - exp_labels: {volume: b, severity: warning}
            exp_annotations:
              summary: "The volume b has been degraded or unchecked for an hour."
              runbook: docs/monitoring.md#volume-states

  - name: A mount of the mount service hangs, dies and is restored, while another is taken over
    interval: 1m
    input_series:
      - {series: 'dfs_mount_up{instance="a", mount="1"}', values: 1 0x3 1x20}
      - {series: 'dfs_mount_died_timestamp_seconds{instance="a", mount="1"}', values: 0x4 290x20}
      - {series: 'dfs_mount_up{instance="a", mount="2"}', values: 1 1 1 0 1x20}
      - {series: 'dfs_mount_died_timestamp_seconds{instance="a", mount="2"}', values: 0x25}
    alert_rule_test:
      - alertname: DfsMountDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {instance: a, mount: "1", severity: warning}
            exp_annotations:
              summary: "A mount on a does not respond. The log of the mount service names it."
              runbook: docs/prometheus.md#mounts-of-containers
      - alertname: DfsMountSessionLost
        eval_time: 5m
        exp_alerts:
          - exp_labels: {instance: a, mount: "1", severity: warning}
            exp_annotations:
              summary: "The mount a lost its session, so unsynced writes may be lost."
              runbook: docs/troubleshooting.md#inputoutput-error-eio
      - {alertname: DfsMountSessionLost, eval_time: 15m}

  - name: A mount is fenced, and is replaced
    interval: 1m
    input_series:
      - {series: 'dfs_mount_fenced{instance="a"}', values: 0 1 1 0}
    alert_rule_test:
      - alertname: DfsMountFenced
        eval_time: 2m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations:
              summary: "A mount on a is fenced. Mount it again, or restart its containers."
              runbook: docs/troubleshooting.md#a-fenced-mount
      - {alertname: DfsMountFenced, eval_time: 3m}

  - name: A dashboard answers scrapes, but its polls fail
    interval: 1m
    input_series:
      - {series: 'up{job="dfs-dashboard", cluster="a"}', values: 1x10}
      - {series: 'dfs_health_status{cluster="a"}', values: 0x10}
      - {series: 'dfs_health_report_age_seconds{cluster="a"}', values: 0+60x10}
    alert_rule_test:
      - {alertname: DfsDashboardAbsent, eval_time: 7m}
      - alertname: DfsDashboardAbsent
        eval_time: 8m
        exp_alerts:
          - exp_labels: {cluster: a, severity: warning}
            exp_annotations:
              summary: "No dashboard delivers a current report, so health checks raise no alerts."
              runbook: docs/prometheus.md#setting-up-prometheus
