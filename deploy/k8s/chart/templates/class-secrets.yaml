{{- include "dfs.defaults" . -}}
{{- range $class := .Values.storageClasses }}
{{- with $class.secret }}
{{- $namespace := .namespace | default $.Values.namespace }}
{{- /* A name such as ${pvc.namespace} stands for any value. */}}
{{- $kind := contains "${" $namespace | ternary "ClusterRole" "Role" }}
{{- if and (contains "${" .name) (or (eq $kind "ClusterRole") (eq $namespace $.Values.namespace)) }}
  {{- fail (printf "the class %s would let the provisioner read unrelated Secrets, because the name of its Secret varies: set secret.namespace to a namespace that holds only these keys" $class.name) }}
{{- end }}
{{- $metadata := dict "name" (print "dfs-secret-of-" $class.name) "labels" (dict "app.kubernetes.io/part-of" "dfs") }}
{{- if eq $kind "Role" }}{{ $_ := set $metadata "namespace" $namespace }}{{ end }}
---
# Lets the provisioner read the Secrets of this class.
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
