"""A failover loses records that librdkafka has read: the client detects it (KIP-320).

With min.insync.replicas=1, consumers read records that only the master has. There are two workers, so that metadata may
come from one that does not know the new leader epoch yet.
"""

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass

import pytest
from confluent_kafka import Consumer, KafkaError, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from tests.support.servers import Server, free_port, started, wait_until
from tests.support.worker_process import addresses_of, running_workers

pytestmark = pytest.mark.slow

KEPT = [b"kept 0", b"kept 1", b"kept 2", b"kept 3", b"kept 4"]
DOOMED = [b"doomed 5", b"doomed 6", b"doomed 7"]
NEW = [b"new 5", b"new 6", b"new 7", b"new 8", b"new 9"]


def produce(address: str, values: list[bytes]) -> None:
    producer = Producer({"bootstrap.servers": address, "acks": 1})
    delivered: list[KafkaError | None] = []
    for value in values:
        producer.produce("cut", value, partition=0, on_delivery=lambda error, _: delivered.append(error))
    assert producer.flush(15) == 0
    assert delivered == [None] * len(values)


def polled(consumer: Consumer, wanted: int) -> list[Message]:
    """`count` records or errors; errors that the client retries by itself are ignored."""
    found: list[Message] = []
    deadline = time.monotonic() + 30
    while len(found) < wanted and time.monotonic() < deadline:
        message = consumer.poll(0.2)
        if message is not None and (message.error() is None or message.error().code() == KafkaError._AUTO_OFFSET_RESET):
            found.append(message)
    return found


@dataclass
class Pair:
    """Two workers on a master whose replica misses the last records."""

    address: str
    master: Server
    replica: Server

    def consumer(self, reset: str, start: TopicPartition) -> Consumer:
        settings = {"bootstrap.servers": self.address, "group.id": "g", "auto.offset.reset": reset}
        consumer = Consumer({**settings, "enable.auto.commit": False})
        consumer.assign([start])
        return consumer

    def fail_over(self) -> None:
        self.master.kill()
        self.replica.command("REPLICAOF", "NO", "ONE")


@contextmanager
def lagging_pair() -> Iterator[Pair]:
    master = Server()
    replica = Server("--replicaof", f"127.0.0.1 {master.port}")
    with started([master, replica]):
        wait_until(lambda: "state=online" in master.info("slave0"), what="replica connects")
        with running_workers(f"redis://{master.address},{replica.address}") as workers:
            address = addresses_of(workers)
            admin = AdminClient({"bootstrap.servers": address})
            admin.create_topics([NewTopic("cut", 1, 1, config={"min.insync.replicas": "1"})])["cut"].result(15)
            produce(address, KEPT)
            wait_until(lambda: replica.command("HGET", "rb:{cut:0}:state", "next") == b"5", what="replication")
            replica.command("REPLICAOF", "127.0.0.1", free_port())  # it receives no more records until it is promoted
            produce(address, DOOMED)
            yield Pair(address, master, replica)


def test_a_consumer_of_lost_records_seeks_back_and_skips_nothing() -> None:
    with lagging_pair() as pair, closing(pair.consumer("earliest", TopicPartition("cut", 0, 0))) as consumer:
        assert [message.value() for message in polled(consumer, 8)] == KEPT + DOOMED
        pair.fail_over()
        produce(pair.address, NEW)  # these have the offsets of the lost ones, and later ones
        assert [(message.offset(), message.value()) for message in polled(consumer, 5)] == list(enumerate(NEW, 5))


def test_a_consumer_of_lost_records_gets_an_error() -> None:
    with lagging_pair() as pair, closing(pair.consumer("error", TopicPartition("cut", 0, 0))) as consumer:
        assert [message.value() for message in polled(consumer, 8)] == KEPT + DOOMED
        pair.fail_over()  # without new records, only the failover itself reveals the loss
        [message] = polled(consumer, 1)
        assert message.error() is not None
        assert "truncation detected at offset 8" in message.error().str()
        assert "end offset is 5" in message.error().str()


def test_a_reader_that_was_away_meanwhile_rewinds() -> None:
    """It starts with an offset and a leader epoch that it has stored elsewhere."""
    with lagging_pair() as pair:
        with closing(pair.consumer("earliest", TopicPartition("cut", 0, 0))) as consumer:
            last = polled(consumer, 8)[-1]
        pair.fail_over()
        produce(pair.address, NEW)
        start = TopicPartition("cut", 0, last.offset() + 1, leader_epoch=last.leader_epoch())
        with closing(pair.consumer("earliest", start)) as consumer:
            assert [(message.offset(), message.value()) for message in polled(consumer, 5)] == list(enumerate(NEW, 5))
