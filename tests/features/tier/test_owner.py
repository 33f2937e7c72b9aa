"""Only one cluster writes its records to the bucket, also if its Redis data was copied."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_storage
from redbroker.engine.keys import MetaKeys
from redbroker.engine.storage import Storage, StorageError
from redbroker.features.tier.bucket import Bucket
from redbroker.features.tier.owner import Owner
from redbroker.features.tier.tier import WorkerTier
from redbroker.settings.config import Settings
from tests.support.tiered import TIERED, copy, local_range, put, tiered_engine

pytestmark = pytest.mark.slow


KEYS = MetaKeys("rb")


@pytest.fixture
def bucket(tmp_path: Path) -> Bucket:
    return Bucket(f"file://{tmp_path}/bucket")


@pytest.fixture
async def storage(valkey: Any) -> AsyncIterator[Storage]:
    async with open_storage(Settings(storage_url=valkey.url)) as storage:
        yield storage


def owner(storage: Storage, bucket: Bucket, *, replaces: bool = True, wait_s: float = 0) -> Owner:
    return Owner(storage, KEYS, bucket, "c1", lambda: replaces, wait_s)


async def token(bucket: Bucket) -> bytes:
    return bytes(await bucket.get("owners/c1", 0, 64))


async def snapshot(storage: Storage) -> bytes:
    return bytes(await storage.call(KEYS.tier, "HGET", KEYS.tier, "tokens"))


async def restore(storage: Storage, tokens: bytes) -> None:
    await storage.call(KEYS.tier, "HSET", KEYS.tier, "tokens", tokens)


async def test_the_owner_replaces_its_token_again_and_again(storage: Storage, bucket: Bucket) -> None:
    first = owner(storage, bucket)
    seen = set()
    for _ in range(20):
        await first.check()
        assert first.owned
        seen.add(await token(bucket) if (await snapshot(storage)).count(b" ") > 1 else b"")
    assert len(seen) == 11
    assert (await snapshot(storage)).count(b" ") == 5


async def test_a_copy_of_redis_may_not_write_and_the_original_goes_on(
    storage: Storage, bucket: Bucket, caplog: pytest.LogCaptureFixture
) -> None:
    original = owner(storage, bucket)
    for _ in range(4):
        await original.check()
    backup = await snapshot(storage)
    for _ in range(4):
        await original.check()
    now = await snapshot(storage)

    await restore(storage, backup)
    copied = owner(storage, bucket)
    assert not await copied.may_write()
    assert not await copied.may_write()
    [error] = [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR]
    assert "redbroker tier recover" in error

    await restore(storage, now)
    await original.check()
    assert original.owned

    await restore(storage, backup)
    await copied.claim()
    assert await copied.may_write()
    await restore(storage, now)
    await original.check()
    assert not original.owned


async def test_a_redis_that_has_lost_its_last_seconds_is_still_the_owner(storage: Storage, bucket: Bucket) -> None:
    slow = owner(storage, bucket, wait_s=60)
    await slow.check()
    before = await snapshot(storage)
    for _ in range(3):
        await slow.check()
    assert await snapshot(storage) == before  # the bucket does not have this token yet
    await restore(storage, b"0 " + before.split()[1])  # a minute later
    await slow.check()
    assert await token(bucket) == before.split()[1]
    before = await snapshot(storage)
    await slow.check()
    assert await snapshot(storage) != before
    await restore(storage, before)
    await slow.check()
    assert slow.owned


async def test_an_emptied_redis_may_not_write(
    storage: Storage, bucket: Bucket, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(2):
        await owner(storage, bucket).check()
    await storage.call(KEYS.tier, "UNLINK", KEYS.tier)
    assert not await owner(storage, bucket).may_write()
    assert "redbroker tier recover" in caplog.text


async def test_nothing_is_written_to_a_folder_that_is_not_mounted(
    storage: Storage, bucket: Bucket, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(3):
        await owner(storage, bucket).check()
    elsewhere = owner(storage, Bucket(f"file://{tmp_path}/not-mounted"))
    assert not await elsewhere.may_write()
    assert "not-mounted is empty, but had records of this cluster." in caplog.text
    assert await owner(storage, bucket).may_write()
    await elsewhere.claim()
    assert await elsewhere.may_write()


async def test_a_worker_with_an_old_cluster_id_must_restart(storage: Storage, bucket: Bucket) -> None:
    await storage.call(KEYS.cluster, "SET", KEYS.cluster, "c2")
    with pytest.raises(StorageError, match="restart the worker"):
        await owner(storage, bucket).may_write()


async def test_nothing_is_copied_to_the_bucket_of_another_cluster(valkey: Any, tmp_path: Path) -> None:
    async with tiered_engine(valkey.url, tmp_path / "bucket") as engine:
        topic = await engine.topics.create("t", configs=TIERED)
        await put(engine, topic, 50)
        path: Callable[[], list[Path]] = lambda: list((tmp_path / "bucket").rglob("*/log/*/*/*"))  # noqa: E731
        (tmp_path / "bucket/owners").mkdir()
        (tmp_path / "bucket/owners" / engine.cluster_id).write_text("other")
        await copy(engine, topic)
        assert path() == []
        assert engine.part(WorkerTier).stats.last_failure is not None
        assert "has records of this cluster" in engine.part(WorkerTier).stats.last_failure.reason
        assert engine.part(WorkerTier).owner is not None
        await engine.part(WorkerTier).owner.claim()
        await copy(engine, topic)
        assert len(path()) > 3
        assert await local_range(engine, topic) == (0, 0, 100)


async def test_a_promoted_copy_waits_and_finds_that_the_original_still_lives(storage: Storage, bucket: Bucket) -> None:
    original = owner(storage, bucket, wait_s=0.2)
    await original.check()
    await original.check()
    await asyncio.sleep(0.25)
    await original.check()
    assert original.owned
    tokens = await snapshot(storage)

    await storage.call(KEYS.tier, "HSET", KEYS.tier, "run", "of the original's master")
    copy_of_it = owner(storage, bucket, wait_s=0.2)
    await copy_of_it.check()
    assert not copy_of_it.owned, "it knows the token, but has another master"
    await bucket.put("owners/c1", b"0-a later token of the original")
    await asyncio.sleep(0.7)
    await copy_of_it.check()
    assert not copy_of_it.owned
    assert await snapshot(storage) == tokens


async def test_after_a_failover_the_cluster_continues_if_no_other_replaces_the_token(
    valkey: Any, bucket: Bucket, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    async with open_storage(Settings(storage_url=valkey.url)) as storage:
        cluster = owner(storage, bucket, wait_s=0.2)
        for _ in range(3):
            await cluster.check()
            await asyncio.sleep(0.25)
        await storage.call(KEYS.tier, "HSET", KEYS.tier, "run", "of the master before")
        await cluster.check()
        assert (cluster.owned, cluster.is_paused) == (False, True)
        assert "Copies to" in caplog.text
        await asyncio.sleep(0.65)
        await cluster.check()
        assert (cluster.owned, cluster.is_paused) == (True, False)
