{{- include "dfs.defaults" . -}}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.dfs
  labels: {app.kubernetes.io/part-of: dfs}
spec:
  attachRequired: false  # every machine reaches every volume; the cluster fences a partitioned client
  podInfoOnMount: false
  fsGroupPolicy: File  # fsGroup is shown as the group of all files; only in a block volume do they change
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
{{- $parameters := deepCopy (.parameters | default dict) }}
{{- with $secret := .secret }}
  {{- /* The third is optional, because an upgrade cannot add a parameter to an existing class. */}}
  {{- range list "provisioner" "node-stage" (and $secret.nodePublish "node-publish") | compact }}
    {{- $_ := set $parameters (printf "csi.storage.k8s.io/%s-secret-name" .) $secret.name }}
    {{- $_ := $secret.namespace | default $.Values.namespace | set $parameters (printf "csi.storage.k8s.io/%s-secret-namespace" .) }}
  {{- end }}
{{- end }}
{{- with $parameters }}
{{ include "dfs.parameters" . }}
{{- end }}
{{- end }}
{{- range .Values.volumeAttributesClasses.classes }}
{{- if not $.Values.volumeAttributesClasses.enabled }}
  {{- fail (printf "no sidecar would apply the VolumeAttributesClass %s: set volumeAttributesClasses.enabled=true" .name) }}
{{- end }}
---
apiVersion: storage.k8s.io/{{ if include "dfs.hasStableAttributes" $ }}v1{{ else }}v1beta1{{ end }}
kind: VolumeAttributesClass
metadata:
  name: {{ .name | quote }}
  labels: {app.kubernetes.io/part-of: dfs}
driverName: csi.dfs
{{ include "dfs.parameters" .parameters }}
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
