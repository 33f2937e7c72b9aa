apiVersion: apps/v1
kind: StatefulSet
metadata: {name: valkey}
spec:
  template:
    spec:
      containers:
        - name: valkey
          # The password goes to standard input, because all users of the node can read a command line.
          command:
            - sh
            - -ec
            - |
              password=$(sed 's/[\\"]/\\&/g' /etc/redbroker/redis-password)
              exec valkey-server - "$@" <<END
              requirepass "${password:?redis-password is empty; fix: write a password into the secret redbroker}"
              masterauth "$password"
              port 0
              tls-port 6379
              tls-replication yes
              tls-auth-clients no
              tls-cert-file /etc/redbroker-storage-tls/tls.crt
              tls-key-file /etc/redbroker-storage-tls/tls.key
              tls-ca-cert-file /etc/redbroker-storage-tls/ca.crt
              END
            - valkey-server
          readinessProbe:
            exec:
              command:
                - sh
                - -c
                - >-
                  REDISCLI_AUTH=$(cat /etc/redbroker/redis-password)
                  valkey-cli --tls --cacert /etc/redbroker-storage-tls/ca.crt info replication
                  | grep -qE '^(role:master|master_link_status:up)'
          volumeMounts:
            - {name: storage-tls, mountPath: /etc/redbroker-storage-tls, readOnly: true}
            - {name: secrets, mountPath: /etc/redbroker, readOnly: true}
      volumes:
        - {name: storage-tls, secret: {secretName: redbroker-storage-tls, defaultMode: 288}}  # 0440
        - {name: secrets, secret: {secretName: redbroker, defaultMode: 288}}
