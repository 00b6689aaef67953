# The CSI driver and its storage classes. The driver runs in csi-controller.yaml and csi-node.yaml.
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.dfs
spec:
  attachRequired: false  # every machine reaches every volume; the cluster fences a partitioned client
  podInfoOnMount: false
  fsGroupPolicy: File  # fsGroup is shown as the group of all files; only in a block volume do they change
  requiresRepublish: true  # lets the driver publish a new mount in place of a dead one
  volumeLifecycleModes: [Persistent]
---
# Shared volumes, for any number of pods on any machines.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: dfs
provisioner: csi.dfs
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: Immediate
---
# For databases. A ReadWriteOnce or ReadWriteOncePod claim is mounted exclusively: only one machine writes.
# The volume is retained when its claim is deleted.
# x-dfs.database gives new volumes three days of history. Unlike parameters, mount options can change in an upgrade.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: dfs-db
provisioner: csi.dfs
allowVolumeExpansion: true
reclaimPolicy: Retain
volumeBindingMode: Immediate
mountOptions: [x-dfs.database]
---
# Block volumes, for one machine at a time: the kernel's file system, or a device with `volumeMode: Block`.
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: dfs-block
provisioner: csi.dfs
allowVolumeExpansion: true
reclaimPolicy: Delete
volumeBindingMode: Immediate
parameters:
  csi.storage.k8s.io/fstype: xfs  # or ext4, whose syncs cost more
