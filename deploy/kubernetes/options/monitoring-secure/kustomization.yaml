# options/monitoring for workers-secure and voters-secure: Prometheus uses TLS and sends the token.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
components: [marks, ../monitoring]
patches:
  - target: {kind: PodMonitor, name: redbroker}
    patch: |
      - {op: add, path: /spec/podMetricsEndpoints/0/scheme, value: https}
      - op: add
        path: /spec/podMetricsEndpoints/0/tlsConfig
        value: {serverName: redbroker, ca: {secret: {name: redbroker-tls, key: ca.crt}}}
      - op: add
        path: /spec/podMetricsEndpoints/0/authorization
        value: {credentials: {name: redbroker, key: metrics-token}}
