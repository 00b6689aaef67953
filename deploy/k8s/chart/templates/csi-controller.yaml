{{- include "dfs.defaults" . -}}
# Creates, expands and deletes volumes for claims. One pod is the leader, and the others are standbys.
{{ include "dfs.serviceAccount" (list . "csi-controller") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: dfs-csi-controller
  labels: {app.kubernetes.io/part-of: dfs}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes], verbs: [get, list, watch]}
  {{- $gates := "" }}
  {{- if .Values.volumeAttributesClasses.enabled }}
  {{- $gates = ", --feature-gates=VolumeAttributesClass=true" }}
  - {apiGroups: [storage.k8s.io], resources: [volumeattributesclasses], verbs: [get, list, watch]}
  {{- end }}
  {{- if .Values.snapshots }}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
  {{- end }}
---
{{ include "dfs.roleBinding" (list . "csi-controller") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "dfs.metadata" (list . "csi-controller") | nindent 2 }}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, patch, delete]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "dfs.metadata" (list . "csi-controller") | nindent 2 }}
spec:  # the setup pod sets maxUnavailable while evictions are safe
  {{- include "dfs.budget" (list . "csi-controller") | nindent 2 }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "dfs.metadata" (list . "csi-controller") | nindent 2 }}
spec:
  replicas: {{ .Values.csiController.replicas }}
  {{- include "dfs.pods" (list . "csi-controller" .Values.csiController) | nindent 2 }}
      serviceAccountName: csi-controller
      {{- include "dfs.unprivilegedPod" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: csi-controller}
      containers:
        - name: driver
          {{- include "dfs.container" (list . .Values.csiController) | nindent 10 }}
          {{- include "dfs.lockedContainer" . | nindent 10 }}
          args: [dfs, --cluster, /etc/dfs/cluster.json, csi, --endpoint, unix:///csi/csi.sock, --oversized-claims={{ .Values.oversizedClaims }}, --restore-claims{{ with .Values.backup.restoreFrom }}, --restore-from, {{ quote . }}{{ end }}{{ if or .Values.externalCluster .Values.clusterName }}, --cluster-name={{ .Values.clusterName }}{{ end }}]
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
          readinessProbe:  # stops the rollout of an image whose driver does not start
            httpGet: {path: /healthz, port: 9808}
            timeoutSeconds: 10
          startupProbe:  # a busy node, or the download of the sidecars' images, can delay the first answer by minutes
            httpGet: {path: /healthz, port: 9808}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /healthz, port: 9808}  # served by the container `probe`, which queries the driver
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 5
        - name: provisioner
          {{- include "dfs.sidecar" (list . "provisioner") | nindent 10 }}
          args: [--csi-address=/csi/csi.sock, --leader-election, --extra-create-metadata, --retry-interval-max=30s, --timeout=60s{{ $gates }}]
          volumeMounts: &sidecar
            - {name: socket, mountPath: /csi}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
        - name: resizer
          {{- include "dfs.sidecar" (list . "resizer") | nindent 10 }}
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=60s, --handle-volume-inuse-error=false{{ $gates }}]
          volumeMounts: *sidecar
        - name: probe
          {{- include "dfs.sidecar" (list . "livenessProbe") | nindent 10 }}
          args: [--csi-address=/csi/csi.sock, --health-port=9808]
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- if .Values.snapshots }}
        - name: snapshotter
          {{- include "dfs.sidecar" (list . "snapshotter") | nindent 10 }}
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=60s]
          volumeMounts: *sidecar
        {{- end }}
      volumes:
        - name: socket
          emptyDir: {}
        - name: tmp
          emptyDir: {}
        {{- include "dfs.clusterVolume" . | nindent 8 }}
        {{- include "dfs.tokenVolume" . | nindent 8 }}
