"""Real Kafka clients with one interface for transactions: `CLIENTS[name](bootstrap, transactional_id)`.

Each client has a producer and, after `subscribe`, a consumer of a group. Both are the client's own, and so are the
errors: `Failed.name` is the class, type or code that the client reports.
"""

import asyncio
import contextlib
import itertools
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

from tests.support import apache_kafka
from tests.support.kafkajs import node_modules
from tests.support.line_process import Failed, LineProcess

GIVE_UP_S = 30
END = "end"
"""Readers stop after this value."""


class TransactionalClient(ABC):
    """A producer with a transactional id, which is initialized. Use it in a `with` statement."""

    def __init__(self, bootstrap: str, transactional_id: str, timeout_ms: int = 60_000) -> None:
        self.bootstrap = bootstrap
        with self._errors():
            self._start(transactional_id, timeout_ms)

    def __enter__(self) -> TransactionalClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        """Raise errors of the client as `Failed`."""
        yield

    @abstractmethod
    def _start(self, transactional_id: str, timeout_ms: int) -> None: ...

    @abstractmethod
    def begin(self) -> None:
        """Begin a transaction."""

    @abstractmethod
    def send(self, topic: str, values: dict[int, str]) -> None:
        """Send one value to each of these partitions. Return when all are stored."""

    @abstractmethod
    def end(self, *, commit: bool) -> None:
        """Commit or abort the transaction."""

    @abstractmethod
    def subscribe(self, topic: str, group: str) -> None:
        """Join a group, with a consumer that reads only committed records."""

    @abstractmethod
    def take(self, count: int) -> list[tuple[int, int, str]]:
        """Return the next records: partition, offset, value."""

    @abstractmethod
    def add_offsets(self, topic: str, offsets: dict[int, int]) -> None:
        """Add the offsets of the group to the transaction."""

    @abstractmethod
    def rewind(self) -> None:
        """Continue to read after the committed offsets, as after an abort."""

    @abstractmethod
    def read(self, topic: str, partitions: int, *, committed: bool) -> dict[int, list[str]]:
        """Return the values of each partition before `END`."""

    @abstractmethod
    def close(self) -> None:
        """Close producer and consumer."""


class ConfluentKafka(TransactionalClient):
    """librdkafka."""

    consumer: Any = None

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        from confluent_kafka import KafkaException

        try:
            yield
        except KafkaException as error:
            raise Failed(error.args[0].name(), error.args[0].str()) from error

    def _start(self, transactional_id: str, timeout_ms: int) -> None:
        from confluent_kafka import Producer

        self.producer = Producer(
            {
                "bootstrap.servers": self.bootstrap,
                "transactional.id": transactional_id,
                "linger.ms": 0,
                "transaction.timeout.ms": timeout_ms,
                "message.timeout.ms": timeout_ms,
                "log_level": 0,
            }
        )
        self.producer.init_transactions(GIVE_UP_S)

    def begin(self) -> None:
        with self._errors():
            self.producer.begin_transaction()

    def send(self, topic: str, values: dict[int, str]) -> None:
        errors: list[Any] = []
        with self._errors():
            for partition, value in values.items():
                self.producer.produce(
                    topic, value, partition=partition, on_delivery=lambda error, _: errors.append(error)
                )
            assert self.producer.flush(GIVE_UP_S) == 0
        for error in filter(None, errors):
            raise Failed(error.name(), error.str())

    def end(self, *, commit: bool) -> None:
        with self._errors():
            (self.producer.commit_transaction if commit else self.producer.abort_transaction)(GIVE_UP_S)

    def _consumer(self, group: str, *, committed: bool) -> Any:
        from confluent_kafka import Consumer

        return Consumer(
            {
                "bootstrap.servers": self.bootstrap,
                "group.id": group,
                "enable.auto.commit": False,
                "auto.offset.reset": "earliest",
                "fetch.wait.max.ms": 100,
                "isolation.level": "read_committed" if committed else "read_uncommitted",
            }
        )

    def subscribe(self, topic: str, group: str) -> None:
        self.consumer = self._consumer(group, committed=True)
        self.consumer.subscribe([topic])

    def take(self, count: int) -> list[tuple[int, int, str]]:
        messages = _take(lambda: self.consumer.consume(1, 0.1), count)
        assert not any(each.error() for each in messages)
        return [(each.partition(), each.offset(), each.value().decode()) for each in messages]

    def add_offsets(self, topic: str, offsets: dict[int, int]) -> None:
        from confluent_kafka import TopicPartition

        positions = [TopicPartition(topic, partition, offset) for partition, offset in offsets.items()]
        with self._errors():
            self.producer.send_offsets_to_transaction(positions, self.consumer.consumer_group_metadata(), GIVE_UP_S)

    def rewind(self) -> None:
        from confluent_kafka import OFFSET_BEGINNING

        for position in self.consumer.committed(self.consumer.assignment(), GIVE_UP_S):
            if position.offset < 0:
                position.offset = OFFSET_BEGINNING
            self.consumer.seek(position)

    def read(self, topic: str, partitions: int, *, committed: bool) -> dict[int, list[str]]:
        from confluent_kafka import OFFSET_BEGINNING, TopicPartition

        consumer = self._consumer("unused", committed=committed)
        consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in range(partitions)])
        try:
            return _read(
                lambda: [(each.partition(), each.value().decode()) for each in consumer.consume(100, 0.1)], partitions
            )
        finally:
            consumer.close()

    def close(self) -> None:
        if self.consumer:
            self.consumer.close()


