# Alerts and dashboards need these two names of jobs. The instance is the name of the pod: its address changes with each
# restart.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: redbroker}
spec:
  selector: {matchLabels: {app: redbroker}}
  podMetricsEndpoints:
    - port: http
      interval: 5s  # so that failing writes are reported within a minute
      relabelings:
        - {targetLabel: job, replacement: redbroker}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {name: redbroker-apps}
spec:
  selector: {matchLabels: {redbroker/sdk: "true"}}
  podMetricsEndpoints:
    - port: http
      interval: 15s
      relabelings:
        - {targetLabel: job, replacement: redbroker-apps}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
---
# See ../logins/marks.yaml.
apiVersion: v1
kind: ConfigMap
metadata:
  name: monitoring-has-no-tls--use-monitoring-secure
  annotations: {config.kubernetes.io/local-config: "true"}
