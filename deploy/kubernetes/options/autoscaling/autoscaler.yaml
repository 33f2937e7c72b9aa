apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: redbroker, labels: {app: redbroker}}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: StatefulSet, name: redbroker}
  minReplicas: 3
  maxReplicas: 9
  metrics:
    # A worker uses at most one processor, whatever its pod requests. So the target is not a share of the request.
    - type: Resource
      resource: {name: cpu, target: {type: AverageValue, averageValue: 600m}}
  # Each change moves the clients of some partitions and groups to another worker.
  behavior:
    scaleUp:
      stabilizationWindowSeconds: 60
      policies: [{type: Pods, value: 2, periodSeconds: 60}]
    scaleDown:  # one at a time: disruption budgets do not apply here
      stabilizationWindowSeconds: 600
      policies: [{type: Pods, value: 1, periodSeconds: 300}]
---
# See ../outside/services.yaml.
apiVersion: v1
kind: ConfigMap
metadata:
  name: outside-needs-a-fixed-number-of-workers--remove-autoscaling
  annotations: {config.kubernetes.io/local-config: "true"}
