"""Compaction and retention by real workers, which are killed, paused and failed over meanwhile."""

import asyncio
import os
import random
import signal
import subprocess
import time
from typing import Any

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from examples.processes import Process, stop_all
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
from redbroker.engine.log.log import Append, Read
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.slots import key_slot
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch, iter_records, read_header
from tests.support.clusters import Cluster
from tests.support.repetitions import quick_and_long
from tests.support.servers import Server, wait_until
from tests.support.tools import need
from tests.support.worker_process import running_workers

pytestmark = pytest.mark.slow


KEYS = 500
BATCHES = 600
PER_BATCH = 20
RECORD_BYTES = 20_000
OFTEN = {
    "REDBROKER_COMPACTION_CHECK_MS": "50",
    "REDBROKER_COMPACTION_DIRTY_BYTES_MIN": "0",
    "REDBROKER_JANITOR_LEASE_MS": "300",
    "REDBROKER_RETENTION_CHECK_MS": "50",
    "REDBROKER_NUM_PARTITIONS": "1",
}


@pytest.fixture
def often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Workers of these tests run retention and compaction continuously."""
    for name, value in OFTEN.items():
        monkeypatch.setenv(name, value)


async def put(engine: Engine, topic: Topic, number: int) -> None:
    """One batch with a record for each key in turn."""
    rows = range(number * PER_BATCH, (number + 1) * PER_BATCH)
    batch = build_batch(
        [Record(i, 1_000, b"%d" % (row % KEYS), b"%d" % row, []) for i, row in enumerate(rows)],
        "lz4",
        producer_id=77,
        producer_epoch=0,
        base_sequence=number * PER_BATCH,
    )
    for _ in range(300):
        [answer] = await engine.log.append([Append.of(topic, 0, batch)], acks=-1, timeout_ms=2_000)
        if not isinstance(answer, KafkaError):
            return
        await asyncio.sleep(0.1)
    raise answer


async def rows(engine: Engine, topic: Topic) -> dict[int, tuple[bytes | None, bytes | None]]:
    """All records: offset -> (key, value)."""
    found: dict[int, tuple[bytes | None, bytes | None]] = {}
    offset = 0
    while True:
        [result] = await engine.log.read([Read(topic, 0, offset, 1 << 20)], max_bytes=1 << 20)
        assert not isinstance(result, KafkaError), result
        for each in result.batches:
            found |= {
                record.offset + each.base_offset: (record.key, record.value) for record in iter_records(each.batch)
            }
        if not result.batches:
            assert offset == result.high_watermark
            return found
        last = result.batches[-1]
        offset = last.base_offset + read_header(last.batch).last_offset_delta + 1


def check(found: dict[int, tuple[bytes | None, bytes | None]], appended: int) -> None:
    """Check that row n is at offset n, and that the newest record of each key is there."""
    assert all(value == (b"%d" % (offset % KEYS), b"%d" % offset) for offset, value in found.items())
    assert set(range(max(0, appended - KEYS), appended)) <= set(found)


async def settled(engine: Engine, topic: Topic, appended: int) -> dict[int, Any]:
    """All rows, as soon as only the newest row of each key and the last batches are left."""
    async with asyncio.timeout(30):
        while len(found := await rows(engine, topic)) > KEYS + 2 * PER_BATCH:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    check(found, appended)
    return found


@pytest.mark.long  # half a minute
async def test_compaction_by_killed_and_paused_workers_keeps_the_newest_records(often: None, valkey: Server) -> None:
    processes: list[Process] = []
    try:
        async with open_engine(Settings(storage_url=valkey.url, num_partitions=1)) as engine:
            topic = await engine.topics.create(
                "facts", configs={"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"}
            )
            chance = random.Random(5)
            for number in range(BATCHES):
                await put(engine, topic, number)
                if number % 60 == 0:
                    processes.append(await asyncio.to_thread(Process, "worker", "--storage", valkey.url, "--port", "0"))
                    await asyncio.sleep(chance.uniform(0, 0.2))
                    if len(processes) > 2:
                        victim = processes.pop(0)
                        if chance.random() < 0.5:
                            os.kill(victim.pid, signal.SIGSTOP)
                            await asyncio.sleep(0.5)
                            os.kill(victim.pid, signal.SIGCONT)
                            await asyncio.sleep(0.05)
                        victim.kill()
                    check(await rows(engine, topic), (number + 1) * PER_BATCH)
                if number == BATCHES // 2:
                    valkey.command("SCRIPT", "FLUSH")
            await put(engine, topic, BATCHES)
            found = await settled(engine, topic, (BATCHES + 1) * PER_BATCH)
        read_by_clients(processes[-1].address, found)
    finally:
        stop_all(processes)


def read_by_clients(address: str, found: dict[int, tuple[bytes | None, bytes | None]]) -> None:
    """confluent-kafka and kcat, which uses an older librdkafka, read the same offsets."""
    consumer = Consumer({"bootstrap.servers": address, "group.id": "reader", "enable.partition.eof": True})
    try:
        consumer.assign([TopicPartition("facts", 0, OFFSET_BEGINNING)])
        seen = {}
        deadline = time.monotonic() + 20
        while time.monotonic() < deadline:
            message = consumer.poll(1)
            if message is not None and message.error():
                break
            if message is not None:
                seen[message.offset()] = (message.key(), message.value())
    finally:
        consumer.close()
    assert seen == found
    words = ("-b", address, "-C", "-t", "facts", "-p", "0", "-o", "beginning", "-e", "-q", "-f", "%o %k %s\n")
    printed = subprocess.run([need("kcat"), *words], capture_output=True, timeout=30, check=True).stdout
    assert printed.splitlines() == [b"%d %b %b" % (offset, *pair) for offset, pair in sorted(found.items())]


def fail_over_to_the_replica(cluster: Cluster, slot: int, victim: Server) -> None:
    """Kill a master and start it again, empty, after its replica was promoted."""
    victim.kill()
    wait_until(lambda: serves(cluster, slot) not in (None, victim), what="failover")
    victim.restart()


def serves(cluster: Cluster, slot: int) -> Server | None:
    try:
        return cluster.master_of(slot)
    except AssertionError:  # not yet
        return None


async def test_compaction_survives_a_killed_master(cluster: Cluster) -> None:
    settings = Settings(
        storage_url=cluster.url,
        num_partitions=1,
        compaction_dirty_bytes_min=0,
        janitor_lease_ms=300,
        storage_retry_ms=1_000,
    )
    async with open_engine(settings) as engine:
        topic = await engine.topics.create(
            "facts", configs={"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"}
        )
        partition = engine.log.partitions.get(topic, 0)
        slot = key_slot(partition.keys.log)
        stopping = False

        async def compacting() -> None:
            while not stopping:
                await engine.janitor.compact_one(partition)
                await asyncio.sleep(0.01)

        task = asyncio.create_task(compacting())
        for number in range(BATCHES):
            await put(engine, topic, number)
            if number == BATCHES // 3:
                victim = cluster.master_of(slot)
                await asyncio.to_thread(fail_over_to_the_replica, cluster, slot, victim)
            if number == 2 * BATCHES // 3:
                await asyncio.to_thread(cluster.heal)
                await asyncio.to_thread(cluster.failover, slot)
        stopping = True
        await task
        await engine.janitor.compact_one(partition)
        await settled(engine, topic, BATCHES * PER_BATCH)
        replica = cluster.replica_of(cluster.master_of(slot))
        async with asyncio.timeout(10):
            length = await engine.storage.call(partition.keys.log, "XLEN", partition.keys.log)
            while replica.commands(("READONLY",), ("XLEN", partition.keys.log))[-1] != length:  # noqa: ASYNC110
                await asyncio.sleep(0.05)


@pytest.mark.parametrize("megabytes", quick_and_long(70, 200))
async def test_producers_faster_than_retention_are_slowed_down_without_errors(often: None, megabytes: int) -> None:
    """More data than fits into Redis: no record fails, and memory stays bounded."""
    with Server("--maxmemory", "40mb") as small:
        async with open_engine(Settings(storage_url=small.url)) as engine:
            await engine.topics.create("flood", 2, {"retention.ms": "600000"})
        with running_workers(small.url, 1) as [worker]:
            throttled, failed, most = await asyncio.to_thread(flood, worker.address, small, megabytes)
    assert not failed
    assert throttled, "it was never throttled"
    assert most < 50_000_000


def flood(address: str, small: Server, megabytes: int) -> tuple[list[float], list[str], int]:
    """Send data as fast as possible. Returns throttle times in seconds, errors, and the maximum memory in use.

    Records only begin to expire after the first throttle. So the producer is faster than retention on any machine.
    """
    throttled: list[float] = []
    failed: list[str] = []
    producer = Producer(
        {
            "bootstrap.servers": address,
            "enable.idempotence": True,
            "message.timeout.ms": 60_000,
            "linger.ms": 5,
            "queue.buffering.max.kbytes": 8_192,
            "throttle_cb": lambda event: throttled.append(event.throttle_time),
        }
    )
    admin = AdminClient({"bootstrap.servers": address})
    most = 0
    expiring = False
    for number in range(megabytes * 1_000_000 // RECORD_BYTES):
        while True:
            if throttled and not expiring:
                entry = ConfigEntry("retention.ms", "1500", incremental_operation=AlterConfigOpType.SET)
                topic = ConfigResource("topic", "flood", incremental_configs=[entry])
                admin.incremental_alter_configs([topic])[topic].result(30)
                expiring = True
            try:
                producer.produce(
                    "flood", os.urandom(RECORD_BYTES), on_delivery=lambda e, _: failed.append(str(e)) if e else None
                )
                break
            except BufferError:
                producer.poll(0.05)
        if number % 100 == 0:
            producer.poll(0)
            most = max(most, int(small.info("used_memory")))
    assert producer.flush(60) == 0
    return throttled, failed, most
