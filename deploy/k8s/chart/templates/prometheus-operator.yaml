{{- if .Values.prometheusOperator }}
{{ .Files.Get "prometheus-operator.yaml" }}
{{- end }}
