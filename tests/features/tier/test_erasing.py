"""After an erasure, no object has the records of the key, and all other records are as before."""

import asyncio
import contextlib
import itertools
import logging
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.engine import Engine
from redbroker.engine.erasure.selection import Selection
from redbroker.features.tier import erasing
from redbroker.features.tier.admin.recovery import recover
from redbroker.features.tier.bucket import Bucket
from redbroker.features.tier.status import load_tier_status
from redbroker.features.tier.tier import WorkerTier
from redbroker.settings.config import Settings
from tests.support.bad_bucket import BadBucket
from tests.support.command import own_process
from tests.support.erasure import find_in_bucket, find_in_redis
from tests.support.errors import raises_code
from tests.support.gates import Gate
from tests.support.log_transactions import LogWriter, read_committed
from tests.support.repetitions import in_long, seeds
from tests.support.s3 import S3Server
from tests.support.servers import Server
from tests.support.tiered import (
    LOCAL_NOTHING,
    TIERED,
    clean,
    copy,
    in_bucket,
    local_range,
    tiered_engine,
    write_snapshot,
)
from tests.support.tiered_shop import ANN, BOB, OTHERS, SMALL, Shop, secrets_of
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


@pytest.fixture
async def engine(request: Any, valkey: Server, tmp_path: Path) -> AsyncIterator[Engine]:
    store = getattr(request, "param", "folder")
    url = request.getfixturevalue("s3").url if store == "s3" else tmp_path / "bucket"
    redis = request.getfixturevalue("cluster") if store == "redis cluster" else valkey
    async with tiered_engine(redis.url, url, **SMALL) as engine:
        yield engine


@pytest.fixture
async def shop(engine: Engine) -> Shop:
    return Shop(engine, await engine.topics.create("orders", configs=LOCAL_NOTHING))


@pytest.fixture
async def copied(shop: Shop) -> Shop:
    """All its records are only in the bucket."""
    await shop.fill(30)
    await shop.copy_all()
    assert await shop.search()
    return shop


@contextlib.asynccontextmanager
async def other_process(shop: Shop) -> AsyncIterator[Engine]:
    """The engine of a command or a service. It reads through the worker."""
    async with open_engine(Settings(storage_url=shop.engine.settings.storage_url)) as engine:
        yield engine


async def recover_all(valkey: Server, bucket_url: str) -> None:
    valkey.flush()
    settings = Settings(storage_url=valkey.url, tier_url=bucket_url)
    report = await recover(settings, lambda _: True, before_ms=None, missing=False, only_read=False, dry_run=False)
    assert report["problems"] == []


@pytest.mark.parametrize("engine", ["folder", *in_long("s3", "redis cluster")], indirect=True)
async def test_only_the_records_of_the_key_leave_the_bucket(copied: Shop, caplog: pytest.LogCaptureFixture) -> None:
    offsets = [record.offset for record in copied.expected if record.key == ANN]
    async with other_process(copied) as service, other_process(copied) as command:
        assert await copied.read() == await copied.read(service) == copied.expected  # fills the caches
        eraser = command.extensions.create_bucket_eraser(command)
        partition = command.log.partitions.get(copied.topic, 0)
        assert [offset async for offset in eraser.find(partition, Selection(ANN))] == offsets
        assert await copied.erase(engine=command) == len(offsets)
        assert await copied.read(service) == copied.expected
    await copied.verify()
    assert await copied.list_problems() == set()
    assert await copied.search(BOB)
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


async def test_only_objects_with_the_key_are_written(shop: Shop) -> None:
    for keys in (OTHERS, (ANN,), OTHERS):
        await shop.fill(3, keys)
        await shop.copy_all()
    before = await in_bucket(shop.engine)
    contents = [await shop.bucket.get(f"{shop.engine.cluster_id}/log/{path}", 0, 1 << 20) for path in before]
    others = [
        path for path, data in zip(before, contents, strict=True) if not find_in_bucket([bytes(data)], b"<%b>" % ANN)
    ]
    await shop.erase()
    after = await in_bucket(shop.engine)
    assert [path for path in after if path in before] == others
    assert [path[:-8] for path in after] == [path[:-8] for path in before], "only the token changes"
    await shop.verify()  # some objects have no record left
    assert await shop.erase() == 0
    assert await in_bucket(shop.engine) == after


