# Claims that are provisioned as dfs volumes, and pods that use them.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: shared
  namespace: default
spec:
  storageClassName: dfs
  accessModes: [ReadWriteMany]  # any number of pods on any machines
  resources:
    requests: {storage: 10Gi}  # a limit, not a reservation; it can be raised
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shared
  namespace: default
spec:
  replicas: 3
  selector:
    matchLabels: {app: shared}
  template:
    metadata:
      labels: {app: shared}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 1000, runAsGroup: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: writer
          image: busybox:1.36
          command: [sh, -c, "while true; do echo \"$(date) $HOSTNAME\" >> /data/log; sleep 5; done"]
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: shared}
