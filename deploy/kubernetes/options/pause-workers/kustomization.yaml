# The pods keep their settings and secrets, but run no worker: docs/guides/kubernetes.md#restore
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet, name: redbroker}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/command, value: [sh, -c, "trap exit TERM; sleep 365d & wait"]}
      - {op: remove, path: /spec/template/spec/containers/0/startupProbe}
      - {op: remove, path: /spec/template/spec/containers/0/readinessProbe}
      - {op: remove, path: /spec/template/spec/containers/0/livenessProbe}
