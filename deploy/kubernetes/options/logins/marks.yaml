# These objects are not part of the output. Kustomize prints their names when it rejects a combination.
# options/outside and options/monitoring-secure patch this one, which fails if it is missing.
apiVersion: v1
kind: ConfigMap
metadata:
  name: an-option-needs-tls--use-workers-secure-or-voters-secure
  annotations: {config.kubernetes.io/local-config: "true"}
---
# options/monitoring has a second one with this name.
apiVersion: v1
kind: ConfigMap
metadata:
  name: monitoring-has-no-tls--use-monitoring-secure
  annotations: {config.kubernetes.io/local-config: "true"}
