# A static PersistentVolume on the mounted volume `default`, its claim, and a pod that uses it.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: dfs-default
spec:
  capacity: {storage: 100Gi}  # not enforced: `dfs volume set default --quota-bytes 100GiB` does that
  accessModes: [ReadWriteMany]
  persistentVolumeReclaimPolicy: Retain
  storageClassName: dfs-static
  # The parent directory of the mount point `fs`. Pods wait until the mount pod has created it on their machine.
  hostPath: {path: /var/lib/dfs/mnt/default, type: Directory}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: dfs-default
  namespace: default
spec:
  accessModes: [ReadWriteMany]
  storageClassName: dfs-static
  volumeName: dfs-default
  resources:
    requests: {storage: 100Gi}
---
apiVersion: v1
kind: Pod
metadata:
  name: dfs-example
  namespace: default
spec:
  automountServiceAccountToken: false
  # Do not run as root: root could write to the underlying directory while nothing is mounted there.
  securityContext: {runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: writer
      image: busybox:1.36
      # The volume is /data/fs, and its root belongs to root: first create a directory for uid 1000 with
      #   kubectl -n dfs exec ds/mount-default -- sh -c "mkdir -p /dfs/fs/example && chown 1000:1000 /dfs/fs/example"
      command: [sh, -c, "while true; do date >> /data/fs/example/log; sync; sleep 5; done"]
      securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: data, mountPath: /data, mountPropagation: HostToContainer}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: dfs-default}
