{{/*
Completes .Values; every template begins with it. `helm upgrade --reuse-values` replaces this chart's defaults with
those of the installed chart, which lack the newer keys. Helm also drops a key that the user sets to null, so the
optional keys are restored only for the values of release 0.2.
*/}}
{{- define "dfs.defaults" -}}
{{- $optional := list -}}
{{- if .Values.hasDefaults -}}
  {{- $optional = list "storageClasses" "hostPath" "resources" "tolerations" "priorityClassName" -}}
{{- end -}}
{{- $defaults := .Files.Get "defaults.yaml" | fromYaml -}}
{{- range $key, $default := omit $defaults "hasDefaults" -}}
  {{- if not (or (hasKey $.Values $key) (has $key $optional)) -}}
    {{- $_ := set $.Values $key $default -}}
  {{- else if kindIs "map" $default -}}
    {{- $given := get $.Values $key -}}
    {{- range $field, $value := $default -}}
      {{- if not (or (hasKey $given $field) (has $field $optional)) }}{{ $_ := set $given $field $value }}{{ end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- /* COMPAT(0.3): its defaults lack these priorities, `backup` and `kv`, and have requests for which an upgrade would preempt pods. */ -}}
{{- if kindIs "bool" .Values.hasDefaults -}}
  {{- range list "metadata" "chunkserver" "setup" "csiController" -}}
    {{- $given := get $.Values . -}}
    {{- $_ := dig "priorityClassName" (get $defaults .).priorityClassName $given | set $given "priorityClassName" -}}
  {{- end -}}
  {{- range list "backup" "kv" -}}
    {{- $given := get $.Values . -}}
    {{- $_ := dig "resources" (get $defaults .).resources $given | set $given "resources" -}}
  {{- end -}}
  {{- range $key, $old := dict "mounts" "100m 256Mi" "setup" "10m 64Mi" "csiController" "20m 64Mi" "csiNode" "20m 64Mi" "sidecars" "20m 64Mi" "dashboard" "20m 128Mi" "s3" "100m 256Mi" -}}
    {{- $requests := ((get $.Values $key).resources).requests | default dict -}}
    {{- if eq $old (cat $requests.cpu $requests.memory) }}{{ $_ := mergeOverwrite $requests (get $defaults $key).resources.requests }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- /* COMPAT(0.5): its class dfs-db is only hard, and that of 0.4 has no options. Kubernetes allows changing the mount options of a class. */ -}}
{{- range .Values.storageClasses -}}
  {{- if and (eq (toString .name) "dfs-db") (or (not (hasKey . "mountOptions")) (deepEqual .mountOptions (list "hard"))) -}}
    {{- $_ := set . "mountOptions" (list "x-dfs.database") -}}
  {{- end -}}
{{- end -}}
{{- /* COMPAT(0.4): its defaults lack `failover`, so setting one of its values must not drop the others. */ -}}
{{- if ne (toString .Values.hasDefaults) "3" -}}
  {{- range $field, $value := $defaults.failover -}}
    {{- if not (hasKey $.Values.failover $field) }}{{ $_ := set $.Values.failover $field $value }}{{ end -}}
  {{- end -}}
{{- end -}}
{{- if kindIs "invalid" .Values.openshift -}}
  {{- $_ := .Capabilities.APIVersions.Has "security.openshift.io/v1" | set .Values "openshift" -}}
{{- end -}}
{{- if and .Values.openshift (not .Values.seLinuxOptions) }}{{ $_ := dict "type" "spc_t" | set .Values "seLinuxOptions" }}{{ end -}}
{{- if and .Values.externalCluster .Values.existingSecret -}}
  {{- fail "existingSecret is for the daemons of this chart, and externalCluster runs none: set only one of them" -}}
{{- end -}}
{{- if and .Values.externalCluster .Values.dashboard.enabled -}}
  {{- fail "with externalCluster, run the dashboard beside that cluster: set dashboard.enabled=false" -}}
{{- end -}}
{{- $selector := merge dict (.Values.mounts.nodeSelector | default dict) (.Values.csiNode.nodeSelector | default dict) -}}
{{- range list .Values.mounts .Values.csiNode }}{{ $_ := set . "nodeSelector" $selector }}{{ end -}}
{{- $_ := set .Values "namespace" (.Values.namespace | default .Release.Namespace) -}}
{{- end -}}

