"""Prometheus metrics of an app: `redbroker_client_…`, by topic and group. `feature_metrics.py` has those of features.

    registry = CollectorRegistry()
    app.metrics(registry)                       # prometheus_client.start_http_server(9100, registry=registry)

Only the app's event loop may read its consumers. A scrape in another thread waits for it. If it does not respond in
time, `redbroker_client_up` is 0 and the other metrics are missing.
"""

import asyncio
from collections.abc import Iterable, Mapping
from concurrent.futures import CancelledError
from typing import Any, NamedTuple

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from redbroker.app.hosting.feature_metrics import as_subscription, build_feature_metrics
from redbroker.app.hosting.host import Host
from redbroker.app.hosting.progress_metrics import build_outage_metrics, build_progress_metrics, find_longest_stall_s
from redbroker.base.background import get_running_loop_or_none


class Snapshot(NamedTuple):
    """The state of an app at one moment. `sent` and `failed` count records by topic."""

    health: dict[str, Any]
    sent: dict[str, int]
    failed: dict[str, int]
    redis_losses: int
    write_losses: dict[str, int]


RESPONSE_S = 2.0
"""How long a scrape waits for the app's event loop. Prometheus waits 10 s for a scrape."""

SUBSCRIPTION_LABELS = ("topic", "group")
COUNTERS = {
    "handled": "Records whose handler returned.",
    "retried": "Failed attempts at records after which a retry follows.",
    "dead": "Records given up as dead letters. With exactly_once, they count before their transaction is committed.",
    "skipped": "Records skipped because they could not be decoded, or because a broadcast handler has failed.",
    "unhandled": "Records of a type for which the group has no handler.",
    "inbox_skipped": "Records and jobs that an inbox has recognised as handled before.",
}
GAUGES = {
    "lag_records": ("lag_records", "Records after the last one that this member has polled, up to the high watermark."),
    "lag_s": ("lag_seconds", "Age of the oldest record that is fetched, and waits for its handler."),
    "partitions": ("partitions", "Partitions assigned to this member."),
    "in_flight": ("in_flight_records", "Records whose handler runs or waits to start."),
    "held_back": ("held_back_records", "Records in flight whose key is waiting after a failure."),
    "waiting_key_s": ("waiting_key_seconds", "How long the oldest failed record has held up its key; 0 if none does."),
    "oldest_s": ("oldest_handler_seconds", "Running time of the oldest handler."),
}


