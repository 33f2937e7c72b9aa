"""Sends dead letters, and stores which were sent: over Redis, or through the Kafka port."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol
from uuid import uuid4

from redbroker.admin.cluster import DELIVERY_TIMEOUT_MS
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.remote.connection import checked
from redbroker.admin.remote.producer import PortProducer
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.client.producer.producer import Producer
from redbroker.engine.log.offset_ranges import LEASE_MS, OffsetRanges, save_resent, take_resending
from redbroker.engine.shares.delayed import new_id
from redbroker.jobs.records import ID, UNIQUE_PARTITION
from redbroker.jobs.repeated import repeated
from redbroker.wire.records import build_batch

if TYPE_CHECKING:
    from redbroker.admin.caller import Caller
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.remote.through_port import ThroughPort
    from redbroker.client.connection import Connection
    from redbroker.engine.metadata.topic import Topic
    from redbroker.operations.dead_letters.letters import Letter

TAKEN = "an unfinished job has the same unique text"


class Sender(Protocol):
    """For the letters of one topic."""

    @property
    def cluster(self) -> Cluster: ...

    @property
    def producer(self) -> Producer | PortProducer: ...

    topic: Topic

    async def lease(self, *, release: bool = False) -> int:
        """Take, renew or end the lease. Returns for how many ms another process has it."""

    async def mark(self, letters: Sequence[tuple[int, int]], resent: Sequence[OffsetRanges]) -> None:
        """Store that the letters at (partition, offset) were sent. `resent` has all marks, also these."""

    async def send_unique(self, letter: Letter, unique: bytes) -> str:
        """Send a job with its unique text. Returns why it was not sent, or an empty text."""


class RedisSender:
    """A `Sender` with the SDK's producer."""

    def __init__(self, connection: Connection, topic: Topic, caller: Caller | None = None) -> None:
        self.cluster, self.topic, self._holder = OverRedis(connection.engine, caller), topic, uuid4().hex
        self._engine, self.producer = connection.engine, Producer(connection, delivery_timeout_ms=DELIVERY_TIMEOUT_MS)

    async def lease(self, *, release: bool = False) -> int:
        first = self._engine.log.partitions.get(self.topic, 0)
        return await take_resending(self._engine.storage, first, self._holder, 0 if release else LEASE_MS)

    async def mark(self, letters: Sequence[tuple[int, int]], resent: Sequence[OffsetRanges]) -> None:
        for number in {partition for partition, _ in letters}:
            await save_resent(self._engine.storage, self._engine.log.partitions.get(self.topic, number), resent[number])

    async def send_unique(self, letter: Letter, unique: bytes) -> str:
        engine = self._engine
        topic, record, id = await engine.topics.find(letter.history.topic), letter.record, new_id()
        if topic is None:
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {letter.history.topic}")
        headers = [(name, id.encode() if name == ID else value) for name, value in letter.headers]
        batch = build_batch([record._replace(offset=0, timestamp=int(time.time() * 1000), headers=headers)])
        add = partial(
            engine.delayed.add, topic, UNIQUE_PARTITION, letter.history.group, batch, 0, id=id, unique=unique.decode()
        )
        return "" if await repeated(add, DELIVERY_TIMEOUT_MS / 1000) == id else TAKEN


class PortSender:
    """A `Sender` with Kafka's requests. The worker writes the audit log in `mark`."""

    def __init__(self, port: ThroughPort, topic: Topic) -> None:
        self.cluster, self.topic, self._holder = port, topic, uuid4().hex
        self.producer = PortProducer(port, skips=True)

    async def lease(self, *, release: bool = False) -> int:
        return await self._ask(release=release)

    async def mark(self, letters: Sequence[tuple[int, int]], resent: Sequence[OffsetRanges]) -> None:
        places = [{"partition": partition, "offset": offset} for partition, offset in letters]
        if places and await self._ask(letters=places):
            raise UsageError(
                f"This command was away for too long, and another process resends letters of {self.topic.name} now."
                f" It may send {len(places)} of them twice."
            )

    async def send_unique(self, letter: object, unique: bytes) -> str:
        """Kafka's requests cannot send a job with a unique text."""
        return "a job with a unique text can only be sent over Redis"

    async def _ask(self, **fields: Any) -> int:
        async def ask() -> Any:
            connection = self.cluster.connection
            return checked(await connection.ask("mark_resent", topic=self.topic.name, holder=self._holder, **fields))

        response = await Backoff(0.1, 1.0).retry(ask, within_s=self.cluster.settings.storage_timeout_ms / 1_000)
        return int(response.wait_ms)
