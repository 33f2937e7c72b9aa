# deploy/kubernetes.yaml with TLS, logins and ACLs. Clients use SASL_SSL with SCRAM-SHA-512. It needs these secrets:
#
#   kubectl create secret tls redbroker-tls --cert worker.crt --key worker.key
#   kubectl create secret generic redbroker --from-file=redis-password --from-file=metrics-token
#
# The certificate must be valid for the names that clients connect to: redbroker, and *.redbroker-workers.NAMESPACE.svc.
# cluster.local. cert-manager can create and renew it; workers read it again without a restart. The metrics token is for
# Prometheus (`authorization.credentials`): openssl rand -hex 24. Then create the first user, who may do everything:
#
#   kubectl exec -it redbroker-0 -- redbroker user create admin
#
# The console is https://localhost:9644 after `kubectl port-forward redbroker-0 9644`. Users log in with their Kafka
# password, and see what their ACLs allow.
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
# With an annotation, the pods use the bucket of tiered topics by a role of the cloud: docs/tiering.md#in-docker-and-kubernetes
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
  selector: {matchLabels: {app: redbroker}}
  template:
    metadata:
      labels: {app: redbroker}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9644", prometheus.io/scheme: https}
    spec:
      serviceAccountName: redbroker
      enableServiceLinks: false  # otherwise, a Service named redbroker-http replaces REDBROKER_HTTP_PORT
      terminationGracePeriodSeconds: 40  # preStop, drain_ms and a margin
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: redbroker}}
      containers:
        - name: worker
          image: redbroker:0.4.0  # with `latest`, Kubernetes ignores an image that was loaded onto the node
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            # The number of the pod, for deploy/kubernetes-outside.yaml. Kubernetes 1.28 and later set this label.
            - {name: INDEX, valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}}
            - name: REDBROKER_LISTENERS
              value: kafka=sasl_ssl://0.0.0.0:9092,advertise=$(POD).redbroker-workers.$(NAMESPACE).svc.cluster.local:9092
            - {name: REDBROKER_TLS_CERT_FILE, value: /etc/redbroker-tls/tls.crt}
            - {name: REDBROKER_TLS_KEY_FILE, value: /etc/redbroker-tls/tls.key}
            - {name: REDBROKER_SUPER_USERS, value: admin}
            - {name: REDBROKER_STORAGE_URL, value: "redis://valkey:6379"}
            - {name: REDBROKER_STORAGE_PASSWORD_FILE, value: /etc/redbroker/redis-password}
            # Replicas of each master. With fewer, acks=all is rejected. Without replicas, use "0".
            - {name: REDBROKER_REPLICAS, value: "1"}
            - {name: REDBROKER_CONSOLE, value: read}
            - {name: REDBROKER_HTTP_TLS, value: "true"}
            - {name: REDBROKER_HTTP_TOKENS_FILE, value: /etc/redbroker/metrics-token}
          # REDBROKER_TIER_URL, and the credentials of that bucket if the service account has no role.
          envFrom: [{secretRef: {name: redbroker-bucket, optional: true}}]
          ports:
            - {name: kafka, containerPort: 9092}
            - {name: http, containerPort: 9644}
          # Longer than storage_start_ms (60 s), which is how long a worker waits for Redis.
          startupProbe: {httpGet: {path: /readyz, port: http, scheme: HTTPS}, periodSeconds: 1, failureThreshold: 120}
          readinessProbe: {httpGet: {path: /readyz, port: http, scheme: HTTPS}, periodSeconds: 2}
          # It does not check Redis, because restarting workers does not repair Redis.
          livenessProbe:
            httpGet: {path: /livez, port: http, scheme: HTTPS}
            periodSeconds: 10
            failureThreshold: 6
            timeoutSeconds: 5
          lifecycle:
            # Time to remove this pod from the endpoints before SIGTERM.
            preStop: {exec: {command: [sleep, "3"]}}
          resources: {requests: {cpu: "1", memory: 256Mi}, limits: {memory: 1Gi}}
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: tls, mountPath: /etc/redbroker-tls, readOnly: true}
            - {name: secrets, mountPath: /etc/redbroker, readOnly: true}
      volumes:
        - {name: tls, secret: {secretName: redbroker-tls, defaultMode: 0440}}
        - {name: secrets, secret: {secretName: redbroker, defaultMode: 0440}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: redbroker}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: redbroker}}
