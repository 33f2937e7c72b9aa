"""A mirror has the records, offsets and groups of its source. Here, the source is another RedBroker."""

import asyncio
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from typing import Any
from uuid import UUID

import pytest
from confluent_kafka import Consumer, Producer
from confluent_kafka import TopicPartition as ConfluentPartition

from redbroker import Admin
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.log.log import Append, Bounds
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.features.mirror import config_copy
from redbroker.features.mirror import mirror as module
from redbroker.features.mirror import record_copy as copies
from redbroker.features.mirror.group_copy import GroupCopy
from redbroker.features.mirror.mirror import Mirror
from redbroker.features.mirror.source import Source
from redbroker.features.mirror.status import load_status
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.background import running
from tests.support.erasure import read_stored
from tests.support.repetitions import quick_and_long
from tests.support.servers import Server
from tests.support.signs import until_called
from tests.support.streams_members import join_streams, leave_streams
from tests.support.transactions import TransactionalProducer
from tests.support.waiting import until
from tests.support.whole_log import read_all
from tests.support.wire_client import WireClient
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


class Kafka:
    """The source: a worker with its own storage."""

    def __init__(self) -> None:
        self.storage = Server().__enter__()
        self.start()

    def start(self, port: int = 0) -> None:
        """Start the worker."""
        settings = {"listeners": f"all=plaintext://127.0.0.1:{port}"} if port else {}
        self.worker = WorkerProcess(self.storage.unix_url, **settings)
        self.port = self.worker.wait_ready()
        self.address = f"127.0.0.1:{self.port}"

    async def knows_its_topics(self) -> None:
        """Wait until the worker reports the topics that a test has stored."""
        async with open_engine(Settings(storage_url=self.storage.unix_url)) as engine:
            stored = {(topic.id, topic.partitions) for topic in engine.topics.all().values()}

        async def reports_them() -> bool:
            metadata = await client.ask("Metadata", 12, topics=None)
            return {(topic.topic_id, len(topic.partitions)) for topic in metadata.topics} == stored

        with closing(WireClient("127.0.0.1", self.port)) as client:
            await until(reports_them)

    def stop(self) -> None:
        """Stop the worker and its storage."""
        self.worker.stop()
        self.storage.__exit__(None, None, None)


@pytest.fixture(scope="module")
def running_kafka() -> Iterator[Kafka]:
    kafka = Kafka()
    yield kafka
    kafka.stop()


@pytest.fixture
async def there(running_kafka: Kafka) -> AsyncIterator[Engine]:
    """The engine of the source, without topics."""
    async with open_engine(Settings(storage_url=running_kafka.storage.unix_url)) as engine:
        for name in list(engine.topics.all()):
            await engine.topics.delete(name)
        await engine.groups.delete([group.name for group in await engine.groups.list()])
        yield engine


@pytest.fixture
async def here(valkey: Server) -> AsyncIterator[Engine]:
    async with open_engine(Settings(storage_url=valkey.unix_url)) as engine:
        yield engine


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "REFRESH_S", 0.2)
    monkeypatch.setattr(module, "STILL_S", 0.1)
    monkeypatch.setattr(module, "RETRY_S", 0.1)
    monkeypatch.setattr(copies, "RESUME_S", 0.1)


@asynccontextmanager
async def following(engine: Engine, kafka: Kafka, *patterns: str) -> AsyncIterator[Mirror]:
    """A mirror that runs as a task."""
    source = Source(kafka.address, {})
    mirror = Mirror(engine, source, patterns or ("*",))
    task = asyncio.create_task(mirror.run())
    try:
        yield mirror
        assert not task.done(), task.exception()
    finally:
        task.cancel()
        await asyncio.wait([task])
        await source.close()


async def finish(storage: Server, kafka: Kafka) -> Mirror:
    """Mirror all topics, and finish it."""
    await kafka.knows_its_topics()
    source = Source(kafka.address, {})
    try:
        async with open_engine(Settings(storage_url=storage.unix_url)) as engine:
            mirror = Mirror(engine, source, ["*"])
            await mirror.finish()
            return mirror
    finally:
        await source.close()


def has_claimed_all(mirror: Mirror) -> bool:
    """Whether a mirror has topics, and has fenced other mirrors of them."""
    return bool(mirror.topics) and not mirror._copies.suspended


