# Two PostgreSQL servers that both accept writes, each with a volume that only one machine writes to.
apiVersion: v1
kind: Service
metadata:
  name: pair
  namespace: default
spec:
  clusterIP: None
  selector: {app: pair}
  ports:
    - {name: postgres, port: 5432}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: pair
  namespace: default
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: pair}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: pair
  namespace: default
spec:
  serviceName: pair
  replicas: 2
  podManagementPolicy: Parallel  # neither waits for the other
  selector:
    matchLabels: {app: pair}
  template:
    metadata:
      labels: {app: pair}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 120  # for its last checkpoint
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - labelSelector: {matchLabels: {app: pair}}
              topologyKey: kubernetes.io/hostname
      # fsGroup gives the group the owner's permissions, without changing any file
      securityContext: {runAsNonRoot: true, runAsUser: 999, runAsGroup: 999, fsGroup: 999, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: postgres
          image: postgres-pglogical:15
          args: [-c, config_file=/etc/pair/postgresql.conf, -c, listen_addresses=*]
          env:
            - {name: PGDATA, value: /data/postgres}  # a subdirectory, because PostgreSQL checks its mode
            - name: POSTGRES_PASSWORD
              valueFrom: {secretKeyRef: {name: pair, key: password}}
          ports:
            - {name: postgres, containerPort: 5432}
          resources:
            requests: {cpu: 250m, memory: 256Mi}
          readinessProbe:
            exec: {command: [pg_isready, -U, postgres]}
            periodSeconds: 2
            timeoutSeconds: 5
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/pair}
            - {name: run, mountPath: /var/run/postgresql}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: config
          configMap: {name: pair}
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
