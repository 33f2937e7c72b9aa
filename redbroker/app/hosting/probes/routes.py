"""The responses of an app's HTTP port.

/livez     200, or 503 if a restart would help
/readyz    200 if the app works, or has an outbox and waits for Redis since its start. Otherwise 503
/healthz   the same status as /readyz, with details as JSON
/metrics   the app's metrics, and those in the default registry of `prometheus_client`
"""

import asyncio
import json
from collections.abc import Iterable
from typing import Any

from prometheus_client import REGISTRY, generate_latest
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from redbroker.app.calls.threads import Threads
from redbroker.app.hosting.host import Host
from redbroker.app.hosting.metrics import AppMetrics
from redbroker.app.hosting.probes.server import Response
from redbroker.app.hosting.probes.state import Watch
from redbroker.base.background import await_shielded, start_own_task

PROMETHEUS_TEXT = "text/plain; version=0.0.4; charset=utf-8"
PUBLIC_KEYS = ("progressing", "waiting", "sending", "subscriptions", "queues", "streams")
SHARED_S = 0.5
"""Scrapes within this time get the same response, so that many of them cost the app no more than one."""


class Routes(Collector):
    """Responds to requests, in the event loop of the server."""

    def __init__(self, app: Host, watch: Watch) -> None:
        self._metrics = AppMetrics(app)
        self._watch = watch
        self._scrape: asyncio.Task[bytes] | None = None

    async def respond(self, path: str) -> Response:
        """Return the response to a GET request for this path."""
        state = self._watch.state
        readiness_status = 200 if state.is_ready else 503
        if path == "/livez":
            return Response(200, b"alive\n") if state.is_alive else Response(503, f"{state.name}\n".encode())
        if path == "/readyz":
            return Response(readiness_status, f"{state.name}\n".encode())
        if path == "/healthz":  # without the messages of failures, which can contain the values of a record
            parts = {name: _hide_outage_messages(self._watch.health[name]) for name in PUBLIC_KEYS}
            if outbox := self._watch.health.get("outbox"):
                parts["outbox"] = {name: value for name, value in outbox.items() if name != "error"}
            return Response(readiness_status, json.dumps({"state": state.name, **parts}).encode(), "application/json")
        if path == "/metrics":
            # Scrapes share one task, so that many of them cost the app no more than one.
            self._scrape = self._scrape or start_own_task(self._render_metrics())
            return Response(200, await await_shielded(self._scrape), PROMETHEUS_TEXT)
        return Response(404, b"This port has /livez, /readyz, /healthz and /metrics.\n")

    def collect(self) -> Iterable[Metric]:
        """Return all metrics, each once: the program may have added the app to the default registry."""
        families = {family.name: family for family in REGISTRY.collect()}
        if "redbroker_client_up" not in families:
            families |= {family.name: family for family in self._metrics.collect()}
        return families.values()

    async def _render_metrics(self) -> bytes:
        """Return the metrics in the format of Prometheus. After `SHARED_S`, the next scrape collects them again.

        They are collected in another thread, because that waits for the app's event loop, and probes must not.
        """
        threads = Threads()
        try:
            return bytes(await threads.run(generate_latest, self))
        finally:
            threads.close()
            asyncio.get_running_loop().call_later(SHARED_S, setattr, self, "_scrape", None)


def _hide_outage_messages(health: Any) -> Any:
    """Return a copy of a part of `app.health()` in which the reason of each outage is only the class of its error."""
    if isinstance(health, list):
        return [_hide_outage_messages(item) for item in health]
    if not isinstance(health, dict):
        return health
    public = {name: _hide_outage_messages(value) for name, value in health.items()}
    if outage := public.get("outage"):
        outage["reason"] = outage["reason"].partition(" ")[0].removesuffix(":")
    return public
