{{- include "dfs.defaults" . -}}
{{- $s3 := .Values.s3 }}
{{- if $s3.enabled }}
apiVersion: v1
kind: Service
metadata: {{- include "dfs.metadata" (list . "s3") | nindent 2 }}
spec:
  selector: {app.kubernetes.io/name: s3}
  ports:
    - {name: s3, port: 9000, targetPort: s3}
    - {name: s3-metrics, port: 9100, targetPort: metrics}  # a port named `metrics` would be scraped as a daemon
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "dfs.metadata" (list . "s3") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: s3}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: metrics}]
      from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote .Values.monitoringNamespace }}}
    {{- if or $s3.tlsSecret $s3.clientNamespaces }}
    - ports: [{port: s3}]
      {{- with $s3.clientNamespaces }}
      from:
        - namespaceSelector:
            matchExpressions: [{key: kubernetes.io/metadata.name, operator: In, values: {{ toJson . }}}]
      {{- end }}
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "dfs.metadata" (list . "s3") | nindent 2 }}
spec:  # the setup pod sets maxUnavailable while evictions are safe
  selector:
    matchLabels: {app.kubernetes.io/name: s3}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "dfs.metadata" (list . "s3") | nindent 2 }}
spec:
  replicas: {{ $s3.replicas }}
  {{- include "dfs.pods" (list . "s3" $s3) | nindent 2 }}
      {{- include "dfs.unprivilegedPod" . | nindent 6 }}
      terminationGracePeriodSeconds: 40
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: s3}
      containers:
        - name: s3
          {{- include "dfs.container" (list . $s3) | nindent 10 }}
            - {name: DFS_CLUSTER, value: /etc/dfs/cluster.json}
            {{- if $s3.keySecret }}
            - {name: DFS_KEY_FILE, value: /etc/dfs-key/key}
            {{- end }}
          {{- include "dfs.lockedContainer" . | nindent 10 }}
          args:
            - dfs
            - s3
            - serve
            - --listen=*:9000
            - --metrics=*:9100
            {{- if $s3.tlsSecret }}
            - --tls-cert=/etc/dfs-tls/tls.crt
            - --tls-key=/etc/dfs-tls/tls.key
            {{- else }}
            - --behind-proxy
            {{- end }}
            {{- range $s3.extraArgs }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: s3, containerPort: 9000}
            - {name: metrics, containerPort: 9100}
          {{- range $probe, $failures := dict "readinessProbe" 3 "livenessProbe" 12 }}
          {{ $probe }}:
            httpGet: {path: /-/healthz, port: s3, scheme: {{ if $s3.tlsSecret }}HTTPS{{ else }}HTTP{{ end }}}
            timeoutSeconds: 5
            failureThreshold: {{ $failures }}
          {{- end }}
          lifecycle:
            preStop:  # keep accepting connections until the Service has dropped this pod
              exec: {command: [sleep, "5"]}
          volumeMounts:
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- $secrets := dict "tls" $s3.tlsSecret "key" $s3.keySecret }}
            {{- range $name, $secret := $secrets }}{{ if $secret }}
            - {name: {{ $name }}, mountPath: /etc/dfs-{{ $name }}, readOnly: true}
            {{- end }}{{ end }}
      volumes:
        {{- include "dfs.clusterVolume" . | nindent 8 }}
        - name: tmp
          emptyDir: {}
        {{- range $name, $secret := $secrets }}{{ if $secret }}
        - name: {{ $name }}
          secret: {secretName: {{ quote $secret }}, defaultMode: 0400}
        {{- end }}{{ end }}
{{- end }}
