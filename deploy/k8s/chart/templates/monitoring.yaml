{{- include "dfs.defaults" . -}}
{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "dfs.metadata" (list . "dfs") | nindent 2 }}
    {{- with .Values.serviceMonitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/part-of: dfs}
  endpoints:  # the alert rules and the Grafana board rely on these labels
    - port: metrics
      relabelings:
        - {targetLabel: job, replacement: dfs-daemons}
        - {targetLabel: cluster, replacement: main}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
    {{- range $index, $_ := .Values.chunkserver.disks }}
    - port: disk{{ add1 $index }}-metrics
      relabelings:
        - {targetLabel: job, replacement: dfs-daemons}
        - {targetLabel: cluster, replacement: main}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name], replacement: "${1}-disk{{ add1 $index }}"}
    {{- end }}
    - port: mount-metrics
      relabelings:
        - {targetLabel: job, replacement: dfs-mounts}
        - {targetLabel: cluster, replacement: main}
        - targetLabel: instance  # such as node1/mounts, because an upgrade changes the pod's name
          sourceLabels: [__meta_kubernetes_pod_node_name, __meta_kubernetes_pod_label_app_kubernetes_io_name]
          separator: /
    {{- range list "s3" "kv" }}{{ if (get $.Values .).enabled }}
    - port: {{ . }}-metrics
      relabelings:
        - {targetLabel: job, replacement: dfs-{{ . }}}
        - {targetLabel: cluster, replacement: main}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
    {{- end }}{{ end }}
    {{- if .Values.dashboard.enabled }}
    - port: http
      authorization:
        credentials: {name: dfs-metrics, key: token}
      relabelings:
        - {targetLabel: job, replacement: dfs-dashboard}
        - {targetLabel: cluster, replacement: main}
    {{- end }}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
{{- $rules := .Files.Get "prometheus-operator.yaml" | splitList "\n---\n" | last | fromYaml }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "dfs.metadata" (list . "dfs") | nindent 2 }}
    {{- with .Values.prometheusRule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec: {{- toYaml $rules.spec | nindent 2 }}
{{- end }}
