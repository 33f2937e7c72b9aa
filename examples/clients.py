"""Kafka clients for the demo and for tests: confluent-kafka and kcat."""

import logging
import subprocess
import threading
import time
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

QUIET = logging.getLogger("quiet")
QUIET.addHandler(logging.NullHandler())
QUIET.propagate = False
"""librdkafka logs each lost connection. Here, connections are lost on purpose."""

TIMEOUT_S = 60.0
SEPARATOR = b"\t"


def create_topic(addresses: str, topic: str, partitions: int, configs: dict[str, str] | None = None) -> None:
    """Create a topic. By default, it keeps records of any age, because those of the demo are from 2013."""
    admin = AdminClient({"bootstrap.servers": addresses}, logger=QUIET)
    wanted = NewTopic(topic, num_partitions=partitions, replication_factor=-1, config=configs or {"retention.ms": "-1"})
    admin.create_topics([wanted])[topic].result(TIMEOUT_S)


def leaders(addresses: str, topic: str) -> dict[int, str]:
    """The address of each partition's leader."""
    metadata = AdminClient({"bootstrap.servers": addresses}, logger=QUIET).list_topics(topic, timeout=TIMEOUT_S)
    named = {broker.id: f"{broker.host}:{broker.port}" for broker in metadata.brokers.values()}
    return {index: named.get(each.leader, "none") for index, each in metadata.topics[topic].partitions.items()}


class Producing:
    """A confluent-kafka producer that counts acknowledged records, and stores the errors of the others."""

    def __init__(self, addresses: str, topic: str, *, idempotent: bool = True) -> None:
        self.topic = topic
        self.sent = 0
        self.acknowledged = 0
        self.errors: list[str] = []
        self.longest_pause_s = 0.0
        self._last_s: dict[int, float] = {}
        self._producer = Producer(
            {
                "bootstrap.servers": addresses,
                "enable.idempotence": idempotent,
                "linger.ms": 10,
                "compression.type": "lz4",
                "message.timeout.ms": int(TIMEOUT_S * 1_000),
            },
            logger=QUIET,
        )

    def _on_delivery(self, error: Any, message: Any) -> None:
        partition = message.partition()
        now_s = time.monotonic()
        self.longest_pause_s = max(self.longest_pause_s, now_s - self._last_s.get(partition, now_s))
        self._last_s[partition] = now_s
        if error is None:
            self.acknowledged += 1
        else:
            self.errors.append(str(error))

    def send(self, key: bytes, value: bytes, time_ms: int) -> None:
        """Send one record. Waits while the client's queue is full."""
        while True:
            try:
                self._producer.produce(self.topic, value, key, timestamp=time_ms, on_delivery=self._on_delivery)
                break
            except BufferError:
                self._producer.poll(0.05)
        self.sent += 1
        if self.sent % 200 == 0:
            self._producer.poll(0)

    def wait_until_unanswered(self, count: int) -> None:
        """Wait until at most `count` records are not acknowledged."""
        deadline = time.monotonic() + TIMEOUT_S
        while self.sent - self.acknowledged - len(self.errors) > count and time.monotonic() < deadline:
            self._producer.poll(0.01)

    def close(self) -> None:
        """Wait until each record is acknowledged or has failed."""
        self._producer.flush(TIMEOUT_S)
        self.errors += ["no response"] * len(self._producer)


class KcatProducer:
    """kcat in producer mode. Records are written to its standard input."""

    def __init__(self, kcat: str, addresses: str, topic: str) -> None:
        self.sent = 0
        self._running = subprocess.Popen(
            [
                kcat,
                "-P",
                "-q",
                "-b",
                addresses,
                "-t",
                topic,
                "-K",
                "\\t",
                "-X",
                "enable.idempotence=true",
                "-X",
                f"message.timeout.ms={int(TIMEOUT_S * 1_000)}",
            ],
            stdin=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )

    def send(self, key: bytes, value: bytes) -> None:
        """Send one record."""
        assert self._running.stdin
        self._running.stdin.write(key + SEPARATOR + value + b"\n")
        self.sent += 1

    def close(self) -> None:
        """End the input, and wait until all records are acknowledged. Raises RuntimeError if kcat fails."""
        _, errors = self._running.communicate(timeout=TIMEOUT_S)
        if self._running.returncode:
            raise RuntimeError(f"kcat could not send everything: {errors.decode()[-500:]}")


class Consuming:
    """A confluent-kafka consumer in a thread. It reads all partitions from the beginning, until it is closed."""

    def __init__(self, addresses: str, topic: str, partitions: int) -> None:
        self.values: dict[bytes, list[bytes]] = {}
        self.count = 0
        self.gaps = 0
        self.errors: list[str] = []
        self._next = [0] * partitions
        self._stopping = threading.Event()
        self._consumer = Consumer(
            {
                "bootstrap.servers": addresses,
                "group.id": "demo",  # librdkafka requires one even for assigned partitions
                "enable.auto.commit": False,
                "fetch.wait.max.ms": 100,
            },
            logger=QUIET,
        )
        self._consumer.assign([TopicPartition(topic, index, OFFSET_BEGINNING) for index in range(partitions)])
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self) -> None:
        while not self._stopping.is_set():
            for message in self._consumer.consume(2_000, timeout=0.1):
                if error := message.error():
                    self.errors.append(str(error))
                    continue
                partition = int(message.partition() or 0)
                offset = int(message.offset() or 0)
                self.gaps += offset != self._next[partition]
                self._next[partition] = offset + 1
                self.values.setdefault(message.key() or b"", []).append(message.value() or b"")
                self.count += 1

    def close(self) -> None:
        """Stop reading."""
        self._stopping.set()
        self._thread.join(TIMEOUT_S)
        self._consumer.close()


def kcat_read(kcat: str, addresses: str, topic: str) -> dict[bytes, list[bytes]]:
    """Read a topic from the beginning with kcat. Returns the values of each key, in order."""
    done = subprocess.run(
        [kcat, "-C", "-q", "-e", "-b", addresses, "-t", topic, "-o", "beginning", "-f", "%k\\t%s\\n"],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=TIMEOUT_S,
        check=True,
    )
    values: dict[bytes, list[bytes]] = {}
    for line in done.stdout.splitlines():
        key, _, value = line.partition(SEPARATOR)
        values.setdefault(key, []).append(value)
    return values
