{{- include "dfs.defaults" . -}}
{{- $kubelet := clean .Values.kubeletDir -}}
# On each machine, `mounts` owns the mounts, and the stateless `csi-node` publishes them to pods. The driver can
# therefore be upgraded while pods run. `mounts` is upgraded only when the operator deletes its pod.
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "dfs.metadata" (list . "mounts") | nindent 2 }}
spec:
  updateStrategy: {type: OnDelete}  # a restart interrupts open files: drain the machine first
  {{- include "dfs.pods" (list . "mounts" .Values.mounts) | nindent 2 }}
      hostPID: true  # needed to replace a dead mount inside the containers that use it
      terminationGracePeriodSeconds: 130  # dirty data gets up to two minutes to reach the cluster
      containers:
        - name: mounts
          {{- include "dfs.container" (list . .Values.mounts) | nindent 10 }}
            - {name: TINI_SUBREAPER, value: "1"}  # with hostPID, tini is not PID 1
          # Mounts outlive the service but not the container, so this loop restarts the service. When the pod
          # terminates, each mount gets SIGTERM and commits its data before the container exits.
          args:
            - sh
            - -c
            - |
              end() {
                kill $!
                mounts=
                for file in /var/lib/dfs-mounts/run/mount*.pid; do
                  pid=$(cat "$file")
                  if grep -qas /var/lib/dfs-mounts "/proc/$pid/cmdline"; then kill "$pid"; mounts="$mounts $pid"; fi
                done
                for pid in $mounts; do
                  while kill -0 "$pid" 2>/dev/null; do sleep 0.2; done
                done
                exit 0
              }
              trap end TERM
              while :; do
                dfs --cluster /etc/dfs/cluster.json mount-service &
                wait $!
                sleep 1
              done
          securityContext: {privileged: true, runAsUser: 0}
          readinessProbe:
            exec: {command: [python, -c, "import socket; socket.socket(socket.AF_UNIX).connect('/run/dfs/mounts.sock')"]}
            periodSeconds: 10
            timeoutSeconds: 5
          volumeMounts:
            - {name: kubelet, mountPath: {{ quote $kubelet }}, mountPropagation: Bidirectional}
            - {name: state, mountPath: /var/lib/dfs-mounts}
            - {name: run, mountPath: /run/dfs}
            - {name: fuse, mountPath: /dev/fuse}
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
      volumes:
        - name: kubelet
          hostPath: {path: {{ quote $kubelet }}, type: Directory}
        - name: state
          hostPath: {path: /var/lib/dfs-mounts, type: DirectoryOrCreate}
        - name: run
          hostPath: {path: /run/dfs, type: DirectoryOrCreate}
        - name: fuse
          hostPath: {path: /dev/fuse, type: CharDevice}
        {{- include "dfs.clusterVolume" . | nindent 8 }}
