"""Exported metrics of the cluster: correct with any number of workers, and fast."""

import asyncio
import contextlib
import re
import shutil
import time
import uuid
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from redbroker.app.wiring.engine import open_engine
from redbroker.broker.metrics.cluster_state import select_diverse_names
from redbroker.broker.server import Server as Worker
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.health import memory
from redbroker.engine.log.log import Append
from redbroker.engine.redis.inspection import check_memory
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.engine.shares.delayed import new_id
from redbroker.engine.transactions import maintenance
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.admin.reports import test_memory
from tests.engine.shares.members import GROUP, SETTINGS, Member
from tests.support.failures import paused
from tests.support.group_positions import append_records, commit_position
from tests.support.kafka_port import serving
from tests.support.repetitions import in_real_time
from tests.support.replication_client import replication_client
from tests.support.servers import Server
from tests.support.storages import impatient
from tests.support.streams_members import join_streams
from tests.support.transactions import TransactionalProducer
from tests.support.waiting import at_best_within, until

pytestmark = pytest.mark.slow


Samples = dict[str, dict[frozenset[tuple[str, str]], float]]
ODD = 'odd "group"\n\\'


@contextlib.asynccontextmanager
async def workers(url: str, count: int, **settings: object) -> AsyncIterator[list[Worker]]:
    """Workers that have seen each other."""
    async with contextlib.AsyncExitStack() as stack:
        served = []
        for _ in range(count):
            options = Settings.load(storage_url=url, port=0, metrics_age_ms=0, drain_ms=100, **settings)
            engine = await stack.enter_async_context(open_engine(options))
            served.append(await stack.enter_async_context(serving(engine, options)))
        await until(lambda: all(len(each.engine.workers.live()) == count for each in served))
        yield served


async def fill(engine: Engine, topic: str, partitions: int, records: int, ago_s: float) -> None:
    """Append `records` batches of one record to every partition, with timestamps `ago_s` ago."""
    made = await engine.topics.create(topic, partitions)
    now_ms = int((time.time() - ago_s) * 1000)
    for _ in range(records):
        batch = build_batch([Record(0, now_ms, None, b"1", [])])
        entries = [Append.of(made, number, batch) for number in range(partitions)]
        await engine.log.append(entries, acks=1, timeout_ms=5_000)


async def commit(engine: Engine, group: str, topic: str, partitions: int, offset: int) -> None:
    """Commit an offset for all partitions, without being a member."""
    wanted = [Commit(topic, number, offset) for number in range(partitions)]
    await engine.offsets.commit(group, wanted)


async def scraped(served: list[Worker]) -> Samples:
    """The sums of the samples of all workers."""
    found: Samples = {}
    for worker in served:
        await worker.engine.groups.refresh_list()
        for family in text_string_to_metric_families((await worker.exporter.render()).decode()):
            for sample in family.samples:
                series = found.setdefault(sample.name, {})
                labels = frozenset(sample.labels.items())
                series[labels] = series.get(labels, 0) + sample.value
    return found


def labels(**names: object) -> frozenset[tuple[str, str]]:
    return frozenset((name, str(value)) for name, value in names.items())


async def test_one_worker_exports_each_partition_and_group(valkey: Server) -> None:
    async with workers(valkey.url, 2) as served:
        engine = served[0].engine
        await fill(engine, "orders", 4, 3, ago_s=100)
        await served[1].engine.topics.reload()
        await commit(engine, ODD, "orders", 4, 1)
        found = await scraped(served)

    for number in range(4):
        at = {"topic": "orders", "partition": number}
        assert found["redbroker_partition_end_offset"][labels(**at)] == 3
        assert found["kafka_topic_partition_current_offset"][labels(**at)] == 3
        assert found["redbroker_partition_bytes"][labels(**at)] > 3 * 61
        assert found["redbroker_group_lag_records"][labels(group=ODD, **at)] == 2
        assert 100 <= found["redbroker_group_lag_seconds"][labels(group=ODD, **at)] < 130
        assert found["kafka_consumergroup_lag"][labels(consumergroup=ODD, **at)] == 2
    assert found["kafka_consumergroup_lag_sum"][labels(consumergroup=ODD, topic="orders")] == 8
    assert found["kafka_topic_partitions"][labels(topic="orders")] == 4
    assert found["kafka_brokers"][labels()] == 2
    assert sum(found["redbroker_redis_memory_used_bytes"].values()) > 100_000
    assert len(found["redbroker_redis_memory_used_bytes"]) == 1
    assert found["redbroker_redis_up"][labels()] == 2