{{/* The metadata of a component's object; `labels` comes last. Takes (list $ NAME). */}}
{{- define "dfs.metadata" -}}
name: {{ last . }}
namespace: {{ (first .).Values.namespace | quote }}
labels:
  app.kubernetes.io/name: {{ last . }}
  app.kubernetes.io/part-of: dfs
{{- end -}}

{{/* The selector and the start of the pod template, up to the common fields of its spec. Takes (list $ NAME VALUES). */}}
{{- define "dfs.pods" -}}
{{- $name := index . 1 -}}
selector:
  matchLabels: {app.kubernetes.io/name: {{ $name }}}
template:
  metadata:
    labels: {app.kubernetes.io/name: {{ $name }}}
    {{- with (last .).podAnnotations }}
    annotations: {{- toYaml . | nindent 6 }}
    {{- end }}
  spec:
    {{- include "dfs.podSpec" (list (first .) (last .)) | nindent 4 }}
{{- end -}}

{{/* The fields that every pod has. Takes (list $ VALUES). */}}
{{- define "dfs.podSpec" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with (first .).Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- $fields := pick (last .) "nodeSelector" "tolerations" "priorityClassName" }}
{{- $_ := merge (dict "kubernetes.io/os" "linux") ($fields.nodeSelector | default dict) | set $fields "nodeSelector" }}
{{- /* Kubelet admits a critical pod under pressure, but the scheduler still needs tolerations. */}}
{{- if and (hasPrefix "system-" (toString $fields.priorityClassName)) (not (has (dict "operator" "Exists") $fields.tolerations)) }}
  {{- range list "disk" "memory" "pid" }}
    {{- $toleration := dict "key" (printf "node.kubernetes.io/%s-pressure" .) "operator" "Exists" }}
    {{- $_ := append ($fields.tolerations | default list) $toleration | set $fields "tolerations" }}
  {{- end }}
{{- end }}
{{- range $field, $value := $fields }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Takes (list $ IMAGE). */}}
{{- define "dfs.image" -}}
image: {{ last . | quote }}
{{- with (first .).Values.imagePullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end -}}

{{/* The common fields of a dfs container; `env` comes last. Takes (list $ VALUES). */}}
{{- define "dfs.container" -}}
{{ include "dfs.image" (list (first .) (first .).Values.image) }}
resources: {{ toJson (last .).resources }}
env:
  - name: NODE_NAME
    valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
  {{- range (last .).env }}
  {{- if and (hasKey . "value") (not (kindIs "string" .value)) }}{{ $_ := set . "value" (toJson .value) }}{{ end }}
  - {{ toJson . }}
  {{- end }}
{{- end -}}

{{/* The common fields of a CSI sidecar; `securityContext` comes last. Takes (list $ KEY). */}}
{{- define "dfs.sidecar" -}}
{{- $sidecars := (first .).Values.sidecars -}}
{{- $image := get $sidecars (last .) -}}
{{- $attributes := (first .).Values.volumeAttributesClasses -}}
{{- if and $attributes.enabled (include "dfs.hasStableAttributes" (first .)) -}}
  {{- $image = get $attributes (last .) | default $image -}}
{{- end -}}
{{ include "dfs.image" (list (first .) $image) }}
resources: {{ toJson $sidecars.resources }}
{{ include "dfs.lockedContainer" . }}
{{- end -}}

