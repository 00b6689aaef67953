# What ../kustomization.yaml adds credentials to. Without them, for clusters that have none:
# kubectl apply -k deploy/k8s/base
# `dfs cluster init --spec` has made `generated/` (docs/kubernetes.md): the map is made once, by a person, and every
# pod starts from it.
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
configMapGenerator:
  - name: dfs-cluster
    files:
      - generated/map
      - generated/cluster.json
generatorOptions:
  disableNameSuffixHash: true
images:
  - name: dfs
    newName: dfs  # your registry's name of the image
    newTag: "0.3"
replicas:  # before you scale down, read "Scaling" in docs/kubernetes.md
  - {name: metadata, count: 3}
  - {name: chunkserver, count: 3}
labels:
  - pairs:
      app.kubernetes.io/part-of: dfs
