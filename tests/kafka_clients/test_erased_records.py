"""Real Kafka clients read on after an erasure, and their groups are left without lag."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest
from confluent_kafka import AcknowledgeType, Consumer, ShareConsumer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType

import redbroker
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.engine.erasure.records import erase_records
from redbroker.engine.erasure.selection import Selection
from redbroker.engine.log.log import Append
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.kafka_clients.conftest import Cluster
from tests.support.command import as_json
from tests.support.log_transactions import LogWriter
from tests.support.repetitions import in_long
from tests.support.secure_clients import need_client
from tests.support.servers import Server, wait_until
from tests.support.transactional_clients import CLIENTS, END
from tests.support.whole_log import read_all
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow

BATCHES = ["AAA", "AbAcA", "A", "dAA", "Ae"]
"""Each letter is the key and the value of a record. `A` is erased."""
COMMITTED = ["b", "c", "d", "e", "g"]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Server() as storage, WorkerProcess(storage.unix_url) as worker:
        yield Cluster(storage.unix_url, (worker.wait_ready(),))


async def fill_and_erase(url: str, name: str, *, last_keys: list[str]) -> int:
    """Write BATCHES, two aborted transactions, a committed one, and a last batch. Erase `A`, and return the log end."""
    async with open_engine(Settings(storage_url=url)) as engine:
        topic = await engine.topics.create(name, 1, {"retention.ms": "-1"})

        async def append(keys: list[str], codec: str) -> None:
            batch = build_batch([Record(i, 1_000, key.encode(), key.encode()) for i, key in enumerate(keys)], codec)
            value_or_raise(*await engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=30_000))

        for keys in BATCHES:
            await append(list(keys), "gzip")
        writer = LogWriter(engine.log, topic, 7)
        for key, commits in ((b"f", False), (b"A", False), (b"g", True)):
            await writer.write((b"A", b"A"), (b"A", b"A"))
            await writer.write((key, key), (b"A", b"A"))
            await writer.end(commit=commits)
        await append(last_keys, "none")
        end_offset = (await engine.log.partitions.load_state(engine.log.partitions.get(topic, 0))).log_end_offset
        await erase_records(engine, topic, 0, Selection(b"A"), end_offset)
        return end_offset


async def load_lag(url: str, group: str, topic: str) -> int | None:
    async with open_engine(Settings(storage_url=url)) as engine:
        group_lag = value_or_raise(*await engine.lags.read([group]))
        return value_or_raise(group_lag.partitions[TopicPartition(topic, 0)]).due


@pytest.mark.parametrize(
    "name",
    [
        "confluent-kafka",
        *in_long("aiokafka", "kafka-python"),
        *(pytest.param(name, marks=pytest.mark.matrix) for name in ("kafkajs", "java")),
    ],
)
def test_a_client_reads_the_other_records(cluster: Cluster, topic: str, name: str) -> None:
    need_client(name)
    asyncio.run(fill_and_erase(cluster.storage_url, topic, last_keys=[END, "A"]))
    with CLIENTS[name](cluster.bootstrap, topic) as client:
        assert client.read(topic, 1, committed=True) == {0: COMMITTED}
        assert client.read(topic, 1, committed=False) == {0: sorted([*COMMITTED, "f"])}


@pytest.mark.parametrize("last_keys", [["A", "A"], ["z", "A", "A"]])
def test_a_group_reaches_the_end_although_the_last_records_are_erased(
    cluster: Cluster, topic: str, last_keys: list[str]
) -> None:
    end_offset = asyncio.run(fill_and_erase(cluster.storage_url, topic, last_keys=last_keys))
    whole_log = read_all(cluster.ports[0], topic)
    assert whole_log.ends == {(topic, 0): end_offset}
    consumer = Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": topic, "auto.offset.reset": "earliest"})
    consumer.subscribe([topic])
    messages = consumer.consume(whole_log.count(), 60)
    consumer.commit(messages[-1], asynchronous=False)
    consumer.close()
    assert asyncio.run(load_lag(cluster.storage_url, topic, topic)) == 0


async def test_the_consumer_of_the_sdk_reads_to_the_end(cluster: Cluster, topic: str) -> None:
    end_offset = await fill_and_erase(cluster.storage_url, topic, last_keys=["A", "A"])
    values = []
    async with redbroker.Consumer(topic, storage=cluster.storage_url, auto_offset_reset="earliest") as consumer:
        async with asyncio.timeout(60):
            while not consumer.assignment() or consumer.polled_to(TopicPartition(topic, 0)) < end_offset:
                values += [record.value.decode() for record in await consumer.getchunk()]
    assert values == COMMITTED


def test_a_share_group_finishes_all_offsets(cluster: Cluster, topic: str) -> None:
    asyncio.run(fill_and_erase(cluster.storage_url, topic, last_keys=["z", "A", "A"]))
    change = ConfigEntry("share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource(ResourceType.GROUP, topic, incremental_configs=[change])
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    admin.incremental_alter_configs([resource])[resource].result(30)
    values: list[str] = []
    with ShareConsumer({"bootstrap.servers": cluster.bootstrap, "group.id": topic}) as consumer:
        consumer.subscribe([topic])

        def has_finished() -> bool:
            values.extend(message.value().decode() for message in consumer.poll(0.5))
            return "z" in values and asyncio.run(load_lag(cluster.storage_url, topic, topic)) == 0

        wait_until(has_finished, timeout_s=60)
    assert sorted(values) == sorted([*COMMITTED, "f", "z"])


@pytest.mark.long
def test_the_dead_letters_of_a_share_group_are_erased(cluster: Cluster, topic: str) -> None:
    def run(line: str) -> Any:
        return as_json(*line.split(), "--storage", cluster.storage_url)

    dlq = f"dlq.{topic}"
    run(f"topic create {dlq} -p 1 -c errors.deadletterqueue.group.enable=true")
    asyncio.run(fill_and_erase(cluster.storage_url, topic, last_keys=["z"]))
    configs = {
        "share.auto.offset.reset": "earliest",
        "errors.deadletterqueue.topic.name": dlq,
        "errors.deadletterqueue.copy.record.enable": "true",
    }
    changes = [ConfigEntry(*config, incremental_operation=AlterConfigOpType.SET) for config in configs.items()]
    resource = ConfigResource(ResourceType.GROUP, topic, incremental_configs=changes)
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    admin.incremental_alter_configs([resource])[resource].result(30)
    options = {"bootstrap.servers": cluster.bootstrap, "group.id": topic, "share.acknowledgement.mode": "explicit"}
    with ShareConsumer(options) as consumer:
        consumer.subscribe([topic])

        def has_rejected_all() -> bool:
            for message in consumer.poll(0.5):
                consumer.acknowledge(message, AcknowledgeType.REJECT)
            return read_all(cluster.ports[0], dlq).count() == 7

        wait_until(has_rejected_all, timeout_s=60)
    erasure = run(f"topic erase {topic} --key b --yes")
    assert (erasure["records"], erasure["dead_letters"]) == (1, 1)
    assert read_all(cluster.ports[0], dlq).count() == 6
