"""An engine like that of a worker with a bucket, whose steps a test runs itself."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from redbroker.app.wiring.engine import open_engine
from redbroker.engine import Engine
from redbroker.engine.keys import MetaKeys
from redbroker.engine.log.log import Append, Appended, Read, ReadResult
from redbroker.engine.metadata.topic import Topic
from redbroker.features.tier.snapshots import Snapshots
from redbroker.features.tier.tier import WorkerTier
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch, iter_records

TIERED = {"remote.storage.enable": "true", "retention.ms": "-1"}
LOCAL_NOTHING = {**TIERED, "local.retention.ms": "1"}
"""Redis keeps only what is not in the bucket."""


@contextlib.asynccontextmanager
async def tiered_engine(url: str, bucket: Path | str, *, port: int = 9092, **settings: Any) -> AsyncIterator[Engine]:
    """An engine that is registered as a worker. Nothing is copied until a test calls `copy`."""
    tier_url = bucket if isinstance(bucket, str) else f"file://{bucket}"
    given = {"tier_object_bytes": 20_000, "tier_upload_ms": 100, "num_partitions": 1} | settings
    async with open_engine(Settings(storage_url=url, tier_url=tier_url, **given)) as engine:
        await engine.part(WorkerTier).open()
        await engine.workers.register("127.0.0.1", port)
        yield engine


async def put(engine: Engine, topic: Topic, count: int, *, at_ms: int = 1_000, size: int = 1_000) -> None:
    """Append this many batches of two records each. The value of a record begins with its offset."""
    [bounds] = await engine.log.bounds([(topic, 0)])
    appends = []
    for first in range(bounds.log_end_offset, bounds.log_end_offset + 2 * count, 2):
        records = [Record(i, at_ms + first + i, b"k", b"%d " % (first + i) + bytes(size), []) for i in range(2)]
        appends.append(Append.of(topic, 0, build_batch(records)))
    for result in await engine.log.append(appends, acks=-1, timeout_ms=5_000):
        assert isinstance(result, Appended), result


async def copy(engine: Engine, topic: Topic) -> None:
    """Copy all that is due, and let retention remove what it may."""
    assert engine.part(WorkerTier).copying is not None
    partition = engine.log.partitions.get(topic, 0)
    await engine.part(WorkerTier).copying.copy_all([partition])
    while (await engine.janitor.retention.step(partition))[1]:
        pass


async def copied_topic(engine: Engine, batches: int, configs: dict[str, str] = LOCAL_NOTHING, name: str = "t") -> Topic:
    """Create a topic, `put` this many batches, and `copy` them."""
    topic = await engine.topics.create(name, configs=configs)
    await put(engine, topic, batches)
    await copy(engine, topic)
    return topic


def snapshots(engine: Engine) -> Snapshots:
    """The snapshots of this cluster, for a worker that has written none."""
    assert engine.part(WorkerTier).bucket is not None
    assert engine.part(WorkerTier).owner is not None
    return Snapshots(
        engine.storage,
        engine.settings.key_prefix,
        engine.part(WorkerTier).bucket,
        engine.cluster_id,
        engine.part(WorkerTier).owner,
    )


async def write_snapshot(engine: Engine) -> None:
    """Write a snapshot, as a worker does each minute."""
    assert engine.part(WorkerTier).owner is not None
    await engine.part(WorkerTier).owner.claim()
    assert await snapshots(engine).write(1)


async def in_bucket(engine: Engine) -> list[str]:
    """The paths of all objects with records, without the cluster id."""
    assert engine.part(WorkerTier).bucket is not None
    prefix = f"{engine.cluster_id}/log/"
    return [path.removeprefix(prefix) async for page in engine.part(WorkerTier).bucket.list(prefix) for path, _ in page]


async def clean(engine: Engine, *topics: Topic, due: bool = True) -> None:
    """Delete old objects, as a worker does each minute. `due`: as if an hour had passed."""
    cleaning = engine.part(WorkerTier).cleaning
    partitions = [engine.log.partitions.get(topic, 0) for topic in topics]
    assert cleaning is not None
    if due:
        for key in (MetaKeys(engine.settings.key_prefix).waste, *(each.keys.waste for each in partitions)):
            for entry in await engine.storage.call(key, "ZRANGE", key, 0, -1):
                await engine.storage.call(key, "ZADD", key, 1, entry)
    await cleaning.clean_all(partitions)
    await cleaning.clean_topics()


async def read_all(engine: Engine, topic: Topic, offset: int = 0, *, nbytes: int = 30_000, **how: Any) -> list[int]:
    """The numbers in the values of all records from an offset on."""
    found: list[int] = []
    while True:
        [result] = await engine.log.read([Read(topic, 0, offset, nbytes, **how)], max_bytes=nbytes)
        assert isinstance(result, ReadResult), result
        batches = [(each.batch, each.base_offset) for each in result.batches]
        if not batches:
            assert offset >= result.high_watermark, (offset, result)
            return found
        for batch, base in batches:
            for number, record in enumerate(iter_records(batch)):
                if base + number >= offset:
                    found.append(int(record.value.split()[0]))
        offset = result.batches[-1].next_offset


async def local_range(engine: Engine, topic: Topic) -> tuple[int, int, int]:
    """The log start offset, the first offset in Redis, and the log end offset."""
    state = await engine.log.partitions.load_state(engine.log.partitions.get(topic, 0))
    return state.log_start_offset, state.local_start_offset, state.log_end_offset
