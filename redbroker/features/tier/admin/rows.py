"""What tiered topics have in Redis and in the bucket, as rows for people and scripts."""

import time
from collections.abc import Callable, Sequence
from typing import TypedDict

from redbroker.admin.lookups import get_topic
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.topics import load_all_bounds
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.engine.keys import MetaKeys
from redbroker.features.tier.checking import Checking, CheckResult
from redbroker.features.tier.failures import load_url_and_failures
from redbroker.features.tier.owner import EMPTY, Owner
from redbroker.features.tier.stats import FAILURES
from redbroker.features.tier.status import TierStatus, load_tier_status
from redbroker.features.tier.tier import WorkerTier


class TierNumbers(TypedDict):
    """What one or more partitions have in Redis and in the bucket."""

    redis_bytes: int
    bucket_bytes: int
    objects: int
    oldest_s: float | None
    """The age of the newest record in the oldest object, or None without objects."""
    waiting_bytes: int
    """The bytes that are not copied to the bucket yet."""
    waiting_s: float


class TierTopicRow(TierNumbers):
    """A tiered topic."""

    topic: str


class TierPartitionRow(TierTopicRow):
    """A partition of a tiered topic."""

    partition: int


class TierFailureRow(TypedDict):
    """The last failure of a worker with the bucket."""

    worker: str
    age_s: float
    failure: str
    reason: str


class TierSummary(TypedDict):
    """The state of tiered storage. `url` is that of the bucket, or None if the cluster has none."""

    url: str | None
    failures: list[TierFailureRow]
    topics: list[TierTopicRow | TierPartitionRow]


async def load_tier_summary(cluster: OverRedis, names: Sequence[str], *, partitions: bool) -> TierSummary:
    """Return the state of tiered storage, with a row for each tiered topic among `names`, or among all if it is empty.

    With `partitions`, each partition has a row of its own. Only Redis is read, not the bucket.
    """
    engine = cluster.engine
    url, failures = await load_url_and_failures(engine.storage, MetaKeys(engine.settings.key_prefix))
    now_ms = time.time() * 1000
    addresses = {worker.node_id: str(worker) for worker in engine.workers.live()}
    failure_rows: list[TierFailureRow] = [
        {
            "worker": addresses.get(node_id, f"node {node_id}"),
            "age_s": _compute_age_s(failure.at_ms, now_ms),
            "failure": FAILURES.get(failure.what, failure.what),
            "reason": failure.reason,
        }
        for node_id, failure in sorted(failures.items())
    ]
    topics = [get_topic(cluster, name) for name in names] or engine.topics.all().values()
    tiered_topics = [topic for topic in topics if topic.tiered]
    rows: list[TierTopicRow | TierPartitionRow] = []
    for topic in sorted(tiered_topics, key=lambda topic: topic.name):
        # Called for its side effect: it opens the logs of partitions that were never used.
        await load_all_bounds(cluster, topic)
        all_partitions = [(topic, partition) for partition in range(topic.partitions)]
        results = await load_tier_status(engine.storage, engine.settings, all_partitions)
        states = [value_or_raise(result) for result in results]
        if partitions:
            for partition, state in enumerate(states):
                row: TierPartitionRow = {"topic": topic.name, "partition": partition, **_sum_up([state], now_ms)}
                rows.append(row)
        else:
            topic_row: TierTopicRow = {"topic": topic.name, **_sum_up(states, now_ms)}
            rows.append(topic_row)
    return {"url": url or None, "failures": failure_rows, "topics": rows}


def _sum_up(states: Sequence[TierStatus], now_ms: float) -> TierNumbers:
    """Add up the sizes of these partitions, and take the largest of their ages."""
    oldest_times_ms = [state.oldest.max_timestamp for state in states if state.oldest]
    return {
        "redis_bytes": sum(state.local_bytes for state in states),
        "bucket_bytes": sum(state.bucket_bytes for state in states),
        "objects": sum(state.objects for state in states),
        "oldest_s": _compute_age_s(min(oldest_times_ms), now_ms) if oldest_times_ms else None,
        "waiting_bytes": sum(state.waiting_bytes for state in states),
        "waiting_s": round(max(state.waiting_s for state in states), 1),
    }


def _compute_age_s(time_ms: float, now_ms: float) -> float:
    """Return the seconds since a time, rounded to a tenth. A time in the future has the age 0."""
    return round(max(0.0, now_ms - time_ms) / 1000, 1)


async def check_bucket(
    cluster: OverRedis, names: Sequence[str], *, read: bool, fix: bool, progress: Callable[[int], None]
) -> CheckResult:
    """Compare what Redis knows about the bucket with what is there, for these topics, or for all if `names` is empty.

    With `read`, all objects are read and checked, too. With `fix`, workers copy missing objects again, and objects that
    are not needed are deleted. Raises `KafkaError` if the cluster has no bucket, or if the bucket is empty.
    """
    engine = cluster.engine
    bucket = await engine.part(WorkerTier).find_bucket()
    if bucket is None:
        raise KafkaError(ErrorCode.INVALID_CONFIG, "the cluster has no bucket; fix: set tier_url for all workers")
    owner = Owner(engine.storage, MetaKeys(engine.settings.key_prefix), bucket, engine.cluster_id)
    if await owner.compare() == EMPTY:
        raise KafkaError(
            ErrorCode.KAFKA_STORAGE_ERROR,
            f"{bucket.url} is empty; fix: run this command where the folder of the workers is mounted",
        )
    topics = [get_topic(cluster, name) for name in names]
    checking = Checking(
        engine.storage,
        engine.settings,
        engine.topics,
        bucket,
        engine.cluster_id,
        read=read,
        delete=fix,
        copy_again=fix,
        progress=progress,
    )
    return await checking.run(topics)