class AioKafka(TransactionalClient):
    """aiokafka, with an event loop in a thread."""

    consumer: Any = None

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        from aiokafka.errors import KafkaError

        try:
            yield
        except KafkaError as error:
            raise Failed(type(error).__name__, str(error)) from error

    def _run(self, work: Coroutine[Any, Any, Any]) -> Any:
        with self._errors():
            return asyncio.run_coroutine_threadsafe(asyncio.wait_for(work, GIVE_UP_S), self.loop).result()

    def _start(self, transactional_id: str, timeout_ms: int) -> None:
        from aiokafka import AIOKafkaProducer

        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever)
        self.thread.start()

        async def start() -> None:
            self.producer = AIOKafkaProducer(
                bootstrap_servers=self.bootstrap, transactional_id=transactional_id, transaction_timeout_ms=timeout_ms
            )
            await self.producer.start()

        self._run(start())

    def begin(self) -> None:
        self._run(self.producer.begin_transaction())

    def send(self, topic: str, values: dict[int, str]) -> None:
        async def send() -> None:
            sent = [
                await self.producer.send(topic, value.encode(), partition=partition)
                for partition, value in values.items()
            ]
            await asyncio.gather(*sent)

        self._run(send())

    def end(self, *, commit: bool) -> None:
        self._run(self.producer.commit_transaction() if commit else self.producer.abort_transaction())

    async def _consumer(self, *topics: str, group: str | None, committed: bool) -> Any:
        from aiokafka import AIOKafkaConsumer

        consumer = AIOKafkaConsumer(
            *topics,
            bootstrap_servers=self.bootstrap,
            group_id=group,
            enable_auto_commit=False,
            fetch_max_wait_ms=100,
            auto_offset_reset="earliest",
            isolation_level="read_committed" if committed else "read_uncommitted",
        )
        await consumer.start()
        return consumer

    def subscribe(self, topic: str, group: str) -> None:
        self.group, self.consumer = group, self._run(self._consumer(topic, group=group, committed=True))

    def take(self, count: int) -> list[tuple[int, int, str]]:
        async def take() -> list[tuple[int, int, str]]:
            records = [await self.consumer.getone() for _ in range(count)]
            return [(each.partition, each.offset, each.value.decode()) for each in records]

        taken: list[tuple[int, int, str]] = self._run(take())
        return taken

    def add_offsets(self, topic: str, offsets: dict[int, int]) -> None:
        from aiokafka import TopicPartition

        positions = {TopicPartition(topic, partition): offset for partition, offset in offsets.items()}
        self._run(self.producer.send_offsets_to_transaction(positions, self.group))

    def rewind(self) -> None:
        async def rewind() -> None:
            for partition in self.consumer.assignment():
                self.consumer.seek(partition, await self.consumer.committed(partition) or 0)

        self._run(rewind())

    def read(self, topic: str, partitions: int, *, committed: bool) -> dict[int, list[str]]:
        from aiokafka import TopicPartition

        async def start() -> Any:
            consumer = await self._consumer(group=None, committed=committed)
            consumer.assign([TopicPartition(topic, partition) for partition in range(partitions)])
            return consumer

        consumer = self._run(start())

        def records() -> list[tuple[int, str]]:
            found = self._run(consumer.getmany(timeout_ms=100))
            return [(each.partition, each.value.decode()) for several in found.values() for each in several]

        try:
            return _read(records, partitions)
        finally:
            self._run(consumer.stop())

    def close(self) -> None:
        if self.consumer:
            self._run(self.consumer.stop())
        try:
            self._run(self.producer.stop())
        finally:
            self.loop.call_soon_threadsafe(self.loop.stop)
            self.thread.join()
            self.loop.close()


