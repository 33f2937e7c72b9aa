# For a namespace whose ResourceQuota has `limits.cpu`. Elsewhere, these limits would only slow the pods down.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet|Deployment, name: redbroker|valkey|billing}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/resources/limits/cpu, value: "2"}
  - target: {kind: StatefulSet|Job, name: voter|cluster-init}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/resources/limits/cpu, value: "1"}
