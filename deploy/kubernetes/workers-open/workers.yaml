apiVersion: v1
kind: Service
metadata: {name: redbroker, labels: {app: redbroker}}
spec:
  selector: {app: redbroker}
  ports: [{name: kafka, port: 9092}]
---
# The names of the pods. Workers are advertised before their pod is ready and while they drain, so the names must
# resolve then, too.
apiVersion: v1
kind: Service
metadata: {name: redbroker-workers, labels: {app: redbroker}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: redbroker}
  ports:
    - {name: kafka, port: 9092}
    - {name: http, port: 9644}
---
# With an annotation, the pods use the bucket of tiered topics by a role of the cloud: docs/guides/kubernetes.md#a-bucket
apiVersion: v1
kind: ServiceAccount
metadata: {name: redbroker, labels: {app: redbroker}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: redbroker, labels: {app: redbroker}}
spec:
  serviceName: redbroker-workers
  replicas: 3
  podManagementPolicy: Parallel  # workers do not wait for each other
  minReadySeconds: 10  # clients connect to a restarted worker before the next one stops
  selector: {matchLabels: {app: redbroker}}
  template:
    metadata:
      labels: {app: redbroker, app.kubernetes.io/part-of: redbroker}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9644"}
    spec:
      serviceAccountName: redbroker
      enableServiceLinks: false  # otherwise, a Service named redbroker-http replaces REDBROKER_HTTP_PORT
      terminationGracePeriodSeconds: 40  # preStop, drain_ms and a margin
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 10001, seccompProfile: {type: RuntimeDefault}}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: redbroker}}
      containers:
        - name: worker
          image: redbroker:0.12.0  # with `latest`, Kubernetes ignores an image that was loaded onto the node
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: REDBROKER_ADVERTISE, value: "$(POD).redbroker-workers.$(NAMESPACE).svc.cluster.local:9092"}
            - {name: REDBROKER_STORAGE_URL, value: "redis://valkey:6379"}
            # Replicas of each master. With fewer, acks=all is rejected. Without replicas, use "0".
            - {name: REDBROKER_REPLICAS, value: "1"}
            # Every pod that reaches the workers can use all topics.
            - {name: REDBROKER_ALLOW_ANONYMOUS, value: "true"}
            # Prometheus scrapes /metrics without a login, and every pod can read all topics in the console.
            - {name: REDBROKER_HTTP_ALLOW_ANONYMOUS, value: "true"}
            - {name: REDBROKER_CONSOLE, value: read}
          # REDBROKER_TIER_URL, and the credentials of that bucket if the service account has no role.
          envFrom: [{secretRef: {name: redbroker-bucket, optional: true}}]
          ports:
            - {name: kafka, containerPort: 9092}
            - {name: http, containerPort: 9644}
          # Longer than storage_start_ms (60 s), which is how long a worker waits for Redis.
          startupProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 1, failureThreshold: 120}
          # Three successes, because evictions ignore minReadySeconds, and so do updates in older Kubernetes.
          readinessProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 2, successThreshold: 3}
          # It does not check Redis, because restarting workers does not repair Redis.
          livenessProbe: {httpGet: {path: /livez, port: http}, periodSeconds: 10, failureThreshold: 6, timeoutSeconds: 5}
          lifecycle:
            # Time to remove this pod from the endpoints before SIGTERM.
            preStop: {exec: {command: [sleep, "3"]}}
          # The limit is above what the worker allows itself, so it slows clients down before the kernel ends it.
          resources: {requests: {cpu: "1", memory: 256Mi}, limits: {memory: 3Gi}}
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: redbroker}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: redbroker}}