class KafkaPython(TransactionalClient):
    """kafka-python."""

    consumer: Any = None

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        from kafka.errors import KafkaError

        try:
            yield
        except KafkaError as error:
            raise Failed(type(error).__name__, str(error)) from error

    def _start(self, transactional_id: str, timeout_ms: int) -> None:
        from kafka import KafkaProducer

        self.producer = KafkaProducer(
            bootstrap_servers=self.bootstrap.split(","),
            transactional_id=transactional_id,
            transaction_timeout_ms=timeout_ms,
            max_block_ms=1000 * GIVE_UP_S,
            request_timeout_ms=2_000,  # so long it waits for a coordinator that is dead
        )
        self.producer.init_transactions()

    def begin(self) -> None:
        with self._errors():
            self.producer.begin_transaction()

    def send(self, topic: str, values: dict[int, str]) -> None:
        with self._errors():
            sent = [
                self.producer.send(topic, value.encode(), partition=partition) for partition, value in values.items()
            ]
            for each in sent:
                each.get(GIVE_UP_S)

    def end(self, *, commit: bool) -> None:
        with self._errors():
            (self.producer.commit_transaction if commit else self.producer.abort_transaction)()

    def _consumer(self, *topics: str, group: str | None, committed: bool) -> Any:
        from kafka import KafkaConsumer

        return KafkaConsumer(
            *topics,
            bootstrap_servers=self.bootstrap.split(","),
            group_id=group,
            enable_auto_commit=False,
            auto_offset_reset="earliest",
            isolation_level="read_committed" if committed else "read_uncommitted",
            fetch_max_wait_ms=100,
            metadata_max_age_ms=1000,  # it can join a group without the metadata of its topic, and corrects that then
        )

    def subscribe(self, topic: str, group: str) -> None:
        self.consumer = self._consumer(topic, group=group, committed=True)
        self.consumer.partitions_for_topic(topic)  # or it may join without them, and get no partition

    def take(self, count: int) -> list[tuple[int, int, str]]:
        def one() -> list[Any]:
            return [each for several in self.consumer.poll(100, max_records=1).values() for each in several]

        return [(each.partition, each.offset, each.value.decode()) for each in _take(one, count)]

    def add_offsets(self, topic: str, offsets: dict[int, int]) -> None:
        from kafka import TopicPartition
        from kafka.structs import OffsetAndMetadata

        positions = {
            TopicPartition(topic, partition): OffsetAndMetadata(offset, "", -1) for partition, offset in offsets.items()
        }
        with self._errors():
            self.producer.send_offsets_to_transaction(positions, self.consumer.group_metadata())

    def rewind(self) -> None:
        for partition in self.consumer.assignment():
            self.consumer.seek(partition, self.consumer.committed(partition) or 0)

    def read(self, topic: str, partitions: int, *, committed: bool) -> dict[int, list[str]]:
        from kafka import TopicPartition

        consumer = self._consumer(group=None, committed=committed)
        consumer.assign([TopicPartition(topic, partition) for partition in range(partitions)])
        consumer.seek_to_beginning()

        def records() -> list[tuple[int, str]]:
            found = consumer.poll(100)
            return [(each.partition, each.value.decode()) for several in found.values() for each in several]

        try:
            return _read(records, partitions)
        finally:
            consumer.close()

    def close(self) -> None:
        if self.consumer:
            self.consumer.close()
        self.producer.close(timeout=1)


