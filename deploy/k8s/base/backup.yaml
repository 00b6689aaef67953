# Makes the snapshots and backups that are due (docs/backup.md).
# For a directory target, add its volume to the pod.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: backup
  labels: {app.kubernetes.io/name: backup}
spec:
  replicas: 1
  strategy: {type: Recreate}  # a target's disk may admit only one node
  selector:
    matchLabels: {app.kubernetes.io/name: backup}
  template:
    metadata:
      labels: {app.kubernetes.io/name: backup}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector: {kubernetes.io/os: linux}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400  # can read the credential
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: backup
          image: dfs:0.8
          args:
            - sh
            - -c
            - |
              while :; do dfs backup fill-claims --identity /etc/dfs-backup-env/backup.key; sleep 2; done &
              while :; do dfs backup run; sleep 300; done
          env:
            - {name: DFS_CLUSTER, value: /etc/dfs/cluster.json}
            - {name: DFS_BACKUP_ENV_DIR, value: /etc/dfs-backup-env}  # the AWS_* variables
          resources:
            requests: {cpu: "0", memory: "0"}
            limits: {memory: 1536Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
            - {name: dfs-env, mountPath: /etc/dfs-backup-env, readOnly: true}
            - {name: dfs-scratch, mountPath: /var/tmp}
      volumes:
        - name: cluster
          configMap: {name: dfs-cluster}
        - name: dfs-env
          secret: {secretName: dfs-backup, optional: true, defaultMode: 0400}
        - name: dfs-scratch
          emptyDir: {}
