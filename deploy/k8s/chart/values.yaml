# See docs/kubernetes.md. After changing a default in this file, run: python deploy/k8s/chart.py

image: dfs:0.8
imagePullPolicy: ""  # empty for the default of Kubernetes
imagePullSecrets: []  # such as [{name: registry}]
sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v5.3.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v1.14.0
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.4.0
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.15.0
  livenessProbe: registry.k8s.io/sig-storage/livenessprobe:v2.17.0
  resources: {requests: {cpu: "0", memory: "0"}, limits: {memory: 512Mi}}

# These two are part of the daemons' addresses, and cannot change after the installation.
namespace: dfs  # empty for the namespace of the release
clusterDomain: ""  # follows `.svc`; only links between clusters need it

# A Secret with the keys map, cluster.json, credential.pem and authority.pem. Without one, dfs creates its identity.
existingSecret: ""
# A Secret whose key cluster.json is an operator's file of a dfs cluster elsewhere. The chart then runs no daemons.
externalCluster: ""
# Tells apart the Kubernetes clusters that use one dfs. With externalCluster, restoring claims needs it. Keep it in a rebuild.
clusterName: ""
kubeletDir: /var/lib/kubelet
localReads: true  # the mounts of a node read the files of its chunkserver directly
zoneLabel: topology.kubernetes.io/zone  # a node without this label is a zone of its own
# Daemons without a storage class keep their data in HOSTPATH/NAMESPACE/ROLE. Empty if you provide the volumes.
hostPath: /var/lib/dfs
# Start only as many daemons as there are nodes for, up to `replicas`. With false, the others stay pending.
growWithNodes: true
growAfterMinutes: 30  # a running cluster grows from one copy to three only onto nodes of this age
seLinuxOptions: {}  # for the pods that use host directories; nodes that enforce SELinux need {type: spc_t}
openshift: null  # grant OpenShift's security constraints, and default to spc_t. null: if the cluster has them.

# Every component from here to `kv` runs on Linux nodes, and also takes nodeSelector, tolerations, priorityClassName,
# podAnnotations and env. Kubelet never evicts a pod of a system-* priority class; "" sets no class. Such a pod preempts
# others to get its requests, so only the pods that an upgrade replaces in place request more than 0.
metadata:
  replicas: 3  # before you lower it, read "Scaling" in docs/kubernetes.md
  # null: the default class, or a host directory if there is none. "": always a host directory.
  storageClass: null
  storage: 10Gi  # does not limit a host directory
  priorityClassName: system-node-critical
  resources: {requests: {cpu: 250m, memory: 512Mi}, limits: {memory: 2Gi}}
chunkserver:
  replicas: 3
  storageClass: null
  storage: 100Gi
  # Further disks, which are mounted on every node with a chunkserver, such as [{path: /mnt/disk1}]. Each gets a container
  # with these resources. `allowDirectory: true` accepts a path that is no mount point. See docs/kubernetes-nodes.md.
  disks: []
  priorityClassName: system-node-critical
  resources: {requests: {cpu: 250m, memory: 512Mi}, limits: {memory: 2Gi}}
setup:
  priorityClassName: system-cluster-critical
  resources: {requests: {cpu: "0", memory: "0"}, limits: {memory: 256Mi}}
# Fences lost nodes, and deletes their pods; see "Node failures" in docs/kubernetes.md.
failover:
  # Whether pods without the annotation csi.dfs/failover are deleted. null: only if 0.5 or later made the installation.
  enabled: null
  replicas: 2  # with 0, nothing reads the annotation or the out-of-service taint, and dfs may delete no pod
  priorityClassName: system-cluster-critical
  tolerations:  # if all these pods are on a lost node, Kubernetes soon starts others
    - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 15}
    - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 15}
  resources: {requests: {cpu: "0", memory: "0"}, limits: {memory: 512Mi}}
csiController:
  replicas: 2
  priorityClassName: system-cluster-critical
  resources: {requests: {cpu: "0", memory: "0"}, limits: {memory: 512Mi}}
# Claims can be used on the nodes that run csiNode and mounts. The nodeSelector of either applies to both.
csiNode:
  priorityClassName: system-node-critical
  tolerations: [{operator: Exists}]
  resources: {requests: {cpu: 60m, memory: 192Mi}, limits: {memory: 512Mi}}
mounts:
  priorityClassName: system-node-critical
  tolerations: [{operator: Exists}]
  resources: {requests: {cpu: "0", memory: "0"}, limits: {memory: 6Gi}}  # shared by all mounts of a node
  cacheDir: ""  # a directory of each node for a disk cache of file data; see docs/disk-cache.md
  cacheSize: 10Gi
  metrics: true  # of all mounts of a node, on port 9100
