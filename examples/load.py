"""A constant load from real clients: a confluent-kafka producer and a consumer in a group, each in a thread."""

import os
import threading
import time

from confluent_kafka import Consumer

from examples.clients import QUIET, Producing, create_topic

AT_ONCE = 20
PER_SECOND = 500
VALUE_BYTES = 16
LAST_S = 60.0


class Load:
    """`with Load(addresses, topic, partitions) as load:` sends and receives records. At the end, it waits for all.

    `received` counts new records, and `lost` those that were skipped. `duplicates` counts records that were read again:
    after a restart, consumers read records again that were not committed. `errors` has only the fatal ones.
    """

    def __init__(self, addresses: str, topic: str, partitions: int, *, configs: dict[str, str] | None = None) -> None:
        create_topic(addresses, topic, partitions, configs)
        self.values = [os.urandom(VALUE_BYTES) for _ in range(97)]
        self.producer = Producing(addresses, topic)
        self.received = 0
        self.duplicates = 0
        self.lost = 0
        self.errors: list[str] = []
        self._next = [0] * partitions
        self._stopping = threading.Event()
        self._consumer = Consumer(
            {
                "bootstrap.servers": addresses,
                "group.id": "readers",
                "auto.offset.reset": "earliest",
                "auto.commit.interval.ms": 500,
                "session.timeout.ms": 10_000,
            },
            logger=QUIET,
        )
        self._consumer.subscribe([topic])
        self._threads = [threading.Thread(target=work, daemon=True) for work in (self._produce, self._consume)]

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        """Stop sending, and wait for the last records. It can be called twice."""
        if self._stopping.is_set():
            return
        self._stopping.set()
        self._threads[0].join(LAST_S)
        self.producer.close()
        self._threads[1].join(2 * LAST_S)
        self._consumer.close()

    def wait_received(self, count: int, timeout_s: float = LAST_S) -> None:
        """Wait until `count` records have been received. Raises TimeoutError."""
        deadline_s = time.monotonic() + timeout_s
        while self.received < count:
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"{self.received} of {count} records after {timeout_s} s: {self.errors}")
            time.sleep(0.05)

    def _produce(self) -> None:
        number = 0
        due_s = time.monotonic()
        while not self._stopping.is_set():
            for _ in range(AT_ONCE):
                self.producer.send(b"%d" % (number % 97), self.values[number % 97], int(time.time() * 1000))
                number += 1
            self.producer.wait_until_unanswered(5_000)
            due_s = max(due_s + AT_ONCE / PER_SECOND, time.monotonic() - 1)
            self._stopping.wait(max(0.0, due_s - time.monotonic()))

    def _consume(self) -> None:
        ends_s = float("inf")
        while time.monotonic() < ends_s:
            for message in self._consumer.consume(500, timeout=0.2):
                if error := message.error():
                    if error.fatal():
                        self.errors.append(str(error))
                    continue
                self._received(int(message.partition() or 0), int(message.offset() or 0))
            if self._stopping.is_set():
                self._threads[0].join(LAST_S)
                ends_s = min(ends_s, time.monotonic() + LAST_S)
                if self.received + self.lost >= self.producer.sent - len(self.producer.errors):
                    return

    def _received(self, partition: int, offset: int) -> None:
        ahead = offset - self._next[partition]
        if ahead < 0:
            self.duplicates += 1
            return
        self.lost += ahead
        self.received += 1
        self._next[partition] = offset + 1
