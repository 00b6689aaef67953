{{- include "dfs.defaults" . -}}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.dfs
  labels: {app.kubernetes.io/part-of: dfs}
spec:
  attachRequired: false  # every machine reaches every volume; the cluster fences a partitioned client
  podInfoOnMount: false
  fsGroupPolicy: File  # fsGroup is shown as the group of all files; no file is changed
  requiresRepublish: true  # lets the driver publish a new mount in place of a dead one
  volumeLifecycleModes: [Persistent]
{{- range .Values.storageClasses }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name | quote }}
  labels: {app.kubernetes.io/part-of: dfs}
  {{- if .default }}
  annotations: {storageclass.kubernetes.io/is-default-class: "true"}
  {{- end }}
provisioner: csi.dfs
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy | default "Delete" }}
volumeBindingMode: Immediate
{{- with .mountOptions }}
mountOptions: {{ toJson . }}
{{- end }}
{{- with .parameters }}
parameters:
  {{- range $key, $value := . }}
  {{ quote $key }}: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
  {{- end }}
{{- end }}
{{- end }}
{{- if .Values.snapshots }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: dfs
  labels: {app.kubernetes.io/part-of: dfs}
driver: csi.dfs
deletionPolicy: Delete
{{- end }}
