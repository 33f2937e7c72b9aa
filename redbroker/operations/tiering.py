"""What tiered topics have in Redis and in the bucket, as rows for people and scripts."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.admin.lookups import topic_named
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.topics import bounds_of
from redbroker.base.errors import ErrorCode, KafkaError, raised
from redbroker.engine.keys import MetaKeys
from redbroker.engine.tier.checking import Checked, Checking
from redbroker.engine.tier.failures import read_tier
from redbroker.engine.tier.owner import EMPTY, Owner
from redbroker.engine.tier.stats import FAILURES
from redbroker.engine.tier.status import TierStatus, tier_status

if TYPE_CHECKING:
    from redbroker.engine import Engine


async def tier_summary(engine: Engine, names: Sequence[str], *, partitions: bool) -> dict[str, Any]:
    """The URL of the bucket, the last failure of each worker, and a row for each tiered topic or partition.

    Ages and waiting times are in seconds.
    """
    url, found = await read_tier(engine.storage, MetaKeys(engine.settings.key_prefix))
    now_ms = time.time() * 1000
    addresses = {worker.node_id: str(worker) for worker in engine.workers.live()}
    failures = [
        {
            "worker": addresses.get(node_id, f"node {node_id}"),
            "age_s": round(max(0.0, now_ms - each.at_ms) / 1000, 1),
            "failure": FAILURES.get(each.what, each.what),
            "reason": each.reason,
        }
        for node_id, each in sorted(found.items())
    ]
    topics = [topic_named(OverRedis(engine), name) for name in names] or engine.topics.all().values()
    rows = []
    for topic in sorted((topic for topic in topics if topic.tiered), key=lambda topic: topic.name):
        await bounds_of(OverRedis(engine), topic)  # opens logs that were never used
        wanted = [(topic, number) for number in range(topic.partitions)]
        states = [raised(each) for each in await tier_status(engine.storage, engine.settings, wanted)]
        if partitions:
            rows += [{"topic": topic.name, "partition": at, **_row([each], now_ms)} for at, each in enumerate(states)]
        else:
            rows.append({"topic": topic.name, **_row(states, now_ms)})
    return {"url": url or None, "failures": failures, "topics": rows}


def _row(states: Sequence[TierStatus], now_ms: float) -> dict[str, Any]:
    oldest = [each.oldest.max_timestamp for each in states if each.oldest]
    return {
        "redis_bytes": sum(each.local_bytes for each in states),
        "bucket_bytes": sum(each.bucket_bytes for each in states),
        "objects": sum(each.objects for each in states),
        "oldest_s": round(max(0.0, now_ms - min(oldest)) / 1000, 1) if oldest else None,
        "waiting_bytes": sum(each.waiting_bytes for each in states),
        "waiting_s": round(max(each.waiting_s for each in states), 1),
    }


async def check_bucket(
    engine: Engine, names: Sequence[str], *, read: bool, fix: bool, progress: Callable[[int], None]
) -> Checked:
    """Compare Redis and the bucket, for these topics or all. See `Checking`."""
    bucket = await engine.tier.find_bucket()
    if bucket is None:
        raise KafkaError(ErrorCode.INVALID_CONFIG, "the cluster has no bucket; fix: set tier_url for all workers")
    owner = Owner(engine.storage, MetaKeys(engine.settings.key_prefix), bucket, engine.cluster_id)
    if await owner.compare() == EMPTY:
        raise KafkaError(
            ErrorCode.KAFKA_STORAGE_ERROR,
            f"{bucket.url} is empty; fix: run this command where the folder of the workers is mounted",
        )
    topics = [topic_named(OverRedis(engine), name) for name in names]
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