async def test_a_later_record_with_the_key_stays(shop: Shop) -> None:
    await shop.send(ANN, BOB, ANN)
    await shop.copy_all()
    eraser = shop.engine.extensions.create_bucket_eraser(shop.engine)
    assert await eraser.erase(shop.partition, Selection(ANN), end_offset=2) == 1
    assert await shop.read() == shop.expected[1:]


async def test_records_in_both_places_and_in_redis_only(engine: Engine, valkey: Server) -> None:
    shop = Shop(engine, await engine.topics.create("orders", configs=TIERED))
    await shop.fill(20)
    await shop.copy_all()
    await shop.fill(20)
    assert await shop.erase() == 0
    assert find_in_redis(valkey, *secrets_of(ANN)) == []
    await shop.copy_all()
    await shop.verify()
    [status] = await load_tier_status(engine.storage, engine.settings, [(shop.topic, 0)])
    assert status.waiting_bytes == 0


async def test_deleted_records_leave_the_bucket_too(copied: Shop) -> None:
    """Some are in objects that wait for their deletion, and one is in the first object of the log."""
    start_offset = copied.end_offset + 1
    await copied.send(ANN, BOB)
    await copied.copy_all()
    await copied.engine.log.trim([(copied.topic, 0, start_offset)])
    copied.expected = copied.expected[start_offset:]
    assert await copied.erase() == 0
    await copied.verify()
    await clean(copied.engine, copied.topic)
    assert len(await in_bucket(copied.engine)) == 1, "rewritten objects are deleted in place of the old ones"


async def test_a_topic_that_is_not_tiered_any_more(copied: Shop) -> None:
    engine = copied.engine
    await engine.extensions.create_bucket_retention(engine).leave_bucket(copied.partition, copied.end_offset)
    untiered = {"remote.storage.enable": "false", "remote.log.delete.on.disable": "true"}
    copied.topic = await engine.topics.configure("orders", untiered, unset=["local.retention.ms"])
    assert not copied.partition.topic.tiered
    never_tiered = engine.log.partitions.get(await engine.topics.create("plain"), 0)
    assert not await engine.extensions.create_bucket_eraser(engine).check(never_tiered)
    await copied.erase()
    assert await copied.search() == []


async def test_an_object_that_redis_does_not_know_keeps_its_other_records(copied: Shop, tmp_path: Path) -> None:
    """It is from before a failover, and has offsets after the end of the log. A killed upload has left a file, too."""
    *_, last = sorted((tmp_path / "bucket").glob("*/log/*/0/*"))
    await copied.send(ANN, BOB)
    await copied.copy_all()
    [lost] = [path for path in last.parent.iterdir() if path > last]
    shutil.copy(lost, lost.with_name(f"{lost.name[:-8]}00000000#1"))
    keys = copied.partition.keys
    await copied.engine.storage.call(keys.objects, "ZREM", keys.objects, lost.name)
    eraser = copied.engine.extensions.create_bucket_eraser(copied.engine)
    await eraser.erase(copied.partition, Selection(ANN), end_offset=copied.end_offset - 2)
    assert await copied.search() == []
    await clean(copied.engine, copied.topic)
    [rewritten] = last.parent.glob(f"{lost.name[:-8]}*")
    assert find_in_bucket([rewritten.read_bytes()], *secrets_of(BOB))


async def test_aborted_records_stay_aborted(shop: Shop) -> None:
    writer = LogWriter(shop.engine.log, shop.topic, 7)
    for commit in (False, True, False, True):
        await writer.write((ANN, b"<%b>" % ANN), size=2_000)
        await writer.write((BOB, b"%d" % commit), (ANN, b"<%b>" % ANN), size=2_000)
        shop.end_offset = await writer.end(commit=commit) + 1
    await shop.copy_all()
    await shop.erase()
    assert await shop.search() == []
    assert await read_committed(shop.engine.log, shop.topic) == [(5, b"1"), (13, b"1")]


