# Connects the service to the storage of deploy/kubernetes/voters-secure, with the secrets that exist for it.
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
                    value: rediss+voters://voter-0.voter:6400,voter-1.voter:6400,voter-2.voter:6400
                  - {name: REDBROKER_STORAGE_TLS_CA_FILE, value: /etc/redbroker-storage-tls/ca.crt}
                  - {name: REDBROKER_STORAGE_VOTERS_PASSWORD_FILE, value: /etc/redbroker/voters-password}
                  - {name: REDBROKER_STORAGE_PASSWORD_FILE, value: /etc/redbroker/redis-password}
                volumeMounts:
                  - {name: storage-tls, mountPath: /etc/redbroker-storage-tls, readOnly: true}
                  - {name: secrets, mountPath: /etc/redbroker, readOnly: true}
            securityContext: {fsGroup: 10001}
            volumes:
              - name: storage-tls
                secret: {secretName: redbroker-storage-tls, items: [{key: ca.crt, path: ca.crt}]}  # not the key
              - name: secrets
                secret:
                  secretName: redbroker
                  defaultMode: 288  # 0440
                  items: [{key: redis-password, path: redis-password}, {key: voters-password, path: voters-password}]
