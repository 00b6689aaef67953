{{- include "dfs.defaults" . -}}
{{- if .Values.dashboard.enabled }}
apiVersion: v1
kind: Service
metadata: {{- include "dfs.metadata" (list . "dashboard") | nindent 2 }}
spec:
  selector: {app.kubernetes.io/name: dashboard}
  ports:
    - {name: http, port: 8480, targetPort: http}
---
# The dashboard speaks plain HTTP, so only Prometheus and the proxy that terminates TLS may connect.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "dfs.metadata" (list . "dashboard") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: dashboard}
  policyTypes: [Ingress]
  ingress:
    {{- range list .Values.monitoringNamespace .Values.dashboard.proxyNamespace | compact }}
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote . }}}
    {{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "dfs.metadata" (list . "dashboard") | nindent 2 }}
spec:
  replicas: 1
  {{- include "dfs.pods" (list . "dashboard" .Values.dashboard) | nindent 2 }}
      {{- include "dfs.unprivilegedPod" . | nindent 6 }}
      containers:
        - name: dashboard
          {{- include "dfs.container" (list . .Values.dashboard) | nindent 10 }}
            - {name: DFS_CLUSTER, value: /etc/dfs/cluster.json}
            - {name: DFS_DASHBOARD_URL, value: {{ .Values.dashboard.url | quote }}}
          {{- include "dfs.lockedContainer" . | nindent 10 }}
          args: [dfs, dashboard, "--listen=*:8480", --behind-proxy, --no-link, --metrics-token-file=/etc/dfs-metrics/token]
          ports:
            - {name: http, containerPort: 8480}
          readinessProbe:
            tcpSocket: {port: http}
          volumeMounts:
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
            - {name: metrics, mountPath: /etc/dfs-metrics, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        {{- include "dfs.clusterVolume" . | nindent 8 }}
        - name: metrics
          secret: {secretName: dfs-metrics, defaultMode: 0400}
        - name: tmp
          emptyDir: {}
{{- end }}
