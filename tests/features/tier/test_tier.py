"""Tiered topics, from the append to a read of records that are only in the bucket."""

import asyncio
import time
from pathlib import Path
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.lag import Lag
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.log.log import Append, Read
from redbroker.engine.storage import StorageError, parse_info
from redbroker.features.tier.tier import WorkerTier
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch, iter_records
from tests.support.delayed_events import an_event, store
from tests.support.servers import Server
from tests.support.tiered import LOCAL_NOTHING, TIERED, copied_topic, copy, local_range, put, read_all, tiered_engine
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_each_record_is_read_once_and_found_by_time_in_the_bucket_or_in_redis(engine: Engine) -> None:
    topic = await copied_topic(engine, 100)
    await put(engine, topic, 5)
    start, local_start, end = await local_range(engine, topic)
    assert (start, end) == (0, 210)
    assert 190 <= local_start <= 200
    assert await read_all(engine, topic) == list(range(210))
    assert await read_all(engine, topic, 77, nbytes=1) == list(range(77, 210))
    assert await read_all(engine, topic, committed=True) == list(range(210))
    for offset in (0, 1, 44, 199, 201, 209):
        assert await engine.log.find_time([(topic, 0, 1_000 + offset)]) == [(offset, 1_000 + offset, 1)]
    assert await engine.log.find_time([(topic, 0, 1_210)]) == [None]
    assert await engine.log.find_max_time([(topic, 0)]) == [(209, 1_209, 1)]


async def test_an_app_without_access_to_the_bucket_reads_the_same(engine: Engine, valkey: Any) -> None:
    topic = await copied_topic(engine, 100)
    async with open_engine(Settings(storage_url=valkey.url)) as app:
        assert await read_all(app, topic) == list(range(200))
        assert await app.log.find_time([(topic, 0, 1_051)]) == [(51, 1_051, 1)]
        assert await app.log.find_max_time([(topic, 0)]) == [(199, 1_199, 1)]


async def test_a_delayed_event_outlasts_the_copy_to_the_bucket(engine: Engine) -> None:
    topic = await copied_topic(engine, 100)
    producer = await engine.transactions.init_producer("billing", 60_000)
    await store(engine, topic, [an_event(201, 300)], transaction=("billing", producer))
    await engine.transactions.end("billing", producer, commit=True)
    await copy(engine, topic)

    async def has_arrived() -> bool:
        _, _, end = await local_range(engine, topic)
        return end == 202

    await until(has_arrived)
    [result] = await engine.log.read([Read(topic, 0, 201, 1_000)], max_bytes=1_000)
    assert [record.value for record in iter_records(value_or_raise(result).batches[0].batch)] == [b"201"]


