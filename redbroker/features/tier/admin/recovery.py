"""Restore a lost Redis from the bucket, and decide which cluster owns a bucket."""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import asdict
from datetime import UTC, datetime
from typing import TYPE_CHECKING, TypedDict, cast

from redbroker.app.wiring.engine import open_storage
from redbroker.base.errors import UsageError
from redbroker.base.units import format_count
from redbroker.engine.audit.changes import record_without_engine
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata.durability import Durability
from redbroker.engine.metadata.level import check_level
from redbroker.features.tier.bucket import Bucket
from redbroker.features.tier.owner import Owner
from redbroker.features.tier.recovery import Recovery, choose_cluster

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings


class RestoredTopicRow(TypedDict):
    """What was restored of one topic: the fields of `RestoredTopic`."""

    topic: str
    partitions: int
    records: int
    lost: int
    """The records after those in the bucket, up to the last snapshot."""
    kept: int
    """The partitions that Redis still had."""


class RecoveryReport(TypedDict):
    """What was restored, or would be: the fields of `Recovered`."""

    cluster_id: str
    snapshot_ms: int
    topics: list[RestoredTopicRow]
    groups: int
    offsets: int
    lowered: int
    """The committed offsets that pointed to lost records."""
    problems: list[str]


async def recover(
    settings: Settings,
    may_take_over: Callable[[str], bool],
    *,
    before_ms: int | None,
    missing: bool,
    only_read: bool,
    dry_run: bool,
) -> RecoveryReport | None:
    """Restore Redis from the bucket: the cluster `settings.cluster_id`, or the only one there. Return the result.

    `before_ms` selects the last snapshot before this time. With `missing`, only what Redis lacks is restored. With
    `only_read`, the restored cluster only reads the bucket, and its present owner keeps writing to it.

    Otherwise the restored cluster becomes the owner. If the old one may still run, `may_take_over` is first called with
    a warning. If it returns False, and this is no dry run, nothing is restored and the result is None.
    """
    async with open_storage(settings) as storage:
        bucket = Bucket(await _find_bucket_url(settings, storage))
        cluster_id = settings.cluster_id or await choose_cluster(bucket, storage, MetaKeys(settings.key_prefix))
        durability = Durability(settings, storage.replicas, storage.source)
        recovery = Recovery(storage, settings, durability, bucket, cluster_id)
        other_may_run = await recovery.prepare(before_ms=before_ms, missing=missing)
        if other_may_run and not only_read:
            warning = (
                f"cluster {cluster_id} has written to the bucket in the last minutes. If its Redis still exists, it"
                " will only read the bucket from now on"
            )
            is_confirmed = await asyncio.to_thread(may_take_over, warning)
            if not is_confirmed and not dry_run:
                return None
        recovered = await recovery.run(dry_run=dry_run, only_read=only_read)
    return cast(RecoveryReport, asdict(recovered))


async def claim(settings: Settings) -> None:
    """Make this cluster the owner of its records in the bucket, and write that to the audit log."""
    async with open_storage(settings) as storage:
        keys = MetaKeys(settings.key_prefix)
        await check_level(storage, keys)
        stored_id = await storage.call(keys.cluster, "GET", keys.cluster) or b""
        cluster_id = settings.cluster_id or stored_id.decode()
        if not cluster_id:
            raise UsageError("Redis has no cluster; fix: redbroker tier recover")
        bucket = Bucket(await _find_bucket_url(settings, storage))
        await Owner(storage, keys, bucket, cluster_id).claim()
        await record_without_engine(storage, settings, "claim the bucket", cluster_id=cluster_id)


def describe_recovery(report: RecoveryReport, *, dry_run: bool) -> Iterator[str]:
    """Yield the lines that sum up a recovery for people. They follow the table of its topics."""
    snapshot_time = datetime.fromtimestamp(report["snapshot_ms"] / 1000, UTC)
    # `kept` counts the partitions that Redis still had, and that were therefore not restored.
    restored_topics = [topic for topic in report["topics"] if topic["kept"] < topic["partitions"]]
    verb = "would restore" if dry_run else "restored"
    counts = f"{format_count(len(restored_topics), 'topic')}, {format_count(report['groups'], 'group')}"
    yield f"{verb} cluster {report['cluster_id']}: {counts}"
    yield (
        f"snapshot of {snapshot_time:%Y-%m-%d %H:%M:%S} UTC; later changes are lost, and later records, which are not"
        " counted"
    )
    if report["lowered"]:
        yield f"{format_count(report['lowered'], 'offset')} pointed to lost records, and now to the end of the log"
    yield from report["problems"]
    if not dry_run and len(restored_topics) == len(report["topics"]):
        yield "next: start the workers. Create users again (`redbroker user create NAME`): the bucket has no passwords"


async def _find_bucket_url(settings: Settings, storage: Storage) -> str:
    """Return the setting `tier_url`, or else the URL that the cluster has stored. Raises `UsageError` without both."""
    if settings.tier_url:
        return settings.tier_url
    key = MetaKeys(settings.key_prefix).tier
    stored_url: bytes | None = await storage.call(key, "HGET", key, "url")
    if not stored_url:
        raise UsageError("no bucket; fix: name it, or set tier_url")
    return stored_url.decode()
