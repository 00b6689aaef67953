{{- include "dfs.defaults" . -}}
{{- $failover := .Values.failover }}
{{- if $failover.replicas }}
# Fences lost nodes and moves their pods; see dfs/kubernetes/failover/README.md. All pods work at once.
{{ include "dfs.serviceAccount" (list . "failover") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: dfs-failover
  labels: {app.kubernetes.io/part-of: dfs}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [list, watch]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [list]}
  - {apiGroups: [""], resources: [pods], verbs: [list, delete]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "dfs.metadata" (list . "failover") | nindent 2 }}
spec:
  replicas: {{ $failover.replicas }}
  {{- include "dfs.pods" (list . "failover" $failover) | nindent 2 }}
      serviceAccountName: failover
      {{- include "dfs.unprivilegedPod" . | nindent 6 }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {app.kubernetes.io/name: failover}
      containers:
        - name: failover
          {{- include "dfs.container" (list . $failover) | nindent 10 }}
          {{- include "dfs.lockedContainer" . | nindent 10 }}
          args:
            - dfs
            - --cluster=/etc/dfs/cluster.json
            - kubernetes-failover
            {{- if .Values.externalCluster }}
            - --claims-only
            {{- end }}
            {{- $unset := kindIs "invalid" $failover.enabled }}
            {{- if or $failover.enabled (and $unset .Values.externalCluster) }}
            - --automatic
            {{- else if and $unset (not (include "dfs.hasGenerated" .)) }}
            - --automatic-if=/etc/dfs-setup/_failover
            {{- end }}
          volumeMounts:
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
            - {name: setup, mountPath: /etc/dfs-setup, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
      volumes:
        {{- include "dfs.clusterVolume" . | nindent 8 }}
        - name: setup
          configMap: {name: dfs-setup, optional: true}
        - name: tmp
          emptyDir: {}
        {{- include "dfs.tokenVolume" . | nindent 8 }}
{{- end }}
