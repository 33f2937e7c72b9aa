"""Counters of a worker, and Prometheus' text format."""

from redbroker.metrics.stats import LATENCY_BOUNDS_S, Histogram, Metrics, RedisStats, RequestStats, TopicStats
from redbroker.metrics.text import Text, format_labels

__all__ = [
    "LATENCY_BOUNDS_S",
    "Histogram",
    "Metrics",
    "RedisStats",
    "RequestStats",
    "Text",
    "TopicStats",
    "format_labels",
]
