{{- include "dfs.defaults" . -}}
{{- range $name, $port := dict "s3" 9000 "kv" 9010 }}
{{- $gateway := get $.Values $name }}
{{- if $gateway.enabled }}
---
apiVersion: v1
kind: Service
metadata: {{- include "dfs.metadata" (list $ $name) | nindent 2 }}
spec:
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}}
    - {name: {{ $name }}-metrics, port: 9100, targetPort: metrics}  # a port named `metrics` would be scraped as a daemon
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "dfs.metadata" (list $ $name) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: metrics}]
      from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote $.Values.monitoringNamespace }}}
    {{- if or $gateway.tlsSecret $gateway.clientNamespaces }}
    - ports: [{port: {{ $name }}}]
      {{- with $gateway.clientNamespaces }}
      from:
        - namespaceSelector:
            matchExpressions: [{key: kubernetes.io/metadata.name, operator: In, values: {{ toJson . }}}]
      {{- end }}
    {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "dfs.metadata" (list $ $name) | nindent 2 }}
spec:  # the setup pod sets maxUnavailable while evictions are safe
  {{- include "dfs.budget" (list $ $name) | nindent 2 }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "dfs.metadata" (list $ $name) | nindent 2 }}
spec:
  replicas: {{ $gateway.replicas }}
  {{- include "dfs.pods" (list $ $name $gateway) | nindent 2 }}
      {{- include "dfs.unprivilegedPod" $ | nindent 6 }}
      terminationGracePeriodSeconds: 40
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: {{ $name }}}
      containers:
        - name: {{ $name }}
          {{- include "dfs.container" (list $ $gateway) | nindent 10 }}
            - {name: DFS_CLUSTER, value: /etc/dfs/cluster.json}
            {{- if $gateway.keySecret }}
            - {name: DFS_KEY_FILE, value: /etc/dfs-key/key}
            {{- end }}
          {{- include "dfs.lockedContainer" $ | nindent 10 }}
          args:
            - dfs
            - {{ $name }}
            - serve
            - --listen=*:{{ $port }}
            - --metrics=*:9100
            {{- if $gateway.tlsSecret }}
            - --tls-cert=/etc/dfs-tls/tls.crt
            - --tls-key=/etc/dfs-tls/tls.key
            {{- else }}
            - --behind-proxy
            {{- end }}
            {{- if gt (int $gateway.workers) 1 }}
            - --workers={{ $gateway.workers }}
            {{- end }}
            {{- range $flag, $value := dict "cache-size" $gateway.cacheSize "owner" $gateway.owner "umask" $gateway.umask }}
            {{- if $value }}
            - {{ printf "--%s=%s" $flag $value | quote }}
            {{- end }}
            {{- end }}
            {{- range $flag, $values := dict "domain" $gateway.domains "cors-origin" $gateway.corsOrigins }}
            {{- range $values }}
            - {{ printf "--%s=%s" $flag . | quote }}
            {{- end }}
            {{- end }}
            {{- if $gateway.accessLog }}
            - --access-log=-
            {{- end }}
            {{- range $gateway.extraArgs }}
            - {{ quote . }}
            {{- end }}
          ports:
            - {name: {{ $name }}, containerPort: {{ $port }}}
            - {name: metrics, containerPort: 9100}
          {{- range $probe, $failures := dict "startupProbe" 300 "readinessProbe" 3 "livenessProbe" 12 }}
          {{ $probe }}:
            httpGet: {path: /-/healthz, port: {{ $name }}, scheme: {{ if $gateway.tlsSecret }}HTTPS{{ else }}HTTP{{ end }}}
            periodSeconds: {{ eq $probe "startupProbe" | ternary 2 10 }}
            timeoutSeconds: 5
            failureThreshold: {{ $failures }}
          {{- end }}
          lifecycle:
            preStop:  # keep accepting connections until the Service has dropped this pod
              exec: {command: [sleep, "5"]}
          volumeMounts:
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- $secrets := dict "tls" $gateway.tlsSecret "key" $gateway.keySecret }}
            {{- range $kind, $secret := $secrets }}{{ if $secret }}
            - {name: {{ $kind }}, mountPath: /etc/dfs-{{ $kind }}, readOnly: true}
            {{- end }}{{ end }}
      volumes:
        {{- include "dfs.clusterVolume" $ | nindent 8 }}
        - name: tmp
          emptyDir: {}
        {{- range $kind, $secret := $secrets }}{{ if $secret }}
        - name: {{ $kind }}
          secret: {secretName: {{ quote $secret }}, defaultMode: 0400}
        {{- end }}{{ end }}
{{- end }}
{{- end }}