async def test_a_wrong_url_can_be_corrected(valkey: Any, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for url in ("s3:/records", f"file://{tmp_path}/file"):
        with pytest.raises(StorageError):
            async with tiered_engine(valkey.url, url):
                pass
    async with tiered_engine(valkey.url, tmp_path / "bucket") as engine:
        assert engine.part(WorkerTier).bucket


async def test_another_bucket_is_rejected(engine: Engine, valkey: Any, tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="this cluster uses file://"):
        async with tiered_engine(valkey.url, tmp_path / "other"):
            pass


async def test_the_bucket_can_be_changed_until_a_topic_is_tiered(valkey: Any, tmp_path: Path) -> None:
    for name in ("first", "second"):
        async with tiered_engine(valkey.url, tmp_path / name) as engine:
            assert engine.part(WorkerTier).bucket is not None
            assert engine.part(WorkerTier).bucket.url.endswith(name)
            if name == "second":
                await engine.topics.create("t", configs=TIERED)
            await engine.workers.deregister()
    with pytest.raises(StorageError, match="this cluster uses file://"):
        async with tiered_engine(valkey.url, tmp_path / "third"):
            pass


async def test_a_search_by_time_continues_in_the_bucket_if_records_leave_redis_meanwhile(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await copied_topic(engine, 50)
    await put(engine, topic, 50)
    tier = engine.log.partitions.tier
    assert tier is not None
    search = tier.find_time

    async def copying_meanwhile(*args: Any) -> Any:
        monkeypatch.undo()
        found = await search(*args)
        await copy(engine, topic)
        return found

    monkeypatch.setattr(tier, "find_time", copying_meanwhile)
    assert await engine.log.find_time([(topic, 0, 1_120)]) == [(120, 1_120, 1)]
    monkeypatch.setattr(tier, "find_time", copying_meanwhile)
    assert await engine.log.find_max_time([(topic, 0)]) == [(199, 1_199, 1)]


async def test_records_without_timestamps_are_no_newest_ones(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs=LOCAL_NOTHING)
    await put(engine, topic, 1, at_ms=5_000)
    await copy(engine, topic)
    records = [Record(0, -1, b"k", b"2 ", [])]
    await engine.log.append([Append.of(topic, 0, build_batch(records))], acks=1, timeout_ms=1_000)
    await copy(engine, topic)
    assert (await local_range(engine, topic))[1] == 3
    assert await engine.log.find_max_time([(topic, 0)]) == [(1, 5_001, 1)]


async def test_many_readers_in_an_app_share_what_a_worker_returns(engine: Engine, valkey: Any) -> None:
    topic = await copied_topic(engine, 100)
    async with open_engine(Settings(storage_url=valkey.url)) as app:
        reads = [app.log.read([Read(topic, 0, 20, 5_000)], max_bytes=5_000) for _ in range(40)]
        results = [result for [result] in await asyncio.gather(*reads)]
        assert {result.batches[0].base_offset for result in results} == {20}
    assert engine.part(WorkerTier).stats.cache_hits < 10


async def test_a_worker_starts_although_the_bucket_of_its_cluster_has_an_error(
    engine: Engine, valkey: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    topic = await engine.topics.create("t", configs=TIERED)
    (tmp_path / "bucket").rename(tmp_path / "unmounted")
    (tmp_path / "bucket").write_text("no folder")
    async with tiered_engine(valkey.url, tmp_path / "bucket") as other:
        await put(other, topic, 1)
        assert await read_all(other, topic) == [0, 1]
    assert "Records in the bucket cannot be read or copied until this is fixed" in caplog.text
    async with open_engine(
        Settings(storage_url=valkey.url, key_prefix="other", tier_url=f"file://{tmp_path}/bucket")
    ) as new:
        with pytest.raises(KafkaError):
            await new.part(WorkerTier).open()


async def test_a_deleted_record_is_not_the_newest_one(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs=LOCAL_NOTHING)
    await put(engine, topic, 1, at_ms=900_000)
    await put(engine, topic, 20, at_ms=1_000)
    await copy(engine, topic)
    assert await engine.log.find_max_time([(topic, 0)]) == [(1, 900_001, 1)]
    assert await engine.log.trim([(topic, 0, 4)]) == [4]
    assert await engine.log.find_max_time([(topic, 0)]) == [(41, 1_041, 1)]


async def test_answers_for_apps_are_not_sent_to_replicas(engine: Engine, valkey: Any) -> None:
    topic = await copied_topic(engine, 200)
    with Server("--replicaof", f"127.0.0.1 {valkey.port}") as replica:
        await until(lambda: b"master_link_status:up" in replica.command("INFO", "replication"))

        def sent() -> int:
            return int(parse_info(valkey.command("INFO", "replication"))["master_repl_offset"])

        before = sent()
        async with open_engine(Settings(storage_url=valkey.url, replicas=0)) as app:
            assert await read_all(app, topic) == list(range(400))
        assert sent() - before < 100_000


async def test_groups_wait_as_soon_as_redis_was_emptied(engine: Engine, valkey: Any) -> None:
    """Without its offsets, a group would read all records again after the recovery, and commit that."""
    await engine.topics.create("t", configs=TIERED)
    await engine.offsets.commit("g", [Commit("t", 0, 5)])
    assert (await engine.offsets.fetch("g", [TopicPartition("t", 0)]))[TopicPartition("t", 0)].offset == 5
    valkey.flush()
    with pytest.raises(KafkaError, match="Redis has lost its data"):
        await engine.offsets.fetch("g", [TopicPartition("t", 0)])


async def test_the_lag_of_a_group_is_known_if_its_records_are_only_in_the_bucket(engine: Engine) -> None:
    topic = await engine.topics.create("t", configs=LOCAL_NOTHING)
    hour_ago = int(time.time() * 1000) - 3_600_000
    await put(engine, topic, 60, at_ms=hour_ago)
    await copy(engine, topic)
    await engine.offsets.commit("g", [Commit("t", 0, 50)])
    [group] = await engine.lags.read(["g"])
    assert not isinstance(group, KafkaError)
    lag = group.partitions[TopicPartition("t", 0)]
    assert isinstance(lag, Lag)
    assert lag.records == 70
    assert 3_590 < lag.seconds < 3_700


async def test_new_processes_do_not_begin_in_an_emptied_redis(valkey: Any, tmp_path: Path) -> None:
    async with tiered_engine(valkey.url, tmp_path / "bucket", metadata_refresh_ms=300) as engine:
        await engine.topics.create("t", configs=TIERED)
        valkey.flush()
        with pytest.raises(KafkaError, match="Redis has lost its data"):
            await engine.topics.reload(check=True)
        with pytest.raises(KafkaError, match="fix: redbroker tier recover"):
            async with open_engine(Settings(storage_url=valkey.url)):
                pass
        assert valkey.command("EXISTS", "rb:{meta}:cluster") == 0
    await asyncio.sleep(1)
    async with open_engine(Settings(storage_url=valkey.url)) as new:
        assert new.topics.all() == {}


async def test_a_worker_joins_again_if_another_one_got_its_node_id(engine: Engine, valkey: Any) -> None:
    """Node ids are given again after Redis was emptied."""
    async with open_engine(Settings(storage_url=valkey.url)) as other:
        assert await other.workers.register("127.0.0.1", 9093) == 1
        valkey.flush()
        assert await other.workers.register("127.0.0.1", 9093) == 0
        await engine.workers.refresh()
        assert {(each.node_id, each.port) for each in engine.workers.live()} == {(0, 9093), (1, 9092)}
