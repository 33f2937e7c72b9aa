# Three copies of the data, and three voters that select the master. Writes with acks=all continue when one node fails.
# Apply it with the workers of kubernetes.yaml, and let them use the voters:
#
#   kubectl apply -f deploy/kubernetes-quorum.yaml -f deploy/kubernetes.yaml
#   kubectl set env statefulset/redbroker REDBROKER_REPLICAS- \
#       REDBROKER_STORAGE_URL=redis+voters://voter-0.voter:6400,voter-1.voter:6400,voter-2.voter:6400
#
# It needs three nodes, because each has at most one copy and one voter. Every pod that reaches these ports can change
# the data. docs/quorum.md describes TLS and passwords.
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
    metadata: {labels: {app: valkey}}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 999, fsGroup: 999}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: {app: valkey}}
      containers:
        - name: valkey
          image: valkey/valkey:8.1-alpine
          # After a start, a copy waits until the voters name its master. Otherwise it could replace newer data by its
          # own. Set maxmemory to 60 to 70 % of the memory limit.
          command: [valkey-server, --replicaof, 127.0.0.1 1, --appendonly, "yes", --appendfsync, always,
                    --no-appendfsync-on-rewrite, "no", --repl-diskless-load, disabled, --repl-backlog-size, 64mb,
                    --repl-backlog-ttl, "0", --repl-timeout, "10", --repl-ping-replica-period, "2", --protected-mode, "no",
                    --maxmemory, 2gb, --maxmemory-policy, noeviction, --dir, /data]
          ports: [{name: redis, containerPort: 6379}]
          # A master, or a replica that is connected to it.
          readinessProbe:
            exec: {command: [sh, -c, "valkey-cli info replication | grep -qE '^(role:master|master_link_status:up)'"]}
            periodSeconds: 2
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
---
apiVersion: v1
kind: Service
metadata: {name: voter, labels: {app: voter}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: voter}
  ports: [{name: voter, port: 6400}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: voter, labels: {app: voter}}
spec:
  serviceName: voter
  replicas: 3
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: voter}}
  template:
    metadata: {labels: {app: voter}}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: {app: voter}}
      containers:
        - name: voter
          image: redbroker:0.4.0
          args: [voter, --host, 0.0.0.0, --data-dir, /data/voter]
          env:
            - {name: REDBROKER_ALLOW_ANONYMOUS, value: "true"}
          ports: [{name: voter, containerPort: 6400}]
          readinessProbe: {tcpSocket: {port: voter}, periodSeconds: 2}
          resources: {requests: {cpu: 100m, memory: 64Mi}, limits: {memory: 256Mi}}
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: voter}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: voter}}
---
# Creates the cluster once all copies and voters run.
apiVersion: batch/v1
kind: Job
metadata: {name: cluster-init}
spec:
  backoffLimit: 20
  ttlSecondsAfterFinished: 600  # Kubernetes rejects changes of a finished job, for example another image
  template:
    spec:
      restartPolicy: OnFailure
      securityContext: {runAsNonRoot: true, runAsUser: 10001}
      containers:
        - name: cluster-init
          image: redbroker:0.4.0
          args: [cluster, init, --voters, "voter-0.voter:6400,voter-1.voter:6400,voter-2.voter:6400",
                 --shard, "valkey-0.valkey:6379,valkey-1.valkey:6379,valkey-2.valkey:6379"]
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
