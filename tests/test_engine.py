"""Engines open and close, and see the changes of other processes."""

import base64
import os
import re
import signal
import time
from types import SimpleNamespace

import anyio
import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.assembly import new_cluster_id
from redbroker.engine.health.outage import Outage
from redbroker.engine.log.log import Append, Read
from redbroker.engine.metadata.producer_ids import TRANSACTIONAL_FROM
from redbroker.engine.startup import wait_for_storage
from redbroker.engine.storage import StorageError
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.engine.redis.replicated import BINARIES
from tests.support.engines import records_in
from tests.support.servers import Server
from tests.support.storages import on_masters
from tests.support.waiting import at_best_within, until

pytestmark = pytest.mark.slow


async def test_the_cluster_id_is_created_once(valkey):
    settings = Settings(storage_url=valkey.unix_url)
    async with open_engine(settings) as one, open_engine(settings) as two:
        assert one.cluster_id == two.cluster_id
        assert re.fullmatch(r"[A-Za-z0-9_][A-Za-z0-9_-]{21}", one.cluster_id)
    async with open_engine(Settings(storage_url=valkey.unix_url, cluster_id="mine")) as named:
        assert named.cluster_id == "mine"


async def test_changes_of_topics_and_workers_reach_other_processes_at_once(valkey):
    settings = Settings(storage_url=valkey.unix_url, metadata_refresh_ms=60_000, worker_heartbeat_ms=60_000)
    async with open_engine(settings) as one, open_engine(settings) as two:
        await one.workers.register("h", 1)
        topic = await one.topics.create("orders")
        await until(lambda: two.topics.get("orders") == topic)
        await two.workers.register("h", 2)
        await until(lambda: len(one.workers.live()) == 2)
        await two.workers.deregister()
        await until(lambda: len(one.workers.live()) == 1)
        await two.topics.delete("orders")
        await until(lambda: one.topics.get("orders") is None)


async def test_a_new_topic_has_partitions_and_a_deleted_one_has_none(valkey):
    async with open_engine(Settings(storage_url=valkey.unix_url)) as engine:
        topic = await engine.topics.create("orders", 3)
        assert valkey.command("EXISTS", *(f"rb:{{orders:{n}}}:state" for n in range(3))) == 3
        assert await records_in(engine, "orders") == 0
        await engine.topics.delete("orders")
        [gone] = await engine.log.bounds([(topic, 0)])
        assert isinstance(gone, KafkaError)


async def test_redis_7_runs_every_script_of_topics_and_workers(redis7):
    async with open_engine(Settings(storage_url=redis7.unix_url)) as engine:
        await engine.workers.register("h", 1)
        await engine.workers.refresh()
        await engine.topics.create("a.b", 2, {"retention.ms": "5"})
        await engine.topics.grow("a.b", 3)
        topic = await engine.topics.configure("a.b", {"retention.ms": "6"})
        assert (topic.partitions, topic.retention_ms) == (3, 6)
        await engine.topics.configs.change_broker({"log.retention.ms": "7"})
        await engine.topics.delete("a.b")
        await engine.workers.deregister()
        assert redis7.command("KEYS", "rb:{meta}:*") != []


async def test_a_cluster_distributes_partitions_and_stores_metadata_in_one_slot(cluster):
    settings = Settings(storage_url=cluster.url)
    async with open_engine(settings) as one, open_engine(settings) as two:
        assert one.durability.copies_default == 2  # a master and its replica
        await one.workers.register("h", 1)
        topic = await one.topics.create("orders", 12)
        await until(lambda: two.topics.get("orders") == topic)
        await until(lambda: len(two.workers.live()) == 1)
        keys = [f"rb:{{orders:{n}}}:state".encode() for n in range(12)]
        assert [await one.storage.call(key, "EXISTS", key) for key in keys] == [1] * 12
        assert len({one.storage.master_of(key) for key in keys}) == 3
        await two.topics.delete("orders")
        assert [await one.storage.call(key, "HEXISTS", key, "id") for key in keys] == [0] * 12
        await one.workers.deregister()


async def test_producer_ids_grow_and_fit_63_bits(valkey):
    async with open_engine(Settings(storage_url=valkey.unix_url)) as engine:
        ids = [engine.new_producer_id() for _ in range(1_000)]
    assert ids == sorted(set(ids))
    assert 0 < ids[0] < 2**63
    assert ids[-1] < TRANSACTIONAL_FROM


async def test_an_embedded_engine_stores_its_data_and_stops_its_server(tmp_path):
    settings = Settings(storage_url=f"embedded:{tmp_path / 'data'}")
    async with open_engine(settings) as engine:
        topic = await engine.topics.create("orders")
        cluster_id = engine.cluster_id
        assert engine.risks == []
    assert not (tmp_path / "data" / "valkey.sock").exists()
    async with open_engine(settings) as engine, open_engine(settings) as other:
        assert engine.topics.get("orders") == other.topics.get("orders") == topic
        assert engine.cluster_id == cluster_id
    assert not (tmp_path / "data" / "valkey.sock").exists()


