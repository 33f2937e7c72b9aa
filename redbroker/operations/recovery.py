"""Restore a lost Redis from the bucket, and decide which cluster owns a bucket."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import asdict
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import UsageError
from redbroker.engine import Engine
from redbroker.engine.audit.changes import record_alone
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata.durability import Durability
from redbroker.engine.metadata.level import check_level
from redbroker.engine.tier.bucket import Bucket
from redbroker.engine.tier.owner import Owner
from redbroker.engine.tier.recovery import Recovery, choose_cluster
from redbroker.operations.wording import counted

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings


async def recover(
    settings: Settings,
    may_take_over: Callable[[str], bool],
    *,
    before_ms: int | None,
    missing: bool,
    only_read: bool,
    dry_run: bool,
) -> dict[str, Any] | None:
    """Restore the cluster `settings.cluster_id`, or the only one in the bucket. Returns the result as JSON values.

    If another cluster with this id may still run, `may_take_over` decides. If it returns False, the result is None.
    """
    async with Engine.connect(settings) as storage:
        bucket = Bucket(await _url(settings, storage))
        cluster_id = settings.cluster_id or await choose_cluster(bucket, storage, MetaKeys(settings.key_prefix))
        durability = Durability(settings, storage.replicas, storage.source)
        recovery = Recovery(storage, settings, durability, bucket, cluster_id)
        alive = await recovery.prepare(before_ms=before_ms, missing=missing)
        if alive and not only_read:
            question = (
                f"cluster {cluster_id} has written to the bucket in the last minutes. If its Redis still exists, it"
                " will only read the bucket from now on"
            )
            if not await asyncio.to_thread(may_take_over, question) and not dry_run:
                return None
        found = await recovery.run(dry_run=dry_run, only_read=only_read)
    return asdict(found)


async def claim(settings: Settings) -> None:
    """Make this cluster the owner of its records in the bucket."""
    async with Engine.connect(settings) as storage:
        keys = MetaKeys(settings.key_prefix)
        await check_level(storage, keys)
        stored = await storage.call(keys.cluster, "GET", keys.cluster)
        cluster_id = settings.cluster_id or (stored.decode() if stored else "")
        if not cluster_id:
            raise UsageError("Redis has no cluster; fix: redbroker tier recover")
        await Owner(storage, keys, Bucket(await _url(settings, storage)), cluster_id).claim()
        await record_alone(storage, settings, "claim the bucket", cluster_id=cluster_id)


def recovery_text(found: dict[str, Any], *, dry_run: bool) -> Iterator[str]:
    """The lines after the table of topics."""
    at = datetime.fromtimestamp(found["snapshot_ms"] / 1000, UTC)
    restored = [each for each in found["topics"] if each["kept"] < each["partitions"]]
    counts = f"{counted(len(restored), 'topic')}, {counted(found['groups'], 'group')}"
    yield f"{'would restore' if dry_run else 'restored'} cluster {found['cluster_id']}: {counts}"
    yield f"snapshot of {at:%Y-%m-%d %H:%M:%S} UTC; later changes are lost, and later records, which are not counted"
    if found["lowered"]:
        yield f"{counted(found['lowered'], 'offset')} pointed to lost records, and now to the end of the log"
    yield from found["problems"]
    if not dry_run and len(restored) == len(found["topics"]):
        yield "next: start the workers. Create users again (redbroker user): the bucket has no passwords"


async def _url(settings: Settings, storage: Storage) -> str:
    """The bucket of the setting `tier_url`, or of the cluster."""
    key = MetaKeys(settings.key_prefix).tier
    url = settings.tier_url or (await storage.call(key, "HGET", key, "url") or b"").decode()
    if not url:
        raise UsageError("no bucket; fix: name it, or set tier_url")
    return url