async def test_searches_by_time_find_the_records_that_stay(copied: Shop) -> None:
    await copied.send(BOB, ANN)
    await copied.copy_all()
    await copied.erase()
    tier = copied.engine.log.partitions.tier
    await local_range(copied.engine, copied.topic)
    latest = await tier.find_max_time(copied.partition, 0)
    assert latest.offset >= copied.expected[-1].offset  # or a filler after it
    for record in copied.expected:
        assert (await tier.find_time(copied.partition, record.timestamp, record.offset)).offset == record.offset


async def test_retention_deletes_rewritten_objects(copied: Shop) -> None:
    await copied.erase()
    topic = await copied.engine.topics.configure("orders", {"retention.ms": "1000"})
    await copy(copied.engine, topic)
    await clean(copied.engine, copied.topic)
    assert await in_bucket(copied.engine) == []


# --- other writers -------------------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def copy_in_flight(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[Gate, asyncio.Task[None]]]:
    """A worker has read records with the key from Redis, and its upload waits at the gate."""
    await shop.fill(6, (ANN, BOB))
    await shop.engine.part(WorkerTier).may_write()
    gate = Gate(monkeypatch, shop.bucket, "put")
    copying = asyncio.create_task(shop.copy_all())
    await gate.is_reached.wait()
    yield gate, copying
    await copying


