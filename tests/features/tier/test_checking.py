"""The check finds what is wrong in the bucket, and deletes nothing that may be needed."""

from typing import Any
from uuid import uuid4

import pytest

from redbroker.engine import Engine
from redbroker.engine.metadata.topic import Topic
from redbroker.features.tier.checking import Checking
from redbroker.features.tier.objects import LogObject
from redbroker.features.tier.tier import WorkerTier
from tests.support.tiered import LOCAL_NOTHING, TIERED, clean, copied_topic, copy, in_bucket, local_range, put, read_all

pytestmark = pytest.mark.slow


async def a_topic(engine: Engine, configs: dict[str, str] = LOCAL_NOTHING) -> tuple[Topic, list[str]]:
    """A topic with 100 records in the bucket, and the paths of its objects."""
    topic = await copied_topic(engine, 50, configs)
    paths = [f"{engine.cluster_id}/log/{path}" for path in await in_bucket(engine)]
    assert len(paths) > 3
    return topic, paths


async def problems(
    engine: Engine, *topics: Topic, read: bool = False, fix: bool = False
) -> list[tuple[str, int | None, int | None]]:
    """Kind and offsets of each problem."""
    bucket = engine.part(WorkerTier).bucket
    assert bucket is not None
    checking = Checking(
        engine.storage,
        engine.settings,
        engine.topics,
        bucket,
        engine.cluster_id,
        read=read,
        delete=fix,
        copy_again=fix,
    )
    return [(each.kind, each.first_offset, each.last_offset) for each in (await checking.run(topics)).problems]


def offsets(path: str) -> tuple[int, int]:
    found = LogObject.read(path.rpartition("/")[2])
    assert found is not None
    return found.first_offset, found.last_offset


async def add(engine: Engine, path: str, **changes: Any) -> str:
    """Put an object beside this one, with another name."""
    folder, _, name = path.rpartition("/")
    found = LogObject.read(name)
    bucket = engine.part(WorkerTier).bucket
    assert found is not None
    assert bucket is not None
    added = f"{folder}/{found._replace(token='0' * 8, **changes)}"
    await bucket.put(added, b"")
    return added.partition("/log/")[2]


async def test_nothing_is_wrong_with_what_workers_have_written(engine: Engine) -> None:
    topic, paths = await a_topic(engine)
    await engine.log.trim([(topic, 0, 50)])
    await copied_topic(engine, 20, name="deleted")
    await engine.topics.delete("deleted")
    assert await problems(engine, read=True, fix=True) == []
    assert len(await in_bucket(engine)) > len(paths)


async def test_records_are_deleted_up_to_the_middle_of_a_batch(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs=LOCAL_NOTHING)
    await put(engine, topic, 50)
    await engine.log.trim([(topic, 0, 15)])
    await copy(engine, topic)
    assert await read_all(engine, topic, 15) == list(range(15, 100))
    assert await problems(engine, read=True) == []


async def test_records_that_the_bucket_has_lost(engine: Engine) -> None:
    topic, paths = await a_topic(engine)
    assert engine.part(WorkerTier).bucket is not None
    await engine.part(WorkerTier).bucket.delete([paths[1]])
    await add(engine, paths[0])
    lost = ("lost", *offsets(paths[1]))
    unknown = ("unknown", *offsets(paths[0]))
    assert await problems(engine, topic, fix=True) == [unknown, lost]
    await clean(engine, topic)
    assert len(await in_bucket(engine)) == len(paths), "while records are missing, nothing is deleted"


async def test_a_missing_object_whose_records_are_in_redis_is_copied_again(engine: Engine) -> None:
    topic, paths = await a_topic(engine, TIERED)
    assert engine.part(WorkerTier).bucket is not None
    await engine.part(WorkerTier).bucket.delete([paths[1]])
    assert await problems(engine, topic) == [("missing", *offsets(paths[1]))]
    assert await problems(engine, topic, fix=True) == [("missing", *offsets(paths[1]))]
    await copy(engine, topic)
    assert await problems(engine, topic, read=True) == []
    topic = await engine.topics.configure("t", {"local.retention.ms": "1"})
    await copy(engine, topic)
    await clean(engine, topic)
    assert (await local_range(engine, topic))[1] > offsets(paths[2])[1]
    assert await read_all(engine, topic) == list(range(100))
    assert await problems(engine, topic, read=True) == []


