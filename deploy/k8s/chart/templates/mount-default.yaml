{{- include "dfs.defaults" . -}}
{{- $enabled := .Values.mountDefault.enabled }}
{{- if kindIs "invalid" $enabled }}
  {{- /* COMPAT(0.2): that chart always had this DaemonSet, and pods may have files open in its mount. */}}
  {{- $enabled = or (include "dfs.hasGenerated" .) (lookup "apps/v1" "DaemonSet" .Values.namespace "mount-default") }}
{{- end }}
{{- if $enabled }}
# Mounts the volume `default`, once it exists, at /var/lib/dfs/mnt/default/fs on every node.
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "dfs.metadata" (list . "mount-default") | nindent 2 }}
spec:
  updateStrategy: {type: OnDelete}  # a restart interrupts open files: let the operator choose when
  {{- include "dfs.pods" (list . "mount-default" .Values.mountDefault) | nindent 2 }}
      {{- include "dfs.constrainedAccount" (list . "node") | indent 6 }}
      hostPID: true  # lets the mount identify its callers, as `.snapshots` needs
      terminationGracePeriodSeconds: 140  # dirty data gets up to two minutes to reach the cluster
      containers:
        - name: mount
          {{- include "dfs.container" (list . .Values.mountDefault) | nindent 10 }}
            - {name: TINI_SUBREAPER, value: "1"}  # with hostPID, tini is not PID 1
            - {name: DFS_OWN_CGROUP, value: "1"}  # an OOM kill must not end the whole container
            - {name: DFS_MEMORY_LEDGER, value: /dev/shm/dfs.memory}  # fit the caches to the limit and the node
            - {name: DFS_CLIENT_NOTE, value: /dev/shm/dfs.client}  # a restarted container escapes no fence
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
              exec dfs --cluster /etc/dfs/cluster.json mount --foreground{{ if .Values.mountDefault.metrics }} --metrics "*:9100"{{ end }} default /dfs/fs
          {{- if .Values.mountDefault.metrics }}
          ports:
            - {name: mount-metrics, containerPort: 9100}
          {{- end }}
          securityContext: {privileged: true, runAsUser: 0}
          # No liveness probe: a mount without a quorum must wait for it, not be killed with its open files.
          readinessProbe:
            exec: {command: [timeout, "20", sh, -c, "mountpoint -q /dfs/fs && stat /dfs/fs"]}
            periodSeconds: 10
            timeoutSeconds: 25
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
        {{- include "dfs.clusterVolume" . | nindent 8 }}
{{- include "dfs.mountMetrics" (list . "mount-default" .Values.mountDefault) }}
{{- end }}
