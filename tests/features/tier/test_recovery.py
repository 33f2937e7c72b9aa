"""An emptied Redis gets its topics, records and offsets back from the bucket."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine, open_storage
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata.level import LEVEL, VERSIONS
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.metadata.topics import Topics
from redbroker.engine.metadata.workers import CLUSTER_ID
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits
from redbroker.engine.slots import key_slot
from redbroker.engine.storage import StorageError
from redbroker.features.tier.admin.recovery import claim, recover
from redbroker.features.tier.bucket import Bucket
from redbroker.features.tier.checking import Checking
from redbroker.features.tier.objects import LogObject
from redbroker.features.tier.owner import Owner
from redbroker.features.tier.recovery import Recovery
from redbroker.features.tier.snapshots import Snapshots
from redbroker.features.tier.tier import WorkerTier
from redbroker.settings.config import Settings
from tests.support import delayed_events
from tests.support.clusters import Cluster
from tests.support.group_positions import Form, commit_position
from tests.support.later_version import lost_in, update
from tests.support.repetitions import in_long
from tests.support.s3 import S3Server
from tests.support.servers import Server
from tests.support.streams_members import join_streams
from tests.support.tiered import (
    LOCAL_NOTHING,
    TIERED,
    clean,
    copied_topic,
    copy,
    in_bucket,
    local_range,
    put,
    read_all,
    snapshots,
    tiered_engine,
    write_snapshot,
)
from tests.support.unread import run_handler, stop_handler

pytestmark = pytest.mark.slow


P0 = TopicPartition("t", 0)


@pytest.fixture
def bucket(tmp_path: Path) -> str:
    return f"file://{tmp_path}/bucket"


async def again(url: str, bucket: str, **how: Any) -> dict[str, Any]:
    """Recover, and answer all questions with yes."""
    options: dict[str, Any] = {"before_ms": None, "missing": False, "only_read": False, "dry_run": False} | how
    settings = Settings(storage_url=url, tier_url=bucket, cluster_id=options.pop("cluster_id", None))
    found = await recover(settings, lambda _: True, **options)
    assert found is not None
    return found


async def filled(engine: Engine) -> tuple[Topic, int]:
    """A topic with records in both places, a group, and configs. Returns how many of its records are copied."""
    topic = await engine.topics.create("t", configs=LOCAL_NOTHING)
    await engine.topics.create("plain", 2, {"retention.ms": "5000"})
    await put(engine, topic, 100)
    await copy(engine, topic)
    copied = (await local_range(engine, topic))[1]
    await put(engine, topic, 10)
    await engine.offsets.commit("behind", [Commit("t", 0, 50, 1, "here")])
    await engine.offsets.commit("ahead", [Commit("t", 0, 219), Commit("plain", 1, 0)])
    await engine.topics.configs.change_broker({"message.max.bytes": "5000"})
    await engine.security.load()
    await engine.security.change(acls={"acl": ""}, users={"SCRAM-SHA-256:ann": "hash"})
    await write_snapshot(engine)
    return topic, copied


@pytest.mark.parametrize("store", ["folder", *in_long("s3")])
async def test_an_emptied_redis_is_restored(valkey: Any, bucket: str, store: str, request: Any) -> None:
    if store == "s3":
        s3: S3Server = request.getfixturevalue("s3")
        bucket = s3.url
    async with tiered_engine(valkey.url, bucket) as engine:
        await engine.workers.raise_level(engine.durability)
        topic, copied = await filled(engine)
        cluster_id = engine.cluster_id
    valkey.flush()

    planned = await again(valkey.url, bucket, dry_run=True)
    assert valkey.command("KEYS", "*") == []
    found = await again(valkey.url, bucket)
    assert found | {"offsets": 0} == planned | {"offsets": 0}
    assert found["topics"] == [
        {"topic": "plain", "partitions": 2, "records": 0, "lost": 0, "kept": 0},
        {"topic": "t", "partitions": 1, "records": copied, "lost": 220 - copied, "kept": 0},
    ]
    assert (found["groups"], found["offsets"], found["lowered"], found["problems"]) == (2, 3, 1, [])

    async with tiered_engine(valkey.url, bucket) as engine:
        assert engine.cluster_id == cluster_id
        needs = MetaKeys("rb").needs
        assert await engine.storage.call(needs, "GET", needs) == f"{LEVEL} {VERSIONS[-1]}".encode()
        assert engine.topics.by_id(topic.id) is not None
        assert engine.topics.configs.broker == {"message.max.bytes": "5000"}
        await engine.security.load()
        assert (engine.security.acls, engine.security.users) == ({"acl": b""}, {})
        assert await read_all(engine, topic) == list(range(copied))
        assert (await engine.offsets.fetch("behind"))[P0][:3] == (50, 1, "here")
        assert (await engine.offsets.fetch("ahead"))[P0].offset == copied
        assert sorted(await engine.groups.group_list.read()) == ["ahead", "behind"]
        await put(engine, topic, 50)
        await copy(engine, topic)
        assert (await local_range(engine, topic))[1] > copied
        assert await read_all(engine, topic) == list(range(copied + 100))
        await engine.offsets.commit("behind", [Commit("t", 0, 60)])

    found = await again(valkey.url, bucket)  # a second run changes nothing
    assert [(each["kept"], each["records"]) for each in found["topics"]] == [(2, 0), (1, 0)]
    async with tiered_engine(valkey.url, bucket) as engine:
        assert await read_all(engine, topic) == list(range(copied + 100))
        assert (await engine.offsets.fetch("behind"))[P0].offset == 60


@pytest.mark.parametrize(("form", "keeps_note"), [("metadata", True), ("journal", False)])
async def test_a_restored_commit_names_no_journal(valkey: Any, bucket: str, form: Form, keeps_note: bool) -> None:
    """No snapshot has the journal. With its name, a lag would leave out records that the group handles again."""
    async with tiered_engine(valkey.url, bucket) as engine:
        await filled(engine)
        await commit_position(engine, [10], 50, form, partition=P0)
        await write_snapshot(engine)
    valkey.flush()
    await again(valkey.url, bucket)
    async with tiered_engine(valkey.url, bucket) as engine:
        commit = (await engine.offsets.fetch("billing"))[P0]
    assert (commit.offset, bool(commit.metadata)) == (10, keeps_note)


async def test_what_a_later_version_has_added_is_restored(valkey: Any, bucket: str) -> None:
    async with tiered_engine(valkey.url, bucket) as engine:
        topic, _ = await filled(engine)
        await engine.shares.of(topic, 0, "busy").move(30)
        topics = {place: value for place, value in update(valkey).items() if place[0] == b"rb:{meta}:topics"}
        await write_snapshot(engine)
    valkey.flush()
    await again(valkey.url, bucket)
    assert len(topics) == 2
    assert not lost_in(valkey, topics)
    async with tiered_engine(valkey.url, bucket) as engine:
        assert (await engine.shares.of(topic, 0, "busy").describe()).next_offset == 30


async def test_share_groups_continue_at_their_first_unfinished_record(valkey: Any, bucket: str) -> None:
    async with tiered_engine(valkey.url, bucket) as engine:
        topic, copied = await filled(engine)
        busy, ahead = (engine.shares.of(topic, 0, name) for name in ("busy", "ahead"))
        await busy.acquire("ann", ShareLimits(), end=60, max_records=60, begin=0)
        done = [Acknowledgement("accept", 0, 29), Acknowledgement("accept", 35, 39)]
        assert await busy.acknowledge("ann", ShareLimits(), done) == []
        await ahead.move(219)
        await snapshots(engine).write(2)
    valkey.flush()
    assert (await again(valkey.url, bucket))["groups"] == 4
    async with tiered_engine(valkey.url, bucket) as engine:
        for name, offset in (("busy", 30), ("ahead", copied)):
            assert (await engine.shares.of(topic, 0, name).describe())[:4] == (offset, offset, 0, {})
        await engine.shares.of(topic, 0, "busy").move(90)
    await again(valkey.url, bucket)
    async with tiered_engine(valkey.url, bucket) as engine:
        assert (await engine.shares.of(topic, 0, "busy").describe()).next_offset == 90


async def test_a_streams_group_continues_at_its_offsets(valkey: Any, bucket: str) -> None:
    async with tiered_engine(valkey.url, bucket) as engine:
        topic = await engine.topics.create("orders", configs=LOCAL_NOTHING)
        await put(engine, topic, 100)
        await copy(engine, topic)
        await join_streams(engine, "counter", "a", commit=50)
        await write_snapshot(engine)
    valkey.flush()
    await again(valkey.url, bucket)
    async with tiered_engine(valkey.url, bucket) as engine:
        await join_streams(engine, "counter", "b")
        assert [each.offset for each in (await engine.offsets.fetch("counter")).values()] == [50]


async def later_snapshot(url: str, bucket: str) -> None:
    """What a worker does that runs meanwhile."""
    async with open_storage(Settings(storage_url=url)) as storage:
        keys = MetaKeys("rb")
        store = Bucket(bucket)
        cluster_id = (await storage.call(keys.cluster, "GET", keys.cluster) or b"").decode()
        owner = Owner(storage, keys, store, cluster_id)
        await owner.claim()
        await Snapshots(storage, "rb", store, cluster_id, owner).write(2)


class Killed(Exception):
    """The process of the recovery was killed."""


@contextlib.asynccontextmanager
async def killed_after(calls: int, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[None]:
    """Every call to Redis after this number fails, as if the process did not exist any more."""
    from redbroker.engine.redis.storage import RedisStorage

    left = calls

    def counted(name: str) -> Any:
        real = getattr(RedisStorage, name)

        def call(self: Any, *args: Any, **how: Any) -> Any:
            nonlocal left
            left -= 1
            if left < 0:
                raise Killed
            return real(self, *args, **how)

        return call

    with monkeypatch.context() as patch:
        for name in ("call", "run", "run_acked"):
            patch.setattr(RedisStorage, name, counted(name))
        yield


@pytest.mark.parametrize("first", [1, *in_long(2, 3)])
async def test_a_recovery_can_be_killed_at_each_step(
    valkey: Any, bucket: str, monkeypatch: pytest.MonkeyPatch, first: int
) -> None:
    async with tiered_engine(valkey.url, bucket) as engine:
        topic, copied = await filled(engine)
    valkey.flush()
    async with tiered_engine(valkey.url, bucket) as engine:  # a worker that was started after the loss
        await write_snapshot(engine)
        new_id = engine.cluster_id
    killed = 0
    refused = 0
    for calls in range(first, 200, 3):
        valkey.flush()
        valkey.command("SET", "rb:{meta}:cluster", new_id)
        async with killed_after(calls, monkeypatch):
            try:
                await again(valkey.url, bucket)
                break
            except* Killed:
                killed += 1
        if (valkey.command("HGET", "rb:{meta}:tier", "recovery") or b"").startswith(b"unfinished"):
            refused += 1
            with pytest.raises(KafkaError, match="recovery has not ended"):
                await later_snapshot(valkey.url, bucket)
        found = await again(valkey.url, bucket)
        assert sum(each["records"] + each["kept"] for each in found["topics"]) > 0
        async with open_engine(Settings(storage_url=valkey.url)) as app:
            assert app.topics.by_id(topic.id) is not None
            assert (await app.offsets.fetch("ahead"))[P0].offset == copied
            assert await local_range(app, topic) == (0, copied, copied)
    assert killed > refused > 5


async def test_objects_of_deleted_records_are_deleted_after_the_recovery(valkey: Any, bucket: str) -> None:
    async with tiered_engine(valkey.url, bucket) as engine:
        topic = await copied_topic(engine, 50)
        await engine.log.trim([(topic, 0, 60)])
        await write_snapshot(engine)
        before = await in_bucket(engine)
    valkey.flush()
    await again(valkey.url, bucket)
    async with tiered_engine(valkey.url, bucket) as engine:
        await clean(engine, topic, due=False)
        assert await in_bucket(engine) == before
        await clean(engine, topic)
        left = [LogObject.read(path.rpartition("/")[2]) for path in await in_bucket(engine)]
        assert all(each is not None and each.last_offset >= 60 for each in left)
        assert await read_all(engine, topic, 60) == list(range(60, 100))


@pytest.mark.parametrize("written", [False, True], ids=["", "new records"])
async def test_an_old_backup_of_redis_gets_the_later_records(bucket: str, *, written: bool) -> None:
    with Server("--save", "") as redis:
        async with tiered_engine(redis.url, bucket) as engine:
            topic = await engine.topics.create("t", configs=LOCAL_NOTHING)
            later = await engine.topics.create("later", configs=LOCAL_NOTHING)
            await put(engine, topic, 50)
            await copy(engine, topic)
            await put(engine, topic, 3)
            redis.command("SAVE")
            for each in (topic, later):
                await put(engine, each, 50)
                await copy(engine, each)
            await write_snapshot(engine)
        redis.restart()
        if written:
            async with tiered_engine(redis.url, bucket) as engine:
                await put(engine, topic, 2)
        found = await again(redis.url, bucket)
        assert [each["kept"] for each in found["topics"]] == [0, int(written)]
        assert len(found["problems"]) == int(written)
        async with tiered_engine(redis.url, bucket) as engine:
            assert await read_all(engine, topic) == list(range(110 if written else 206))
            assert await read_all(engine, later) == list(range(100))
            await put(engine, topic, 10)
            await copy(engine, topic)
            assert await read_all(engine, topic) == list(range(130 if written else 226))


async def test_topics_with_records_are_not_replaced(valkey: Any, bucket: str) -> None:
    async with tiered_engine(valkey.url, bucket) as engine:
        topic, copied = await filled(engine)
    valkey.flush()
    async with open_engine(Settings(storage_url=valkey.url)) as app:
        await app.topics.create("t")  # an app creates its topic again
        other = await app.topics.create("plain")
        await put(app, other, 1)
    with pytest.raises(StorageError, match=r"records of other topics \(plain\).*--missing"):
        await again(valkey.url, bucket)
    found = await again(valkey.url, bucket, missing=True)
    assert [each["topic"] for each in found["topics"]] == ["t"]
    assert "plain: not restored" in found["problems"][0]
    async with tiered_engine(valkey.url, bucket) as engine:
        assert engine.topics.by_id(topic.id) is not None
        assert await read_all(engine, topic) == list(range(copied))
        assert await read_all(engine, other) == [0, 1]


async def test_delayed_events_that_have_survived_come_without_another_send(valkey: Any, bucket: str) -> None:
    async with tiered_engine(valkey.url, bucket) as engine:
        await filled(engine)
        plain = await engine.topics.find("plain")
        assert plain is not None
        await delayed_events.store(engine, plain, [delayed_events.an_event(7, 500)], partition=1)
    valkey.command("DEL", *valkey.command("KEYS", "rb:{meta}:*"))  # as if one master of a cluster came back empty
    await again(valkey.url, bucket)
    async with tiered_engine(valkey.url, bucket) as engine:
        assert [topic.name for topic in engine.topics.list_with_delayed_events()] == ["plain"]
        await delayed_events.wait_for_values(engine, plain, [7], partition=1)


async def test_a_topic_with_only_delayed_events_is_not_replaced(valkey: Any, bucket: str) -> None:
    async with tiered_engine(valkey.url, bucket) as engine:
        await filled(engine)
    valkey.flush()
    async with open_engine(Settings(storage_url=valkey.url)) as app:
        other = await app.topics.create("plain")
        await delayed_events.store(app, other, [delayed_events.an_event(7, delayed_events.HOUR_MS)])
    with pytest.raises(StorageError, match=r"records of other topics \(plain\)"):
        await again(valkey.url, bucket)


async def test_workers_with_a_new_cluster_id_must_stop_first(valkey: Any, bucket: str) -> None:
    async with tiered_engine(valkey.url, bucket) as engine:
        await filled(engine)
        old_id = engine.cluster_id
    valkey.flush()
    async with tiered_engine(valkey.url, bucket) as engine:
        with pytest.raises(StorageError, match=r"new cluster id.*stop them"):
            await again(valkey.url, bucket)
        await engine.workers.deregister()
    assert (await again(valkey.url, bucket))["cluster_id"] == old_id


async def test_workers_that_ran_on_continue_after_the_recovery(valkey: Any, bucket: str) -> None:
    async with tiered_engine(valkey.url, bucket) as engine:
        topic, copied = await filled(engine)
        valkey.flush()
        await engine.workers.refresh()
        for call in (engine.topics.reload(), engine.topics.create("new"), engine.offsets.fetch("behind")):
            with pytest.raises(KafkaError, match="fix: redbroker tier recover"):
                await call
        assert engine.topics.get("t") == topic
        assert engine.part(WorkerTier).owner is not None
        await engine.part(WorkerTier).owner.check()
        assert not engine.part(WorkerTier).owner.owned
        await again(valkey.url, bucket)
        await engine.part(WorkerTier).owner.check()
        assert engine.part(WorkerTier).owner.owned
        await engine.topics.reload()
        assert engine.topics.by_id(topic.id) is not None
        assert await read_all(engine, topic) == list(range(copied))
        await put(engine, topic, 50)
        await copy(engine, topic)
        assert await read_all(engine, topic) == list(range(copied + 100))


async def test_a_new_worker_warns_if_redis_is_empty_but_the_bucket_is_not(
    valkey: Any, bucket: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with tiered_engine(valkey.url, bucket) as engine:
        await filled(engine)
    async with tiered_engine(valkey.url, bucket):
        assert "tier recover" not in caplog.text
    valkey.flush()
    async with tiered_engine(valkey.url, bucket):
        assert f"{bucket} has records of the cluster {engine.cluster_id}" in caplog.text


async def test_the_old_cluster_stops_writing_and_a_test_system_only_reads(
    valkey: Any, redis7: Any, bucket: str
) -> None:
    async with tiered_engine(valkey.url, bucket) as old:
        topic, copied = await filled(old)
        assert old.part(WorkerTier).owner is not None
        questions: list[str] = []
        settings = Settings(storage_url=redis7.url, tier_url=bucket)
        how: dict[str, Any] = {"before_ms": None, "missing": False, "dry_run": False}
        assert await recover(settings, lambda text: bool(questions.append(text)), only_read=False, **how) is None
        assert "will only read the bucket" in questions[0]
        assert redis7.command("KEYS", "*") == []

        await recover(settings, lambda _: False, only_read=True, **how)
        async with tiered_engine(redis7.url, bucket) as test:
            assert await read_all(test, topic) == list(range(copied))
            assert not await test.part(WorkerTier).may_write()
            assert test.part(WorkerTier).owner is not None
            assert "test cluster" in test.part(WorkerTier).owner.explain(await test.part(WorkerTier).owner.compare())[0]
            await old.part(WorkerTier).owner.check()
            assert old.part(WorkerTier).owner.owned

            with pytest.raises(StorageError, match="This Redis owns the bucket"):
                await recover(Settings(storage_url=valkey.url, tier_url=bucket), lambda _: True, only_read=True, **how)
            await old.part(WorkerTier).owner.check()
            assert old.part(WorkerTier).owner.owned

            await claim(settings)
            assert test.part(WorkerTier).owner is not None
            await test.part(WorkerTier).owner.check()
            assert test.part(WorkerTier).owner.owned
            await old.part(WorkerTier).owner.check()
            assert not old.part(WorkerTier).owner.owned


async def test_a_bucket_without_a_cluster_or_with_several_is_an_error(valkey: Any, bucket: str, tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="has no cluster"):
        await again(valkey.url, bucket)
    with pytest.raises(StorageError, match="no snapshot of cluster one"):
        await again(valkey.url, bucket, cluster_id="one")
    for name in ("one", "two"):
        (tmp_path / "bucket/owners").mkdir(exist_ok=True)
        (tmp_path / "bucket/owners" / name).write_text("x")
    with pytest.raises(StorageError, match="--cluster with one of one, two"):
        await again(valkey.url, bucket)
    (tmp_path / "bucket/two/meta").mkdir(parents=True)
    (tmp_path / "bucket/two/meta/1767225600000").write_text("x")
    with pytest.raises(StorageError, match=r"one of one, two \(last written 2026-01-01 00:00 UTC\)"):
        await again(valkey.url, bucket)
    valkey.command("SET", "rb:{meta}:cluster", "two")
    with pytest.raises(StorageError, match="no snapshot of cluster one"):
        await again(valkey.url, bucket)
    valkey.command("HSET", "rb:{meta}:topics", "t", "{}")  # now `two` may be the cluster that is meant
    with pytest.raises(StorageError, match="--cluster with one of one, two"):
        await again(valkey.url, bucket)


@pytest.mark.parametrize("store", ["folder", "s3"])
async def test_a_cluster_is_found_by_its_first_snapshot(valkey: Any, bucket: str, store: str, request: Any) -> None:
    bucket = request.getfixturevalue("s3").url if store == "s3" else bucket
    async with tiered_engine(valkey.url, bucket) as engine:
        await engine.topics.create("t", configs=TIERED)
        await write_snapshot(engine)
        assert engine.part(WorkerTier).bucket is not None
        await engine.part(WorkerTier).bucket.delete([f"owners/{engine.cluster_id}"])
        await engine.part(WorkerTier).bucket.put("other/file", b"")
    valkey.flush()
    assert [each["topic"] for each in (await again(valkey.url, bucket))["topics"]] == ["t"]


async def test_the_snapshot_before_a_damaged_one_is_used(valkey: Any, bucket: str, tmp_path: Path) -> None:
    async with tiered_engine(valkey.url, bucket) as engine:
        await filled(engine)
        (tmp_path / "bucket" / engine.cluster_id / "meta/2").write_text("damaged")
    valkey.flush()
    assert len((await again(valkey.url, bucket))["topics"]) == 2
    with pytest.raises(KafkaError, match="no snapshot"):
        await again(valkey.url, bucket, before_ms=0)


@pytest.mark.parametrize("epochs", [*in_long(1), 2])
async def test_objects_before_a_missing_one_are_kept_until_it_is_back(
    valkey: Any, bucket: str, tmp_path: Path, epochs: int
) -> None:
    async with tiered_engine(valkey.url, bucket) as engine:
        topic = await copied_topic(engine, 50, TIERED)
        if epochs > 1:
            state = engine.log.partitions.get(topic, 0).keys.state
            await engine.storage.call(state, "HSET", state, "rid", "that of another master")
        await put(engine, topic, 50)
        await copy(engine, topic)
        await write_snapshot(engine)
    objects = sorted(await asyncio.to_thread(lambda: list((tmp_path / "bucket").rglob("log/*/0/*"))))
    missing = objects[7].rename(tmp_path / "missing")
    valkey.flush()
    found = await again(valkey.url, bucket)
    assert "7 objects between the offsets 0 and" in found["problems"][0]
    async with tiered_engine(valkey.url, bucket) as engine:
        assert engine.part(WorkerTier).bucket is not None
        start, _, end = await local_range(engine, topic)
        assert 0 < start < end
        assert await read_all(engine, topic, start) == list(range(start, end))
        checking = Checking(
            engine.storage,
            engine.settings,
            engine.topics,
            engine.part(WorkerTier).bucket,
            engine.cluster_id,
            delete=True,
        )
        assert {each.kind for each in (await checking.run()).problems} == {"unknown"}
        await clean(engine, topic)
        assert len(await in_bucket(engine)) == len(objects) - 1
        assert await snapshots(engine).write(2)
    missing.rename(objects[7])
    valkey.flush()
    assert (await again(valkey.url, bucket))["problems"] == []
    async with tiered_engine(valkey.url, bucket) as engine:
        await clean(engine, topic)
        assert await read_all(engine, topic) == list(range(end))


async def test_a_deleted_topic_is_restored(valkey: Any, bucket: str) -> None:
    async with tiered_engine(valkey.url, bucket) as engine:
        topic, copied = await filled(engine)
        other = await engine.topics.create("new", configs=TIERED)
        await put(engine, other, 1)
        await engine.topics.delete("t")
        found = await again(valkey.url, bucket, missing=True, before_ms=1)
        assert {each["topic"]: each["records"] for each in found["topics"]} == {"plain": 0, "t": copied}
        await engine.topics.reload()
        await clean(engine, topic)
        assert await read_all(engine, topic) == list(range(copied))
        assert await read_all(engine, other) == [0, 1]
        await put(engine, topic, 1)

        await engine.topics.delete("t")  # again
        assert not await engine.storage.call(b"rb:{t:0}:log", "EXISTS", b"rb:{t:0}:log")
        await clean(engine, due=False)
        await again(valkey.url, bucket, missing=True)  # from the newest snapshot
        await engine.topics.reload()
        await clean(engine, topic)
        assert await read_all(engine, topic) == list(range(copied))


@pytest.mark.long
async def test_one_master_of_a_redis_cluster_is_lost(cluster: Cluster, bucket: str) -> None:
    """Its partitions come back when they are needed, and its groups by the same command."""
    async with tiered_engine(cluster.url, bucket) as engine:
        topics = [await engine.topics.create(f"t{n}", configs=LOCAL_NOTHING) for n in range(12)]
        for topic in topics:
            await put(engine, topic, 20)
            await copy(engine, topic)
            await engine.offsets.commit(f"g-{topic.name}", [Commit(topic.name, 0, 7)])
        await write_snapshot(engine)
        meta = cluster.master_of(key_slot(b"rb:{meta}:topics"))
        lost = next(node for node in cluster.nodes if node is not meta and node.command("ROLE")[0] == b"master")
        lost.command("FLUSHALL")
        assert await snapshots(engine).write(2)

        for topic in topics:
            found = await read_all(engine, topic)
            assert found == list(range(len(found)))
            assert len(found) >= 30

        async def offsets() -> list[int]:
            return [
                (await engine.offsets.fetch(f"g-{each.name}", [TopicPartition(each.name, 0)]))[(each.name, 0)].offset
                for each in topics
            ]

        assert -1 in await offsets()
        found = await again(cluster.url, bucket, before_ms=1)
        assert sum(each["kept"] for each in found["topics"]) == len(topics)
        assert await offsets() == [7] * len(topics)


async def test_only_the_master_of_the_metadata_is_lost(cluster: Cluster, bucket: str) -> None:
    """The logs on the other masters keep all their records."""
    async with tiered_engine(cluster.url, bucket) as engine:
        topics = [await engine.topics.create(f"t{n}", configs=LOCAL_NOTHING) for n in range(12)]
        for topic in topics:
            await put(engine, topic, 20)
            await copy(engine, topic)
            await put(engine, topic, 1)
        await write_snapshot(engine)
        meta = cluster.master_of(key_slot(b"rb:{meta}:topics"))
        meta.command("FLUSHALL")
        await engine.workers.refresh()
        with pytest.raises(KafkaError, match="tier recover"):
            await engine.topics.reload()
        found = await again(cluster.url, bucket)
        await engine.topics.reload()
        assert 0 < sum(each["kept"] for each in found["topics"]) < len(topics)
        for each, topic in zip(sorted(found["topics"], key=lambda each: int(each["topic"][1:])), topics, strict=True):
            read = await read_all(engine, topic)
            assert read == list(range(42 if each["kept"] else each["records"]))


async def test_workers_from_before_the_loss_do_not_prevent_a_recovery(valkey: Any, bucket: str) -> None:
    """After the loss, any command that opens Redis stores a new cluster id there."""
    async with tiered_engine(valkey.url, bucket) as worker:
        await copied_topic(worker, 5, TIERED)
        await write_snapshot(worker)
        await worker.workers.register("127.0.0.1", 9092, settings=[(CLUSTER_ID, worker.cluster_id)])
        await asyncio.sleep(4 * Topics.gap_s)  # otherwise the worker may notice the loss first
        valkey.flush()
        async with open_engine(Settings(storage_url=valkey.url)) as command:
            assert command.cluster_id != worker.cluster_id
        await worker.workers.refresh()  # it joins again
        assert worker.workers.live()[0].settings
        async with open_storage(Settings(storage_url=valkey.url)) as storage:
            recovery = Recovery(storage, worker.settings, worker.durability, Bucket(bucket), worker.cluster_id)
            await recovery.prepare()
            await worker.workers.register("127.0.0.1", 9092, settings=[(CLUSTER_ID, "another")])
            with pytest.raises(StorageError, match="1 workers run with a new cluster id, another"):
                await recovery.prepare()


async def test_retention_keeps_what_a_handler_owes_after_a_recovery(valkey: Server, bucket: str) -> None:
    async with tiered_engine(valkey.url, bucket) as engine:
        await run_handler(engine, topic="t")
        await stop_handler(engine, topic="t")
        await copied_topic(engine, 20, {"remote.storage.enable": "true"})
        await write_snapshot(engine)
    valkey.command("FLUSHALL")
    await again(valkey.url, bucket)
    async with tiered_engine(valkey.url, bucket) as engine:
        await engine.janitor.trim()
        [bounds] = await engine.log.bounds([(engine.topics.all()["t"], 0)])
        assert (bounds.log_start_offset, bounds.log_end_offset > 0) == (0, True)
        await run_handler(engine, topic="t")