async def test_wrong_bytes_are_found_by_reading_all(engine: Engine) -> None:
    topic, paths = await a_topic(engine)
    bucket = engine.part(WorkerTier).bucket
    assert bucket is not None
    data = bytearray(await bucket.get(paths[2], 0, 1_000_000))
    data[-100] ^= 1
    await bucket.put(paths[2], data)
    await bucket.put(paths[3], await bucket.get(paths[0], 0, 1_000_000))
    assert await problems(engine, topic) == []
    assert await problems(engine, topic, read=True) == [("damaged", *offsets(path)) for path in paths[2:4]]


async def test_an_object_that_no_copy_has_recorded_is_deleted_a_day_later(engine: Engine) -> None:
    topic, paths = await a_topic(engine)
    added = await add(engine, paths[1])
    before = await in_bucket(engine)
    assert await problems(engine) == [("unneeded", *offsets(paths[1]))]
    await clean(engine, topic)
    assert added in await in_bucket(engine), "without --fix, nothing changes"
    assert await problems(engine, fix=True) == [("unneeded", *offsets(paths[1]))]
    await clean(engine, topic, due=False)
    assert added in await in_bucket(engine)
    assert await problems(engine) == []
    await clean(engine, topic)
    assert await in_bucket(engine) == [each for each in before if each != added]


async def test_objects_that_may_be_the_only_copy_stay(engine: Engine) -> None:
    topic, paths = await a_topic(engine)
    _, last = offsets(paths[-1])
    await add(engine, paths[1], leader_epoch=7)
    await add(engine, paths[-1], first_offset=last + 1, last_offset=last + 50)
    before = await in_bucket(engine)
    expected = [("unknown", *offsets(paths[1])), ("unknown", last + 1, last + 50)]
    assert await problems(engine, fix=True) == expected
    await clean(engine, topic)
    assert await in_bucket(engine) == before


async def test_an_object_of_deleted_records_is_not_needed(engine: Engine) -> None:
    topic, paths = await a_topic(engine)
    await engine.log.trim([(topic, 0, 99)])
    await clean(engine, topic)
    await add(engine, paths[0])
    assert await problems(engine, fix=True) == [("unneeded", *offsets(paths[0]))]


async def test_an_object_whose_name_redis_has_lost_stays(engine: Engine) -> None:
    topic, paths = await a_topic(engine)
    keys = engine.log.partitions.get(topic, 0).keys
    await engine.storage.call(keys.objects, "ZREM", keys.objects, paths[2].rpartition("/")[2])
    assert await problems(engine, fix=True) == [(kind, *offsets(paths[2])) for kind in ("lost", "unknown")]
    await clean(engine, topic)
    assert len(await in_bucket(engine)) == len(paths)


async def test_a_topic_that_redis_does_not_know_is_reported(engine: Engine) -> None:
    topic, paths = await a_topic(engine)
    bucket = engine.part(WorkerTier).bucket
    assert bucket is not None
    await bucket.put(paths[0].replace(topic.id.hex, uuid4().hex), b"")
    assert await problems(engine, fix=True) == [("unknown topic", None, None)]
    await clean(engine, topic)
    assert len(await in_bucket(engine)) == len(paths) + 1


async def test_workers_find_lost_records_and_unneeded_objects_by_themselves(
    engine: Engine, caplog: pytest.LogCaptureFixture
) -> None:
    topic, paths = await a_topic(engine)
    bucket = engine.part(WorkerTier).bucket
    partition = engine.log.partitions.get(topic, 0)
    stats = engine.part(WorkerTier).stats
    assert bucket is not None
    checking = Checking(engine.storage, engine.settings, engine.topics, bucket, engine.cluster_id, delete=True)
    await add(engine, paths[0])
    await checking.watch_one(partition, stats)
    await clean(engine, topic)
    assert (len(await in_bucket(engine)), stats.failures["check"]) == (len(paths), 0)
    await bucket.delete([paths[1]])
    await checking.watch_one(partition, stats)
    first, last = offsets(paths[1])
    assert f"t:0: the bucket lacks records, for example with the offsets {first} to {last}." in caplog.text
    assert stats.failures["check"] == 1
