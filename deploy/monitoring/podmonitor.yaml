# Makes the Prometheus Operator scrape the daemons. ../k8s/chart.py combines this file with the alert rules.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: dfs
  namespace: dfs
  labels: {app.kubernetes.io/part-of: dfs}
spec:
  selector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [metadata, chunkserver]}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        - {targetLabel: job, replacement: dfs-daemons}
        - {targetLabel: cluster, replacement: main}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
