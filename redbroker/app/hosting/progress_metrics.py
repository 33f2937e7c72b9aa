"""Prometheus metrics for the `stalls`, `reruns` and outages in the health of subscriptions, queues and streams."""

from collections.abc import Iterable, Mapping
from typing import Any

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric

from redbroker.base.progress import STEPS, Step


def build_progress_metrics(prefix: str, labels: tuple[str, ...], parts: Iterable[Mapping[str, Any]]) -> list[Metric]:
    """Return `PREFIX_stalled_seconds` and `PREFIX_reruns`. The health of each part has the values of the `labels`."""
    stalled = GaugeMetricFamily(
        f"{prefix}_stalled_seconds",
        "How long a step that is due has made no progress; 0 unless it is stalled.",
        labels=(*labels, "step"),
    )
    reruns = CounterMetricFamily(
        f"{prefix}_reruns", "Events after which work may run twice, such as a lost lock.", labels=(*labels, "cause")
    )
    for health in parts:
        label_values = [health[label] for label in labels]
        for step in STEPS:
            stalled.add_metric((*label_values, step), find_longest_stall_s(health["stalls"], step))
        for cause, count in health["reruns"].items():
            reruns.add_metric((*label_values, cause), count)
    return [stalled, reruns]


def build_outage_metrics(prefix: str, labels: tuple[str, ...], parts: Iterable[Mapping[str, Any]]) -> list[Metric]:
    """Return `PREFIX_outage_seconds` and `PREFIX_outages`. The health of each part has the values of the `labels`."""
    duration = GaugeMetricFamily(
        f"{prefix}_outage_seconds", "How long records or jobs have waited for an outage; 0 if none does.", labels=labels
    )
    count = CounterMetricFamily(f"{prefix}_outages", "Outages that records or jobs have waited for.", labels=labels)
    for health in parts:
        label_values = [health[label] for label in labels]
        outage = health.get("outage")
        duration.add_metric(label_values, outage["seconds"] if outage else 0.0)
        count.add_metric(label_values, health.get("outages", 0))
    return [duration, count]


def find_longest_stall_s(stalls: Iterable[Mapping[str, Any]], step: Step) -> float:
    """Return for how long a step has been stalled in its slowest partition; 0 if it is not stalled."""
    durations_s: list[float] = [stall["seconds"] for stall in stalls if stall["step"] == step]
    return max(durations_s, default=0.0)
