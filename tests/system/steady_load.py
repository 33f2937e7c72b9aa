"""Real clients that send and read numbered records, with a fault in the middle."""

from __future__ import annotations

import time
from collections.abc import Callable

from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from examples.clients import QUIET, Consuming, Producing, leaders
from tests.support.servers import wait_until

RECORDS = 20_000


def send_all(producer: Producing, fault: Callable[[], object]) -> dict[bytes, list[bytes]]:
    """Call `fault` when a third is acknowledged. Returns the values of each key; all must be acknowledged."""
    sent: dict[bytes, list[bytes]] = {}
    called = False
    for number in range(RECORDS):
        key, value = b"%d" % (number % 97), b"%d" % number
        sent.setdefault(key, []).append(value)
        producer.send(key, value, int(time.time() * 1_000))
        if not called and producer.acknowledged >= RECORDS // 3:
            called = True
            fault()
        producer.wait_until_unanswered(2_000)
    assert called, "the load was over before the fault"
    producer.close()
    assert not producer.errors
    assert producer.acknowledged == RECORDS
    return sent


def read_all(consumer: Consuming, addresses: str, topic: str) -> dict[bytes, list[bytes]]:
    """The values of each key up to the end of each partition, so also duplicates. Offsets must have no gaps."""
    admin = AdminClient({"bootstrap.servers": addresses}, logger=QUIET)
    wanted = {TopicPartition(topic, number): OffsetSpec.latest() for number in leaders(addresses, topic)}
    try:
        stored = sum(each.result(30).offset for each in admin.list_offsets(wanted).values())
        wait_until(lambda: consumer.count >= max(stored, RECORDS), what="all records are read")
    finally:
        consumer.close()
    assert consumer.gaps == 0
    return consumer.values
