# The pods of base/, with authentication required. Create base/generated/ with `dfs cluster init --spec`
# (docs/kubernetes-kustomize.md), then run: kubectl apply -k deploy/k8s
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: dfs
resources:
  - base
# components: [snapshots]  # if the cluster has VolumeSnapshots; see snapshots/kustomization.yaml
secretGenerator:
  - name: dfs-credential  # the operator's credential
    files: [base/generated/credential.pem]
  - name: dfs-authority
    files: [base/generated/authority.pem]
generatorOptions:
  disableNameSuffixHash: true
patches:
  # The credential is placed beside cluster.json, where commands and mounts look for it.
  - target: {kind: StatefulSet|Job|DaemonSet|Deployment}
    patch: |
      kind: any
      metadata: {name: any}
      spec:
        template:
          spec:
            volumes:
              - name: cluster
                configMap: null
                projected:
                  sources:
                    - configMap: {name: dfs-cluster}
                    - secret:
                        name: dfs-credential
                        items: [{key: credential.pem, path: credential.pem, mode: 0400}]
  - target: {kind: Job}
    patch: |
      - {op: add, path: /spec/template/spec/securityContext/fsGroup, value: 7400}  # can read the credential
  # Each node gets its own credential when its pod starts.
  - target: {kind: StatefulSet}
    patch: |
      - op: add
        path: /spec/template/spec/volumes/-
        value: {name: authority, secret: {secretName: dfs-authority, defaultMode: 0400}}
      - op: add
        path: /spec/template/spec/initContainers/0/volumeMounts/-
        value: {name: authority, mountPath: /etc/dfs-authority, readOnly: true}
      - {op: add, path: /spec/template/spec/initContainers/0/args/-, value: --authority}
      - {op: add, path: /spec/template/spec/initContainers/0/args/-, value: /etc/dfs-authority/authority.pem}
      - {op: test, path: /spec/template/spec/containers/0/args/9, value: --insecure-listen-any}
      - {op: remove, path: /spec/template/spec/containers/0/args/9}