@pytest.mark.parametrize(("used_share", "rejects"), [(0.9, False), (0.945, True), (0.97, True)])
async def test_a_master_that_is_too_full_for_records_rejects_writes(used_share: float, rejects: bool) -> None:
    """Redis itself accepts them. At 94.5 %, an app that has seen 95 % for a moment still rejects them."""
    with Server() as master:
        async with workers(master.url, 1) as served:
            engine = served[0].engine
            await engine.storage.call(b"ballast", "SETRANGE", b"ballast", 100_000_000, b"x")
            limit = round(int(master.info("used_memory")) / used_share)
            await engine.storage.call(b"ballast", "CONFIG", "SET", "maxmemory", limit)
            await engine.pressure.check()
            assert not await engine.storage.rejections()
            while_up = await scraped(served)
            master.kill()

            async def is_down() -> bool:
                return f'node_up{{node="{master.address}"}} 0' in (await served[0].exporter.render()).decode()

            with impatient(engine.storage, 100):
                await until(is_down)
                while_down = (await served[0].exporter.render()).decode()
    accepting = {labels(node=master.address): 0}
    rejecting = {labels(node=master.address, reason="memory"): 1}
    assert while_up["redbroker_redis_rejects_writes"] == (rejecting if rejects else accepting)
    assert f'rejects_writes{{node="{master.address}"}} 0' in while_down, "or RedisDown would not fire"


async def test_a_disconnected_replica_still_counts_for_acks_all() -> None:
    with Server() as master, Server("--replicaof", f"127.0.0.1 {master.port}") as replica:
        await until(lambda: "state=online" in master.info("slave0"))
        async with workers(master.url, 1) as served:
            replica.kill()
            await until(lambda: master.info("connected_slaves") == "0")
            with replication_client(master):
                await until(lambda: "state=online" in master.info("slave0"))
                found = await scraped(served)
    at = labels(node=master.address)
    assert found["redbroker_redis_replicas"][at] == 0
    assert "redbroker_redis_replica_lag_bytes" not in found  # the other client is not a replica
    assert found["redbroker_redis_replicas_counted"][at] == 1


async def test_a_partition_without_a_commit_has_a_lag_and_one_that_was_read_has_none(valkey: Server) -> None:
    async with workers(valkey.url, 1) as served:
        await fill(served[0].engine, "orders", 2, 3, ago_s=100)
        await commit(served[0].engine, "readers", "orders", 1, 3)
        found = await scraped(served)
    read, without = (labels(group="readers", topic="orders", partition=number) for number in range(2))
    assert (found["redbroker_group_lag_records"][read], found["redbroker_group_lag_seconds"][read]) == (0, 0)
    assert found["redbroker_group_lag_records"][without] == 3
    assert 100 <= found["redbroker_group_lag_seconds"][without] < 130
    assert without not in found["redbroker_group_committed_offset"]
    assert found["kafka_consumergroup_lag_sum"][labels(consumergroup="readers", topic="orders")] == 3


async def test_a_streams_group_is_exported_with_its_type(valkey: Server) -> None:
    async with workers(valkey.url, 1) as served:
        await fill(served[0].engine, "orders", 1, 3, ago_s=100)
        await join_streams(served[0].engine, "counter", "a", "b", commit=1)
        found = await scraped(served)
    assert found["redbroker_group_state"] == {labels(group="counter", state="Stable", type="streams"): 1}
    assert found["redbroker_group_members"] == {labels(group="counter"): 2}
    assert found["redbroker_group_lag_records"] == {labels(group="counter", topic="orders", partition=0): 2}


