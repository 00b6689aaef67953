# VolumeSnapshot support. The Kubernetes cluster must already have the snapshot CRDs and controller, which all
# drivers share (github.com/kubernetes-csi/external-snapshotter); otherwise it rejects these objects.
# To include this in `kubectl apply -k deploy/k8s`, enable the component in ../kustomization.yaml.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources:
  - class.yaml
patches:
  - target: {kind: Deployment, name: csi-controller}
    patch: |
      - op: add
        path: /spec/template/spec/containers/-
        value:
          name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.4.0
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=60s]
          resources: {requests: {cpu: "0", memory: "0"}, limits: {memory: 512Mi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
  - target: {kind: ClusterRole, name: dfs-csi-controller}
    patch: |
      - op: add
        path: /rules/-
        value: {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshots], verbs: [get, list, watch, update]}
      - op: add
        path: /rules/-
        value: {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses], verbs: [get, list, watch]}
      - op: add
        path: /rules/-
        value: {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch]}
      - op: add
        path: /rules/-
        value: {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
