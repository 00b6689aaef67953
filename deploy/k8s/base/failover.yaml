# Fences lost nodes and moves their pods; see "Node failures" in docs/kubernetes.md. Both pods work at once.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: failover
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: dfs-failover
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [list, watch]}
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [list]}
  - {apiGroups: [""], resources: [pods], verbs: [list, delete]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: dfs-failover
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: dfs-failover}
subjects:
  - {kind: ServiceAccount, name: failover, namespace: dfs}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: failover
  labels: {app.kubernetes.io/name: failover}
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: failover}
  template:
    metadata:
      labels: {app.kubernetes.io/name: failover}
    spec:
      serviceAccountName: failover
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector: {kubernetes.io/os: linux}
      priorityClassName: system-cluster-critical
      tolerations:  # if both pods are on a lost node, Kubernetes soon starts others
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 15}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 15}
        - {key: node.kubernetes.io/disk-pressure, operator: Exists}
        - {key: node.kubernetes.io/memory-pressure, operator: Exists}
        - {key: node.kubernetes.io/pid-pressure, operator: Exists}
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400  # can read the credential
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {app.kubernetes.io/name: failover}
      containers:
        - name: failover
          image: dfs:0.8
          args: [dfs, --cluster=/etc/dfs/cluster.json, kubernetes-failover, --automatic-if=/etc/dfs-setup/_failover]
          resources:
            requests: {cpu: "0", memory: "0"}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: cluster, mountPath: /etc/dfs, readOnly: true}
            - {name: setup, mountPath: /etc/dfs-setup, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
      volumes:
        - name: cluster
          configMap: {name: dfs-cluster}
        - name: setup
          configMap: {name: dfs-setup, optional: true}
        - name: tmp
          emptyDir: {}
        - name: token
          projected:
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 3607}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
              - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
