"""What a worker counts: plain integers, formatted only when Prometheus scrapes them.

`prometheus_client` has counters, too, but they take a lock and ten times as long. Only its process metrics are used.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from typing import Any

from redbroker.base.errors import ErrorCode
from redbroker.metrics.text import Text, format_labels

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

    def to_sample(self) -> tuple[Iterator[tuple[str, float]], float]:
        """Return the cumulative buckets and the sum of all durations, for `Text.histogram`."""
        return accumulate_buckets(self.buckets), self.seconds


class RequestStats(Histogram):
    """The requests of one API: their number by error code, and their durations."""

    __slots__ = ("by_error",)

    def __init__(self) -> None:
        super().__init__()
        self.by_error: dict[int, int] = {}

    def count_requests(self, error_code: int, seconds: float, requests: int = 1) -> None:
        """Count answered requests that took `seconds` each."""
        self.by_error[error_code] = self.by_error.get(error_code, 0) + requests
        self.buckets[bisect_left(LATENCY_BOUNDS_S, seconds)] += requests
        self.seconds += seconds * requests


class TopicStats:
    """What this worker has appended to a topic, and read from it. A batch that a producer sends again counts once."""

    __slots__ = ("batches_in", "bytes_in", "bytes_out", "records_in", "records_out")

    def __init__(self) -> None:
        self.batches_in = 0
        self.records_in = 0
        self.bytes_in = 0
        self.records_out = 0
        self.bytes_out = 0

    def count_appended(self, records: int, nbytes: int, batches: int = 1) -> None:
        """Count appended batches. `records` and `nbytes` are the totals of all of them."""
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
        self.waits_short = 0  # waits that ended before enough replicas confirmed
        self.waits = Histogram()

    def write(self, text: Text) -> None:
        """Append the metrics of the connections to Redis, and of the waits for replicas, to `text`."""
        refusals = [(format_labels(error=error), count) for error, count in list(self.refusals.items())]
        text.counter("redbroker_redis_refusals_total", "Calls that Redis redirected or rejected, by error.", refusals)
        text.counter("redbroker_redis_connections_opened_total", "Opened connections to Redis.", self.connected)
        text.counter("redbroker_redis_connections_lost_total", "Lost connections to Redis.", self.lost)
        text.histogram(
            "redbroker_replication_wait_seconds",
            "Duration of waits for replicas (acks=all).",
            {"": self.waits.to_sample()},  # one series, without labels
        )
        text.counter(
            "redbroker_replication_waits_short_total",
            "Waits that ended before enough replicas confirmed.",
            self.waits_short,
        )


class Metrics:
    """The metrics of a worker. `gauges` and `counters` map a name to its help text and a function for its value."""

    def __init__(self, topics_max: int = 1_000, topic_exists: Callable[[str], object] = lambda topic: True) -> None:
        self.requests: dict[str, RequestStats] = {}
        self.topics: dict[str, TopicStats] = {}
        self.topics_max = topics_max
        self._topic_exists = topic_exists
        self._topics_may_be_deleted = False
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

    def get_request_stats(self, api_name: str) -> RequestStats:
        """Return the stats of an API, which are created at their first use."""
        stats = self.requests.get(api_name)
        if stats is None:
            stats = RequestStats()
            self.requests[api_name] = stats
        return stats

    def get_topic_stats(self, name: str) -> TopicStats:
        """Return the stats of a topic, which are created at their first use.

        At most `topics_max` topics have stats of their own. All further topics share one object, with the label
        `OTHER_TOPICS`.
        """
        stats = self.topics.get(name)
        if stats is not None:
            return stats
        if self._topics_may_be_deleted and len(self.topics) >= self.topics_max:
            self.forget_deleted_topics()
        topic_count = len(self.topics)
        if OTHER_TOPICS in self.topics:
            topic_count -= 1
        if topic_count >= self.topics_max:
            return self.topics.setdefault(OTHER_TOPICS, TopicStats())
        stats = TopicStats()
        self.topics[name] = stats
        return stats

    def note_topics_changed(self) -> None:
        """Remember that a topic may have been deleted, so that its stats can make room for those of a new one."""
        self._topics_may_be_deleted = True

    def forget_deleted_topics(self) -> None:
        """Drop the stats of the topics that no longer exist."""
        self._topics_may_be_deleted = False
        deleted_names = [name for name in self.topics if name != OTHER_TOPICS and not self._topic_exists(name)]
        for name in deleted_names:
            del self.topics[name]

    def observe_loop_lag(self, seconds: float) -> None:
        """Count a measured delay of the event loop."""
        self.loop_lag_s = seconds
        self.loop_lag.observe(seconds)

    def count_closed(self, reason: str) -> None:
        """Count a connection that this worker has closed. `reason` becomes a label, so there must be only a few."""
        self.connections_closed[reason] = self.connections_closed.get(reason, 0) + 1

    def write(self, text: Text) -> None:
        """Append all metrics of this object to `text`, and drop the stats of deleted topics."""
        self._write_requests(text)
        self.forget_deleted_topics()
        self._write_topics(text)
        closed = [(format_labels(reason=reason), count) for reason, count in list(self.connections_closed.items())]
        text.counter("redbroker_connections_closed_total", "Client connections closed by the worker.", closed)
        handshakes = [(format_labels(result=result), count) for result, count in list(self.tls_handshakes.items())]
        text.counter("redbroker_tls_handshakes_total", "TLS handshakes of clients, by result.", handshakes)
        unlabelled_delays = {"": self.loop_lag.to_sample()}
        text.histogram("redbroker_event_loop_delay_seconds", "Delays of the event loop.", unlabelled_delays)
        for name, (help_text, read_value) in self.counters.items():
            text.counter(name, help_text, read_value())
        for name, (help_text, read_value) in self.gauges.items():
            text.gauge(name, help_text, read_value())

    def _write_requests(self, text: Text) -> None:
        """Append the number of requests by API and error, and their durations by API."""
        counts = []
        durations = {}
        for api_name, stats in list(self.requests.items()):
            for error_code, count in list(stats.by_error.items()):
                counts.append((format_labels(api=api_name, error=format_error_code(error_code)), count))
            durations[format_labels(api=api_name)] = stats.to_sample()
        text.counter("redbroker_requests_total", "Answered requests.", counts)
        text.histogram("redbroker_request_seconds", "Duration of requests.", durations)

    def _write_topics(self, text: Text) -> None:
        """Append what was appended to and read from each topic."""
        topics = [(format_labels(topic=name), stats) for name, stats in list(self.topics.items())]
        for field, help_text in TOPIC_COUNTERS.items():
            samples = [(labels, getattr(stats, field)) for labels, stats in topics]
            text.counter(f"redbroker_topic_{field}_total", help_text, samples)

    def render(self) -> bytes:
        """Return the metrics of this worker and its process, in Prometheus' text format."""
        text = Text()
        self.write(text)
        return text.encode() + render_process_metrics()


TOPIC_COUNTERS = {
    "batches_in": "Record batches that clients have sent through this worker.",
    "records_in": "Records that clients have sent through this worker.",
    "bytes_in": "Bytes of record batches that clients have sent through this worker.",
    "records_out": "Records that clients have fetched through this worker.",
    "bytes_out": "Bytes of record batches that clients have fetched through this worker.",
}


def render_process_metrics() -> bytes:
    """Return the CPU time, memory and open files of this process, in Prometheus' text format."""
    from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest

    registry: Any = CollectorRegistry(auto_describe=False)
    ProcessCollector(registry=registry)
    return bytes(generate_latest(registry))


def accumulate_buckets(buckets: list[int]) -> Iterator[tuple[str, float]]:
    """Yield the buckets as Prometheus has them: (upper bound, number of values up to it)."""
    bounds = (*map(str, LATENCY_BOUNDS_S), "+Inf")
    total = 0
    for bound, count in zip(bounds, buckets, strict=True):
        total += count
        yield bound, total


def format_error_code(code: int) -> str:
    """Return the name of an error code, or its number if it is unknown."""
    try:
        return ErrorCode(code).name
    except ValueError:
        return str(code)
