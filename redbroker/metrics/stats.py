"""What a worker counts: plain integers, formatted only when Prometheus scrapes them.

`prometheus_client` has counters, too, but they take a lock and ten times as long. Only its process metrics are used.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from typing import Any

from redbroker.base.errors import ErrorCode
from redbroker.metrics.text import Text, labelled

LATENCY_BOUNDS_S = (
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0,
)  # fmt: skip

OTHER_TOPICS = "_other"
"""The label of all topics that exceed `metrics_topics_max`."""


class Histogram:
    """Durations, counted in buckets."""

    __slots__ = ("buckets", "seconds")

    def __init__(self) -> None:
        self.buckets = [0] * (len(LATENCY_BOUNDS_S) + 1)
        self.seconds = 0.0

    def observe(self, seconds: float) -> None:
        """Count one duration."""
        self.buckets[bisect_left(LATENCY_BOUNDS_S, seconds)] += 1
        self.seconds += seconds

    def sample(self) -> tuple[Iterator[tuple[str, float]], float]:
        """The sample for `Text.histogram`."""
        return cumulative(self.buckets), self.seconds


class RequestStats(Histogram):
    """The requests of one API: their number by error code, and their durations."""

    __slots__ = ("by_error",)

    def __init__(self) -> None:
        super().__init__()
        self.by_error: dict[int, int] = {}

    def done(self, error_code: int, seconds: float, requests: int = 1) -> None:
        """Count answered requests that took `seconds` each."""
        self.by_error[error_code] = self.by_error.get(error_code, 0) + requests
        self.buckets[bisect_left(LATENCY_BOUNDS_S, seconds)] += requests
        self.seconds += seconds * requests


class TopicStats:
    """What this worker has appended to a topic (duplicates count once), and read from it."""

    __slots__ = ("batches_in", "bytes_in", "bytes_out", "records_in", "records_out")

    def __init__(self) -> None:
        self.batches_in = 0
        self.records_in = 0
        self.bytes_in = 0
        self.records_out = 0
        self.bytes_out = 0

    def appended(self, records: int, nbytes: int, batches: int = 1) -> None:
        """Count batches, with all their records and bytes."""
        self.batches_in += batches
        self.records_in += records
        self.bytes_in += nbytes


class RedisStats:
    """Redirects and errors from Redis, connections to it, and waits for replicas."""

    __slots__ = ("connected", "lost", "refusals", "waits", "waits_short")

    def __init__(self) -> None:
        self.refusals: dict[str, int] = {}  # by the first word: MOVED, ASK, NOSCRIPT, TRYAGAIN, …
        self.connected = 0
        self.lost = 0
        self.waits_short = 0
        self.waits = Histogram()

    def write(self, text: Text) -> None:
        """Append the metrics."""
        text.counter(
            "redbroker_redis_refusals_total",
            "Calls that Redis redirected or rejected, by error.",
            [(labelled(error=word), count) for word, count in list(self.refusals.items())],
        )
        text.counter("redbroker_redis_connections_opened_total", "Opened connections to Redis.", self.connected)
        text.counter("redbroker_redis_connections_lost_total", "Lost connections to Redis.", self.lost)
        text.histogram(
            "redbroker_replication_wait_seconds",
            "Duration of waits for replicas (acks=all).",
            {"": self.waits.sample()},
        )
        text.counter(
            "redbroker_replication_waits_short_total",
            "Waits that ended before enough replicas confirmed.",
            self.waits_short,
        )


class Metrics:
    """The metrics of a worker. `gauges` and `counters` map a name to its help text and a function for its value."""

    def __init__(self, topics_max: int = 1_000) -> None:
        self.requests: dict[str, RequestStats] = {}
        self.topics: dict[str, TopicStats] = {}
        self.topics_max = topics_max
        self.exists: Callable[[str], object] = lambda topic: True
        self._changed = False
        self.bytes_received = 0
        self.bytes_sent = 0
        self.connections_accepted = 0
        self.connections_refused = 0
        self.connections_closed: dict[str, int] = {}
        self.tls_handshakes: dict[str, int] = {}
        self.loop_lag_s = 0.0
        self.loop_lag = Histogram()
        self.gauges: dict[str, tuple[str, Callable[[], float]]] = {
            "redbroker_event_loop_lag_seconds": ("Last measured delay of the event loop.", lambda: self.loop_lag_s)
        }
        self.counters: dict[str, tuple[str, Callable[[], float]]] = {
            "redbroker_bytes_received_total": ("Bytes of received requests.", lambda: self.bytes_received),
            "redbroker_bytes_sent_total": ("Bytes of sent responses.", lambda: self.bytes_sent),
            "redbroker_connections_accepted_total": ("Accepted client connections.", lambda: self.connections_accepted),
            "redbroker_connections_refused_total": (
                "Client connections rejected because of connections_max.",
                lambda: self.connections_refused,
            ),
        }

    def api(self, name: str) -> RequestStats:
        """The stats of an API."""
        stats = self.requests.get(name)
        if stats is None:
            stats = self.requests[name] = RequestStats()
        return stats

    def topic(self, name: str) -> TopicStats:
        """The stats of a topic. All topics that exceed `topics_max` share one."""
        stats = self.topics.get(name)
        if stats is None:
            if self._changed and len(self.topics) >= self.topics_max:
                self._forget_deleted()
            if len(self.topics) - (OTHER_TOPICS in self.topics) >= self.topics_max:
                return self.topics.setdefault(OTHER_TOPICS, TopicStats())
            stats = self.topics[name] = TopicStats()
        return stats

    def topics_changed(self) -> None:
        """A topic may have been deleted, so that another one can have its place."""
        self._changed = True

    def _forget_deleted(self) -> None:
        self._changed = False
        for name in [each for each in self.topics if each != OTHER_TOPICS and not self.exists(each)]:
            del self.topics[name]

    def loop_delayed(self, seconds: float) -> None:
        """Count a measured delay of the event loop."""
        self.loop_lag_s = seconds
        self.loop_lag.observe(seconds)

    def closed(self, reason: str) -> None:
        """Count a connection that this worker has closed. There are only a few reasons."""
        self.connections_closed[reason] = self.connections_closed.get(reason, 0) + 1

    def write(self, text: Text) -> None:
        """Append all metrics."""
        requests = list(self.requests.items())
        text.counter(
            "redbroker_requests_total",
            "Answered requests.",
            [
                (labelled(api=name, error=error_name(code)), count)
                for name, stats in requests
                for code, count in list(stats.by_error.items())
            ],
        )
        text.histogram(
            "redbroker_request_seconds",
            "Duration of requests.",
            {labelled(api=name): stats.sample() for name, stats in requests},
        )
        self._forget_deleted()
        topics = [(labelled(topic=name), stats) for name, stats in list(self.topics.items())]
        for field, help_ in TOPIC_FAMILIES.items():
            text.counter(
                f"redbroker_topic_{field}_total", help_, [(labels, getattr(stats, field)) for labels, stats in topics]
            )
        text.counter(
            "redbroker_connections_closed_total",
            "Client connections closed by the worker.",
            [(labelled(reason=reason), count) for reason, count in list(self.connections_closed.items())],
        )
        text.counter(
            "redbroker_tls_handshakes_total",
            "TLS handshakes of clients, by result.",
            [(labelled(result=result), count) for result, count in list(self.tls_handshakes.items())],
        )
        text.histogram("redbroker_event_loop_delay_seconds", "Delays of the event loop.", {"": self.loop_lag.sample()})
        for name, (help_, read) in self.counters.items():
            text.counter(name, help_, read())
        for name, (help_, read) in self.gauges.items():
            text.gauge(name, help_, read())

    def text(self) -> bytes:
        """The metrics of this worker and its process, in Prometheus' text format."""
        text = Text()
        self.write(text)
        return text.encode() + process_text()


TOPIC_FAMILIES = {
    "batches_in": "Appended record batches.",
    "records_in": "Appended records.",
    "bytes_in": "Bytes of appended record batches.",
    "records_out": "Fetched records.",
    "bytes_out": "Bytes of fetched record batches.",
}


def process_text() -> bytes:
    """CPU time, memory and open files of this process."""
    from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest

    registry: Any = CollectorRegistry(auto_describe=False)
    ProcessCollector(registry=registry)
    return bytes(generate_latest(registry))


def cumulative(buckets: list[int]) -> Iterator[tuple[str, float]]:
    """The buckets as Prometheus has them: (upper bound, number of values up to it)."""
    total = 0
    for bound, count in zip((*map(str, LATENCY_BOUNDS_S), "+Inf"), buckets, strict=True):
        total += count
        yield bound, total


def error_name(code: int) -> str:
    """The name of an error code, or the number if it is unknown."""
    try:
        return ErrorCode(code).name
    except ValueError:
        return str(code)
