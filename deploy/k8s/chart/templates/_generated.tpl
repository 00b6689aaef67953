{{/* A file that `dfs cluster init` created for this cluster, in base64. */}}
{{- define "dfs.generated" -}}
{{- $file := index . 1 -}}
{{- with (index . 0).Files.Get (printf "generated/%s" $file) -}}
{{- b64enc . -}}
{{- else -}}
{{- fail (printf "there is no generated/%s in the chart: create the cluster first, see docs/kubernetes.md" $file) -}}
{{- end -}}
{{- end -}}