{{- define "dfs.lockedContainer" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{- define "dfs.unprivilegedPod" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 7400
  runAsGroup: 7400
  fsGroup: 7400
  seccompProfile: {type: RuntimeDefault}
{{- end -}}

{{/* The volume for /etc/dfs. The credential is beside cluster.json, where commands and mounts look for it. */}}
{{- define "dfs.clusterVolume" -}}
- name: cluster
  {{- with .Values.externalCluster }}
  secret: {secretName: {{ quote . }}, defaultMode: 0400}
  {{- else }}
  projected:
    sources:
      {{- if .Values.existingSecret }}
      - secret:
          name: {{ .Values.existingSecret | quote }}
          items: [{key: map, path: map}, {key: cluster.json, path: cluster.json}]
      {{- else }}
      - configMap: {name: dfs-cluster}
      {{- end }}
      - secret:
          name: {{ .Values.existingSecret | default "dfs-credential" | quote }}
          items: [{key: credential.pem, path: credential.pem, mode: 0400}]
  {{- end }}
{{- end -}}

{{/* The account of a pod that calls no API, but needs a security constraint of OpenShift. Takes (list $ NAME). */}}
{{- define "dfs.constrainedAccount" -}}
{{- if (first .).Values.openshift }}
serviceAccountName: {{ last . }}
{{- end }}
{{- end -}}

{{/* The spec of the disruption budget of a Deployment. Takes (list $ NAME). */}}
{{- define "dfs.budget" -}}
{{- if (first .).Values.externalCluster -}}
maxUnavailable: 1
{{ end -}}
selector:
  matchLabels: {app.kubernetes.io/name: {{ last . }}}
{{- end -}}

{{/* The parameters of a class, whose values Kubernetes wants as strings. */}}
{{- define "dfs.parameters" -}}
parameters:
  {{- range $key, $value := . }}
  {{ quote $key }}: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
  {{- end }}
{{- end -}}

{{/* Not empty if the cluster has the stable API of VolumeAttributesClass. */}}
{{- define "dfs.hasStableAttributes" -}}
{{- if semverCompare ">=1.34.0-0" .Capabilities.KubeVersion.Version }}true{{ end -}}
{{- end -}}

{{/* The service account's token. Only the containers that call the API server mount it. */}}
{{- define "dfs.tokenVolume" -}}
- name: token
  projected:
    sources:
      - serviceAccountToken: {path: token, expirationSeconds: 3607}
      - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
      - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
{{- end -}}

{{/* A service account, bound to the ClusterRole dfs-NAME. Takes (list $ NAME). */}}
{{- define "dfs.serviceAccount" -}}
{{- $subject := dict "kind" "ServiceAccount" "name" (last .) "namespace" (first .).Values.namespace -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "dfs.metadata" . | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: dfs-{{ last . }}
  labels: {app.kubernetes.io/part-of: dfs}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: dfs-{{ last . }}}
subjects: [{{ toJson $subject }}]
{{- end -}}

{{/* Binds the service account NAME to the Role NAME. Takes (list $ NAME). */}}
{{- define "dfs.roleBinding" -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "dfs.metadata" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ last . }}}
subjects: [{{ dict "kind" "ServiceAccount" "name" (last .) "namespace" (first .).Values.namespace | toJson }}]
{{- end -}}

{{/* Not empty if this release owns an object that `lookup` returned. Takes (list $ OBJECT). */}}
{{- define "dfs.owns" -}}
{{- $release := (first .).Release -}}
{{- $marks := dig "metadata" "annotations" dict (last .) -}}
{{- if eq (get $marks "meta.helm.sh/release-name") $release.Name -}}
{{- if eq (get $marks "meta.helm.sh/release-namespace") $release.Namespace }}true{{ end -}}
{{- end -}}
{{- end -}}

{{/* Annotations that keep Helm and Argo CD from deleting an object. */}}
{{- define "dfs.keep" -}}
annotations:
  helm.sh/resource-policy: keep
  argocd.argoproj.io/sync-options: Prune=false,Delete=false
{{- end -}}

{{/* COMPAT(0.2): not empty if `dfs cluster init` has written an identity into the chart's folder. */}}
{{- define "dfs.hasGenerated" -}}
{{- if .Files.Glob "generated/*" }}true{{ end -}}
{{- end -}}

{{/* The Service and the network policy for the metrics of a pod with mounts. Takes (list $ NAME VALUES). */}}
{{- define "dfs.mountMetrics" -}}
{{- $name := index . 1 -}}
{{- if (last .).metrics }}
---
apiVersion: v1
kind: Service
metadata: {{- include "dfs.metadata" (initial .) | nindent 2 }}
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: mount-metrics, port: 9100, targetPort: mount-metrics}
{{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "dfs.metadata" (initial .) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: mount-metrics}]
      from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote (first .).Values.monitoringNamespace }}}
{{- end -}}
