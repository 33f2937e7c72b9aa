# Connects the service to the storage of deploy/kubernetes/voters-open.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: billing}
      spec:
        template:
          spec:
            containers:
              - name: worker
                env:
                  - name: REDBROKER_STORAGE_URL
                    value: redis+voters://voter-0.voter:6400,voter-1.voter:6400,voter-2.voter:6400
  # These workers have no logins.
  - target: {kind: ScaledObject, name: billing}
    patch: |
      - {op: remove, path: /spec/triggers/0/metadata/tls}
      - {op: remove, path: /spec/triggers/0/metadata/sasl}
      - {op: remove, path: /spec/triggers/0/authenticationRef}
  - target: {kind: TriggerAuthentication, name: keda-billing}
    patch: |
      kind: TriggerAuthentication
      metadata: {name: keda-billing}
      $patch: delete
