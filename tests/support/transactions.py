"""A transactional producer that uses the engine directly, and a way to lose its writes."""

from redbroker import Connection
from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.log.log import Append, Appended
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.transaction import Transaction
from redbroker.wire.records import read_header
from tests.support.servers import Server
from tests.support.worker import a_batch


class TransactionalProducer:
    """Call `begin` first. Each call of `write` stores one batch."""

    def __init__(self, engine: Engine, name: str = "shop") -> None:
        self.engine = engine
        self.name = name
        self.sequences = dict[tuple[str, int], int]()

    async def begin(self, timeout_ms: int = 60_000) -> None:
        """Fence earlier producers of this transactional id."""
        self.producer = await self.engine.transactions.init_producer(self.name, timeout_ms)
        self.sequences.clear()

    async def write(self, topic: Topic, partition: int = 0, *values: bytes) -> Appended | KafkaError:
        """Append one batch to the open transaction, or to a new one."""
        sequence = self.sequences.get((topic.name, partition), 0)
        batch = a_batch(
            *values,
            producer_id=self.producer.id,
            producer_epoch=self.producer.epoch,
            base_sequence=sequence,
            transactional=True,
        )
        if self.engine.is_remote:
            self.sequences[topic.name, partition] = sequence + len(values or (b"v",))
            return await Backoff(0.05).retry(lambda: self._append(Append.of(topic, partition, batch)), within_s=10)
        words = await self.engine.transactional_writes.enter(self.name, self.producer, [(topic, partition)], add=True)
        append = Append(topic, partition, batch, read_header(batch), words)
        [result] = self.engine.log.submit([append], acks=-1, timeout_ms=1_000)
        self.sequences[topic.name, partition] = sequence + len(values or (b"v",))
        return await result

    async def _append(self, entry: Append) -> Appended:
        return value_or_raise(await self.engine.transactional_writes.append(self.name, 0, entry, 5_000))

    async def commit_offset(self, group: str, commit: Commit) -> None:
        """Commit an offset in the transaction."""
        [error] = await self.engine.transactional_writes.commit_offsets(self.name, self.producer, group, [commit])
        assert error is None

    async def end(self, *, commit: bool = True) -> None:
        """End the transaction with the second protocol."""
        self.producer = await self.engine.transactions.end(self.name, self.producer, commit=commit)
        self.sequences.clear()

    async def state(self) -> Transaction:
        """What Redis has."""
        known = await self.engine.transactions.get(self.name)
        assert known is not None
        return known


async def begun(connection: Connection, name: str = "shop") -> TransactionalProducer:
    """A producer of a shared connection, ready to write."""
    producer = TransactionalProducer(connection.engine, name)
    await producer.begin()
    return producer


class Snapshot:
    """Some keys of Redis. After `restore`, all later writes to them are lost."""

    def __init__(self, server: Server, pattern: str) -> None:
        self.server = server
        self.values = {key: server.command("DUMP", key) for key in server.command("KEYS", pattern)}

    def restore(self) -> None:
        for key, value in self.values.items():
            self.server.command("RESTORE", key, 0, value, "REPLACE")
