"""Kafka clients use topics whose older records are in the bucket."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec

from redbroker.base.types import TopicPartition as Name
from redbroker.engine.keys import PartitionKeys
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


WAIT_S = 20
TIERED = {"remote.storage.enable": "true", "retention.ms": "-1", "local.retention.ms": "1"}
ORDERS = TopicPartition("orders", 0)


@pytest.fixture
def bootstrap(valkey: Server, tmp_path: Path) -> Iterator[str]:
    with WorkerProcess(
        valkey.unix_url,
        tier_url=f"file://{tmp_path}/bucket",
        tier_object_bytes="20000",
        tier_upload_ms="1000",
        retention_check_ms="1000",
    ) as worker:
        yield f"127.0.0.1:{worker.wait_ready()}"


async def test_records_in_the_bucket_can_be_deleted(valkey: Server, bootstrap: str) -> None:
    admin = AdminClient({"bootstrap.servers": bootstrap})
    keys = PartitionKeys("rb", Name("orders", 0))
    admin.create_topics([NewTopic("orders", 1, config=TIERED)])["orders"].result(WAIT_S)
    producer = Producer({"bootstrap.servers": bootstrap, "batch.size": 5_000, "linger.ms": 5})
    for number in range(200):
        producer.produce("orders", b"%d " % number + bytes(1_000), partition=0)
    assert producer.flush(WAIT_S) == 0
    await until(lambda: valkey.command("HGET", keys.state, "start") == b"200", WAIT_S)
    objects = valkey.command("ZCARD", keys.objects)
    assert objects > 3

    assert admin.delete_records([TopicPartition("orders", 0, 150)])[ORDERS].result(WAIT_S).low_watermark == 150
    earliest = admin.list_offsets({ORDERS: OffsetSpec.earliest()})[ORDERS].result(WAIT_S)
    assert earliest.offset == 150
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "g", "auto.offset.reset": "earliest"})
    consumer.assign([ORDERS])
    found = [consumer.poll(WAIT_S) for _ in range(50)]
    consumer.close()
    assert [int(each.value().split()[0]) for each in found if each] == list(range(150, 200))
    waste = valkey.command("ZCARD", keys.waste)
    assert 0 < waste < objects == waste + valkey.command("ZCARD", keys.objects)

    assert admin.delete_records([TopicPartition("orders", 0, -1)])[ORDERS].result(WAIT_S).low_watermark == 200
    assert valkey.command("ZCARD", keys.objects) == 0
