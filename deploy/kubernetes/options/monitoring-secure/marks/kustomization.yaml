# A part of options/monitoring-secure: requires TLS, and allows options/monitoring. See ../../logins/marks.yaml.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |
      apiVersion: v1
      kind: ConfigMap
      metadata: {name: an-option-needs-tls--use-workers-secure-or-voters-secure}
  - patch: |
      apiVersion: v1
      kind: ConfigMap
      metadata: {name: monitoring-has-no-tls--use-monitoring-secure}
      $patch: delete
