{{- include "dfs.defaults" . -}}
{{- /* Helm cannot create the release's own namespace, and refuses to take over an existing one. */}}
{{- $live := lookup "v1" "Namespace" "" .Values.namespace }}
{{- $creatable := or (ne .Values.namespace .Release.Namespace) (include "dfs.hasGenerated" .) }}
{{- if or (include "dfs.owns" (list . $live)) (and $creatable (not $live)) }}
apiVersion: v1
kind: Namespace
metadata:
  name: {{ .Values.namespace | quote }}
  labels:
    app.kubernetes.io/part-of: dfs
    pod-security.kubernetes.io/enforce: privileged  # for the mounts
    {{- if .Values.openshift }}
    security.openshift.io/scc.podSecurityLabelSync: "false"
    {{- end }}
  {{- include "dfs.keep" . | nindent 2 }}
{{- end }}
