{{- include "dfs.defaults" . -}}
{{- range $class := .Values.storageClasses }}
{{- with $class.secret }}
{{- $namespace := .namespace | default $.Values.namespace }}
{{- /* A name such as ${pvc.namespace} stands for any value. */}}
{{- $kind := contains "${" $namespace | ternary "ClusterRole" "Role" }}
{{- $metadata := dict "name" (print "dfs-secret-of-" $class.name) "labels" (dict "app.kubernetes.io/part-of" "dfs") }}
{{- if eq $kind "Role" }}{{ $_ := set $metadata "namespace" $namespace }}{{ end }}
---
# Lets the provisioner read the Secret of this class, and no other.
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata: {{ toJson $metadata }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get]
    {{- if not (contains "${" .name) }}
    resourceNames: [{{ quote .name }}]
    {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata: {{ toJson $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ quote $metadata.name }}}
subjects:
  - {kind: ServiceAccount, name: csi-controller, namespace: {{ quote $.Values.namespace }}}
{{- end }}
{{- end }}
