{{- include "dfs.defaults" . -}}
{{- /* A class that retains its volumes would keep one after every test. */}}
{{- $class := dict }}
{{- range .Values.storageClasses | default list | reverse }}
  {{- if ne (toString .reclaimPolicy) "Retain" }}{{ $class = . }}{{ end }}
{{- end }}
{{- if $class }}
# `helm test`: writes to a new claim, and reads the data back past the page cache. The claim is deleted with the pod.
apiVersion: v1
kind: Pod
metadata:
  {{- include "dfs.metadata" (list . "test-claim") | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  {{- include "dfs.podSpec" (list . (merge (pick .Values.csiNode "nodeSelector") (pick .Values.setup "tolerations"))) | nindent 2 }}
  {{- include "dfs.unprivilegedPod" . | nindent 2 }}
  containers:
    - name: test
      {{- include "dfs.container" (list . .Values.setup) | nindent 6 }}
      {{- include "dfs.lockedContainer" . | nindent 6 }}
      args:
        - sh
        - -ec
        - |
          head -c 8M /dev/urandom > /tmp/expected
          dd if=/tmp/expected of=/data/file bs=1M conv=fsync status=none
          dd if=/data/file bs=1M iflag=direct status=none | cmp - /tmp/expected
          echo "wrote and read 8 MiB"
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: tmp, mountPath: /tmp}
  volumes:
    - name: tmp
      emptyDir: {}
    - name: data
      ephemeral:
        volumeClaimTemplate:
          spec:
            storageClassName: {{ quote $class.name }}
            accessModes: [{{ hasKey ($class.parameters | default dict) "csi.storage.k8s.io/fstype" | ternary "ReadWriteOnce" "ReadWriteMany" }}]
            resources:
              requests: {storage: 1Gi}
{{- end }}
