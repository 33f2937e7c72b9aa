# Generated from deploy/kubernetes, which is easier to change and has more: docs/guides/kubernetes.md
#
# Three copies and three voters for the workers of kubernetes.yaml. Always run both commands:
#
#   kubectl apply -f deploy/kubernetes-quorum.yaml -f deploy/kubernetes.yaml
#   kubectl set env statefulset/redbroker REDBROKER_REPLICAS- \
#       REDBROKER_STORAGE_URL=redis+voters://voter-0.voter:6400,voter-1.voter:6400,voter-2.voter:6400
apiVersion: v1
kind: Service
metadata:
  labels: {app: valkey}
  name: valkey
spec:
  clusterIP: None
  ports:
  - {name: redis, port: 6379}
  publishNotReadyAddresses: true
  selector: {app: valkey}
---
apiVersion: v1
kind: Service
metadata:
  labels: {app: voter}
  name: voter
spec:
  clusterIP: None
  ports:
  - {name: voter, port: 6400}
  publishNotReadyAddresses: true
  selector: {app: voter}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  labels: {app: valkey}
  name: valkey
spec:
  minReadySeconds: 10
  podManagementPolicy: Parallel
  replicas: 3
  selector:
    matchLabels: {app: valkey}
  serviceName: valkey
  template:
    metadata:
      labels: {app: valkey, app.kubernetes.io/part-of: redbroker}
    spec:
      automountServiceAccountToken: false
      containers:
      - args: [--replicaof, 127.0.0.1 1, --appendonly, 'yes', --appendfsync, always, --no-appendfsync-on-rewrite,
          'no', --repl-diskless-load, disabled, --repl-backlog-size, 64mb, --repl-backlog-ttl, '0', --repl-timeout,
          '10', --repl-ping-replica-period, '2', --protected-mode, 'no', --maxmemory, $(MAXMEMORY), --maxmemory-policy,
          noeviction, --dir, /data]
        command: [valkey-server]
        env:
        - {name: MAXMEMORY, value: 2gb}
        image: valkey/valkey:9.1-alpine
        name: valkey
        ports:
        - {containerPort: 6379, name: redis}
        readinessProbe:
          exec:
            command: [sh, -c, 'valkey-cli info replication | grep -qE ''^(role:master|master_link_status:up)''']
          periodSeconds: 2
          successThreshold: 3
        resources:
          limits: {memory: 3Gi}
          requests: {cpu: '1', memory: 3Gi}
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop: [ALL]
          readOnlyRootFilesystem: true
        volumeMounts:
        - {mountPath: /data, name: data}
      securityContext:
        fsGroup: 999
        runAsNonRoot: true
        runAsUser: 999
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
      - labelSelector:
          matchLabels: {app: valkey}
        maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: DoNotSchedule
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources:
        requests: {storage: 20Gi}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  labels: {app: voter}
  name: voter
spec:
  minReadySeconds: 10
  podManagementPolicy: Parallel
  replicas: 3
  selector:
    matchLabels: {app: voter}
  serviceName: voter
  template:
    metadata:
      labels: {app: voter, app.kubernetes.io/part-of: redbroker}
    spec:
      automountServiceAccountToken: false
      containers:
      - args: [voter, --host, 0.0.0.0, --data-dir, /data/voter]
        env:
        - {name: REDBROKER_ALLOW_ANONYMOUS, value: 'true'}
        - {name: REDBROKER_STORAGE_URL, value: 'redis+voters://voter-0.voter:6400,voter-1.voter:6400,voter-2.voter:6400'}
        - name: NODE_NAME
          valueFrom:
            fieldRef: {fieldPath: spec.nodeName}
        image: redbroker:0.12.0
        name: voter
        ports:
        - {containerPort: 6400, name: voter}
        readinessProbe:
          periodSeconds: 2
          successThreshold: 3
          tcpSocket: {port: voter}
        resources:
          limits: {memory: 256Mi}
          requests: {cpu: 100m, memory: 64Mi}
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop: [ALL]
          readOnlyRootFilesystem: true
        volumeMounts:
        - {mountPath: /data, name: data}
      securityContext:
        fsGroup: 10001
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
      - labelSelector:
          matchLabels: {app: voter}
        maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: DoNotSchedule
  volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources:
        requests: {storage: 1Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: valkey}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: valkey}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: voter}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: voter}
---
apiVersion: batch/v1
kind: Job
metadata: {name: cluster-init}
spec:
  backoffLimit: 20
  template:
    metadata:
      labels: {app.kubernetes.io/part-of: redbroker}
    spec:
      automountServiceAccountToken: false
      containers:
      - args: [cluster, init, --voters, 'voter-0.voter:6400,voter-1.voter:6400,voter-2.voter:6400', --shard,
          'valkey-0.valkey:6379,valkey-1.valkey:6379,valkey-2.valkey:6379']
        image: redbroker:0.12.0
        name: cluster-init
        resources:
          limits: {memory: 256Mi}
          requests: {cpu: 100m, memory: 64Mi}
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop: [ALL]
          readOnlyRootFilesystem: true
      restartPolicy: OnFailure
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
  ttlSecondsAfterFinished: 600
