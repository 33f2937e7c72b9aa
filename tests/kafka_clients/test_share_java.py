"""Apache Kafka's share consumer, its admin client and its tools. `make test-kafka-clients` runs these tests.

With KAFKA_PORTS=9092 they use an Apache Kafka on that port, which needs group.share.min.record.lock.duration.ms=1000.
"""

import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from tests.kafka_clients.conftest import Cluster
from tests.support import kafka_jars
from tests.support.line_process import Failed
from tests.support.share_client import Record, ShareClient

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(180)]

EXPLICIT = {"share_acknowledgement_mode": "explicit"}
LOCK_S = 2
SHORT_LOCK = f"share.record.lock.duration.ms={1000 * LOCK_S}"
LONG_LOCK = "share.record.lock.duration.ms=60000"


@pytest.fixture(scope="module")
def client(cluster: Cluster, jars: Path) -> Iterator[ShareClient]:
    with ShareClient(jars, cluster.bootstrap) as client:
        yield client


@pytest.fixture
def group(client: ShareClient, topic: str) -> str:
    """A group that starts at the first record."""
    name = f"g-{topic}"
    client.ask("set", name, "share.auto.offset.reset=earliest")
    return name


class Topic:
    """A new topic, and its producer."""

    def __init__(self, cluster: Cluster, name: str, partitions: int = 1, **config: object) -> None:
        self.name = name
        self._bootstrap = cluster.bootstrap
        admin = AdminClient({"bootstrap.servers": cluster.bootstrap})
        admin.create_topics([NewTopic(name, partitions, config=config)])[name].result(10)

    def producer(self, **config: object) -> Producer:
        more = {key.replace("_", "."): value for key, value in config.items()}
        return Producer({"bootstrap.servers": self._bootstrap, "linger.ms": 50, **more})

    def send(self, *values: object, partition: int = 0, **config: object) -> None:
        """Store the values as one batch."""
        producer = self.producer(**config)
        for value in values:
            producer.produce(self.name, str(value), partition=partition)
        assert producer.flush(10) == 0


def values(records: list[Record]) -> list[str]:
    return [each.value for each in records]


def test_the_next_poll_accepts_the_records_of_the_last_one(
    cluster: Cluster, client: ShareClient, topic: str, group: str
) -> None:
    log = Topic(cluster, topic, 3)
    for partition in range(3):
        log.send(*range(10), partition=partition)
    consumer = client.consumer("implicit", group, topic)
    records = consumer.take(30)
    assert sorted(each[1:4] for each in records) == [(part, offset, 1) for part in range(3) for offset in range(10)]
    consumer.poll()
    log.send("unaccepted")
    assert values(consumer.take()) == ["unaccepted"]
    consumer.close()
    consumer = client.consumer("next", group, topic)
    assert consumer.take() == [(topic, 0, 10, 2, "unaccepted")]
    assert consumer.commit() == {}
    consumer.close()


def test_each_record_is_accepted_released_or_rejected(
    cluster: Cluster, client: ShareClient, topic: str, group: str
) -> None:
    log = Topic(cluster, topic)
    log.send("accept", "release", "reject")
    consumer = client.consumer("explicit", group, topic, **EXPLICIT)
    first = consumer.take(3)
    for record in first:
        consumer.acknowledge(record.value.upper(), record)
    assert consumer.commit() == {}
    again = consumer.take()
    assert again == [(topic, 0, 1, 2, "release")]
    with pytest.raises(Failed, match="IllegalStateException"):  # the client wants an answer for each record
        consumer.poll()
    consumer.acknowledge("ACCEPT", *again)
    log.send("last")
    assert values(consumer.take()) == ["last"]
    consumer.close()


def test_a_record_is_delivered_until_its_limit(cluster: Cluster, client: ShareClient, topic: str, group: str) -> None:
    client.ask("set", group, "share.delivery.count.limit=3")
    log = Topic(cluster, topic)
    log.send("bad")
    consumer = client.consumer("limit", group, topic, **EXPLICIT)
    for delivery in (1, 2, 3):
        records = consumer.take()
        assert records == [(topic, 0, 0, delivery, "bad")]
        consumer.acknowledge("RELEASE", *records)
    log.send("good")
    assert values(consumer.take()) == ["good"]
    consumer.close()


def test_a_renewed_lock_lasts_longer(cluster: Cluster, client: ShareClient, topic: str, group: str) -> None:
    client.ask("set", group, SHORT_LOCK)
    log = Topic(cluster, topic)
    log.send("long-job")
    worker = client.consumer("worker", group, topic, **EXPLICIT)
    records = worker.take()
    assert client.ask("lock", "worker") == [str(1000 * LOCK_S)]
    other = client.consumer("other", group, topic, **EXPLICIT)
    end = time.monotonic() + 4 * LOCK_S
    while time.monotonic() < end:
        worker.acknowledge("RENEW", *records)
        assert worker.commit() == {}
        assert worker.take() == records  # the client returns a renewed record again
        assert other.poll() == []
    worker.acknowledge("ACCEPT", *records)
    assert worker.commit() == {}
    log.send("next-job")
    while not (found := worker.poll() + other.poll()):
        pass
    assert values(found) == ["next-job"]
    worker.close()
    other.close()