async def put(engine: Engine, topic: Topic, partition: int = 0, count: int = 1) -> None:
    records = [Record(index, 1_700_000_000_000 + index, b"%d" % index, b"v" * index) for index in range(count)]
    await engine.log.append([Append.of(topic, partition, build_batch(records))], acks=-1, timeout_ms=5_000)


async def ends(engine: Engine, topic: str) -> list[int]:
    """The log end offsets of a topic; empty if it does not exist."""
    found = engine.topics.get(topic)
    bounds = await engine.log.bounds([(found, number) for number in range(found.partitions)]) if found else []
    return [-1 if isinstance(each, KafkaError) else each.high_watermark for each in bounds]


async def offsets_of(engine: Engine, group: str) -> list[int]:
    """The committed offsets of a group."""
    return [each.offset for each in (await engine.offsets.fetch(group)).values()]


# --- a whole move ---------------------------------------------------------------------------------------------


async def test_many_new_topics_are_assigned_together(
    running_kafka: Kafka, there: Engine, here: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An assignment costs time for every partition. With one for each new topic, the time would grow as a square."""
    monkeypatch.setattr(module, "TOPICS_AT_ONCE", 2)
    await asyncio.gather(*(there.topics.create(f"t{number}", 1) for number in range(12)))
    source = Source(running_kafka.address, {})
    assigned = []
    added = []
    mirror = Mirror(here, source, ["*"])
    read_from = source.read_from
    create = here.topics.create

    async def counted(positions: Any) -> None:
        assigned.append(len(positions))
        await read_from(positions)

    async def noted(*words: Any) -> Topic:
        added.append(len(mirror.topics))
        return await create(*words)

    monkeypatch.setattr(source, "read_from", counted)
    monkeypatch.setattr(here.topics, "create", noted)
    try:
        await source.load_topic_ids(there.topics.all())  # the worker reads the topics that it does not know
        async with running(mirror.run):
            await until(lambda: 12 in assigned, 60)
    finally:
        await source.close()
    assert (added, assigned) == ([0] * 12, [12])


async def test_a_cluster_does_not_mirror_itself(
    running_kafka: Kafka, there: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic_id = UUID("00fbefbe-ffff-4fff-bfff-ffffffffffff")  # its Base64 has both digits in which the alphabets differ
    monkeypatch.setattr("redbroker.engine.metadata.topics.new_topic_id", lambda: topic_id)
    await there.topics.create("orders", 1)
    with pytest.raises(UsageError, match="is RedBroker itself"):
        await finish(running_kafka.storage, running_kafka)


async def test_a_finished_mirror_has_the_same_records_offsets_and_configs(
    running_kafka: Kafka, there: Engine, valkey: Server
) -> None:
    orders = await there.topics.create("orders", 3, {"retention.ms": "-1", "max.message.bytes": "2000000"})
    paid = await there.topics.create("paid", 1)
    old = await there.topics.create("old", 2, {"cleanup.policy": "compact"})
    random_bytes = random.Random(1).randbytes
    odd = [
        Record(0, 1_700_000_000_500, None, None, [("a", b"1"), ("a", None), ("ü", b"")]),
        Record(1, 1_600_000_000_000, b"", random_bytes(700_000)),
        Record(5, 1_700_000_000_000, b"gap", random_bytes(700_000)),
    ]
    await there.log.append([Append.of(orders, 2, build_batch(odd, last_offset_delta=9))], acks=-1, timeout_ms=5_000)
    for _ in range(3):
        await put(there, orders, 0, 500)
        await put(there, old, 1, 100)
    await there.log.trim([(old, 1, 150)])
    writer = TransactionalProducer(there)
    for commit in (True, False, True, False):
        await writer.begin()
        await writer.write(paid, 0, b"a", b"b")
        await writer.end(commit=commit)
    await there.offsets.commit("billing", [Commit("paid", 0, 12), Commit("orders", 0, 700)])

    for _ in range(2):  # the second time, all topics are finished
        assert (await finish(valkey, running_kafka)).finished == {"old", "orders", "paid"}
    with WorkerProcess(valkey.unix_url) as worker:
        port = worker.wait_ready()
        copied = read_all(port, "orders", "paid", "old")
        assert copied == read_all(running_kafka.port, "orders", "paid", "old")
        assert copied.ends["paid", 0] == 12  # the marker of an aborted transaction is the last one
        assert [offset for offset, *_ in copied.records["orders", 2]] == [0, 1, 5]
        producer = Producer({"bootstrap.servers": f"127.0.0.1:{port}"})
        producer.produce("orders", b"new", partition=2)
        assert producer.flush(10) == 0
        assert read_all(port, "orders").records["orders", 2][-1][0] == 10
    async with open_engine(Settings(storage_url=valkey.unix_url)) as here:
        configs = dict(here.topics.all()["orders"].configs)
        assert configs.pop("mirror.source").startswith(f"finished {running_kafka.address} ")
        assert configs == orders.configs
        old = here.topics.all()["old"]
        [bounds] = await here.log.bounds([(old, 1)])
        assert old.compacted and isinstance(bounds, Bounds) and bounds.log_start_offset == 150
        offsets = await here.offsets.fetch("billing")
        assert {at: each.offset for at, each in offsets.items()} == {
            TopicPartition("orders", 0): 700,
            TopicPartition("paid", 0): 12,
        }


async def test_producers_wait_until_the_mirror_is_finished(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server
) -> None:
    await put(there, await there.topics.create("orders", 1))
    with WorkerProcess(valkey.unix_url) as worker:
        async with following(here, running_kafka):
            await until(lambda: reaches(here, "orders", [1]))
            producer = Producer({"bootstrap.servers": f"127.0.0.1:{worker.wait_ready()}", "linger.ms": 0})
            errors: list[object] = []
            for _ in range(20):
                producer.produce("orders", b"v", on_delivery=lambda error, _: errors.append(error))
            assert await asyncio.to_thread(producer.flush, 1) == 20
            assert f"run: redbroker mirror finish {running_kafka.address} orders" in worker.log()
            early = TransactionalProducer(here)
            await early.begin()
            error = await early.write(here.topics.all()["orders"])
            assert isinstance(error, KafkaError) and error.code is ErrorCode.KAFKA_STORAGE_ERROR
            await early.end(commit=False)
            await until(lambda: is_aborted(early))
        assert await ends(here, "orders") == [1]
        await finish(valkey, running_kafka)
        assert await asyncio.to_thread(producer.flush, 20) == 0
        assert errors == [None] * 20


async def is_aborted(producer: TransactionalProducer) -> bool:
    return (await producer.state()).state == "CompleteAbort"


async def reaches(engine: Engine, topic: str, wanted: list[int]) -> bool:
    return await ends(engine, topic) == wanted


# --- while it runs --------------------------------------------------------------------------------------------


async def test_new_topics_partitions_and_deleted_records_are_followed(
    running_kafka: Kafka, there: Engine, here: Engine
) -> None:
    orders = await there.topics.create("shop.orders", 1)
    await there.topics.create("other", 1)
    await put(there, orders, 0, 10)
    async with following(here, running_kafka, "shop.*") as mirror:
        await until(lambda: reaches(here, "shop.orders", [10]))
        orders = await there.topics.grow("shop.orders", 2)
        await put(there, orders, 1, 5)
        new = await there.topics.create("shop.new", 1)
        await put(there, new, 0, 3)
        await there.log.trim([(orders, 0, 7)])
        await until(lambda: reaches(here, "shop.orders", [10, 5]))
        await until(lambda: reaches(here, "shop.new", [3]))

        async def trimmed() -> bool:
            [bounds] = await here.log.bounds([(here.topics.all()["shop.orders"], 0)])
            return not isinstance(bounds, KafkaError) and bounds.log_start_offset == 7

        await until(trimmed)
        await there.topics.delete("shop.new")
        await until(lambda: "shop.new" not in mirror.topics)
        assert await ends(here, "shop.new") == [3]
        assert "other" not in here.topics.all()


async def test_an_erased_record_is_not_copied_again(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server
) -> None:
    orders = await there.topics.create("orders", 1)

    async def append(key: bytes) -> None:
        batch = build_batch([Record(0, 1_700_000_000_000, key, b"street")])
        await there.log.append([Append.of(orders, 0, batch)], acks=-1, timeout_ms=5_000)

    await append(b"bob")
    await append(b"annabel")
    async with following(here, running_kafka):
        await until(lambda: reaches(here, "orders", [2]))
        async with Admin(valkey.url) as admin:
            erasure = await admin.erase_key("orders", "annabel")
        assert "a mirror has copied orders" in " ".join(erasure.remaining)
    await append(b"carl")
    assert (await finish(valkey, running_kafka)).finished == {"orders"}
    assert [record.key for record in read_stored(valkey)["orders", 0].records] == [b"bob", b"carl"]


async def test_offsets_are_copied_until_a_consumer_joins_here(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server
) -> None:
    orders = await there.topics.create("orders", 1)
    await put(there, orders, 0, 100)

    async def committed(offset: int) -> bool:
        found = await here.offsets.fetch("billing", [TopicPartition("orders", 0)])
        return found[TopicPartition("orders", 0)].offset == offset

    await there.offsets.commit("flink", [Commit("orders", 0, 10)])
    async with following(here, running_kafka):
        for offset in (10, 40, 20):  # also backwards
            await there.offsets.commit("billing", [Commit("orders", 0, offset)])
            await until(lambda offset=offset: committed(offset))
        with WorkerProcess(valkey.unix_url) as worker:
            address = f"127.0.0.1:{worker.wait_ready()}"
            consumer = Consumer({"bootstrap.servers": address, "group.id": "billing", "enable.auto.commit": False})
            consumer.subscribe(["orders"])
            first = await asyncio.to_thread(consumer.poll, 10)
            assert first is not None and first.offset() == 20
            await asyncio.to_thread(consumer.commit, first, asynchronous=False)
            consumer.close()
            consumer = Consumer({"bootstrap.servers": address, "group.id": "flink", "enable.auto.commit": False})
            at = ConfluentPartition("orders", 0, 50)  # without joining the group
            await asyncio.to_thread(consumer.commit, offsets=[at], asynchronous=False)
            consumer.close()
        for group in ("billing", "flink"):
            await there.offsets.commit(group, [Commit("orders", 0, 90)])
        await there.offsets.commit("mails", [Commit("orders", 0, 1_000)])  # Kafka's clients may do that
        await until(lambda: here.offsets.fetch("mails"))
        assert await committed(21)
        assert await offsets_of(here, "flink") == [50]
        assert await offsets_of(here, "mails") == [100]


async def test_a_mirror_waits_for_kafka_and_for_redis(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    orders = await there.topics.create("orders", 1)
    await put(there, orders)
    async with following(here, running_kafka):
        await until(lambda: reaches(here, "orders", [1]))
        running_kafka.worker.stop()
        await put(there, orders, 0, 5)
        await asyncio.sleep(1)
        running_kafka.start(running_kafka.port)
        await until(lambda: reaches(here, "orders", [6]), 20)
        valkey.command("CONFIG", "SET", "maxmemory", "1")
        caplog.clear()
        await put(there, orders, 0, 5)
        await until(lambda: re.search(r"waits: .*(?i:memory|full)", caplog.text))
        valkey.command("CONFIG", "SET", "maxmemory", "0")
        await until(lambda: reaches(here, "orders", [11]))


async def test_existing_topics_are_not_changed(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    for name in ("mine", "theirs"):
        await put(there, await there.topics.create(name, 1))
    await here.topics.create("mine", 2)
    await here.topics.create("theirs", 1, {"mirror.source": "elsewhere:9092"})
    with pytest.raises(UsageError, match="Topic mine is not copied: it exists here and is no mirror"):
        await finish(valkey, running_kafka)
    assert await ends(here, "mine") == [0, 0] and await ends(here, "theirs") == [0]
    lines = "\n".join(record.getMessage() for record in caplog.records)
    assert "Topic mine is not copied: it exists here and is no mirror." in lines
    assert "Topic theirs is not copied: it is a mirror of another cluster, or was created again in Kafka" in lines


def start(words: list[str]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


# --- failures -------------------------------------------------------------------------------------------------


async def test_records_and_offsets_that_redis_has_lost_are_copied_again(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server
) -> None:
    orders = await there.topics.create("orders", 1)
    await put(there, orders, 0, 10)
    async with following(here, running_kafka):
        await until(lambda: reaches(here, "orders", [10]))
        stored = {key: valkey.command("DUMP", key) for key in valkey.command("KEYS", "*{orders:0}*")}
        await put(there, orders, 0, 10)
        await until(lambda: reaches(here, "orders", [20]))
        for key, value in stored.items():
            valkey.command("RESTORE", key, 0, value, "REPLACE")
        await until(lambda: reaches(here, "orders", [20]))  # without a new record in Kafka

        await there.offsets.commit("billing", [Commit("orders", 0, 7)])
        await until(lambda: here.offsets.fetch("billing"))
        valkey.command("DEL", *valkey.command("KEYS", "*billing*"))
        assert await offsets_of(here, "billing") == []
        await until(lambda: here.offsets.fetch("billing"))
        assert await offsets_of(here, "billing") == [7]


async def test_nothing_is_skipped_after_an_error(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders = await there.topics.create("orders", 3)
    for partition in range(3):
        await put(there, orders, partition, 10)
    dice = random.Random(3)
    claim = here.log.claim
    append = here.log.append

    async def failing_claim(*args: Any) -> Any:
        if dice.random() < 0.3:
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Redis does not answer")
        return await claim(*args)

    async def failing_append(*args: Any, **options: Any) -> Any:
        results = await append(*args, **options)  # it is stored, but the reply is lost
        return [
            KafkaError(ErrorCode.REQUEST_TIMED_OUT, "no reply") if dice.random() < 0.3 else each for each in results
        ]

    monkeypatch.setattr(here.log, "claim", failing_claim)
    monkeypatch.setattr(here.log, "append", failing_append)
    async with following(here, running_kafka):
        for _ in range(9):
            for partition in range(3):
                await put(there, orders, partition, 10)
            await asyncio.sleep(0.05)
        await until(lambda: reaches(here, "orders", [100] * 3), 20)
    with WorkerProcess(valkey.unix_url) as worker:
        assert read_all(worker.wait_ready(), "orders") == read_all(running_kafka.port, "orders")


async def test_a_topic_that_is_created_again_in_kafka_is_not_mixed_with_the_old_one(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "REFRESH_S", 60.0)
    await put(there, await there.topics.create("orders", 2), 0, 10)
    await put(there, await there.topics.create("other", 1), 0, 1)
    async with following(here, running_kafka):
        await until(lambda: reaches(here, "orders", [10, 0]))
        await there.topics.delete("orders")
        orders = await there.topics.create("orders", 2)
        for number in range(2):
            await put(there, orders, number, 30)
        await put(there, there.topics.all()["other"], 0, 1)
        await until(lambda: reaches(here, "other", [2]))
        assert await ends(here, "orders") == [10, 0]
    await there.topics.delete("other")
    with pytest.raises(UsageError, match="was created again in Kafka"):
        await finish(valkey, running_kafka)


async def test_a_running_mirror_leaves_a_topic_that_another_one_finishes(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "REFRESH_S", 60.0)
    orders = await there.topics.create("orders", 1)
    await put(there, orders, 0, 10)
    async with following(here, running_kafka) as mirror:
        await until(lambda: reaches(here, "orders", [10]))
        await finish(valkey, running_kafka)
        await until(lambda: not here.topics.all()["orders"].mirror_source)
        await put(here, here.topics.all()["orders"])
        await put(there, orders)  # a forgotten producer
        await until(lambda: not mirror.topics)
        assert await ends(here, "orders") == [11]


async def test_a_mirror_continues_when_a_newer_one_has_stopped(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "TAKE_OVER_S", 0.5)
    orders = await there.topics.create("orders", 2)
    async with following(here, running_kafka) as old, open_engine(Settings(storage_url=valkey.unix_url)) as engine:
        await until(lambda: has_claimed_all(old))
        async with following(engine, running_kafka) as new:
            await until(lambda: has_claimed_all(new))
            await put(there, orders, 0, 10)
            await until(lambda: not old.topics)
            await until(lambda: reaches(here, "orders", [10, 0]))
        await put(there, orders, 1, 10)
        await until(lambda: reaches(here, "orders", [10, 10]))


async def test_changed_configs_are_copied_also_after_a_restart(
    running_kafka: Kafka, there: Engine, here: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(config_copy, "INTERVAL_S", 0.1)
    await there.topics.create("orders", 1, {"retention.ms": "1000000", "segment.ms": "9"})
    async with following(here, running_kafka) as mirror:
        await until(lambda: mirror.topics)
        await here.topics.configure("orders", {"compression.type": "lz4"})
        await there.topics.configure("orders", {"retention.ms": "-1"}, ["segment.ms"])
        await until(lambda: here.topics.all()["orders"].retention_ms == -1)
    await there.topics.configure("orders", {"retention.ms": "2000000"})
    async with following(here, running_kafka):
        await until(lambda: here.topics.all()["orders"].retention_ms == 2_000_000)
    configs = {name: value for name, value in here.topics.all()["orders"].configs.items() if "mirror" not in name}
    assert configs == {"retention.ms": "2000000", "compression.type": "lz4"}


async def test_groups_of_a_finished_topic_can_stay_in_kafka(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    orders = await there.topics.create("orders", 1)
    await put(there, orders, count=10)
    async with following(here, running_kafka) as mirror:
        await until(lambda: reaches(here, "orders", [10]))
        finishing = asyncio.create_task(finish(valkey, running_kafka))
        while not finishing.done():  # so `finish` takes the topic from the running mirror
            await put(there, orders, count=1) if mirror.topics else None
            await asyncio.sleep(0.02)
        await finishing
        await there.offsets.commit("billing", [Commit("orders", 0, 7)])
        await until(lambda: here.offsets.fetch("billing"))
        await put(there, orders, count=3)
        await until(
            lambda: (
                "Topic orders is finished, but Kafka has newer records: the last 3 offsets of orders:0" in caplog.text
            )
        )

    await there.topics.delete("orders")
    await put(there, await there.topics.create("orders", 2), 1, count=5)  # with another id, so other offsets
    await there.offsets.commit("billing", [Commit("orders", 0, 1)])
    async with following(here, running_kafka):
        await until(lambda: "the last 5 offsets of orders:1" in caplog.text)
        await until_called(Mirror, "refresh")
    assert await offsets_of(here, "billing") == [7]
    assert "delete" not in caplog.text


async def test_the_offsets_of_a_streams_group_are_copied(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    """librdkafka does not list it as a consumer group, and neither a share group, which has nothing to copy."""
    await put(there, await there.topics.create("orders", 1), count=10)
    await join_streams(there, "counter", "a", commit=7)
    await leave_streams(there, "counter", "a")
    for epoch in (0, -1):
        await there.groups.share_heartbeat("jobs", ShareHeartbeat("a", epoch, topics=("orders",)))
    await finish(valkey, running_kafka)
    await here.topics.reload()
    await join_streams(here, "counter", "b")
    assert await offsets_of(here, "counter") == [7]
    assert "not copied" not in caplog.text


async def test_one_partition_or_group_that_fails_in_kafka_stops_no_other(
    running_kafka: Kafka, there: Engine, here: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("bad", "good"):
        await put(there, await there.topics.create(name, 1), count=5)
        await there.offsets.commit(name, [Commit("good", 0, 5)])
    offsets = Source._list_offsets
    committed = Source._load_group_offsets

    async def without_bad(self: Source, partitions: Any, which: Any) -> Any:
        found = await offsets(self, partitions, which)
        return {at: offset for at, offset in found.items() if at.topic != "bad"}

    async def failing(self: Source, group: str) -> Any:
        failure = KafkaError(ErrorCode.GROUP_AUTHORIZATION_FAILED, "no")
        return failure if group == "bad" else await committed(self, group)

    monkeypatch.setattr(Source, "_list_offsets", without_bad)
    monkeypatch.setattr(Source, "_load_group_offsets", failing)
    async with following(here, running_kafka):
        await until(lambda: reaches(here, "good", [5]))
        await until(lambda: here.offsets.fetch("good"))
        assert await ends(here, "bad") == [0]
        monkeypatch.setattr(Source, "_list_offsets", offsets)
        await until(lambda: reaches(here, "bad", [5]))


async def test_another_mirror_continues_at_once_when_finish_is_interrupted(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server
) -> None:
    orders = await there.topics.create("orders", 1)
    async with following(here, running_kafka) as mirror:
        await until(lambda: reaches(here, "orders", [0]))
        writer = TransactionalProducer(there)
        await writer.begin()
        await writer.write(orders, 0, b"a")
        finishing = asyncio.create_task(finish(valkey, running_kafka))  # waits for the transaction
        await until(lambda: not mirror.topics)
        await put(there, orders)
        finishing.cancel()
        await asyncio.wait([finishing])
        await writer.end(commit=True)
        await put(there, orders)
        await until(lambda: reaches(here, "orders", [4]))
        assert mirror.topics == ["orders"]


async def test_a_topic_that_kafka_has_deleted_can_be_finished(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server
) -> None:
    await put(there, await there.topics.create("orders", 1), count=10)
    async with following(here, running_kafka):
        await until(lambda: reaches(here, "orders", [10]))
    await there.topics.delete("orders")
    assert (await finish(valkey, running_kafka)).finished == {"orders"}
    await here.topics.reload()
    await put(here, here.topics.all()["orders"])
    assert await ends(here, "orders") == [11]


async def test_offsets_of_a_topic_that_was_just_deleted_are_not_copied(here: Engine) -> None:
    await here.topics.create("orders", 1)
    known = {"orders": {TopicPartition("orders", 0): 3}, "gone": {TopicPartition("gone", 0): 3}}
    ends = {TopicPartition("orders", 0): 9, TopicPartition("gone", 0): 9}
    [error] = await GroupCopy(here).store(known, ends)
    assert "gone was deleted" in error.message
    assert await offsets_of(here, "orders") == [3]
    assert not await here.offsets.fetch("gone")


@pytest.mark.timeout(300)
@pytest.mark.parametrize("batches", quick_and_long(30, 200))
async def test_finish_copies_everything_although_another_mirror_starts(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server, batches: int
) -> None:
    orders = await there.topics.create("orders", 3)
    for _ in range(batches):
        await put(there, orders, count=300)
    finishing = asyncio.create_task(finish(valkey, running_kafka))
    await until(lambda: here.topics.all())
    for _ in range(3):
        async with following(here, running_kafka):
            await asyncio.sleep(0.3)
    await asyncio.gather(finishing, finish(valkey, running_kafka))
    assert await ends(here, "orders") == [300 * batches, 0, 0]


async def test_offsets_of_a_finished_topic_lead_to_no_local_records(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server
) -> None:
    orders = await there.topics.create("orders", 1)
    await put(there, orders, count=10)
    await finish(valkey, running_kafka)
    await here.topics.reload()
    await put(here, here.topics.all()["orders"], count=5)
    await put(there, orders, count=2)  # a forgotten producer
    await there.offsets.commit("billing", [Commit("orders", 0, 12)])
    async with following(here, running_kafka):
        await until(lambda: here.offsets.fetch("billing"))
    assert await offsets_of(here, "billing") == [10]


async def test_topics_can_have_more_partitions_on_either_side(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server
) -> None:
    orders = await there.topics.create("orders", 1)
    paid = await there.topics.create("paid", 1)
    await put(there, orders, count=10)
    await finish(valkey, running_kafka)
    await here.topics.reload()
    await here.topics.grow("orders", 3)
    await put(there, await there.topics.grow(paid.name, 2), 1, count=4)
    await put(there, orders, count=2)
    await running_kafka.knows_its_topics()
    source = Source(running_kafka.address, {})
    try:
        found = await load_status(here, source)
    finally:
        await source.close()
    assert [(row["topic"], row["records_left"]) for row in found["topics"]] == [("orders", 2), ("paid", 4)]


async def test_a_deleted_topic_of_another_mirror_disturbs_no_other_topic(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server
) -> None:
    orders = await there.topics.create("orders", 1)
    async with following(here, running_kafka) as old, open_engine(Settings(storage_url=valkey.unix_url)) as engine:
        await until(lambda: has_claimed_all(old))
        async with following(engine, running_kafka) as new:
            await until(lambda: has_claimed_all(new))
            await put(there, orders)
            await until(lambda: not old.topics)
        await there.topics.delete("orders")
        await put(there, await there.topics.create("later", 1), count=5)
        await until(lambda: reaches(here, "later", [5]))


@pytest.mark.parametrize("kills", quick_and_long(2, 5))
async def test_two_mirrors_that_are_killed_again_and_again_copy_each_record_once(
    running_kafka: Kafka, there: Engine, here: Engine, valkey: Server, kills: int
) -> None:
    orders = await there.topics.create("orders", 2)
    words = [sys.executable, "-m", "redbroker", "mirror", "run", running_kafka.address, "--storage", valkey.unix_url]
    dice = random.Random(7)
    running = list[subprocess.Popen[bytes]]()
    for _ in range(kills):
        while len(running) < 2:
            running.append(start(words))
        until_s = time.monotonic() + dice.uniform(0.8, 1.6)
        while time.monotonic() < until_s or sum(await ends(here, "orders")) <= 0:  # a mirror may start late
            await put(there, orders, dice.randrange(2), dice.randrange(1, 200))
            await asyncio.sleep(0.01)
        killed = running.pop(0)
        os.kill(killed.pid, signal.SIGKILL)
        killed.wait()
    for each in running:
        each.kill()
        each.wait()
    await finish(valkey, running_kafka)
    with WorkerProcess(valkey.unix_url) as worker:
        assert read_all(worker.wait_ready(), "orders") == read_all(running_kafka.port, "orders")
