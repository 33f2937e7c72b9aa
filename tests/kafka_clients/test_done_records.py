"""Kafka's clients list the offsets of a group whose commits have notes of done records, of many lengths."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random

import pytest
from confluent_kafka import ConsumerGroupTopicPartitions
from confluent_kafka.admin import AdminClient
from kafka import KafkaConsumer, TopicPartition

import redbroker
from redbroker import Consumer, RedBroker, Retry
from redbroker.engine.rules.done_records import parse_done
from tests.kafka_clients.conftest import Cluster
from tests.support.kafka_jars import tool
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PARTITIONS = 16
OFFSETS = {partition: partition + 1 for partition in range(PARTITIONS)}
"""The offset of the first waiting record in each partition. Eight times as many records follow."""


@pytest.fixture(params=["running", "stopped"])
async def notes(cluster: Cluster, topic: str, request: pytest.FixtureRequest) -> AsyncIterator[dict[int, str]]:
    """The metadata of each partition that a service has committed. Its group has the name of the topic."""
    app = RedBroker(cluster.storage_url)
    orders = app.topic(topic, key=str, value=str, partitions=PARTITIONS)
    handled = []
    good_count = 0

    @orders.subscribe(group=topic, retry=Retry(attempts=None, backoff_s="1h", keep_order=True), dlq=f"{topic}.dlq")
    async def bill(order: str) -> None:
        if order == "bad":
            raise LookupError("the order has no price")
        handled.append(order)

    async with contextlib.AsyncExitStack() as service:
        await service.enter_async_context(app)
        for partition, count in OFFSETS.items():
            values = ["good"] * count + ["bad", *Random(count).choices(["bad", "good"], k=8 * count - 2), "good"]
            good_count += values.count("good")
            keys = [f"{value}-{index}" for index, value in enumerate(values)]
            await asyncio.gather(*(orders.send(key.partition("-")[0], key=key, partition=partition) for key in keys))
        await until(lambda: len(handled) == good_count)
        if request.param == "stopped":
            await service.aclose()
        yield await wait_for_notes(cluster, topic)


async def wait_for_notes(cluster: Cluster, topic: str) -> dict[int, str]:
    """Return the metadata by partition, as soon as each note reaches to the end of its partition."""
    metadata = {}
    async with Consumer(storage=cluster.storage_url, group_id=topic) as consumer, asyncio.timeout(60):
        for number, offset in OFFSETS.items():
            partition = redbroker.TopicPartition(topic, number)
            while number not in metadata:
                commit = (await consumer.committed(partition))[partition]
                note = commit and parse_done(commit.offset, commit.metadata)
                if note and note.end == 9 * offset:
                    metadata[number] = commit.metadata
                else:
                    await asyncio.sleep(0.1)
    return metadata


def list_with_confluent_kafka(cluster: Cluster, group: str) -> dict[int, tuple[int, str]]:
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    [future] = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)]).values()
    return {row.partition: (row.offset, row.metadata) for row in future.result(30).topic_partitions}


def list_with_kafka_python(cluster: Cluster, group: str) -> dict[int, tuple[int, str]]:
    with contextlib.closing(KafkaConsumer(bootstrap_servers=cluster.bootstrap, group_id=group)) as consumer:
        return {number: consumer.committed(TopicPartition(group, number), metadata=True)[:2] for number in OFFSETS}


async def test_python_clients_list_the_offsets(cluster: Cluster, topic: str, notes: dict[int, str]) -> None:
    assert len({len(note) for note in notes.values()}) >= 8
    whole = {number: (OFFSETS[number], note) for number, note in notes.items()}
    assert await asyncio.to_thread(list_with_kafka_python, cluster, topic) == whole
    # This client reads up to a NUL, also beyond the end of the metadata.
    up_to_nul = {number: (OFFSETS[number], note.partition("\0")[0]) for number, note in notes.items()}
    for _ in range(5):
        assert await asyncio.to_thread(list_with_confluent_kafka, cluster, topic) == up_to_nul


@pytest.mark.matrix
@pytest.mark.timeout(600)
async def test_the_tool_of_kafka_lists_the_offsets(
    jars: Path, cluster: Cluster, topic: str, notes: dict[int, str]
) -> None:
    words = ("--bootstrap-server", cluster.bootstrap, "--describe", "--group", topic)
    output = await asyncio.to_thread(tool, jars, "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand", *words)
    rows = [line.split() for line in output.stdout.splitlines() if line.startswith(topic)]
    assert {int(row[2]): int(row[3]) for row in rows if row[1] == topic} == OFFSETS, output.stdout + output.stderr
