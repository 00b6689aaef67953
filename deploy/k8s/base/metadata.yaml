apiVersion: v1
kind: Service
metadata:
  name: metadata
  labels: {app.kubernetes.io/name: metadata}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # peers find each other before they are ready
  selector: {app.kubernetes.io/name: metadata}
  ports:
    - {name: rpc, port: 7401, targetPort: rpc}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: metadata
spec:
  maxUnavailable: 1  # two of three replicas stay up through every voluntary eviction
  selector:
    matchLabels: {app.kubernetes.io/name: metadata}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: metadata
spec:
  # Only this namespace may connect. Prometheus may scrape the metrics.
  podSelector:
    matchLabels: {app.kubernetes.io/name: metadata}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: {}
      ports:
        - {port: rpc}
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: monitoring}  # where your Prometheus runs
      ports:
        - {port: metrics}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: metadata
  labels: {app.kubernetes.io/name: metadata}
spec:
  serviceName: metadata
  replicas: 3
  podManagementPolicy: Parallel
  minReadySeconds: 10  # a rolling update leaves each pod time to catch up before the next one stops
  selector:
    matchLabels: {app.kubernetes.io/name: metadata}
  template:
    metadata:
      labels: {app.kubernetes.io/name: metadata}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9100", kubectl.kubernetes.io/default-container: metadata}
    spec:
      terminationGracePeriodSeconds: 40
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector: {kubernetes.io/os: linux}
      priorityClassName: system-node-critical  # kubelet never evicts such a pod
      tolerations:
        - {key: node.kubernetes.io/disk-pressure, operator: Exists}
        - {key: node.kubernetes.io/memory-pressure, operator: Exists}
        - {key: node.kubernetes.io/pid-pressure, operator: Exists}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: metadata}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: metadata}
      initContainers:
        - name: format
          image: dfs:0.8
          # args, not command: the image's entry point (tini) forwards signals and reaps child processes.
          # Idempotent: a data directory with this node's marker is not changed, and another node's is refused.
          # A pod that `kubectl scale` has added joins the cluster (docs/kubernetes.md).
          args:
            - dfs
            - node
            - format
            - --cluster-map=/etc/dfs/map
            - --name=$(POD_NAME)
            - --role=metadata
            - --data=/data/metadata
            - --join=tcp://$(POD_NAME).metadata.dfs.svc:7401
            - --host=$(MACHINE)
            - --zone=$(ZONE)
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: MACHINE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: ZONE  # the machine's zone; empty before Kubernetes 1.35
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
          securityContext: &locked
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: &mounts
            - {name: data, mountPath: /data}
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: metadata
          image: dfs:0.8
          args: [python, -m, metadata, --data, /data/metadata, --map, /etc/dfs/map, --listen, "tcp://*:7401", --insecure-listen-any, --metrics, "*:9100"]
          env:
            - name: DFS_OUTLIVE_MOUNTS_OF  # programs can still save in a reboot
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          ports:
            - {name: rpc, containerPort: 7401}
            - {name: metrics, containerPort: 9100}  # /metrics for Prometheus, /healthz
          lifecycle:
            preStop:  # a node that shuts down stops its mounts at the same moment, and they still commit
              exec: {command: [sh, -c, "sleep 10; kill -INT 1"]}  # SIGTERM would wait for the node's mounts
          startupProbe:
            httpGet: {path: /metrics, port: metrics}
            periodSeconds: 2
            failureThreshold: 300  # the port opens before the data is loaded, so a large disk needs no more
          # Checks that the daemon is healthy. Rolling updates and evictions wait for this; dfs itself ignores it.
          readinessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
          # Checks only that the daemon responds: a restart does not fix a full disk, and the node still serves reads.
          livenessProbe:
            httpGet: {path: /metrics, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 2Gi}
          securityContext: *locked
          volumeMounts: *mounts
      volumes:
        - name: cluster
          configMap: {name: dfs-cluster}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
