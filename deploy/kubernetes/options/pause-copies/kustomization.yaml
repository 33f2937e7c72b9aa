# The pods keep their volumes, but run no Valkey: docs/guides/kubernetes.md#restore
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet, name: valkey}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/command, value: [sh, -c, "trap exit TERM; sleep 365d & wait"]}
      - {op: remove, path: /spec/template/spec/containers/0/readinessProbe}