class LineClient(TransactionalClient):
    """A client in its own process, which reads one command per line and writes one response per line.

    begin | commit | abort | rewind | close
    send TOPIC [PARTITION VALUE]…          returns after the records are stored
    offsets TOPIC [PARTITION OFFSET]…      adds offsets of the group to the transaction
    subscribe TOPIC GROUP                  starts the consumer "group"
    assign TOPIC PARTITIONS COMMITTED      starts the consumer "all", which has no group
    poll CONSUMER                          ok [PARTITION OFFSET VALUE]…, at most one record for "group"

    A response is `ok …`, or `error NAME TEXT`.
    """

    @abstractmethod
    def _command_line(self, *arguments: str) -> tuple[list[str], dict[str, str]]:
        """The words that start the client, and its environment."""

    def _start(self, transactional_id: str, timeout_ms: int) -> None:
        self.process = LineProcess(*self._command_line(self.bootstrap, transactional_id, str(timeout_ms)))
        try:
            self.process.response()
        except BaseException:
            self.process.kill()
            raise

    def begin(self) -> None:
        self.process.ask("begin")

    def send(self, topic: str, values: dict[int, str]) -> None:
        self.process.ask("send", topic, *itertools.chain(*values.items()))

    def end(self, *, commit: bool) -> None:
        self.process.ask("commit" if commit else "abort")

    def subscribe(self, topic: str, group: str) -> None:
        self.process.ask("subscribe", topic, group)

    def _poll(self, consumer: str) -> list[tuple[int, int, str]]:
        words = self.process.ask("poll", consumer)
        return [(int(words[i]), int(words[i + 1]), words[i + 2]) for i in range(0, len(words), 3)]

    def take(self, count: int) -> list[tuple[int, int, str]]:
        return _take(lambda: self._poll("group"), count)

    def add_offsets(self, topic: str, offsets: dict[int, int]) -> None:
        self.process.ask("offsets", topic, *itertools.chain(*offsets.items()))

    def rewind(self) -> None:
        self.process.ask("rewind")

    def read(self, topic: str, partitions: int, *, committed: bool) -> dict[int, list[str]]:
        self.process.ask("assign", topic, partitions, str(committed).lower())
        return _read(lambda: [(partition, value) for partition, _, value in self._poll("all")], partitions)

    def close(self) -> None:
        try:
            self.process.ask("close")
        finally:
            self.process.kill()


class KafkaJs(LineClient):
    """kafkajs."""

    def _command_line(self, *arguments: str) -> tuple[list[str], dict[str, str]]:
        script = Path(__file__).with_name("transactional_client.cjs")
        return ["node", str(script), *arguments], {"NODE_PATH": str(node_modules())}


class Java(LineClient):
    """Apache Kafka's own client. It uses the second protocol (KIP-890)."""

    def _command_line(self, *arguments: str) -> tuple[list[str], dict[str, str]]:
        folder = apache_kafka.jars()
        assert isinstance(folder, Path), folder
        return apache_kafka.java(folder, str(Path(__file__).with_name("TransactionalClient.java")), *arguments), {}


def _take(poll: Callable[[], list[Any]], count: int) -> list[Any]:
    """Poll until there are `count` records."""
    records: list[Any] = []
    deadline = time.monotonic() + GIVE_UP_S
    while len(records) < count:
        assert time.monotonic() < deadline, f"only {len(records)} of {count} records"
        records += poll()
    return records


def _read(poll: Callable[[], list[tuple[int, str]]], partitions: int) -> dict[int, list[str]]:
    """Poll until each partition has returned `END`."""
    found: dict[int, list[str]] = {partition: [] for partition in range(partitions)}
    deadline = time.monotonic() + GIVE_UP_S
    while not all(END in found[partition] for partition in range(partitions)):
        assert time.monotonic() < deadline, f"not all partitions have ended: {found}"
        for partition, value in poll():
            found.setdefault(partition, []).append(value)
    return {partition: found[partition][: found[partition].index(END)] for partition in range(partitions)}


CLIENTS: dict[str, type[TransactionalClient]] = {
    "confluent-kafka": ConfluentKafka,
    "aiokafka": AioKafka,
    "kafka-python": KafkaPython,
    "kafkajs": KafkaJs,
    "java": Java,
}
