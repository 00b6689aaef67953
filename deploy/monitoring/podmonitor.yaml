# Makes the Prometheus Operator scrape daemons and mounts. ../k8s/chart.py combines this file with the alert rules.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: dfs
  namespace: dfs
  labels: {app.kubernetes.io/part-of: dfs}
spec:
  selector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [metadata, chunkserver, mounts, mount-default]}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        - {targetLabel: job, replacement: dfs-daemons}
        - {targetLabel: cluster, replacement: main}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
    - port: mount-metrics
      relabelings:
        - {targetLabel: job, replacement: dfs-mounts}
        - {targetLabel: cluster, replacement: main}
        - targetLabel: instance  # such as node1/mounts, because an upgrade changes the pod's name
          sourceLabels: [__meta_kubernetes_pod_node_name, __meta_kubernetes_pod_label_app_kubernetes_io_name]
          separator: /