class AppMetrics(Collector):
    """The collector that `RedBroker.metrics` registers."""

    def __init__(self, host: Host) -> None:
        self._host = host

    def describe(self) -> Iterable[Metric]:
        """Return the metrics without values. The app does not have to run."""
        return self._build_metrics(None)

    def collect(self) -> Iterable[Metric]:
        """Return the metrics with their current values."""
        return self._build_metrics(self._read_from_any_thread())

    def _read_from_any_thread(self) -> Snapshot | None:
        """Take a snapshot in the app's event loop. None if the app does not run, or that loop does not respond."""
        loop = self._host.calls.loop
        if loop is None:
            return None
        if get_running_loop_or_none() is loop:
            return self._take_snapshot()
        reading = self._read_in_loop()
        try:
            result = asyncio.run_coroutine_threadsafe(reading, loop)
        except RuntimeError:  # the event loop is closed
            reading.close()
            return None
        try:
            return result.result(RESPONSE_S)
        except TimeoutError, CancelledError:
            result.cancel()
            return None

    async def _read_in_loop(self) -> Snapshot:
        return self._take_snapshot()

    def _take_snapshot(self) -> Snapshot:
        """Return the app's health and counts. Call it only in the app's event loop.

        Declared topics are always included, so that their metrics exist from the start. Other topics are included if
        they exist, or if records for them have failed, so that a misspelt name shows in the metrics.
        """
        instance = self._host.instance
        sent, failed = instance.counts()
        existing_topics = [name for name in sent if instance.connection.engine.topics.get(name)]
        topics = sorted({*self._host.declared.topics, *existing_topics, *failed})
        has_engine = instance.is_running and instance.is_connected
        redis_losses = instance.connection.engine.topics.losses if has_engine else 0
        write_losses = dict(instance.connection.engine.lost_writes.counts) if has_engine else {}
        return Snapshot(
            health=instance.health(),
            sent={topic: sent.get(topic, 0) for topic in topics},
            failed={topic: failed.get(topic, 0) for topic in topics},
            redis_losses=redis_losses,
            write_losses=dict.fromkeys(topics, 0) | write_losses,
        )

    def _build_metrics(self, snapshot: Snapshot | None) -> list[Metric]:
        """Return all metrics of the app. Without a snapshot, only `redbroker_client_up` has a value."""
        up = GaugeMetricFamily("redbroker_client_up", "1 if the app runs and its event loop responds.")
        up.add_metric((), float(snapshot is not None))
        healthy = GaugeMetricFamily(
            "redbroker_client_healthy", "1 if nothing has failed or is stuck, and no stream has its commits rejected."
        )
        losses = CounterMetricFamily("redbroker_client_redis_losses", "How often Redis has lost all topics.")
        write_losses = CounterMetricFamily(
            "redbroker_client_write_losses",
            "How often a partition has lost acknowledged records of the app, or taken stream outputs for duplicates.",
            labels=("topic",),
        )
        sent = CounterMetricFamily("redbroker_client_records_sent", "Records stored.", labels=("topic",))
        failed = CounterMetricFamily(
            "redbroker_client_records_failed", "Records that could not be delivered.", labels=("topic",)
        )
        send_stalled = GaugeMetricFamily(
            "redbroker_client_send_stalled_seconds",
            "How long a partition has stored none of the records that wait for it; 0 unless it is stalled.",
        )
        waiting = GaugeMetricFamily(
            "redbroker_client_storage_wait_seconds",
            "How long a running app has waited for Redis since its start; 0 once it is connected.",
        )
        health: dict[str, Any] = {"subscriptions": [], "queues": [], "streams": None}
        if snapshot is not None:
            health = snapshot.health
            losses.add_metric((), snapshot.redis_losses)
            healthy.add_metric((), float(health["healthy"]))
            waiting.add_metric((), health["waiting"]["seconds"] if health["waiting"] else 0)
            send_stalled.add_metric((), find_longest_stall_s(health["sending"]["stalls"], "send"))
            for topic, count in snapshot.write_losses.items():
                write_losses.add_metric((topic,), count)
            for topic, count in snapshot.sent.items():
                sent.add_metric((topic,), count)
            for topic, count in snapshot.failed.items():
                failed.add_metric((topic,), count)
        subscriptions = [*health["subscriptions"], *map(as_subscription, health["queues"])]
        return [
            up,
            healthy,
            losses,
            write_losses,
            sent,
            failed,
            send_stalled,
            waiting,
            *build_subscription_metrics(subscriptions),
            *build_progress_metrics("redbroker_client", SUBSCRIPTION_LABELS, subscriptions),
            *build_outage_metrics("redbroker_client", SUBSCRIPTION_LABELS, subscriptions),
            *build_feature_metrics(health),
        ]


def build_subscription_metrics(subscriptions: Iterable[Mapping[str, Any]]) -> list[Metric]:
    """Return the metrics of `COUNTERS` and `GAUGES`, with a value from the health of each subscription."""
    metrics: dict[str, CounterMetricFamily | GaugeMetricFamily] = {}
    for key, description in COUNTERS.items():
        metrics[key] = CounterMetricFamily(f"redbroker_client_records_{key}", description, labels=SUBSCRIPTION_LABELS)
    for key, (name, description) in GAUGES.items():
        metrics[key] = GaugeMetricFamily(f"redbroker_client_{name}", description, labels=SUBSCRIPTION_LABELS)
    for health in subscriptions:
        labels = (health["topic"], health["group"])
        for key, metric in metrics.items():
            metric.add_metric(labels, health[key])
    return list(metrics.values())
