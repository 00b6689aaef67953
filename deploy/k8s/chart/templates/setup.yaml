{{- include "dfs.defaults" . -}}
# Creates the cluster's identity, provides host directories and adds daemons; see dfs/kubernetes/README.md.
{{ include "dfs.serviceAccount" (list . "setup") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: dfs-setup
  labels: {app.kubernetes.io/part-of: dfs}
rules:
{{- if .Values.externalCluster }}
  - {apiGroups: [""], resources: [persistentvolumes, pods], verbs: [list]}  # for uninstall.yaml
{{- else }}
  - {apiGroups: [""], resources: [nodes, persistentvolumes, pods], verbs: [list]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses], verbs: [list]}
  {{- $hostDirectories := and .Values.hostPath (not (and .Values.metadata.storageClass .Values.chunkserver.storageClass)) }}
  {{- if $hostDirectories }}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [create, patch]}
  {{- end }}
---
{{ include "dfs.roleBinding" (list . "setup") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "dfs.metadata" (list . "setup") | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [pods, persistentvolumeclaims], verbs: [list]}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [list, patch]}
  - {apiGroups: [""], resources: [configmaps, secrets], verbs: [create]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [dfs-cluster], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [dfs-setup], verbs: [get, patch]}
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: {{ list "dfs-authority" "dfs-credential" "dfs-metrics" .Values.existingSecret | compact | toJson }}
    verbs: [get]
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [metadata, chunkserver], verbs: [get]}
  - {apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [metadata, chunkserver], verbs: [patch]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "dfs.metadata" (list . "setup") | nindent 2 }}
spec:  # the setup pod sets maxUnavailable while evictions are safe
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app.kubernetes.io/name: setup}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "dfs.metadata" (list . "setup") | nindent 2 }}
spec:
  replicas: 1
  {{- include "dfs.pods" (list . "setup" .Values.setup) | nindent 2 }}
      serviceAccountName: setup
      {{- include "dfs.unprivilegedPod" . | nindent 6 }}
      containers:
        - name: setup
          {{- include "dfs.container" (list . .Values.setup) | nindent 10 }}
          {{- include "dfs.lockedContainer" . | nindent 10 }}
          args:
            - dfs
            - kubernetes-setup
            - --namespace={{ .Values.namespace }}
            - --ready-file=/tmp/ready
            - --zone-label={{ .Values.zoneLabel }}
            {{- if $hostDirectories }}
            - {{ print "--host-path=" .Values.hostPath | quote }}
            {{- end }}
            {{- with .Values.existingSecret }}
            - --existing-secret={{ . }}
            {{- end }}
            {{- with .Values.clusterDomain }}
            - --cluster-domain={{ . }}
            {{- end }}
          readinessProbe:  # makes `helm install --wait` wait until volumes can be created
            exec: {command: [test, -e, /tmp/ready]}
            timeoutSeconds: 5
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: dfs-scratch, mountPath: /var/tmp}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
      volumes:
        - name: tmp
          emptyDir: {medium: Memory}
        - name: dfs-scratch
          emptyDir: {}
        {{- include "dfs.tokenVolume" . | nindent 8 }}
{{- end }}
