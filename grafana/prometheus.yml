# Scrapes the three workers of docker-compose.yml. They are named here, so that a worker that is gone has `up == 0`; where workers
# are discovered instead, a missing one has no `up` at all, and the alert WorkersMissing reports it. Services of yours that are
# built with the SDK and serve `app.metrics` belong to the job `redbroker-apps`: the alerts and the dashboard know that name.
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
    static_configs:
      - targets: ["worker-1:9644", "worker-2:9644", "worker-3:9644"]
  - job_name: redbroker-apps
    static_configs:
      - targets: []