# Mounts the volume `default` on every node, without the CSI driver.
mountDefault:
  enabled: null  # null: only if the installation has it already
  metrics: true
  priorityClassName: system-node-critical
  tolerations: [{operator: Exists}]
  resources: {requests: {cpu: 100m, memory: 256Mi}, limits: {memory: 1Gi}}
backup:  # runs the policies of `dfs backup add`; see docs/backup.md
  enabled: null  # null: true, except with externalCluster, whose own machines run its policies
  replicas: 1  # a second pod runs the other policies during a long backup
  interval: 300  # seconds between the checks for policies that are due
  # TARGET/POLICY of a lost cluster, such as s3://backups/dfs/cluster. New claims get their data from it. This starts the pod.
  restoreFrom: ""
  # A Secret with the AWS_* variables, and the age key `backup.key` for claims. Each command reads it anew, if it exists.
  envSecret: dfs-backup
  serviceAccountName: ""  # for an IAM role
  volumes: []  # for directory targets, such as [{name: nas, persistentVolumeClaim: {claimName: nas}}]
  volumeMounts: []  # such as [{name: nas, mountPath: /mnt/backup}]
  resources: {requests: {cpu: "0", memory: "0"}, limits: {memory: 1536Mi}}
dashboard:
  enabled: false
  url: http://localhost:8480  # the address that browsers use; this one is for `kubectl port-forward`
  proxyNamespace: ""  # the namespace of the ingress controller that serves an https URL
  resources: {requests: {cpu: "0", memory: "0"}, limits: {memory: 1Gi}}
s3:  # the S3 gateway; see docs/s3.md
  enabled: false
  replicas: 2
  tlsSecret: ""  # a Secret with tls.crt and tls.key; without one, the gateway speaks plain HTTP
  clientNamespaces: []  # the namespaces that may connect; if empty, all clients with TLS and none without
  keySecret: ""  # a Secret whose entry `key` opens encrypted volumes
  workers: 1  # processes in each pod
  cacheSize: ""  # for all buckets and workers of a pod; 384MiB if empty
  domains: []  # a host name BUCKET.DOMAIN names a bucket
  corsOrigins: []  # the origins of the web pages that may send requests
  owner: ""  # "UID:GID" of new files; root if empty
  umask: ""  # of new files, in quotes; "077" if empty
  accessLog: false  # log each request to the pod's standard output
  extraArgs: []  # further flags of `dfs s3 serve`
  resources: {requests: {cpu: "0", memory: "0"}, limits: {memory: 2Gi}}
kv:  # the key-value gateway; see docs/kv-http.md. Its values mean the same as those of `s3`.
  enabled: false
  replicas: 2
  tlsSecret: ""
  clientNamespaces: []
  extraArgs: []  # further flags of `dfs kv serve`
  resources: {requests: {cpu: "0", memory: "0"}, limits: {memory: 2Gi}}

# Each class also takes `parameters`, `mountOptions` and `secret`; see docs/kubernetes-volumes.md. `default: true` needs
# metadata and chunkserver to be installed with a storageClass that is not null. An erasure-coded class is
# {name: dfs-archive, reclaimPolicy: Retain, parameters: {erasure: "4+2"}}; see docs/erasure-coding.md.
storageClasses:
  - {name: dfs, reclaimPolicy: Delete}
  - {name: dfs-db, reclaimPolicy: Retain, mountOptions: [x-dfs.database]}  # with three days of history
  - {name: dfs-block, reclaimPolicy: Delete, parameters: {csi.storage.k8s.io/fstype: xfs}}  # or ext4, whose syncs cost more
oversizedClaims: warn  # for a claim that is larger than the whole cluster: warn (with an event), refuse or allow
snapshots: false  # needs the CRDs and the controller of external-snapshotter
volumeAttributesClasses:  # change the parameters `files` and `history*` of existing claims
  enabled: false
  classes: []  # such as [{name: no-history, parameters: {history: none}}]
  # From Kubernetes 1.34 on, these take the place of the two sidecars, which know only the beta API.
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.1.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.0.0

monitoringNamespace: monitoring  # the network policies admit scrapes from here
# These need the Prometheus Operator. The alerts for health checks also need the dashboard.
serviceMonitor:
  enabled: false
  labels: {}
prometheusRule:
  enabled: false
  labels: {}

# Do not set this. With `--reuse-values`, it is missing for the defaults of 0.2, true for 0.3, and 2 for 0.4.
hasDefaults: 3
