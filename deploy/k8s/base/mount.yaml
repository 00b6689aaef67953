# Mounts the volume `default`, once it exists, at /var/lib/dfs/mnt/default/fs on every machine. Pods reach it through
# a hostPath PersistentVolume (../example/pv.yaml). For another volume, copy this file and replace `default`.
#
# Pods mount the parent directory of the mount point with HostToContainer, so they see the new mount when this pod
# restarts. A pod that bound the mount point itself would keep the dead mount until that pod restarts.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: mount-default
  labels: {app.kubernetes.io/name: mount-default}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: mount-default}
  updateStrategy: {type: OnDelete}  # a restart interrupts open files: let the operator choose when
  template:
    metadata:
      labels: {app.kubernetes.io/name: mount-default}
    spec:
      hostPID: true  # lets the mount identify its callers, as `.snapshots` needs
      terminationGracePeriodSeconds: 140  # dirty data gets up to two minutes to reach the cluster
      priorityClassName: system-node-critical
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        - {operator: Exists}
      containers:
        - name: mount
          image: dfs:0.8
          # Pods keep their open files when the mount process is killed. If the whole container is
          # killed, it leaves a dead mount. Init containers do not run again on a
          # restart, so this script clears it. It also keeps pods from writing to the unmounted directory.
          # On SIGTERM the mount writes back dirty data and unmounts; no preStop hook is needed.
          args:
            - sh
            - -ec
            - |
              while umount -l /dfs/fs 2>/dev/null; do :; done
              dfs mount-point protect /dfs/fs
              until dfs --cluster /etc/dfs/cluster.json volume info default >/dev/null; do sleep 20; done
              exec dfs --cluster /etc/dfs/cluster.json mount --foreground --metrics "*:9100" default /dfs/fs
          env:
            - name: NODE_NAME  # lets a "volume is in use" error name the machine
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - {name: TINI_SUBREAPER, value: "1"}  # with hostPID, tini is not PID 1
            - {name: DFS_OWN_CGROUP, value: "1"}  # an OOM kill must not end the whole container
            - {name: DFS_MEMORY_LEDGER, value: /dev/shm/dfs.memory}  # fit the caches to the limit and the node
            - {name: DFS_CLIENT_NOTE, value: /dev/shm/dfs.client}  # a restarted container escapes no fence
          ports:
            - {name: mount-metrics, containerPort: 9100}
          securityContext: {privileged: true, runAsUser: 0}
          # No liveness probe: a mount without a quorum must wait for it, not be killed with its open files.
          readinessProbe:
            exec: {command: [timeout, "20", sh, -c, "mountpoint -q /dfs/fs && stat /dfs/fs"]}
            periodSeconds: 10
            timeoutSeconds: 25
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 1Gi}
          volumeMounts:
            - {name: mnt, mountPath: /dfs, mountPropagation: Bidirectional}
            - {name: saved-changes, mountPath: /var/lib/dfs-mounts/saved-changes}
            - {name: fuse, mountPath: /dev/fuse}
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
      volumes:
        - name: mnt
          hostPath: {path: /var/lib/dfs/mnt/default, type: DirectoryOrCreate}
        - name: saved-changes  # what the mount could not commit before its pod ended
          hostPath: {path: /var/lib/dfs-mounts/saved-changes, type: DirectoryOrCreate}
        - name: fuse
          hostPath: {path: /dev/fuse, type: CharDevice}
        - name: cluster
          configMap: {name: dfs-cluster}
