# Creates the system volume once all metadata nodes answer; running it again changes nothing.
apiVersion: batch/v1
kind: Job
metadata:
  name: bootstrap
spec:
  backoffLimit: 20
  ttlSecondsAfterFinished: 600  # a Job is immutable, so remove it before it can block an upgrade
  template:
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector: {kubernetes.io/os: linux}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: bootstrap
          image: dfs:0.8
          args: [dfs, --cluster, /etc/dfs/cluster.json, cluster, bootstrap, --wait, "300"]
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
      volumes:
        - name: cluster
          configMap: {name: dfs-cluster}
