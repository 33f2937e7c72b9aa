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
  minReadySeconds: 10  # a restarted voter has caught up before the next one restarts
  selector: {matchLabels: {app: voter}}
  template:
    metadata: {labels: {app: voter, app.kubernetes.io/part-of: redbroker}}
    spec:
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, seccompProfile: {type: RuntimeDefault}}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: {app: voter}}
      containers:
        - name: voter
          image: redbroker:0.12.0
          args: [voter, --host, 0.0.0.0, --data-dir, /data/voter]
          env:
            - {name: REDBROKER_ALLOW_ANONYMOUS, value: "true"}
            # For `redbroker cluster` in this pod.
            - name: REDBROKER_STORAGE_URL
              value: redis+voters://voter-0.voter:6400,voter-1.voter:6400,voter-2.voter:6400
            # With fewer than three nodes, voters share one. `redbroker doctor` reports that.
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          ports: [{name: voter, containerPort: 6400}]
          readinessProbe: {tcpSocket: {port: voter}, periodSeconds: 2, successThreshold: 3}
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
    metadata: {labels: {app.kubernetes.io/part-of: redbroker}}
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 10001, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: cluster-init
          image: redbroker:0.12.0
          args: [cluster, init, --voters, "voter-0.voter:6400,voter-1.voter:6400,voter-2.voter:6400",
                 --shard, "valkey-0.valkey:6379,valkey-1.valkey:6379,valkey-2.valkey:6379"]
          resources: {requests: {cpu: 100m, memory: 64Mi}, limits: {memory: 256Mi}}
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
