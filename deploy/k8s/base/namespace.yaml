apiVersion: v1
kind: Namespace
metadata:
  name: dfs
  labels:
    pod-security.kubernetes.io/enforce: privileged  # the mount DaemonSet needs it; the daemons do not
---
# GKE admits pods of these classes only in a namespace that has a quota for them. The number is not meant as a limit.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: dfs-critical-pods
spec:
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
