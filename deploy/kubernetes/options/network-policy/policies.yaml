apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: redbroker}
spec:
  podSelector: {matchLabels: {app: redbroker}}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 9092}]
      from:
        - podSelector: {}
        - namespaceSelector: {matchLabels: {redbroker/kafka: "true"}}
    - ports: [{port: 9644}]
      from:
        - namespaceSelector: {matchLabels: {redbroker/http: "true"}}
    # Only options/outside listens here, and needs a login.
    - ports: [{port: 9094}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: redbroker-storage}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/part-of: redbroker}  # not your own Redis
    matchExpressions: [{key: app, operator: In, values: [valkey, voter]}]
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 6379}, {port: 6400}]
      from:
        - podSelector: {matchLabels: {app.kubernetes.io/part-of: redbroker}}
        - podSelector: {matchLabels: {redbroker/sdk: "true"}}
