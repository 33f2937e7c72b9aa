apiVersion: apps/v1
kind: Deployment
metadata: {name: billing}
spec:
  # Without keda.yaml, set `replicas` here.
  selector: {matchLabels: {app: billing}}
  template:
    metadata:
      labels: {app: billing, redbroker/sdk: "true"}  # for options/network-policy and options/monitoring
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "8080"}
    spec:
      terminationGracePeriodSeconds: 30  # the longest drain_s (10 s), and 20 s more
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 10001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: worker
          image: shop:1.0
          command: [python, -m, examples.observed_service]
          env:
            # Your own Redis: the same REDBROKER_STORAGE_… as the workers have, with their secrets. With the voters of
            # this package, add the folder voters-secure or voters-open as a component.
            - {name: REDBROKER_STORAGE_URL, value: "redis://valkey:6379"}
            - {name: REDBROKER_APP_HTTP, value: "0.0.0.0:8080"}
          ports: [{name: http, containerPort: 8080}]
          startupProbe: {httpGet: {path: /livez, port: http}, periodSeconds: 1, failureThreshold: 60}  # for imports
          readinessProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 5}
          livenessProbe: {httpGet: {path: /livez, port: http}, periodSeconds: 10, timeoutSeconds: 5}
          resources: {requests: {cpu: 100m, memory: 128Mi}, limits: {memory: 1Gi}}  # adjust them to your service
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
