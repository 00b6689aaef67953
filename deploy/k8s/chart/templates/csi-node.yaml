{{- include "dfs.defaults" . -}}
{{- $kubelet := clean .Values.kubeletDir -}}
# Publishes the mounts of mounts.yaml to pods. It has no state, so it can restart while they run.
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "dfs.metadata" (list . "csi-node") | nindent 2 }}
spec:
  {{- include "dfs.pods" (list . "csi-node" .Values.csiNode) | nindent 2 }}
      {{- include "dfs.constrainedAccount" (list . "node") | indent 6 }}
      {{- with .Values.seLinuxOptions }}
      securityContext: {seLinuxOptions: {{ toJson . }}}  # the sidecars connect to the socket of a privileged container
      {{- end }}
      containers:
        - name: driver
          {{- include "dfs.container" (list . .Values.csiNode) | nindent 10 }}
          args: [dfs, --cluster, /etc/dfs/cluster.json, csi, --endpoint, unix:///csi/csi.sock]
          securityContext: {privileged: true, runAsUser: 0}  # creates the bind mounts that pods see
          volumeMounts:
            - {name: plugin, mountPath: /csi}
            - {name: kubelet, mountPath: {{ quote $kubelet }}, mountPropagation: Bidirectional}
            - {name: run, mountPath: /run/dfs}
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
          readinessProbe:  # stops the rollout of an image whose driver does not start
            httpGet: {path: /healthz, port: 9808}
            timeoutSeconds: 10
          startupProbe:  # a busy node, or the download of the sidecars' images, can delay the first answer by minutes
            httpGet: {path: /healthz, port: 9808}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /healthz, port: 9808}  # served by the container `probe`, which queries the driver
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 5
        - name: registrar
          {{- include "dfs.sidecar" (list . "registrar") | nindent 10 }}
            runAsUser: 0  # the sockets belong to root
          args: [--csi-address=/csi/csi.sock, {{ print "--kubelet-registration-path=" $kubelet "/plugins/csi.dfs/csi.sock" | quote }}]
          volumeMounts:
            - {name: plugin, mountPath: /csi}
            - {name: registration, mountPath: /registration}
        - name: probe
          {{- include "dfs.sidecar" (list . "livenessProbe") | nindent 10 }}
            runAsUser: 0  # the sockets belong to root
          args: [--csi-address=/csi/csi.sock, --health-port=9808]
          volumeMounts:
            - {name: plugin, mountPath: /csi}
      volumes:
        - name: plugin
          hostPath: {path: {{ print $kubelet "/plugins/csi.dfs" | quote }}, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: {{ print $kubelet "/plugins_registry" | quote }}, type: Directory}
        - name: kubelet
          hostPath: {path: {{ quote $kubelet }}, type: Directory}
        - name: run
          hostPath: {path: /run/dfs, type: DirectoryOrCreate}
        {{- include "dfs.clusterVolume" . | nindent 8 }}
