"""The sizes and waiting times of tiered partitions, compared with the files in the bucket."""

import time
import uuid
from pathlib import Path

import pytest

from redbroker.engine import Engine
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.features.tier.log_object import HEAD_BYTES
from redbroker.features.tier.status import TierStatus, compute_overdue, load_tier_status
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.tiered import LOCAL_NOTHING, TIERED, copied_topic, copy, put

pytestmark = pytest.mark.slow


MIB = 1024 * 1024


async def status(engine: Engine, topic: Topic) -> TierStatus:
    [found] = await load_tier_status(engine.storage, engine.settings, [(topic, 0)])
    [partition] = await engine.status.load_partitions([(topic, 0)])
    assert isinstance(found, TierStatus) and partition
    assert (partition.nbytes, partition.bucket_bytes) == (found.local_bytes, found.bucket_bytes)
    return found


async def needed_bytes(engine: Engine, topic: Topic, folder: Path) -> int:
    """The size of the batches in all objects that the partition still has."""
    key = engine.log.partitions.get(topic, 0).keys.objects
    names = {name.decode() for name in await engine.storage.call(key, "ZRANGE", key, 0, -1)}
    return batches_in(folder, names)


def batches_in(folder: Path, names: set[str]) -> int:
    sizes = [path.stat().st_size - HEAD_BYTES for path in folder.rglob("*") if path.name in names]
    assert len(sizes) == len(names)
    return sum(sizes)


async def test_the_size_in_the_bucket_is_that_of_the_objects(engine: Engine, tmp_path: Path) -> None:
    topic = await engine.topics.create("t", configs=LOCAL_NOTHING)
    await put(engine, topic, 60, at_ms=-1_000)  # without timestamps
    await copy(engine, topic)
    assert (await status(engine, topic)).bucket_bytes == await needed_bytes(engine, topic, tmp_path) > 100_000
    for before in (50, 110, 120):  # after the last one, no object is left
        await engine.log.trim([(topic, 0, before)])
        assert (await status(engine, topic)).bucket_bytes == await needed_bytes(engine, topic, tmp_path)
    await put(engine, topic, 3)
    await engine.log.trim([(topic, 0, 124)])  # records that were never copied
    await put(engine, topic, 20)
    await copy(engine, topic)
    assert (await status(engine, topic)).bucket_bytes == await needed_bytes(engine, topic, tmp_path) > 40_000


async def test_records_wait_since_they_came_and_not_since_the_last_copy(engine: Engine) -> None:
    topic = await copied_topic(engine, 10, TIERED)
    assert (await status(engine, topic))[4:] == (0, 0)
    keys = engine.log.partitions.get(topic, 0).keys
    now_ms = int(time.time() * 1000)
    await engine.storage.call(keys.state, "HSET", keys.state, "tiered_ms", now_ms - 500_000)
    batch = build_batch([Record(0, now_ms - 100_000, None, b"x")])
    await engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=5_000)
    found = await status(engine, topic)
    assert (found.waiting_bytes, 100 <= found.waiting_s < 110) == (len(batch), True)


async def test_old_records_that_were_sent_now_have_not_waited_for_years(engine: Engine) -> None:
    topic = await copied_topic(engine, 10, TIERED)
    await put(engine, topic, 1, at_ms=1)
    assert (await status(engine, topic)).waiting_s < 10


@pytest.mark.parametrize(
    ("waiting_bytes", "waiting_s", "late_bytes", "late_s"),
    [
        (1 * MIB, 3_500, 0, 0),  # less than an object, for less than an hour
        (1 * MIB, 3_700, 1 * MIB, 100),
        (32 * MIB, 60, 0, 0),  # just complete
        (320 * MIB, 600, 320 * MIB, 540),  # the first of ten objects was complete after a minute
        (33 * MIB, 4_000, 33 * MIB, 400),
    ],
)
def test_copies_are_late_if_an_object_was_due(
    waiting_bytes: int, waiting_s: float, late_bytes: int, late_s: float
) -> None:
    status = TierStatus(waiting_bytes, 0, 0, None, waiting_bytes, waiting_s)
    topic = Topic("t", uuid.uuid4(), 1, TIERED)
    assert compute_overdue(status, topic, Settings()) == (late_bytes, pytest.approx(late_s))
    stopped = Topic("t", uuid.uuid4(), 1, {**TIERED, "remote.log.copy.disable": "true"})
    assert compute_overdue(status, stopped, Settings()) == (0, 0)