async def test_records_that_are_done_are_lag_but_not_due(valkey: Server) -> None:
    async with workers(valkey.url, 1) as served:
        await served[0].engine.topics.create("orders", 1)
        await append_records(served[0].engine, 100)
        await commit_position(served[0].engine, [10], 98, "journal")
        found = await scraped(served)
    assert found["redbroker_group_lag_records"] == {labels(group="billing", topic="orders", partition=0): 90}
    assert found["redbroker_group_due_records"] == {labels(group="billing"): 3}


async def test_the_backlog_of_a_share_group_is_exported(valkey: Server) -> None:
    async with workers(valkey.url, 2, **SETTINGS) as served:
        engine = served[0].engine
        await fill(engine, "jobs", 1, 10, ago_s=100)
        topic = engine.topics.all()["jobs"]
        await engine.groups.share_heartbeat(GROUP, ShareHeartbeat("ann", 0, topics=("jobs",)))
        member = Member(engine, topic)
        assert len(await member.read(7)) == 7
        await member.say("accept", 0, 1)
        await member.say("release", 2, delay_ms=60_000)
        await engine.delayed.add(topic, 0, GROUP, b"", int(time.time() * 1000) + 60_000, id=new_id())
        report = {
            "ann": b'{"process":"a:1","jobs":{"x":70000,"y":1}}',
            "dead": b'{"process":"a:2","jobs":{"z":900000}}',
        }
        await engine.activity.store(GROUP, "running", report)
        found = await scraped(served)
    assert 70 <= found["redbroker_queue_running_seconds"][labels(group=GROUP)] < 100
    at = {"group": GROUP, "topic": "jobs", "partition": 0}
    states = {"waiting": 3, "running": 4, "retrying": 1, "delayed": 1}
    assert found["redbroker_share_records"] == {labels(**at, state=state): n for state, n in states.items()}
    assert found["redbroker_group_lag_records"][labels(**at)] == 8
    assert found["redbroker_group_committed_offset"][labels(**at)] == 2
    assert 100 <= found["redbroker_share_waiting_seconds"][labels(**at)] < 130
    assert found["redbroker_share_finished_records_total"][labels(**at)] == 2


async def test_a_job_that_members_keep_returning_waits_since_it_was_sent(valkey: Server) -> None:
    async with workers(valkey.url, 1, **SETTINGS) as served:
        engine = served[0].engine
        await fill(engine, "jobs", 1, 1, ago_s=100)
        await engine.groups.share_heartbeat(GROUP, ShareHeartbeat("ann", 0, topics=("jobs",)))
        member = Member(engine, engine.topics.all()["jobs"])
        assert len(await member.read(1)) == 1
        await member.say("return", 0, delay_ms=60_000)
        found = await scraped(served)
    assert 100 <= found["redbroker_share_waiting_seconds"][labels(group=GROUP, topic="jobs", partition=0)] < 130


async def test_the_lag_of_a_deleted_offset_begins_at_the_log_start_offset(valkey: Server) -> None:
    async with workers(valkey.url, 1) as served:
        engine = served[0].engine
        await fill(engine, "orders", 1, 5, ago_s=10)
        await commit(engine, "readers", "orders", 1, 0)
        await engine.log.trim([(engine.topics.all()["orders"], 0, 3)])
        found = await scraped(served)
    assert found["redbroker_group_lag_records"][labels(group="readers", topic="orders", partition=0)] == 2


async def test_partitions_and_groups_that_exceed_the_limits_are_counted(valkey: Server) -> None:
    async with workers(valkey.url, 1, metrics_partitions_max=3, metrics_groups_max=1) as served:
        await fill(served[0].engine, "orders", 5, 1, ago_s=0)
        for name in ("one", "two", "three"):
            await commit(served[0].engine, name, "orders", 1, 0)
        found = await scraped(served)
    assert len(found["redbroker_partition_end_offset"]) == 3
    assert found["redbroker_metrics_left_out"][labels(kind="partitions")] == 2
    assert found["redbroker_metrics_left_out"][labels(kind="groups")] == 2


