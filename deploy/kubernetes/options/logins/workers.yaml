apiVersion: apps/v1
kind: StatefulSet
metadata: {name: redbroker}
spec:
  template:
    metadata:
      annotations: {prometheus.io/scheme: https}
    spec:
      containers:
        - name: worker
          env:
            # The variables of a patch come first, and one can only use those before it.
            - {name: POD}
            - {name: NAMESPACE}
            # The number of the pod, for options/outside. Kubernetes 1.28 and later set this label.
            - {name: INDEX, valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}}
            - name: REDBROKER_LISTENERS
              value: kafka=sasl_ssl://0.0.0.0:9092,advertise=$(POD).redbroker-workers.$(NAMESPACE).svc.cluster.local:9092
            - {name: REDBROKER_TLS_CERT_FILE, value: /etc/redbroker-tls/tls.crt}
            - {name: REDBROKER_TLS_KEY_FILE, value: /etc/redbroker-tls/tls.key}
            - {name: REDBROKER_SUPER_USERS, value: admin}
            - {name: REDBROKER_STORAGE_PASSWORD_FILE, value: /etc/redbroker/redis-password}
            - {name: REDBROKER_HTTP_TLS, value: "true"}
            - {name: REDBROKER_HTTP_TOKENS_FILE, value: /etc/redbroker/metrics-token}
            - {name: REDBROKER_ADVERTISE, $patch: delete}
            - {name: REDBROKER_ALLOW_ANONYMOUS, $patch: delete}
            - {name: REDBROKER_HTTP_ALLOW_ANONYMOUS, $patch: delete}
          startupProbe: {httpGet: {scheme: HTTPS}}
          readinessProbe: {httpGet: {scheme: HTTPS}}
          livenessProbe: {httpGet: {scheme: HTTPS}}
          volumeMounts:
            - {name: tls, mountPath: /etc/redbroker-tls, readOnly: true}
            - {name: secrets, mountPath: /etc/redbroker, readOnly: true}
      securityContext: {fsGroup: 10001}
      volumes:
        - {name: tls, secret: {secretName: redbroker-tls, defaultMode: 288}}  # 0440
        - {name: secrets, secret: {secretName: redbroker, defaultMode: 288}}
