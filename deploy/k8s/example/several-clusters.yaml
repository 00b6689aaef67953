# Storage classes of a cluster "seoul" whose volumes are also in a cluster "busan".
# Change the names and the network; see "Volumes in several clusters" in docs/kubernetes-volumes.md.
#
# Each claim is the first site of a new volume.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: dfs-site
provisioner: csi.dfs
allowVolumeExpansion: true
reclaimPolicy: Delete
parameters:
  site: seoul
---
# Each claim joins the claim with the same namespace and name in busan.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: dfs-join
provisioner: csi.dfs
allowVolumeExpansion: true
reclaimPolicy: Delete
parameters:
  site: seoul
  join: busan
  csi.storage.k8s.io/provisioner-secret-name: dfs-peers
  csi.storage.k8s.io/provisioner-secret-namespace: dfs
---
# Each claim has a mirror in busan. This class suits databases.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: dfs-mirrored
provisioner: csi.dfs
allowVolumeExpansion: true
reclaimPolicy: Retain
parameters:
  mirror: busan
  csi.storage.k8s.io/provisioner-secret-name: dfs-peers
  csi.storage.k8s.io/provisioner-secret-namespace: dfs
---
# The provisioner may read this one Secret.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: csi-peers
  namespace: dfs
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [dfs-peers], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: csi-peers
  namespace: dfs
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: csi-peers}
subjects:
  - {kind: ServiceAccount, name: csi-controller, namespace: dfs}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: peers
  namespace: dfs
spec:
  podSelector:
    matchExpressions:
      - {key: app.kubernetes.io/name, operator: In, values: [metadata, chunkserver]}
  policyTypes: [Ingress]
  ingress:
    - from:
        - ipBlock: {cidr: 192.0.2.0/24}  # the addresses from which the pods of busan connect
      ports:
        - port: rpc
