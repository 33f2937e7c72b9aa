apiVersion: apps/v1
kind: StatefulSet
metadata: {name: voter}
spec:
  template:
    spec:
      containers:
        - name: voter
          env:
            - name: REDBROKER_STORAGE_URL
              value: rediss+voters://voter-0.voter:6400,voter-1.voter:6400,voter-2.voter:6400
            - {name: REDBROKER_STORAGE_TLS_CA_FILE, value: /etc/redbroker-storage-tls/ca.crt}
            - {name: REDBROKER_STORAGE_VOTERS_PASSWORD_FILE, value: /etc/redbroker/voters-password}
            - {name: REDBROKER_STORAGE_PASSWORD_FILE, value: /etc/redbroker/redis-password}
            - {name: REDBROKER_TLS_CERT_FILE, value: /etc/redbroker-storage-tls/tls.crt}
            - {name: REDBROKER_TLS_KEY_FILE, value: /etc/redbroker-storage-tls/tls.key}
            - {name: REDBROKER_ALLOW_ANONYMOUS, $patch: delete}
          volumeMounts:
            - {name: storage-tls, mountPath: /etc/redbroker-storage-tls, readOnly: true}
            - {name: secrets, mountPath: /etc/redbroker, readOnly: true}
      volumes:
        - {name: storage-tls, secret: {secretName: redbroker-storage-tls, defaultMode: 288}}  # 0440
        - {name: secrets, secret: {secretName: redbroker, defaultMode: 288}}
