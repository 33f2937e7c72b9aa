"""Sends dead letters, and stores which were sent: in Redis. `port/senders.py` does it through the Kafka port."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from redbroker.admin.cluster import DELIVERY_TIMEOUT_MS
from redbroker.app.jobs.job import ID
from redbroker.app.jobs.repeated import repeated
from redbroker.app.jobs.waiting_jobs import UNIQUE_PARTITION
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.producer.producer import Producer
from redbroker.engine.log.offset_ranges import LEASE_MS, OffsetRanges, save_resent, take_resending
from redbroker.engine.shares.delayed import new_id
from redbroker.wire.records import build_batch

if TYPE_CHECKING:
    from redbroker.client.connection import Connection
    from redbroker.engine.metadata.topic import Topic
    from redbroker.operations.dead_letters.letters import Letter

TAKEN = "an unfinished job has the same unique text"


class Sender:
    """For the letters of one topic."""

    def __init__(self, connection: Connection, topic: Topic, holder: str) -> None:
        self.cluster, self._topic, self._holder = connection.engine, topic, holder
        self.producer = Producer(connection, delivery_timeout_ms=DELIVERY_TIMEOUT_MS)

    async def lease(self, *, release: bool = False) -> int:
        """Take, renew or end the lease. Returns for how many ms another process has it."""
        first = self.cluster.log.partitions.get(self._topic, 0)
        return await take_resending(self.cluster.storage, first, self._holder, 0 if release else LEASE_MS)

    async def mark(self, letters: Sequence[tuple[int, int]], resent: Sequence[OffsetRanges]) -> None:
        """Store that the letters at (partition, offset) were sent. `resent` has all marks, also these."""
        for number in {partition for partition, _ in letters}:
            await save_resent(
                self.cluster.storage, self.cluster.log.partitions.get(self._topic, number), resent[number]
            )

    async def record(self, count: int) -> None:
        """Leave a line for the audit log."""
        await self.cluster.changes.record("resend dead letters", topic=self._topic.name, letters=count)

    async def send_unique(self, letter: Letter, unique: bytes) -> str:
        """Send a job with its unique text. Returns why it was not sent, or an empty text."""
        engine = self.cluster
        topic, record, id = await engine.topics.find(letter.history.topic), letter.record, new_id()
        if topic is None:
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {letter.history.topic}")
        headers = [(name, id.encode() if name == ID else value) for name, value in letter.headers]
        batch = build_batch([record._replace(offset=0, timestamp=int(time.time() * 1000), headers=headers)])
        add = partial(
            engine.delayed.add, topic, UNIQUE_PARTITION, letter.history.group, batch, 0, id=id, unique=unique.decode()
        )
        return "" if await repeated(add, DELIVERY_TIMEOUT_MS / 1000) == id else TAKEN
