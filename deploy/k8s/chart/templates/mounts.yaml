{{- include "dfs.defaults" . -}}
{{- $kubelet := clean .Values.kubeletDir -}}
# On each machine, `mounts` owns the mounts, and the stateless `csi-node` publishes them to pods.
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "dfs.metadata" (list . "mounts") | nindent 2 }}
spec:
  updateStrategy:  # a new pod becomes ready when it has taken over the mounts, and only then does the old pod stop
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  {{- include "dfs.pods" (list . "mounts" .Values.mounts) | nindent 2 }}
      {{- include "dfs.constrainedAccount" (list . "node") | indent 6 }}
      hostPID: true  # needed for takeovers, and to replace a dead mount inside the containers that use it
      terminationGracePeriodSeconds: 440  # five minutes for another pod to take the mounts, and two for dirty data
      containers:
        - name: mounts
          {{- include "dfs.container" (list . .Values.mounts) | nindent 10 }}
            - {name: TINI_SUBREAPER, value: "1"}  # with hostPID, tini is not PID 1
            - name: DFS_POD_UID  # the pod raises its own CPU weight, because a request would preempt pods in an upgrade
              valueFrom: {fieldRef: {fieldPath: metadata.uid}}
          args: [dfs, --cluster, /etc/dfs/cluster.json, mount-service, --container, --ready-file, /tmp/ready
            {{- if .Values.mounts.metrics }}, --metrics, "*:9100"{{ end }}
            {{- if .Values.mounts.cacheDir }}, --cache-dir, /var/cache/dfs, --cache-size, {{ .Values.mounts.cacheSize }}{{ end }}]
          {{- if .Values.mounts.metrics }}
          ports:
            - {name: mount-metrics, containerPort: 9100}
          {{- end }}
          securityContext: {privileged: true, runAsUser: 0}
          readinessProbe:
            exec: {command: [test, -e, /tmp/ready]}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            - {name: kubelet, mountPath: {{ quote $kubelet }}, mountPropagation: Bidirectional}
            - {name: state, mountPath: /var/lib/dfs-mounts}
            - {name: run, mountPath: /run/dfs}
            - {name: fuse, mountPath: /dev/fuse}
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
            {{- if .Values.mounts.cacheDir }}
            - {name: cache, mountPath: /var/cache/dfs}
            {{- end }}
      volumes:
        {{- with .Values.mounts.cacheDir }}
        - name: cache
          hostPath: {path: {{ quote . }}, type: DirectoryOrCreate}
        {{- end }}
        - name: kubelet
          hostPath: {path: {{ quote $kubelet }}, type: Directory}
        - name: state
          hostPath: {path: /var/lib/dfs-mounts, type: DirectoryOrCreate}
        - name: run
          hostPath: {path: /run/dfs, type: DirectoryOrCreate}
        - name: fuse
          hostPath: {path: /dev/fuse, type: CharDevice}
        {{- include "dfs.clusterVolume" . | nindent 8 }}
{{- include "dfs.mountMetrics" (list . "mounts" .Values.mounts) }}
