apiVersion: v1
kind: Service
metadata: {name: valkey, labels: {app: valkey}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: valkey}
  ports: [{name: redis, port: 6379}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: valkey, labels: {app: valkey}}
spec:
  serviceName: valkey
  replicas: 3
  podManagementPolicy: Parallel
  minReadySeconds: 10  # a restarted copy is in sync before the next one restarts
  selector: {matchLabels: {app: valkey}}
  template:
    metadata: {labels: {app: valkey, app.kubernetes.io/part-of: redbroker}}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 999, fsGroup: 999, seccompProfile: {type: RuntimeDefault}}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: {app: valkey}}
      containers:
        - name: valkey
          image: valkey/valkey:9.1-alpine
          command: [valkey-server]
          # After a start, a copy waits until the voters name its master. Otherwise it could replace newer data by its
          # own.
          args: [--replicaof, 127.0.0.1 1, --appendonly, "yes", --appendfsync, always,
                 --no-appendfsync-on-rewrite, "no", --repl-diskless-load, disabled, --repl-backlog-size, 64mb,
                 --repl-backlog-ttl, "0", --repl-timeout, "10", --repl-ping-replica-period, "2", --protected-mode, "no",
                 --maxmemory, $(MAXMEMORY), --maxmemory-policy, noeviction, --dir, /data]
          env: [{name: MAXMEMORY, value: 2gb}]  # 60 to 70 % of the memory limit
          ports: [{name: redis, containerPort: 6379}]
          # A master, or a replica that is connected to it.
          readinessProbe:
            exec: {command: [sh, -c, "valkey-cli info replication | grep -qE '^(role:master|master_link_status:up)'"]}
            periodSeconds: 2
            successThreshold: 3
          resources: {requests: {cpu: "1", memory: 3Gi}, limits: {memory: 3Gi}}
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 20Gi}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: valkey}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: valkey}}