async def test_a_cancelled_engine_stops_its_server_too(tmp_path):
    settings = Settings(storage_url=f"embedded:{tmp_path / 'data'}")
    with anyio.CancelScope() as scope:
        async with open_engine(settings):
            scope.cancel()
            await anyio.sleep(1)
    assert not (tmp_path / "data" / "valkey.sock").exists()


async def test_an_embedded_engine_survives_the_death_of_its_server(tmp_path):
    settings = Settings(storage_url=f"embedded:{tmp_path / 'data'}", storage_retry_ms=5_000)
    async with open_engine(settings) as engine:
        await engine.topics.create("before")
        pid = int(re.search(rb"process_id:(\d+)", (await on_masters(engine.storage, "INFO", "server"))[0][1])[1])
        await on_masters(engine.storage, "CONFIG", "SET", "appendfsync", "always")
        os.kill(pid, signal.SIGKILL)
        topic = await engine.topics.create("after")
        await engine.topics.reload()
        assert set(engine.topics.all()) == {"before", "after"}
        assert engine.topics.get("after") == topic


@pytest.mark.parametrize("binary", BINARIES, ids=["valkey", "redis 7"])
async def test_a_full_server_can_be_opened_read_and_trimmed(binary):
    async def put(size):
        batch = build_batch([Record(0, int(time.time() * 1000), b"k", bytes(size))])
        return (await engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=1000))[0]

    with Server(binary=binary) as server:
        settings = Settings(storage_url=server.url, num_partitions=1)
        async with open_engine(settings) as engine:
            topic = await engine.topics.create("orders")
            for offset in range(20):
                assert (await put(500_000)).base_offset == offset
        server.command("HSET", "rb:{orders:0}:state", "rid", "0" * 40)  # as after a failover
        server.command("CONFIG", "SET", "maxmemory", 9_000_000)
        async with open_engine(settings) as engine:
            await engine.workers.register("127.0.0.1", 9092)
            assert (await put(1)).code == ErrorCode.KAFKA_STORAGE_ERROR
            [read] = await engine.log.read([Read(topic, 0, 7, 1000)], max_bytes=1000)
            assert read.leader_epoch > 1 and len(read.batches) == 1
            assert (await put(1)).code == ErrorCode.KAFKA_STORAGE_ERROR
            await engine.topics.configure("orders", {"retention.ms": "1000"})
            assert await engine.log.trim([(topic, 0, 10)]) == [10]
            await engine.pressure.check()  # memory is free again
            assert await put(1) == (20, 10, read.leader_epoch, False, -1)
            await engine.workers.refresh()
            assert [worker.port for worker in engine.workers.live()] == [9092]


async def test_opening_is_quick(tmp_path):
    async with open_engine(Settings(storage_url=f"embedded:{tmp_path / 'data'}")):
        pass  # everything is imported now

    async def measure_opening():
        started = time.perf_counter()
        async with open_engine(Settings(storage_url=f"embedded:{tmp_path / 'data'}")):
            return time.perf_counter() - started

    await at_best_within(2, measure_opening)  # about 0.06 s


async def test_the_time_of_the_first_attempt_does_not_count_as_waiting_for_redis():
    async def attempt():
        attempts.append(1)
        if len(attempts) == 1:
            await anyio.sleep(0.05)  # for example to import modules
            raise StorageError(ErrorCode.BROKER_NOT_AVAILABLE, "Redis is unreachable.")
        return "connected"

    attempts = []
    settings = Settings(storage_url="redis://127.0.0.1:1", storage_start_ms=20)
    assert await wait_for_storage(settings, attempt) == "connected"


@pytest.mark.parametrize(("has_limit", "line_count"), [(True, 2), (False, 61)])
async def test_a_wait_for_redis_logs_its_beginning_reminders_and_its_end(has_limit, line_count, caplog, monkeypatch):
    now_s = 0.0

    async def attempt():
        nonlocal now_s
        now_s += 2
        if now_s < (20 if has_limit else 3_600):
            raise StorageError(ErrorCode.BROKER_NOT_AVAILABLE, "Redis is unreachable.")

    monkeypatch.setattr("redbroker.engine.startup.RETRY_S", 0)
    monkeypatch.setattr("redbroker.engine.health.outage.time", SimpleNamespace(monotonic=lambda: now_s))
    caplog.set_level("INFO")
    await wait_for_storage(Settings(storage_url="redis://127.0.0.1:1"), attempt, None if has_limit else Outage())
    assert len(caplog.messages) == line_count
    assert caplog.messages[0].endswith("Redis is unreachable.")
    assert "has ended after" in caplog.messages[-1]


def test_a_cluster_id_has_22_characters():
    made = {new_cluster_id() for _ in range(200)}
    assert len(made) == 200
    assert all(len(base64.urlsafe_b64decode(each + "==")) == 16 and each[0] != "-" for each in made)
