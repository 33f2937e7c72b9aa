"""The share consumer of confluent-kafka (librdkafka) with two workers, or with Apache Kafka on KAFKA_PORTS."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from confluent_kafka import AcknowledgeType, Producer, ShareConsumer
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
    ResourceType,
)

from redbroker import RedBroker, Retry
from tests.kafka_clients.conftest import Cluster
from tests.support.command import command
from tests.support.servers import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def group(cluster: Cluster, topic: str) -> str:
    """A group that starts at the first record of the topic."""
    admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
    admin.create_topics([NewTopic(topic, 1)])[topic].result(10)
    name = f"g-{topic}"
    start = "share.auto.offset.reset"
    change = ConfigEntry(start, "earliest", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource(ResourceType.GROUP, name, incremental_configs=[change])
    admin.incremental_alter_configs([resource])[resource].result(10)
    return name


def send(cluster: Cluster, topic: str, *values: str) -> None:
    producer = Producer({"bootstrap.servers": cluster.bootstrap})
    for value in values:
        producer.produce(topic, value)
    assert producer.flush(10) == 0


@contextmanager
def consuming(cluster: Cluster, group: str, topic: str, mode: str) -> Iterator[ShareConsumer]:
    config = {"bootstrap.servers": cluster.bootstrap, "group.id": group, "share.acknowledgement.mode": mode}
    with ShareConsumer(config) as consumer:
        consumer.subscribe([topic])
        yield consumer


def take(consumer: ShareConsumer) -> list[Any]:
    """Wait for records."""
    deadline = time.monotonic() + 30
    while not (messages := list(consumer.poll(1.0))):
        assert time.monotonic() < deadline, "no records"
    assert not any(each.error() for each in messages)
    return messages


def test_implicit(cluster: Cluster, topic: str, group: str) -> None:
    """A commit accepts all records of the last poll."""
    send(cluster, topic, "a", "b")
    with consuming(cluster, group, topic, "implicit") as consumer:
        assert [(each.value(), each.delivery_count()) for each in take(consumer)] == [(b"a", 1), (b"b", 1)]
        assert [*consumer.commit_sync().values()] == [None]
    send(cluster, topic, "c")
    with consuming(cluster, group, topic, "implicit") as consumer:
        assert [each.value() for each in take(consumer)] == [b"c"]


def test_explicit(cluster: Cluster, topic: str, group: str) -> None:
    """A released record is delivered again, an accepted and a rejected one are not."""
    send(cluster, topic, "ACCEPT", "RELEASE", "REJECT")
    with consuming(cluster, group, topic, "explicit") as consumer:
        for message in take(consumer):
            consumer.acknowledge(message, AcknowledgeType[message.value().decode()])
        assert [*consumer.commit_sync().values()] == [None]
        (again,) = take(consumer)
        assert (again.value(), again.delivery_count()) == (b"RELEASE", 2)
        consumer.acknowledge(again)


def test_a_paused_queue_delivers_nothing(cluster: Cluster, topic: str) -> None:
    """The member can finish what it has."""

    async def create() -> None:
        app = RedBroker(cluster.storage_url)
        jobs = app.queue(topic, value=str)
        async with app.sending():
            await jobs.send("before")

    asyncio.run(create())
    storage = f"--storage={cluster.storage_url}"
    with consuming(cluster, topic, topic, "implicit") as consumer:
        assert [each.value() for each in take(consumer)] == [b"before"]
        assert command("queue", "pause", topic, storage).code == 0
        assert [*consumer.commit_sync().values()] == [None]
        time.sleep(2)  # so long a pause may take
        send(cluster, topic, "during")
        assert not list(consumer.poll(1.0))
        assert command("queue", "describe", topic, storage, "--format=json").json["waiting"] == 1
        assert command("queue", "resume", topic, storage).code == 0
        assert [(each.value(), each.delivery_count()) for each in take(consumer)] == [(b"during", 1)]


@pytest.mark.parametrize("suffix", [".dlq", "-failed"])
def test_jobs_that_it_cannot_handle_become_dead_letters(
    cluster: Cluster, topic: str, suffix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A member of a job queue of the SDK uses the dead-letter topic of the queue."""
    monkeypatch.setenv("REDBROKER_STORAGE_URL", cluster.storage_url)
    app = RedBroker(cluster.storage_url)
    handled = list[str]()
    jobs = app.queue(topic, value=str, retry=Retry(attempts=2), dlq=topic + suffix)

    @jobs.worker
    async def handle(job: str) -> None:
        handled.append(job)

    async def work(count: int) -> None:
        async with app, asyncio.timeout(20):
            while len(handled) < count:  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async def send_jobs() -> None:
        async with app.sending():
            await app.connection.engine.topics.configs.change_group(topic, {"share.delivery.count.limit": "2"})
            await jobs.send("reject", unique="order-7", headers={"a": "b"})
            await jobs.send("release")

    asyncio.run(work(0))
    asyncio.run(send_jobs())
    with consuming(cluster, topic, topic, "explicit") as consumer:
        deliveries = []
        while len(deliveries) < 3:
            for message in take(consumer):
                deliveries.append((message.value(), message.delivery_count()))
                consumer.acknowledge(message, AcknowledgeType[message.value().decode().upper()])
        assert sorted(deliveries) == [(b"reject", 1), (b"release", 1), (b"release", 2)]
        consumer.commit_sync()
        wait_until(lambda: len(command("dlq", "list", topic + suffix, "--format", "json").json) == 2)
    letters = {each["cause"]: each for each in command("dlq", "list", topic + suffix, "--format", "json").json}
    assert [(each["topic"], each["group"]) for each in letters.values()] == [(topic, topic)] * 2
    assert letters["Offset delivery count exceeded the threshold."]["attempts"] == 2
    rejected = letters["Offset rejected by client."]
    shown = command("dlq", "show", topic + suffix, f"{rejected['partition']}:{rejected['offset']}").out
    assert "header     a=b\n" in shown
    assert "header     job-unique=order-7\n" in shown
    source = [] if suffix == ".dlq" else ["--from", topic + suffix]
    assert command("queue", "redrive", topic, "--yes", *source).out == f"resent 2 records: 2 to {topic}\n"
    asyncio.run(work(2))
    assert sorted(handled) == ["reject", "release"]
