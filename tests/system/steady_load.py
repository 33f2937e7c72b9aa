"""Real clients that send and read numbered records, with a fault in the middle."""

import time
from collections.abc import Callable

from confluent_kafka import Consumer, TopicPartition

from examples.clients import QUIET, Consuming, Producing, leaders
from tests.support.servers import wait_until

RECORDS = 20_000


def send_all(producer: Producing, fault: Callable[[], object]) -> dict[bytes, list[bytes]]:
    """Call `fault` when a third is acknowledged. Returns the values of each key; all must be acknowledged."""
    sent: dict[bytes, list[bytes]] = {}
    called = False
    for number in range(RECORDS):
        key = b"%d" % (number % 97)
        value = b"%d" % number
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
    asking = Consumer({"bootstrap.servers": addresses, "group.id": "ends"}, logger=QUIET)  # it retries; admins do not
    try:
        places = [TopicPartition(topic, number) for number in leaders(addresses, topic)]
        stored = sum(asking.get_watermark_offsets(place, 30)[1] for place in places)
        wait_until(lambda: consumer.count >= max(stored, RECORDS), what="all records are read")
    finally:
        asking.close()
        consumer.close()
    assert consumer.gaps == 0
    return consumer.values