@pytest.mark.parametrize(
    ("metrics_timeout_ms", "storage_timeout_ms", "node_up", "limit_s"),
    [
        (500, 30_000, b"1", 15),
        (30_000, 100, b"0", 15),
        in_real_time("measures a scrape", 500, 10_000, b"1", 2),
        in_real_time("measures a scrape", 500, 100, b"0", 2),
    ],
)
async def test_a_scrape_returns_the_last_known_metrics_while_redis_hangs(
    metrics_timeout_ms: int, storage_timeout_ms: int, node_up: bytes, limit_s: float
) -> None:
    """The scrape ends before the read from Redis, or after it has failed. Only then, the master is known to be down."""
    with Server() as own:
        async with workers(own.url, 1, metrics_timeout_ms=metrics_timeout_ms) as served:
            await fill(served[0].engine, "orders", 1, 2, ago_s=0)

            async def is_up() -> bool:
                return b"redbroker_redis_up 1" in await served[0].exporter.render()

            await until(is_up)  # on a busy machine, a scrape can time out although Redis works
            with paused(own), impatient(served[0].engine.storage, storage_timeout_ms):
                began = time.perf_counter()
                text = await served[0].exporter.render()
                assert time.perf_counter() - began < limit_s, "it does not wait for the longer timeout"
            assert b"redbroker_redis_up 0" in text
            assert b'redbroker_partition_end_offset{topic="orders",partition="0"} 2' in text
            assert re.search(rb"redbroker_redis_node_up\{.*\} (.)", text)[1] == node_up  # type: ignore[index]


async def fill_large_cluster(engine: Engine) -> None:
    """Create 1,000 partitions, and 100 groups that read 10 of them."""
    await fill(engine, "orders", 10, 1, ago_s=5)
    await fill(engine, "others", 990, 1, ago_s=5)
    for number in range(100):
        await commit(engine, f"group-{number}", "orders", 10, 0)
    await engine.groups.refresh_list()


async def test_a_scrape_of_a_thousand_partitions_and_a_hundred_groups_costs_little(valkey: Server) -> None:
    """It measures processor time, which a busy machine hardly changes."""

    async def scrape() -> float:
        began_s = time.process_time()
        text = await worker.exporter.render()
        took_s = time.process_time() - began_s
        assert text.count(b"redbroker_group_lag_records{") == 1_000
        return took_s

    async with workers(valkey.url, 1, metrics_timeout_ms=30_000) as [worker]:
        await fill_large_cluster(worker.engine)
        await at_best_within(0.5, scrape)


@pytest.mark.long
@pytest.mark.flaky(reruns=1, reason="a scrape takes several times as long on a busy machine")
async def test_a_thousand_partitions_and_a_hundred_groups_are_scraped_in_time(valkey: Server) -> None:
    async with workers(valkey.url, 1) as served:
        await fill_large_cluster(served[0].engine)
        took_ms = []
        longest_ms = 0.0
        ended = asyncio.Event()

        async def pulse() -> None:
            nonlocal longest_ms
            while not ended.is_set():
                began = time.perf_counter()
                await asyncio.sleep(0)
                longest_ms = max(longest_ms, (time.perf_counter() - began) * 1000)

        beating = asyncio.create_task(pulse())
        for _ in range(5):
            began = time.perf_counter()
            text = await served[0].exporter.render()
            took_ms.append((time.perf_counter() - began) * 1000)
        ended.set()
        await beating
    assert text.count(b"redbroker_group_lag_records{") == 1_000
    print(f"scrape {min(took_ms):.0f} ms, longest step of the loop {longest_ms:.0f} ms, {len(text):,} bytes")
    assert min(took_ms) < 500


