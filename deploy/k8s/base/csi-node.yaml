# On each machine, `mounts` owns the mounts, and the stateless `csi-node` publishes them to pods.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: mounts
  labels: {app.kubernetes.io/name: mounts}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: mounts}
  updateStrategy:  # a new pod becomes ready when it has taken over the mounts, and only then does the old pod stop
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels: {app.kubernetes.io/name: mounts}
    spec:
      hostPID: true  # needed for takeovers, and to replace a dead mount inside the containers that use it
      terminationGracePeriodSeconds: 440  # five minutes for another pod to take the mounts, and two for dirty data
      priorityClassName: system-node-critical
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        - {operator: Exists}
      containers:
        - name: mounts
          image: dfs:0.8
          args: [dfs, --cluster, /etc/dfs/cluster.json, mount-service, --container, --ready-file, /tmp/ready, --metrics, "*:9100"]
          ports:
            - {name: mount-metrics, containerPort: 9100}
          env:
            - {name: TINI_SUBREAPER, value: "1"}  # with hostPID, tini is not PID 1
            - name: DFS_POD_UID  # the pod raises its own CPU weight, because a request would preempt pods in an upgrade
              valueFrom: {fieldRef: {fieldPath: metadata.uid}}
            - name: NODE_NAME  # lets a "volume is in use" error name the machine
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          securityContext: {privileged: true, runAsUser: 0}
          readinessProbe:
            exec: {command: [test, -e, /tmp/ready]}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: "0", memory: "0"}  # so that the additional pod of an upgrade preempts nothing
            limits: {memory: 6Gi}  # shared by all mounts on the machine
          volumeMounts:
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            - {name: state, mountPath: /var/lib/dfs-mounts}
            - {name: run, mountPath: /run/dfs}
            - {name: fuse, mountPath: /dev/fuse}
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
      volumes:
        - name: kubelet
          hostPath: {path: /var/lib/kubelet, type: Directory}
        - name: state
          hostPath: {path: /var/lib/dfs-mounts, type: DirectoryOrCreate}
        - name: run
          hostPath: {path: /run/dfs, type: DirectoryOrCreate}
        - name: fuse
          hostPath: {path: /dev/fuse, type: CharDevice}
        - name: cluster
          configMap: {name: dfs-cluster}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: csi-node
  labels: {app.kubernetes.io/name: csi-node}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: csi-node}
  template:
    metadata:
      labels: {app.kubernetes.io/name: csi-node}
    spec:
      priorityClassName: system-node-critical
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        - {operator: Exists}
      containers:
        - name: driver
          image: dfs:0.8
          args: [dfs, --cluster, /etc/dfs/cluster.json, csi, --endpoint, unix:///csi/csi.sock]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          securityContext: {privileged: true, runAsUser: 0}  # creates the bind mounts that pods see
          resources:
            requests: {cpu: 60m, memory: 192Mi}
            limits: {memory: 512Mi}
          volumeMounts:
            - {name: plugin, mountPath: /csi}
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            - {name: run, mountPath: /run/dfs}
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
          readinessProbe:  # stops the rollout of an image whose driver does not start
            httpGet: {path: /healthz, port: 9808}
            timeoutSeconds: 10
          startupProbe:  # a busy node, or the download of the sidecars' images, can delay the first answer by minutes
            httpGet: {path: /healthz, port: 9808}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /healthz, port: 9808}  # served by the container `probe`, which queries the driver
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 5
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.15.0
          args: [--csi-address=/csi/csi.sock, --kubelet-registration-path=/var/lib/kubelet/plugins/csi.dfs/csi.sock]
          resources: &small
            requests: {cpu: "0", memory: "0"}
            limits: {memory: 512Mi}
          securityContext: &locked
            runAsUser: 0  # the sockets belong to root
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: plugin, mountPath: /csi}
            - {name: registration, mountPath: /registration}
        - name: probe
          image: registry.k8s.io/sig-storage/livenessprobe:v2.17.0
          args: [--csi-address=/csi/csi.sock, --health-port=9808]
          resources: *small
          securityContext: *locked
          volumeMounts:
            - {name: plugin, mountPath: /csi}
      volumes:
        - name: plugin
          hostPath: {path: /var/lib/kubelet/plugins/csi.dfs, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}
        - name: kubelet
          hostPath: {path: /var/lib/kubelet, type: Directory}
        - name: run
          hostPath: {path: /run/dfs, type: DirectoryOrCreate}
        - name: cluster
          configMap: {name: dfs-cluster}
