# COMPAT(0.3): the Deployment `backup` replaces this CronJob; see "Backups on Kubernetes" in docs/backup.md.
# Set `image` to the installed one, and run: kubectl apply -n dfs -f deploy/k8s/backup.yaml
# The schedules are in the policies of `dfs backup add`, not here. For a directory target, add its volume to the pod.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: backup
spec:
  schedule: "*/5 * * * *"
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 240
  jobTemplate:
    spec:
      backoffLimit: 0  # the next run resumes or retries
      template:
        spec:
          restartPolicy: Never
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
              args: [dfs, --cluster, /etc/dfs/cluster.json, backup, run]
              envFrom:
                - secretRef: {name: dfs-backup, optional: true}  # the AWS_* variables
              resources:
                requests: {cpu: "0", memory: "0"}
                limits: {memory: 1536Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: cluster, mountPath: /etc/dfs, readOnly: true}
          volumes:
            - name: cluster
              projected:
                sources:
                  - configMap: {name: dfs-cluster}
                  - secret:
                      name: dfs-credential
                      optional: true  # a cluster without authentication has none
                      items: [{key: credential.pem, path: credential.pem, mode: 0400}]
