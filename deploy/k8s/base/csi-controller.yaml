# Creates, expands and deletes volumes for claims. One of the two pods is the leader, and the other is a standby.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: csi-controller
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: dfs-csi-controller
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: dfs-csi-controller
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: dfs-csi-controller}
subjects:
  - {kind: ServiceAccount, name: csi-controller, namespace: dfs}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: csi-controller
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, patch, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: csi-controller
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: csi-controller}
subjects:
  - {kind: ServiceAccount, name: csi-controller, namespace: dfs}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: csi-controller
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: csi-controller}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: csi-controller
  labels: {app.kubernetes.io/name: csi-controller}
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: csi-controller}
  template:
    metadata:
      labels: {app.kubernetes.io/name: csi-controller}
    spec:
      serviceAccountName: csi-controller
      automountServiceAccountToken: false  # only the containers that call the API server mount a token
      enableServiceLinks: false
      nodeSelector: {kubernetes.io/os: linux}
      priorityClassName: system-cluster-critical  # kubelet never evicts such a pod
      tolerations:
        - {key: node.kubernetes.io/disk-pressure, operator: Exists}
        - {key: node.kubernetes.io/memory-pressure, operator: Exists}
        - {key: node.kubernetes.io/pid-pressure, operator: Exists}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400  # for all containers, because only the driver's user can open its socket
        runAsGroup: 7400
        fsGroup: 7400
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: csi-controller}
      containers:
        - name: driver
          image: dfs:0.8
          args: [dfs, --cluster, /etc/dfs/cluster.json, csi, --endpoint, unix:///csi/csi.sock, --oversized-claims=warn, --restore-claims]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          resources: &small
            requests: {cpu: "0", memory: "0"}  # so that the additional pod of an upgrade preempts nothing
            limits: {memory: 512Mi}
          securityContext: &locked
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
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
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v5.3.0
          args: [--csi-address=/csi/csi.sock, --leader-election, --extra-create-metadata, --retry-interval-max=30s, --timeout=60s]
          resources: *small
          securityContext: *locked
          volumeMounts: &sidecar
            - {name: socket, mountPath: /csi}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v1.14.0
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=60s, --handle-volume-inuse-error=false]
          resources: *small
          securityContext: *locked
          volumeMounts: *sidecar
        - name: probe
          image: registry.k8s.io/sig-storage/livenessprobe:v2.17.0
          args: [--csi-address=/csi/csi.sock, --health-port=9808]
          resources: *small
          securityContext: *locked
          volumeMounts:
            - {name: socket, mountPath: /csi}
      volumes:
        - name: socket
          emptyDir: {}
        - name: tmp
          emptyDir: {}
        - name: cluster
          configMap: {name: dfs-cluster}
        - name: token
          projected:
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 3607}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
              - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
