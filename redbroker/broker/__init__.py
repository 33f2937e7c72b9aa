"""The Kafka port of a worker. `redbroker.broker.server.Server` runs it.

`connections/` has the connections, `dispatch.py` one request, and each module of `api/` one Kafka API. `requests/` has
what APIs share, `state/` what a worker keeps between requests, and `metrics/` its exporter. `extensions.py` says what
it needs of features.
"""
