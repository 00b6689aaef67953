# The base to which ../kustomization.yaml adds credentials. For a cluster without credentials, apply it directly:
# kubectl apply -k deploy/k8s/base
# First create `generated/` with `dfs cluster init --insecure --spec` (docs/kubernetes-kustomize.md). An operator creates
# the cluster map once, and every pod starts from that map.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: dfs
resources:
  - namespace.yaml
  - metadata.yaml
  - chunkserver.yaml
  - bootstrap.yaml
  - mount.yaml
  - csi.yaml
  - csi-controller.yaml
  - csi-node.yaml
  - failover.yaml
  - mount-metrics.yaml
  - backup.yaml
configMapGenerator:
  - name: dfs-cluster
    files:
      - generated/map
      - generated/cluster.json
generatorOptions:
  disableNameSuffixHash: true
images:
  - name: dfs
    newName: dfs  # the image's name in your registry
    newTag: "0.8"
replicas:  # before you scale down, read "Scaling" in docs/kubernetes.md
  - {name: metadata, count: 3}
  - {name: chunkserver, count: 3}
  - {name: backup, count: 1}  # runs the backup policies
labels:
  - pairs:
      app.kubernetes.io/part-of: dfs
