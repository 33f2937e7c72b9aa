"""Metrics of the bucket for tiered topics."""

from collections import Counter
from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.features.tier.stats import FAILURES
from redbroker.features.tier.status import TierStatus, compute_overdue, load_tier_status
from redbroker.metrics import Text, format_labels

if TYPE_CHECKING:
    from redbroker.base.errors import KafkaError
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.tier.tier import WorkerTier
    from redbroker.settings.config import Settings

COUNTERS = {
    "copied_objects": "Objects written to the bucket.",
    "copied_bytes": "Bytes of records copied to the bucket.",
    "copy_seconds": "Duration of all copies.",
    "deleted_objects": "Objects deleted from the bucket.",
    "fetches": "Requests for parts of objects.",
    "fetched_bytes": "Bytes read from the bucket for consumers.",
    "fetch_seconds": "Duration of all these requests.",
    "cache_hits": "Reads of records that were in the cache.",
    "cache_misses": "Reads of records that had to be loaded first.",
}
"""The help text of each counter of `TierStats`."""
KAFKA_PREFIX = "kafka_server_brokertopicmetrics"


def write_tier(text: Text, tier: WorkerTier, *, kafka_names: bool) -> None:
    """Append what this worker has done with the bucket. Without a bucket, append nothing."""
    if tier.reader is None or tier.owner is None:
        return
    stats = tier.stats
    for name, help_text in COUNTERS.items():
        text.counter(f"redbroker_tier_{name}_total", help_text, getattr(stats, name))
    text.counter(
        "redbroker_tier_errors_total",
        "What failed, or a check that found lost records.",
        [(format_labels(what=failure), stats.failures[failure]) for failure in FAILURES],
    )
    text.gauge("redbroker_tier_cache_bytes", "Memory of the cache.", tier.reader.nbytes)
    text.gauge(
        "redbroker_tier_owner", "1 if this cluster may write to its folder in the bucket.", int(tier.owner.owned)
    )
    text.gauge(
        "redbroker_tier_pauses",
        "1 if it may not write for some minutes after a failover, or as a test.",
        int(tier.owner.is_paused),
    )
    if kafka_names:
        for name, value in (
            ("remotecopybytes", stats.copied_bytes),
            ("remotecopyerrors", stats.failures["copy"]),
            ("remotefetchbytes", stats.fetched_bytes),
            ("remotefetcherrors", stats.failures["read"]),
        ):
            text.counter(f"{KAFKA_PREFIX}_{name}_total", "See redbroker_tier_…", value)


async def load_and_write_partitions(text: Text, engine: Engine, partitions: Sequence[tuple[Topic, int]]) -> None:
    """Read the status of these tiered partitions from Redis, and append their metrics."""
    settings = engine.settings
    states = await load_tier_status(engine.storage, settings, partitions)
    write_tiered_partitions(text, partitions, states, settings, kafka_names=settings.metrics_kafka_names)


def write_tiered_partitions(
    text: Text,
    partitions: Sequence[tuple[Topic, int]],
    states: Sequence[TierStatus | KafkaError],
    settings: Settings,
    *,
    kafka_names: bool,
) -> None:
    """Append for each tiered partition its bytes in the bucket, and its lag: what is overdue to be copied there.

    `partitions` are those that this worker leads, and `states` has an entry for each. Partitions whose state is an
    error are left out. `kafka_names` adds Kafka's metrics, which are sums by topic.
    """
    bucket_bytes = []
    lag_bytes = []
    lag_seconds = []
    bucket_bytes_by_topic = Counter[str]()
    lag_bytes_by_topic = Counter[str]()
    for (topic, partition), state in zip(partitions, states, strict=True):
        if not isinstance(state, TierStatus):
            continue
        labels = format_labels(topic=topic.name, partition=partition)
        lag = compute_overdue(state, topic, settings)
        bucket_bytes.append((labels, state.bucket_bytes))
        lag_bytes.append((labels, lag.nbytes))
        lag_seconds.append((labels, lag.seconds))
        bucket_bytes_by_topic[topic.name] += state.bucket_bytes
        lag_bytes_by_topic[topic.name] += lag.nbytes
    text.gauge("redbroker_tier_bytes", "Bytes in the bucket.", bucket_bytes)
    text.gauge("redbroker_tier_lag_bytes", "Bytes that should be in the bucket already.", lag_bytes)
    text.gauge("redbroker_tier_lag_seconds", "For how long records should be in the bucket already.", lag_seconds)
    if kafka_names:
        for name, sums in (("remotelogsizebytes", bucket_bytes_by_topic), ("remotecopylagbytes", lag_bytes_by_topic)):
            samples = [(format_labels(topic=topic_name), nbytes) for topic_name, nbytes in sums.items()]
            text.gauge(f"{KAFKA_PREFIX}_{name}", "See redbroker_tier_…", samples)
