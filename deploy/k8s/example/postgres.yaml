# PostgreSQL on a volume that only one machine writes to: the pod finds its data on whichever node it restarts.
# Its password: kubectl create secret generic postgres --from-literal=password=...
apiVersion: v1
kind: Service
metadata:
  name: postgres
  namespace: default
spec:
  clusterIP: None
  selector: {app: postgres}
  ports:
    - {name: postgres, port: 5432}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: postgres
  namespace: default
spec:
  serviceName: postgres
  replicas: 1
  selector:
    matchLabels: {app: postgres}
  template:
    metadata:
      labels: {app: postgres}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 120  # for its last checkpoint
      # fsGroup gives the group the owner's permissions, without changing any file
      securityContext: {runAsNonRoot: true, runAsUser: 999, runAsGroup: 999, fsGroup: 999, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: postgres
          image: postgres:15
          args: [-c, wal_init_zero=off, -c, wal_recycle=off]  # on dfs nothing is overwritten in place
          env:
            - {name: PGDATA, value: /data/postgres}  # a subdirectory, because PostgreSQL checks its mode
            - name: POSTGRES_PASSWORD
              valueFrom: {secretKeyRef: {name: postgres, key: password}}
          ports:
            - {name: postgres, containerPort: 5432}
          resources:  # a pod without requests gets almost no CPU time on a busy node, and is evicted first
            requests: {cpu: 250m, memory: 256Mi}
          readinessProbe:
            exec: {command: [pg_isready, -U, postgres]}
            periodSeconds: 2  # the longest delay between recovery and receiving clients
            timeoutSeconds: 5  # under load, the probe command can take more than a second to start
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: run, mountPath: /var/run/postgresql}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: run
          emptyDir: {}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        storageClassName: dfs-db
        accessModes: [ReadWriteOncePod]
        resources:
          requests: {storage: 20Gi}