def test_a_lock_ends(cluster: Cluster, client: ShareClient, topic: str, group: str) -> None:
    """Another consumer receives the records, and the first one can no longer accept them."""
    client.ask("set", group, SHORT_LOCK)
    Topic(cluster, topic).send("first", "second")
    slow = client.consumer("slow", group, topic, **EXPLICIT)
    records = slow.take(2)
    client.ask("set", group, LONG_LOCK)
    fast = client.consumer("fast", group, topic, **EXPLICIT)
    again = fast.take(2)
    assert values(again) == ["first", "second"]
    assert all(each.deliveries > 1 for each in again)
    fast.acknowledge("RENEW", again[0])
    fast.acknowledge("ACCEPT", again[1])
    assert fast.commit() == {}
    slow.acknowledge("ACCEPT", *records)
    assert slow.commit() == {0: "InvalidRecordStateException"}
    fast.acknowledge("ACCEPT", *fast.take())
    assert fast.commit() == {}
    slow.close()
    fast.close()


def test_others_receive_the_records_of_a_killed_consumer(
    cluster: Cluster, client: ShareClient, jars: Path, topic: str, group: str
) -> None:
    client.ask("set", group, SHORT_LOCK)
    Topic(cluster, topic).send(*range(20))
    with ShareClient(jars, cluster.bootstrap) as crashes:
        assert len(crashes.consumer("crashes", group, topic).take(20)) == 20
        client.ask("set", group, LONG_LOCK)
    consumer = client.consumer("survives", group, topic)
    assert [each[2:4] for each in consumer.take(20)] == [(offset, 2) for offset in range(20)]
    assert consumer.commit() == {}
    consumer.close()


def test_more_consumers_than_partitions(cluster: Cluster, client: ShareClient, topic: str, group: str) -> None:
    log = Topic(cluster, topic)
    strict = {"share_acquire_mode": "record_limit", "max_poll_records": 5}
    consumers = [client.consumer(f"member-{number}", group, topic, **strict) for number in range(4)]
    taken: list[list[Record]] = [[] for _ in consumers]
    count = 0
    deadline = time.monotonic() + 60
    while not all(taken) or sum(map(len, taken)) < count:
        assert time.monotonic() < deadline, taken
        if not all(taken):
            log.send(*range(count, count + 20))
            count += 20
        for consumer, records in zip(consumers, taken, strict=True):
            records += consumer.poll()
    for consumer in consumers:
        consumer.close()
    assert sorted(int(each.value) for records in taken for each in records) == [*range(count)]


@pytest.mark.parametrize("codec", ["none", "gzip", "snappy", "lz4", "zstd"])
def test_parts_of_a_compressed_batch(cluster: Cluster, client: ShareClient, topic: str, group: str, codec: str) -> None:
    """`record_limit` delivers so many records, `batch_optimized` the whole batch."""
    log = Topic(cluster, topic)
    log.send(*range(100), compression_type=codec)

    def next_records(mode: str) -> list[Record]:
        consumer = client.consumer(mode, group, topic, share_acquire_mode=mode, max_poll_records=10, **EXPLICIT)
        records = consumer.take()
        for record in records:
            consumer.acknowledge("RELEASE" if int(record.value) % 2 else "ACCEPT", record)
        assert consumer.commit() == {}
        consumer.close()
        return records

    assert [each[2:] for each in next_records("record_limit")] == [(each, 1, str(each)) for each in range(10)]
    rest = [(each, 2) for each in range(1, 10, 2)] + [(each, 1) for each in range(10, 100)]
    assert [each[2:4] for each in next_records("batch_optimized")] == rest


@pytest.mark.parametrize("isolation", ["read_committed", "read_uncommitted"])
def test_transactions(cluster: Cluster, client: ShareClient, topic: str, group: str, isolation: str) -> None:
    """Only groups with `read_uncommitted` receive aborted records, and those of an open transaction."""
    client.ask("set", group, f"share.isolation.level={isolation}")
    log = Topic(cluster, topic)
    producer = log.producer(transactional_id=topic)
    producer.init_transactions(30)

    def send(value: str) -> None:
        producer.begin_transaction()
        producer.produce(topic, value, partition=0)
        assert producer.flush(10) == 0

    send("aborted")
    producer.abort_transaction(30)
    send("committed")
    producer.commit_transaction(30)
    send("open")
    consumer = client.consumer(isolation, group, topic)
    if isolation == "read_uncommitted":
        assert values(consumer.take(3)) == ["aborted", "committed", "open"]
        producer.commit_transaction(30)
    else:
        assert values(consumer.take(1)) == ["committed"]
        assert consumer.poll() == []
        producer.commit_transaction(30)
        assert values(consumer.take(1)) == ["open"]
    assert consumer.commit() == {}
    consumer.close()


