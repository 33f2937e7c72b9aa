apiVersion: v1
kind: Service
metadata: {name: redbroker-0-outside, labels: {app: redbroker}}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  publishNotReadyAddresses: true  # clients connect to a worker until it has drained
  selector: {statefulset.kubernetes.io/pod-name: redbroker-0}
  ports: [{name: kafka, port: 9094}]
---
apiVersion: v1
kind: Service
metadata: {name: redbroker-1-outside, labels: {app: redbroker}}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  publishNotReadyAddresses: true  # clients connect to a worker until it has drained
  selector: {statefulset.kubernetes.io/pod-name: redbroker-1}
  ports: [{name: kafka, port: 9094}]
---
apiVersion: v1
kind: Service
metadata: {name: redbroker-2-outside, labels: {app: redbroker}}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  publishNotReadyAddresses: true  # clients connect to a worker until it has drained
  selector: {statefulset.kubernetes.io/pod-name: redbroker-2}
  ports: [{name: kafka, port: 9094}]
---
# Kustomize rejects a second object with this name. So options/outside and options/autoscaling cannot be combined:
# clients outside could not reach a worker without a load balancer. The object is not part of the output.
apiVersion: v1
kind: ConfigMap
metadata:
  name: outside-needs-a-fixed-number-of-workers--remove-autoscaling
  annotations: {config.kubernetes.io/local-config: "true"}
