apiVersion: apps/v1
kind: StatefulSet
metadata: {name: redbroker}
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
          volumeMounts:
            - {name: storage-tls, mountPath: /etc/redbroker-storage-tls, readOnly: true}
      volumes:
        - name: storage-tls
          secret: {secretName: redbroker-storage-tls, items: [{key: ca.crt, path: ca.crt}]}  # not the key
