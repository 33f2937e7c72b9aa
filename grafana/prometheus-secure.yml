# grafana/prometheus.yml for workers with deploy/secure.yml: Prometheus uses TLS and sends a token.
global:
  scrape_interval: 5s
  evaluation_interval: 15s
rule_files:
  - alerts.yml
alerting:
  alertmanagers:
    - static_configs:
        - targets: ["alertmanager:9093"]
scrape_configs:
  - job_name: redbroker
    scheme: https
    tls_config: {ca_file: /run/secrets/ca.crt}
    authorization: {credentials_file: /run/secrets/metrics-token}
    static_configs:
      - targets: ["worker-1:9644", "worker-2:9644", "worker-3:9644"]
