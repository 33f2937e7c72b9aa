# Generated from deploy/kubernetes, which is easier to change and has more: docs/guides/kubernetes.md
#
# kubernetes.yaml with TLS, logins and ACLs. It needs secrets: docs/guides/kubernetes.md#tls-and-passwords
apiVersion: v1
kind: ServiceAccount
metadata:
  labels: {app: redbroker}
  name: redbroker
---
apiVersion: v1
kind: Service
metadata:
  labels: {app: redbroker}
  name: redbroker
spec:
  ports:
  - {name: kafka, port: 9092}
  selector: {app: redbroker}
---
apiVersion: v1
kind: Service
metadata:
  labels: {app: redbroker}
  name: redbroker-workers
spec:
  clusterIP: None
  ports:
  - {name: kafka, port: 9092}
  - {name: http, port: 9644}
  publishNotReadyAddresses: true
  selector: {app: redbroker}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  labels: {app: redbroker}
  name: redbroker
spec:
  minReadySeconds: 10
  podManagementPolicy: Parallel
  replicas: 3
  selector:
    matchLabels: {app: redbroker}
  serviceName: redbroker-workers
  template:
    metadata:
      annotations: {prometheus.io/port: '9644', prometheus.io/scheme: https, prometheus.io/scrape: 'true'}
      labels: {app: redbroker, app.kubernetes.io/part-of: redbroker}
    spec:
      automountServiceAccountToken: false
      containers:
      - env:
        - name: POD
          valueFrom:
            fieldRef: {fieldPath: metadata.name}
        - name: NAMESPACE
          valueFrom:
            fieldRef: {fieldPath: metadata.namespace}
        - name: INDEX
          valueFrom:
            fieldRef: {fieldPath: 'metadata.labels[''apps.kubernetes.io/pod-index'']'}
        - {name: REDBROKER_LISTENERS, value: 'kafka=sasl_ssl://0.0.0.0:9092,advertise=$(POD).redbroker-workers.$(NAMESPACE).svc.cluster.local:9092'}
        - {name: REDBROKER_TLS_CERT_FILE, value: /etc/redbroker-tls/tls.crt}
        - {name: REDBROKER_TLS_KEY_FILE, value: /etc/redbroker-tls/tls.key}
        - {name: REDBROKER_SUPER_USERS, value: admin}
        - {name: REDBROKER_STORAGE_PASSWORD_FILE, value: /etc/redbroker/redis-password}
        - {name: REDBROKER_HTTP_TLS, value: 'true'}
        - {name: REDBROKER_HTTP_TOKENS_FILE, value: /etc/redbroker/metrics-token}
        - {name: REDBROKER_STORAGE_URL, value: 'redis://valkey:6379'}
        - {name: REDBROKER_REPLICAS, value: '1'}
        - {name: REDBROKER_CONSOLE, value: read}
        envFrom:
        - secretRef: {name: redbroker-bucket, optional: true}
        image: redbroker:0.12.0
        lifecycle:
          preStop:
            exec:
              command: [sleep, '3']
        livenessProbe:
          failureThreshold: 6
          httpGet: {path: /livez, port: http, scheme: HTTPS}
          periodSeconds: 10
          timeoutSeconds: 5
        name: worker
        ports:
        - {containerPort: 9092, name: kafka}
        - {containerPort: 9644, name: http}
        readinessProbe:
          httpGet: {path: /readyz, port: http, scheme: HTTPS}
          periodSeconds: 2
          successThreshold: 3
        resources:
          limits: {memory: 3Gi}
          requests: {cpu: '1', memory: 256Mi}
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop: [ALL]
          readOnlyRootFilesystem: true
        startupProbe:
          failureThreshold: 120
          httpGet: {path: /readyz, port: http, scheme: HTTPS}
          periodSeconds: 1
        volumeMounts:
        - {mountPath: /etc/redbroker-tls, name: tls, readOnly: true}
        - {mountPath: /etc/redbroker, name: secrets, readOnly: true}
      enableServiceLinks: false
      securityContext:
        fsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      serviceAccountName: redbroker
      terminationGracePeriodSeconds: 40
      topologySpreadConstraints:
      - labelSelector:
          matchLabels: {app: redbroker}
        maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
      volumes:
      - name: tls
        secret: {defaultMode: 288, secretName: redbroker-tls}
      - name: secrets
        secret: {defaultMode: 288, secretName: redbroker}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: redbroker}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: redbroker}
