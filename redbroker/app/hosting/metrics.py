"""Prometheus metrics of an app: `redbroker_client_…`, by topic and group. `streams/metrics.py` has those of streams.

The topic and the group of a queue have its name.

    registry = CollectorRegistry()
    app.metrics(registry)                       # prometheus_client.start_http_server(9100, registry=registry)

Only the app's event loop may read its consumers. A scrape in another thread waits for it. If it does not respond in
time, `redbroker_client_up` is 0 and the other metrics are missing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from concurrent.futures import CancelledError
from itertools import accumulate
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from redbroker.app.hosting.host import Host
from redbroker.app.jobs.reporter import BOUNDS_S
from redbroker.app.streams.metrics import stream_metrics
from redbroker.base.background import running_loop

SentCounts = tuple[dict[str, int], dict[str, int]]
Values = tuple[dict[str, Any], SentCounts]

RESPONSE_S = 2.0
"""How long a scrape waits for the app's event loop. Prometheus waits 10 s for a scrape."""

SUBSCRIPTION_LABELS = ("topic", "group")
COUNTERS = {
    "handled": "Records whose handler returned.",
    "retried": "Records sent to a retry topic because their handler failed.",
    "dead": "Records sent to the dead-letter topic.",
    "skipped": "Records skipped because they could not be decoded.",
    "unhandled": "Records of a type for which the group has no handler.",
}
GAUGES = {
    "lag_records": ("lag_records", "Records after the last one that this member has polled, up to the high watermark."),
    "lag_s": ("lag_seconds", "Age of the oldest record that is fetched and not yet polled."),
    "partitions": ("partitions", "Partitions assigned to this member."),
    "in_flight": ("in_flight_records", "Records whose handler runs or waits to start."),
    "oldest_s": ("oldest_handler_seconds", "Running time of the oldest handler."),
}


class AppMetrics(Collector):
    """The collector that `RedBroker.metrics` registers."""

    def __init__(self, host: Host) -> None:
        self._host = host

    def describe(self) -> Iterable[Metric]:
        """Return the metrics without values. The app does not have to run."""
        return self._families(None)

    def collect(self) -> Iterable[Metric]:
        """Return the metrics with their current values."""
        return self._families(self._read())

    def _read(self) -> Values | None:
        """The values, read in the app's event loop; None if the app does not run or its event loop does not respond."""
        loop = self._host.calls.loop
        if loop is None:
            return None
        if running_loop() is loop:
            return self._values()
        reading = self._read_in_loop()
        try:
            result = asyncio.run_coroutine_threadsafe(reading, loop)
        except RuntimeError:  # the event loop is closed
            reading.close()
            return None
        try:
            return result.result(RESPONSE_S)
        except (TimeoutError, CancelledError):
            result.cancel()
            return None

    async def _read_in_loop(self) -> Values:
        return self._values()

    def _values(self) -> Values:
        """Health and counts. Declared topics without records count 0, so that their metrics exist from the start.

        Deleted topics have none, unless records have failed: that is also how a wrong name shows.
        """
        counts = self._host.instance.counts()
        existing = (name for name in counts[0] if self._host.instance.connection.engine.topics.get(name))
        topics = sorted({*self._host.declared.topics, *existing, *counts[1]})
        sent, failed = ({topic: each.get(topic, 0) for topic in topics} for each in counts)
        instance = self._host.instance
        losses = instance.connection.engine.topics.losses if instance.is_running else 0
        return instance.health() | {"losses": losses}, (sent, failed)

    def _families(self, values: Values | None) -> list[Metric]:
        up = GaugeMetricFamily("redbroker_client_up", "1 if the app runs and its event loop responds.")
        up.add_metric((), float(values is not None))
        healthy = GaugeMetricFamily("redbroker_client_healthy", "1 if nothing has failed, is stuck, or cannot commit.")
        sent, failed = (
            CounterMetricFamily(f"redbroker_client_records_{name}", text, labels=("topic",))
            for name, text in (("sent", "Records stored."), ("failed", "Records that could not be delivered."))
        )
        counters = {
            key: CounterMetricFamily(f"redbroker_client_records_{key}", text, labels=SUBSCRIPTION_LABELS)
            for key, text in COUNTERS.items()
        }
        gauges = {
            key: GaugeMetricFamily(f"redbroker_client_{name}", text, labels=SUBSCRIPTION_LABELS)
            for key, (name, text) in GAUGES.items()
        }
        losses = CounterMetricFamily("redbroker_client_redis_losses", "How often Redis has lost all topics.")
        if values is not None:
            health, counts = values
            losses.add_metric((), health["losses"])
            healthy.add_metric((), float(health["healthy"]))
            for family, by_topic in zip((sent, failed), counts, strict=True):
                for topic, count in by_topic.items():
                    family.add_metric((topic,), count)
            for each in (*health["subscriptions"], *map(as_subscription, health["queues"])):
                labels = (each["topic"], each["group"])
                for key, metric in (counters | gauges).items():
                    metric.add_metric(labels, each[key])
        streams = stream_metrics(None if values is None else values[0]["streams"])
        functions = function_metrics([] if values is None else values[0]["queues"])
        outbox = outbox_metrics(None if values is None else values[0].get("outbox"))
        return [up, healthy, losses, sent, failed, *counters.values(), *gauges.values(), *functions, *streams, *outbox]


def outbox_metrics(health: Mapping[str, Any] | None) -> Iterable[Metric]:
    """The backlog of the outbox. All processes report the same table."""
    for key, name, text in (
        ("up", "up", "1 if the relay can use its database. Otherwise the other values are old."),
        ("waiting", "waiting_events", "Events in the outbox that are not sent."),
        ("failed", "failed_events", "Events in the outbox whose last attempt has failed."),
        ("oldest_s", "oldest_seconds", "Age of the oldest event in the outbox."),
    ):
        value = None if health is None else float({**health, "up": health["state"] != "unreachable"}[key])
        yield GaugeMetricFamily(f"redbroker_client_outbox_{name}", text, value)


def function_metrics(queues: Iterable[Mapping[str, Any]]) -> list[Metric]:
    """The attempts at jobs. The function of a queue with one worker is empty."""
    labels = ("queue", "function")
    failed = CounterMetricFamily("redbroker_client_job_failures", "Attempts at jobs that failed.", labels=labels)
    seconds = HistogramMetricFamily("redbroker_client_job_seconds", "Duration of attempts at jobs.", labels=labels)
    for queue in queues:
        for each in queue["functions"]:
            buckets = list(zip((*map(str, BOUNDS_S), "+Inf"), accumulate(each["durations"]), strict=True))
            failed.add_metric((queue["queue"], each["function"]), each["failed"])
            seconds.add_metric((queue["queue"], each["function"]), buckets, each["total_s"])
    return [failed, seconds]


def as_subscription(queue: Mapping[str, Any]) -> dict[str, Any]:
    """The health of a queue like that of a subscription to its topic, so that both have the same metrics."""
    return {
        **queue,
        "topic": queue["queue"],
        "group": queue["queue"],
        "skipped": 0,
        "lag_records": queue["waiting"],
        "lag_s": queue["oldest_waiting_s"],
        "in_flight": queue["running"],
        "oldest_s": queue["oldest_running_s"],
        "unhandled": 0,
    }
