{{/* A file that `dfs cluster init` has made for this cluster, in base64. */}}
{{- define "dfs.generated" -}}
{{- $file := index . 1 -}}
{{- with (index . 0).Files.Get (printf "generated/%s" $file) -}}
{{- b64enc . -}}
{{- else -}}
{{- fail (printf "there is no generated/%s in the chart: make the cluster first, see docs/kubernetes.md" $file) -}}
{{- end -}}
{{- end -}}
