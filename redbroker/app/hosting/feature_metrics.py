"""The Prometheus metrics of queues, streams and the outbox, from their entries in `app.health()`.

They are part of the core, because each app exports their names, also one that has none of these features.
"""

from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric

from redbroker.app.calls.chain import DURATION_BOUNDS_S
from redbroker.app.hosting.progress_metrics import build_progress_metrics

OPERATION_COUNTERS = {
    "records": "Records that an operation has processed.",
    "late": "Records that were too late for a window.",
    "out_of_order": "Delayed results that process, to_table or ttl got after later ones, and records older than a ttl.",
    "skipped": "Records that were skipped: without a key, or wrong.",
    "unmatched": "Records that have found no row in a join with a table.",
    "dead": "Records given up as dead letters. They count before their task commits.",
}
APPLICATION_GAUGES = {
    "tasks": "Tasks of this process.",
    "held_tasks": "Tasks of this process that a failure holds.",
    "held_s": "How long the oldest failure has held its task; 0 if none does.",
    "lag_records": "Records that the tasks have not processed.",
    "lag_s": "Age of the oldest record that is fetched and not yet processed.",
    "undelivered": "Batches of outputs that are stored, and not yet in their topics.",
}
STORE_GAUGES = {
    "entries": "Entries of a store in the tasks of this process.",
    "bytes": "Redis memory of these entries.",
}
METRIC_NAMES = {"held_s": "held_seconds", "lag_s": "lag_seconds", "undelivered": "undelivered_batches"}
"""The names of the gauges that differ from their keys in `health`."""


def build_feature_metrics(health: Mapping[str, Any]) -> list[Metric]:
    """Return the metrics that only features have. Queues also have those of subscriptions: see `as_subscription`."""
    streams = [] if health["streams"] is None else [health["streams"]]
    return [
        *build_progress_metrics("redbroker_streams", ("application",), streams),
        *build_function_metrics(health["queues"]),
        build_dropped_results_metric(health["queues"]),
        *build_stream_metrics(health["streams"]),
        *build_outbox_metrics(health.get("outbox")),
    ]


def build_stream_metrics(health: Mapping[str, Any] | None) -> list[Metric]:
    """Build the Prometheus metrics from the result of `StreamRunner.health`.

    Without streams (None), they have no samples.
    """
    counters = {
        key: CounterMetricFamily(f"redbroker_streams_{key}", help_text, labels=("application", "operation"))
        for key, help_text in OPERATION_COUNTERS.items()
    }
    gauges = {
        key: GaugeMetricFamily(f"redbroker_streams_{METRIC_NAMES.get(key, key)}", help_text, labels=("application",))
        for key, help_text in APPLICATION_GAUGES.items()
    }
    stores = {
        key: GaugeMetricFamily(f"redbroker_streams_store_{key}", help_text, labels=("application", "store"))
        for key, help_text in STORE_GAUGES.items()
    }
    commits = CounterMetricFamily("redbroker_streams_commits", "Commits of tasks.", labels=("application",))
    times = GaugeMetricFamily(
        "redbroker_streams_time_seconds",
        "The earliest stream time of the tasks of a subtopology, since 1970.",
        labels=("application", "subtopology"),
    )
    if health is not None:
        name = health["application"]
        commits.add_metric((name,), health["commits"])
        for key, gauge in gauges.items():
            gauge.add_metric((name,), health[key])
        for operation, counts in health["operations"].items():
            for key, counter in counters.items():
                counter.add_metric((name, operation), counts[key])
        for store, sizes in health["stores"].items():
            for key, gauge in stores.items():
                gauge.add_metric((name, store), sizes[key])
        for subtopology, time_ms in health["stream_time_ms"].items():
            times.add_metric((name, subtopology), time_ms / 1_000)
    return [*counters.values(), *gauges.values(), *stores.values(), commits, times]


def build_outbox_metrics(health: Mapping[str, Any] | None) -> Iterable[Metric]:
    """Yield the metrics of the outbox, without values if `health` is None.

    All processes of an app count the rows of the same table, so their values must not be added up.
    """
    values = None if health is None else {**health, "up": health["state"] != "unreachable"}
    for key, name, description in (
        ("up", "up", "1 if the relay can use its database. Otherwise the other values are old."),
        ("waiting", "waiting_events", "Events in the outbox that are not sent."),
        ("failed", "failed_events", "Events in the outbox whose last attempt has failed."),
        ("oldest_s", "oldest_seconds", "Age of the oldest event in the outbox."),
    ):
        value = None if values is None else float(values[key])
        yield GaugeMetricFamily(f"redbroker_client_outbox_{name}", description, value)


def build_function_metrics(queues: Iterable[Mapping[str, Any]]) -> list[Metric]:
    """Return the metrics for expired jobs by queue, and for failures and durations of attempts also by function.

    The label `function` is empty if the queue has a single worker instead of named functions.
    """
    labels = ("queue", "function")
    failed = CounterMetricFamily("redbroker_client_job_failures", "Attempts at jobs that failed.", labels=labels)
    seconds = HistogramMetricFamily("redbroker_client_job_seconds", "Duration of attempts at jobs.", labels=labels)
    expired = CounterMetricFamily(
        "redbroker_client_jobs_expired", "Jobs that were dropped because they did not start in time.", labels=("queue",)
    )
    for queue in queues:
        expired.add_metric((queue["queue"],), queue["expired"])
        for function in queue["functions"]:
            upper_bounds = (*map(str, DURATION_BOUNDS_S), "+Inf")
            buckets = list(zip(upper_bounds, accumulate(function["durations"]), strict=True))
            failed.add_metric((queue["queue"], function["function"]), function["failed"])
            seconds.add_metric((queue["queue"], function["function"]), buckets, function["total_s"])
    return [failed, seconds, expired]


def build_dropped_results_metric(queues: Iterable[Mapping[str, Any]]) -> Metric:
    """Return the counter of the results that workers have not stored, by queue."""
    dropped = CounterMetricFamily(
        "redbroker_client_job_results_dropped",
        "Results of jobs that a worker has not stored, for example because Redis was full.",
        labels=("queue",),
    )
    for queue in queues:
        dropped.add_metric((queue["queue"],), queue["results_dropped"])
    return dropped


def as_subscription(queue: Mapping[str, Any]) -> dict[str, Any]:
    """Return the health of a queue in the form of a subscription's, so that both have the same metrics.

    Its topic and its group have the name of the queue.
    """
    return {
        **queue,
        "topic": queue["queue"],
        "group": queue["queue"],
        "skipped": 0,
        "lag_records": queue["waiting"],
        "lag_s": queue["oldest_waiting_s"],
        "in_flight": queue["running"],
        "held_back": 0,
        "waiting_key_s": 0.0,
        "oldest_s": queue["oldest_running_s"],
        "unhandled": 0,
    }
