"""Pictures of the Grafana dashboards, drawn from recordings of real installations: `make pictures`.

`make pictures ARGS="-s large -d groups --out docs/images/grafana"` renews the picture in the guide to monitoring.
"""
