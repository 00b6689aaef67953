# Binds the claim `data` of the namespace `shop` to its promoted mirror.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: shop.data
spec:
  capacity: {storage: 10Gi}  # not enforced: the volume has the quota of its source
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  storageClassName: ""
  claimRef: {namespace: shop, name: data}
  csi:
    driver: csi.dfs
    volumeHandle: shop.data
    # fsType: xfs  # for a block volume; a raw one needs `volumeMode: Block` in both specs instead
    # nodeStageSecretRef: {namespace: shop, name: data-key}  # with the `key` of an encrypted volume
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: data
  namespace: shop
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: ""
  volumeName: shop.data
  resources:
    requests: {storage: 10Gi}
