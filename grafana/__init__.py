"""What Prometheus scrapes and Grafana shows: dashboards and alerts."""
