{{- include "dfs.defaults" . -}}
{{- $backup := .Values.backup }}
{{- $unset := kindIs "invalid" $backup.enabled }}
{{- if or $backup.enabled $backup.restoreFrom (and $unset (not .Values.externalCluster)) }}
# Makes the snapshots and backups that are due, and restores claims.
# Operators also run `dfs backup` here, because this pod has the keys.
# A Job would need a deadline in case its pod cannot start, and a long backup might never meet that deadline.
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "dfs.metadata" (list . "backup") | nindent 2 }}
spec:
  replicas: {{ $backup.replicas }}
  strategy: {type: Recreate}  # a target's disk may admit only one node
  {{- include "dfs.pods" (list . "backup" $backup) | nindent 2 }}
      {{- with $backup.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      {{- include "dfs.unprivilegedPod" . | nindent 6 }}
        fsGroupChangePolicy: OnRootMismatch
      containers:
        - name: backup
          {{- include "dfs.container" (list . $backup) | nindent 10 }}
            - {name: DFS_CLUSTER, value: /etc/dfs/cluster.json}
            {{- if $backup.envSecret }}
            - {name: DFS_BACKUP_ENV_DIR, value: /etc/dfs-backup-env}
            {{- end }}
          {{- include "dfs.lockedContainer" . | nindent 10 }}
          args:
            - sh
            - -c
            - |
              while :; do dfs backup fill-claims --identity /etc/dfs-backup-env/backup.key; sleep 2; done &
              while :; do dfs backup run; sleep {{ int $backup.interval }}; done
          volumeMounts:
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
            {{- if $backup.envSecret }}
            - {name: dfs-env, mountPath: /etc/dfs-backup-env, readOnly: true}
            {{- end }}
            {{- if not (toJson $backup.volumeMounts | regexMatch `"mountPath":"/var/tmp/?"`) }}
            - {name: dfs-scratch, mountPath: /var/tmp}
            {{- end }}
            {{- range $backup.volumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        {{- include "dfs.clusterVolume" . | nindent 8 }}
        {{- with $backup.envSecret }}
        - name: dfs-env
          secret: {secretName: {{ quote . }}, optional: true, defaultMode: 0400}
        {{- end }}
        - name: dfs-scratch
          emptyDir: {}
        {{- range $backup.volumes }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