async def test_a_copy_in_flight_is_awaited(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    async with copy_in_flight(shop, monkeypatch) as (gate, _), other_process(shop) as command:
        erasure = asyncio.create_task(shop.erase(engine=command))
        await asyncio.wait([erasure], timeout=0.3)
        assert not erasure.done()
        gate.is_open.set()
        await erasure
    await shop.verify()


async def test_a_slow_copy_that_has_lost_its_lease_is_awaited(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(erasing, "UPLOAD_POLL_S", 0.05)
    keys = shop.partition.keys
    async with copy_in_flight(shop, monkeypatch) as (gate, _), other_process(shop) as command:
        await shop.engine.storage.call(keys.janitor, "HSET", keys.janitor, "until", 0)
        erasure = asyncio.create_task(shop.erase(engine=command))
        await until(lambda: shop.engine.storage.call(keys.waste, "ZCARD", keys.waste))
        await asyncio.wait([erasure], timeout=0.3)
        assert not erasure.done()
        gate.is_open.set()
        await erasure
    await shop.verify()


async def test_a_worker_that_wakes_after_the_erasure_deletes_its_copy(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erasing, "UPLOAD_S_MAX", 0.1)
    keys = shop.partition.keys
    async with copy_in_flight(shop, monkeypatch) as (gate, _), other_process(shop) as command:
        await shop.engine.storage.call(keys.janitor, "HSET", keys.janitor, "until", 0)
        await shop.erase(engine=command)
        gate.is_open.set()
    await clean(shop.engine, shop.topic, due=False)
    await shop.verify()


async def test_an_erasure_that_has_lost_its_lease_brings_nothing_back(
    copied: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its object still has the records of the key that another erasure has removed meanwhile."""
    keys = copied.partition.keys
    async with other_process(copied) as command:
        command.part(WorkerTier).bucket = Bucket(copied.bucket.url)
        gate = Gate(monkeypatch, command.part(WorkerTier).bucket, "put")
        monkeypatch.setattr(erasing.PartitionFolder, "_renew_lease", lambda *_: asyncio.sleep(0))
        paused = asyncio.create_task(copied.erase(BOB, command))
        await gate.is_reached.wait()
        await copied.engine.storage.call(keys.janitor, "HSET", keys.janitor, "until", 0)
        await copied.erase()
        gate.is_open.set()
        with raises_code(ErrorCode.KAFKA_STORAGE_ERROR, "repeat the erasure"):
            await paused
    await clean(copied.engine, copied.topic, due=False)
    await copied.verify()


async def test_the_lease_outlasts_a_slow_upload(copied: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    key = copied.partition.keys.janitor
    async with open_engine(Settings(storage_url=copied.engine.settings.storage_url, janitor_lease_ms=200)) as command:
        command.part(WorkerTier).bucket = Bucket(copied.bucket.url)
        gate = Gate(monkeypatch, command.part(WorkerTier).bucket, "put")
        erasure = asyncio.create_task(copied.erase(engine=command))
        await gate.is_reached.wait()
        first_end_ms = int(await command.storage.call(key, "HGET", key, "until"))

        async def is_renewed() -> bool:
            return int(await command.storage.call(key, "HGET", key, "until")) > first_end_ms + 200

        await until(is_renewed)
        gate.is_open.set()
        await erasure


async def test_two_erasures_at_once(copied: Shop) -> None:
    async with other_process(copied) as command:
        await asyncio.gather(copied.erase(ANN), copied.erase(BOB, command))
    await copied.verify()
    assert await copied.search(BOB) == []


# --- crashes -------------------------------------------------------------------------------------------------------


class Killed(Exception):
    pass


def kill_at(step: int, engine: Engine, bucket_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let this change of the bucket, or of the names in Redis, fail. Steps are counted from 0."""
    bucket = Bucket(bucket_url)
    engine.part(WorkerTier).bucket = bucket
    steps = itertools.count()

    def guard(change: Callable[..., Any]) -> Callable[..., Any]:
        async def change_unless_killed(*arguments: Any, **keywords: Any) -> Any:
            is_counted = getattr(arguments[0], "name", "tier_replace") == "tier_replace"  # other scripts are not
            if is_counted and next(steps) >= step:
                raise Killed
            return await change(*arguments, **keywords)

        return change_unless_killed

    monkeypatch.setattr(bucket, "put", guard(bucket.put))
    monkeypatch.setattr(bucket, "delete", guard(bucket.delete))
    monkeypatch.setattr(engine.storage, "run_acked", guard(engine.storage.run_acked))


@pytest.mark.parametrize("step", [1, 2, *in_long(0, 3, 4, 5)])
async def test_a_recovery_after_a_crash_has_all_other_records(
    valkey: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    bucket_url = f"file://{tmp_path}/bucket"
    async with tiered_engine(valkey.url, bucket_url, **SMALL) as engine:
        shop = Shop(engine, await engine.topics.create("orders", configs=LOCAL_NOTHING))
        await shop.fill(20)
        await shop.copy_all()
        await write_snapshot(engine)
        async with other_process(shop) as command:
            kill_at(step, command, bucket_url, monkeypatch)
            with pytest.raises(Killed):
                await shop.erase(engine=command)
        assert await shop.list_problems() <= {"unneeded"}
    others = [record for record in shop.expected if record.key != ANN]
    await recover_all(valkey, bucket_url)
    async with tiered_engine(valkey.url, bucket_url, **SMALL) as shop.engine:
        assert [record for record in await shop.read() if record.key != ANN] == others
        await shop.erase()
        await shop.verify()
    await recover_all(valkey, bucket_url)
    async with tiered_engine(valkey.url, bucket_url, **SMALL) as shop.engine:
        await shop.verify()


@pytest.mark.parametrize("first", ["read", "check"])
async def test_redis_loses_the_new_names(copied: Shop, first: str) -> None:
    """It has restarted without its last seconds, or is from a backup."""
    storage = copied.engine.storage
    keys = copied.partition.keys
    old_names = await storage.call(keys.objects, "DUMP", keys.objects)
    await copied.erase()
    await storage.call(keys.objects, "RESTORE", keys.objects, 0, old_names, "REPLACE")
    await storage.call(keys.waste, "DEL", keys.waste)
    if first == "check":
        assert await copied.list_problems() == set()
    await copied.verify()


@pytest.mark.parametrize("engine", ["s3", *in_long("folder")], indirect=True)
@pytest.mark.parametrize("seed", seeds(quick=1, total=15))
async def test_crashes_while_traffic_goes_on(engine: Engine, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    random = Random(seed)
    shop = Shop(engine, await engine.topics.create("orders", configs=LOCAL_NOTHING), seed)
    await shop.fill(30)
    await shop.copy_all()
    await shop.fill(5)
    others = [record for record in shop.expected if record.key != ANN]
    has_ended = asyncio.Event()

    async def send_and_copy() -> None:
        for _ in range(100):
            if not has_ended.is_set():
                await shop.fill(2, OTHERS)
                await copy(engine, shop.topic)
                await clean(engine, shop.topic, due=False)
                await asyncio.sleep(0.02)

    async def read(reader: Engine) -> None:
        while not has_ended.is_set():
            records = await shop.read(reader)
            assert [record for record in records if record.key != ANN][: len(others)] == others

    async with other_process(shop) as service, asyncio.TaskGroup() as tasks:
        for work in (send_and_copy(), read(engine), read(service)):
            tasks.create_task(work)
        for _ in range(3):
            async with other_process(shop) as command:
                kill_at(random.randrange(7), command, shop.bucket.url, monkeypatch)
                with contextlib.suppress(Killed):
                    await shop.erase(engine=command)
        async with other_process(shop) as command:
            await shop.erase(engine=command)
        has_ended.set()
    await shop.verify()


# --- refusals ------------------------------------------------------------------------------------------------------


async def test_a_bucket_that_cannot_be_reached(valkey: Server, s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    async with tiered_engine(valkey.url, s3.url, **SMALL) as engine:
        shop = Shop(engine, await engine.topics.create("orders", configs=LOCAL_NOTHING))
        with BadBucket(s3) as bad:
            bad.fail("missing")
            monkeypatch.setenv("AWS_ENDPOINT_URL", bad.endpoint)
            async with other_process(shop) as command:
                with raises_code(ErrorCode.KAFKA_STORAGE_ERROR, "does not exist.*--bootstrap-server"):
                    await command.extensions.create_bucket_eraser(command).check(shop.partition)


@pytest.mark.parametrize("engine", in_long("s3"), indirect=True)
async def test_a_command_without_access_can_use_a_worker(
    copied: Shop, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    await copied.send(ANN, BOB)
    await copied.engine.workers.deregister()
    words = ("topic", "erase", "orders", "--key", ANN.decode(), "--yes")
    with WorkerProcess(valkey.url) as worker:
        port = await asyncio.to_thread(worker.wait_ready)
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
        refused = await asyncio.to_thread(own_process, *words, "--storage", valkey.url)
        assert (refused.code, "--bootstrap-server" in refused.err) == (1, True), refused
        assert await copied.read() == copied.expected
        done = await asyncio.to_thread(own_process, *words, "--bootstrap-server", f"127.0.0.1:{port}")
        assert done.code == 0, done
        assert ANN.decode() not in worker.log()
    copied.expected = [record for record in copied.expected if record.key != ANN]
    await copied.verify()
    assert find_in_redis(valkey, *secrets_of(ANN)) == []


@pytest.mark.parametrize("has_owner", [True, False])
async def test_a_folder_that_is_not_mounted(copied: Shop, tmp_path: Path, has_owner: bool) -> None:
    if has_owner:
        await copied.engine.part(WorkerTier).owner.claim()
        await copied.engine.part(WorkerTier).owner.compare()
    (tmp_path / "bucket").rename(tmp_path / "elsewhere")
    async with other_process(copied) as command:
        with raises_code(ErrorCode.KAFKA_STORAGE_ERROR, "fix: .*mount"):
            await copied.erase(engine=command)


async def test_a_test_cluster_changes_nothing(copied: Shop) -> None:
    await copied.engine.part(WorkerTier).owner.make_read_only()
    before = await in_bucket(copied.engine)
    with raises_code(ErrorCode.KAFKA_STORAGE_ERROR, "--only-read"):
        await copied.erase()
    assert await in_bucket(copied.engine) == before


async def test_a_damaged_object_is_named(copied: Shop, tmp_path: Path) -> None:
    path = min((tmp_path / "bucket").glob("*/log/*/0/*"))
    path.write_bytes(path.read_bytes()[:-1])
    with raises_code(ErrorCode.KAFKA_STORAGE_ERROR, f"{path.name} is damaged"):
        await copied.erase()
    path.unlink()  # as the error advises
    await copied.erase()
    assert await copied.search() == []
