apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: default
resources:
  - pair.yaml
configMapGenerator:
  - name: pair
    files:
      - postgresql.conf
      - setup.sql
images:
  - name: postgres-pglogical
    newName: postgres-pglogical  # the image's name in your registry
    newTag: "15"
