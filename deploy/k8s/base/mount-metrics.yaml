# The pods with mounts accept only scrapes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: mounts
  labels: {app.kubernetes.io/name: mounts}
spec:
  podSelector:
    matchExpressions: [{key: app.kubernetes.io/name, operator: In, values: [mounts, mount-default]}]
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: mount-metrics}]
      from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}
