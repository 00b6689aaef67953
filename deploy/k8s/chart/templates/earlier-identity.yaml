{{- include "dfs.defaults" . -}}
{{- /*
COMPAT(0.2): that chart made the identity part of the release, so Helm would delete it if this chart left it out.
It comes from generated/ as before, or else from the live objects. A new installation renders nothing here.
*/}}
{{- $objects := dict "dfs-cluster" (list "map" "cluster.json") "dfs-credential" (list "credential.pem") "dfs-authority" (list "authority.pem") }}
{{- range $name, $files := $objects }}
{{- $kind := eq $name "dfs-cluster" | ternary "ConfigMap" "Secret" }}
{{- $live := lookup "v1" $kind $.Values.namespace $name }}
{{- $content := dict }}
{{- if include "dfs.hasGenerated" $ }}
  {{- $data := dict }}
  {{- range $files }}
    {{- $missing := printf "the chart's folder generated/ lacks %s: restore the file, or move the folder away" . }}
    {{- $_ := $.Files.Get (print "generated/" .) | required $missing | b64enc | set $data . }}
  {{- end }}
  {{- $content = dict (eq $kind "Secret" | ternary "data" "binaryData") $data }}
{{- else if include "dfs.owns" (list $ $live) }}
  {{- $content = pick $live "data" "binaryData" }}
{{- end }}
{{- with $content }}
---
apiVersion: v1
kind: {{ $kind }}
metadata:
  {{- include "dfs.metadata" (list $ $name) | nindent 2 }}
  {{- include "dfs.keep" $ | nindent 2 }}
{{- if eq $kind "Secret" }}
type: Opaque
{{- end }}
{{ toYaml . }}
{{- end }}
{{- end }}