async def test_open_and_ended_transactions_are_exported(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "REFRESH_S", 0.1)
    monkeypatch.setattr(maintenance, "ROUND_S", 0.1)
    async with workers(valkey.url, 2) as served:
        engine = served[0].engine
        topic = await engine.topics.create("orders", 1)
        writers = [TransactionalProducer(engine, f"shop-{number}") for number in range(4)]
        for writer in writers:
            await writer.begin()
            await writer.write(topic)
        await writers[0].end()
        await writers[1].end(commit=False)
        await until(lambda: sum(len(each.engine.transactions.maintained) for each in served) == 4)

        async def two_open() -> bool:  # the markers of the others are stored, but perhaps not that they are complete
            return (await scraped(served))["redbroker_transactions_open"][labels()] == 2

        await until(two_open)
        found = await scraped(served)
    assert 0 < found["redbroker_transaction_open_seconds"][labels()] < 60
    ended = found["redbroker_transactions_ended_total"]
    assert [ended[labels(result=result)] for result in ("committed", "aborted", "timed out")] == [1, 1, 0]


async def test_the_disk_of_embedded_valkey_is_watched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with workers(f"embedded:{tmp_path}", 1) as served:
        [free] = (await scraped(served))["redbroker_redis_disk_free_bytes"].values()
        assert free > 1_000_000
        engine = served[0].engine
        assert await check_memory(engine.storage, served[0].broker.settings, {}) == []
        full = lambda _: shutil._ntuple_diskusage(9, 9, 0)  # type: ignore[attr-defined]  # noqa: E731
        monkeypatch.setattr(shutil, "disk_usage", full)
        [finding] = await check_memory(engine.storage, served[0].broker.settings, {})
        assert finding.sentence == "only 0.0 GB are free on its disk"
        monkeypatch.setattr(shutil, "disk_usage", lambda _: Path("/nonexistent").stat())
        assert set((await scraped(served))["redbroker_redis_up"].values()) == {1}, "its folder was renamed"


async def test_restarts_of_redis_are_counted() -> None:
    with Server("--appendonly", "yes") as server:
        async with workers(server.url, 1) as served:
            for count in range(3):
                assert (await scraped(served))["redbroker_redis_restarts_total"] == {labels(node=server.address): count}
                server.restart()


def test_a_new_name_for_each_run_leaves_others_their_metrics() -> None:
    runs = [f"jobs-run-{number:05}" for number in range(1_500)] + [f"jobs-{uuid.uuid4()}" for _ in range(1_500)]
    shown = select_diverse_names([*runs, "shop-billing", "shop-mails"], 100)
    assert len(shown) == 100 and {"shop-billing", "shop-mails", "jobs-run-00000"} <= {*shown}
    assert sorted(select_diverse_names(runs, 3_000)) == sorted(runs)


async def test_memory_is_measured_in_turns(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    await test_memory.fill(valkey.url)
    monkeypatch.setattr(memory, "RENEWED_MAX", 1)
    async with workers(valkey.url, 1) as served:
        count = sum(each.partitions for each in served[0].engine.topics.all().values())
        scrapes = [await scraped(served) for _ in range(count)]
    assert [len(each["redbroker_partition_memory_bytes"]) for each in scrapes] == [*range(1, count + 1)]
    expected = test_memory.real(valkey, "rb:{mails:0}*")
    assert scrapes[-1]["redbroker_partition_memory_bytes"][labels(topic="mails", partition=0)] == expected
    results = test_memory.real(valkey, "rb:{r:mails*")
    assert scrapes[-1]["redbroker_results_memory_bytes"] == {labels(queue="mails"): results}


async def test_a_deleted_topic_leaves_its_place_to_the_next(valkey: Server) -> None:
    async with workers(valkey.url, 1, metrics_topics_max=2) as served:
        topics = served[0].engine.topics
        metrics = served[0].metrics
        for name in ("first", "second", "third", "fourth"):
            await topics.create(name)
            if name == "fourth":
                await topics.delete("first")
            metrics.get_topic_stats(name).count_appended(1, 1)
        await topics.delete("second")
        found = await scraped(served)
    assert found["redbroker_topic_records_in_total"] == {labels(topic="_other"): 1, labels(topic="fourth"): 1}
    assert not [
        name for name, series in found.items() for each in series if {"first", "second"} & {*dict(each).values()}
    ]
