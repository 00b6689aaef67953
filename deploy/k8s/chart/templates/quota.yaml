{{- include "dfs.defaults" . -}}
# GKE admits pods of these classes only in a namespace that has a quota for them. The number is not meant as a limit.
apiVersion: v1
kind: ResourceQuota
metadata: {{- include "dfs.metadata" (list . "dfs-critical-pods") | nindent 2 }}
spec:
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
