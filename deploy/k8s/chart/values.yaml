# Made by ../chart.py from the manifests in ../base: change those.
# replicas: pods of a role. New pods join automatically; to scale down, see docs/kubernetes.md
# storageClass: null is the default one of the cluster
# monitoringNamespace: whence Prometheus may read the numbers
# snapshots: the cluster has VolumeSnapshots, see ../snapshots
image: dfs:0.3
chunkserver:
  replicas: 3
  resources:
    limits:
      memory: 2Gi
    requests:
      cpu: 250m
      memory: 512Mi
  storage: 100Gi
  storageClass: null
metadata:
  replicas: 3
  resources:
    limits:
      memory: 2Gi
    requests:
      cpu: 250m
      memory: 512Mi
  storage: 10Gi
  storageClass: null
monitoringNamespace: monitoring
snapshots: false
