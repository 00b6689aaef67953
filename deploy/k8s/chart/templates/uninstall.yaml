{{- include "dfs.defaults" . -}}
# Makes `helm uninstall` fail while pods use dfs volumes. Helm shows only this pod's name; its log names those pods.
apiVersion: v1
kind: Pod
metadata:
  {{- include "dfs.metadata" (list . "check-volumes-unused") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  serviceAccountName: setup
  {{- include "dfs.podSpec" (list . .Values.setup) | nindent 2 }}
  {{- include "dfs.unprivilegedPod" . | nindent 2 }}
  containers:
    - name: check
      {{- include "dfs.container" (list . .Values.setup) | nindent 6 }}
      {{- include "dfs.lockedContainer" . | nindent 6 }}
      args: [python, -m, dfs.kubernetes.uninstall, {{ quote .Values.namespace }}]
      terminationMessagePolicy: FallbackToLogsOnError
      volumeMounts:
        - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
  volumes:
    {{- include "dfs.tokenVolume" . | nindent 4 }}
