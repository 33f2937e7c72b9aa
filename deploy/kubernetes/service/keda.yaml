apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {name: billing}
spec:
  scaleTargetRef: {name: billing}
  minReplicaCount: 1  # with 0, no pod would handle retries
  maxReplicaCount: 12  # KEDA also stops at the number of partitions
  triggers:
    - type: kafka
      metadata:
        # KEDA runs in another namespace. Replace `shop` by that of the workers.
        bootstrapServers: redbroker.shop.svc.cluster.local:9092
        consumerGroup: billing
        topic: orders  # without it, retries that are not due count as lag
        lagThreshold: "1000"  # records for each pod
        offsetResetPolicy: earliest  # as in apps: without a commit, all records are lag
        # For workers without logins, remove the rest of this file.
        tls: enable
        sasl: scram_sha512
      authenticationRef: {name: keda-billing}
---
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata: {name: keda-billing}
spec:
  secretTargetRef:
    - {parameter: username, name: keda-billing, key: username}
    - {parameter: password, name: keda-billing, key: password}
    - {parameter: ca, name: keda-billing, key: ca.crt}
