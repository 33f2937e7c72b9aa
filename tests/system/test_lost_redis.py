"""Redis is killed and its data deleted. One command restores it from the bucket, and Kafka clients continue."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from redbroker.app.wiring.engine import open_engine
from redbroker.features.tier.tier import WorkerTier
from redbroker.settings.config import Settings
from tests.support.command import command
from tests.support.servers import Server, wait_until
from tests.support.tiered import LOCAL_NOTHING, write_snapshot
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


RECORDS = 3_000
LATER = 100


@pytest.fixture
def redis() -> Iterator[Server]:
    with Server("--appendonly", "yes") as server:
        yield server


@pytest.fixture(params=["folder", pytest.param("s3", marks=pytest.mark.long)])
def bucket(request: Any, tmp_path: Path) -> str:
    return str(request.getfixturevalue("s3").url) if request.param == "s3" else f"file://{tmp_path}/bucket"


def produce(port: int, numbers: range) -> None:
    producer = Producer({"bootstrap.servers": f"127.0.0.1:{port}", "enable.idempotence": True, "linger.ms": 1})
    for number in numbers:
        producer.produce("t", b"%d " % number + bytes(500), partition=number % 2)
        if number % 300 == 0:
            producer.flush(30)  # so that there are several batches
    assert producer.flush(30) == 0


def consumer(port: int, group: str) -> Consumer:
    return Consumer(
        {
            "bootstrap.servers": f"127.0.0.1:{port}",
            "group.id": group,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "fetch.wait.max.ms": 50,
        }
    )


def values(reader: Consumer, count: int) -> list[int]:
    found: list[int] = []
    while len(found) < count:
        messages = reader.consume(min(500, count - len(found)), 20)
        assert messages, f"{len(found)} of {count} records"
        found += [int(message.value().split()[0]) for message in messages if not message.error()]
    return found


async def prepare(settings: Settings) -> None:
    async with open_engine(settings) as engine:
        await engine.part(WorkerTier).open()
        await write_snapshot(engine)


def lose(redis: Server) -> None:
    """Kill the server, and start it without its data."""
    redis.kill()
    for path in redis.directory.rglob("*"):
        if path.is_file():
            path.unlink()
    assert not any(path.is_file() for path in redis.directory.rglob("*"))  # a running worker soon writes keys again
    redis.start()


def test_kafka_clients_continue_after_redis_was_lost(redis: Server, bucket: str) -> None:
    how = {"tier_url": bucket, "tier_upload_ms": "100", "tier_object_bytes": "100000"}
    worker = WorkerProcess(redis.url, **how)
    try:
        port = worker.wait_ready()
        admin = AdminClient({"bootstrap.servers": f"127.0.0.1:{port}"})
        [created] = admin.create_topics([NewTopic("t", 2, config=LOCAL_NOTHING)]).values()
        created.result(10)
        produce(port, range(RECORDS))
        first = consumer(port, "g")
        first.subscribe(["t"])
        before = values(first, RECORDS // 3)
        first.commit(asynchronous=False)
        first.close()

        def copied() -> bool:
            rows = command("tier", "status", "--storage", redis.url, "--format", "json").json["topics"]
            return rows[0]["objects"] > 5 and rows[0]["waiting_bytes"] == 0

        wait_until(copied, 30)
        asyncio.run(prepare(Settings(storage_url=redis.url, tier_url=bucket)))
    finally:
        worker.process.kill()
        worker.stop()
    lose(redis)

    words = ("tier", "recover", bucket, "--storage", redis.url, "--yes")
    result = command(*words, "--format", "json")
    assert result.code == 0, result.err
    assert result.json["topics"] == [{"topic": "t", "partitions": 2, "records": RECORDS, "lost": 0, "kept": 0}]

    with WorkerProcess(redis.url, **how) as worker:
        port = worker.wait_ready()
        produce(port, range(RECORDS, RECORDS + LATER))
        reader = consumer(port, "other")
        reader.assign([TopicPartition("t", 0, 0), TopicPartition("t", 1, 0)])
        found = values(reader, RECORDS + LATER)
        for partition in (0, 1):
            assert [each for each in found if each % 2 == partition] == list(range(partition, RECORDS + LATER, 2))
        reader.close()
        again = consumer(port, "g")
        again.subscribe(["t"])
        assert sorted([*before, *values(again, RECORDS + LATER - len(before))]) == list(range(RECORDS + LATER))
        again.close()


def test_workers_and_clients_may_run_on_while_redis_is_restored(redis: Server, tmp_path: Path) -> None:
    """Their topics are not created again meanwhile, and their groups do not begin without offsets."""
    bucket = f"file://{tmp_path}/bucket"
    with WorkerProcess(redis.url, tier_url=bucket, tier_upload_ms="100", tier_object_bytes="10000") as worker:
        address = {"bootstrap.servers": f"127.0.0.1:{worker.wait_ready()}"}
        admin = AdminClient(address)
        [created] = admin.create_topics([NewTopic("t", 1, config=LOCAL_NOTHING)]).values()
        created.result(10)
        producer = Producer(address | {"enable.idempotence": True})
        reader = Consumer(address | {"group.id": "g", "auto.offset.reset": "earliest", "enable.auto.commit": False})
        reader.subscribe(["t"])

        def send(numbers: range) -> None:
            for number in numbers:
                producer.produce("t", b"%d " % number + bytes(500))

        send(range(100))
        assert producer.flush(10) == 0
        assert values(reader, 100) == list(range(100))
        reader.commit(asynchronous=False)
        state = "rb:{t:0}:state"
        wait_until(lambda: redis.command("HGET", state, "tiered") == b"100", 30)
        asyncio.run(prepare(Settings(storage_url=redis.url, tier_url=bucket)))

        lose(redis)
        send(range(100, 200))
        wait_until(lambda: "fix: redbroker tier recover" in worker.log())
        assert producer.flush(3) == 100
        assert reader.poll(0) is None
        assert not redis.command("EXISTS", "rb:{meta}:topics", state)
        assert command("tier", "recover", bucket, "--storage", redis.url, "--yes").code == 0
        assert producer.flush(30) == 0
        assert values(reader, 100) == list(range(100, 200))
        reader.close()