def test_rejected_records_go_to_the_dead_letters(cluster: Cluster, client: ShareClient, topic: str, group: str) -> None:
    dead = Topic(cluster, f"dlq.{topic}", **{"errors.deadletterqueue.group.enable": "true"})
    client.ask(
        "set",
        group,
        f"errors.deadletterqueue.topic.name={dead.name}",
        "errors.deadletterqueue.copy.record.enable=true",
    )
    Topic(cluster, topic).send("good", "bad")
    consumer = client.consumer("rejects", group, topic, **EXPLICIT)
    good, bad = consumer.take(2)
    consumer.acknowledge("ACCEPT", good)
    consumer.acknowledge("REJECT", bad)
    assert consumer.commit() == {}
    consumer.close()
    reader = Consumer({"bootstrap.servers": cluster.bootstrap, "group.id": topic, "auto.offset.reset": "earliest"})
    reader.subscribe([dead.name])
    letter = reader.poll(30)
    assert letter is not None and letter.value() == b"bad"
    headers = {name.removeprefix("__dlq.errors."): value.decode() for name, value in letter.headers()}
    assert headers.pop("message")
    assert headers == {"topic": topic, "partition": "0", "offset": "1", "group": group, "delivery.count": "1"}
    reader.close()


def test_offsets_are_shown_altered_and_deleted(cluster: Cluster, client: ShareClient, topic: str, group: str) -> None:
    """A group without members continues at another offset. The lag counts the records that are not finished."""
    Topic(cluster, topic).send(*"abcdef")
    consumer = client.consumer("first", group, topic, **EXPLICIT)
    records = consumer.take(6)
    consumer.acknowledge("ACCEPT", *records[:2], records[4])
    consumer.acknowledge("RELEASE", records[2], records[3], records[5])
    assert consumer.commit() == {}
    assert client.ask("offsets", group)[3] == "3"
    with pytest.raises(Failed, match="GroupNotEmptyException"):
        client.ask("alter", group, topic, 0, 1)
    consumer.close()

    client.ask("alter", group, topic, 0, 4)
    assert client.ask("offsets", group) == [topic, "0", "4", "2"]
    again = client.consumer("again", group, topic)
    assert values(again.take(2)) == ["e", "f"]
    again.close()

    client.ask("forget", group, topic)
    assert client.ask("offsets", group) == []
    client.ask("alter", f"{group}-new", topic, 0, 5)
    assert client.ask("offsets", f"{group}-new") == [topic, "0", "5", "1"]


def test_groups_are_listed_described_and_deleted(cluster: Cluster, client: ShareClient, topic: str, group: str) -> None:
    Topic(cluster, topic, 2).send("a")
    consumer = client.consumer("described", group, topic)
    consumer.take()
    state, *members = client.ask("describe", group)
    assert state == "Stable"
    assert sorted(members) == ["described", "described", f"{topic}-0", f"{topic}-1"]
    with pytest.raises(Failed, match="GroupNotEmptyException"):
        client.ask("delete", group)
    consumer.close()
    groups = client.ask("groups")
    assert groups[groups.index(group) :][:3] == [group, "Share", "Empty"]
    assert client.ask("describe", group) == ["Empty"]
    client.ask("delete", group)
    assert group not in client.ask("groups")
    with pytest.raises(Failed, match="GroupIdNotFoundException"):
        client.ask("describe", group)


def test_tools(cluster: Cluster, client: ShareClient, jars: Path, topic: str, group: str) -> None:
    """kafka-console-share-consumer.sh and kafka-share-groups.sh."""

    def run(name: str, *words: str) -> str:
        done = kafka_jars.tool(jars, f"org.apache.kafka.tools.{name}", "--bootstrap-server", cluster.bootstrap, *words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def groups(*words: str) -> str:
        return run("consumer.group.ShareGroupCommand", *words)

    Topic(cluster, topic).send("tea", "milk", "salt")
    words = ("--topic", topic, "--group", group, "--max-messages", "2", "--formatter-property", "print.delivery=true")
    assert run("consumer.ConsoleShareConsumer", *words).split("\n")[:2] == ["Delivery:1\ttea", "Delivery:1\tmilk"]
    assert group in groups("--list")
    assert re.search(rf"{group}\s+Empty", groups("--list", "--state"))
    assert re.search(rf"{group}\s+{topic}\s+0\s+2\s+1", groups("--describe", "--group", group))
    assert re.search(rf"{group}.*Empty", groups("--describe", "--group", group, "--state"))
    reset = ("--reset-offsets", "--group", group, "--topic", topic)
    groups(*reset, "--to-earliest", "--execute")
    assert re.search(rf"{group}\s+{topic}\s+0\s+0\s+3", groups("--describe", "--group", group))
    groups("--delete-offsets", "--group", group, "--topic", topic)
    assert "has no offset information" in groups("--describe", "--group", group)
    groups("--delete", "--group", group)
    assert group not in groups("--list")
