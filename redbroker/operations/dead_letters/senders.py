"""Sends dead letters, and stores which were sent: over Redis, or through the Kafka port."""

from __future__ import annotations

import dataclasses
import time
import zlib
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol
from uuid import uuid4

import orjson

from redbroker.admin.cluster import DELIVERY_TIMEOUT_MS
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.remote.producer import PortProducer
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.client.producer.producer import Producer
from redbroker.engine.interface import on_redis
from redbroker.engine.log.offset_ranges import LEASE_MS, OffsetRanges, save_resent, take_resending
from redbroker.engine.shares.delayed import Place, new_id
from redbroker.jobs.origin import Origin
from redbroker.jobs.records import ID, OWN_ID, UNIQUE_PARTITION, unique_of, wants_result
from redbroker.jobs.repeated import repeated
from redbroker.remote.brokers import checked
from redbroker.wire.records import Record, build_batch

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

    async def send(self, letter: Letter) -> str:
        """Send a letter, and a job with its unique text. Returns why it was not sent, or an empty text."""


class RedisSender:
    """A `Sender` with the SDK's producer."""

    def __init__(self, connection: Connection, topic: Topic, caller: Caller | None = None) -> None:
        self._engine = on_redis(connection.engine)
        self.topic = topic
        self._holder = uuid4().hex
        self.cluster = OverRedis(self._engine, caller)
        self.producer = Producer(connection, delivery_timeout_ms=DELIVERY_TIMEOUT_MS)

    async def lease(self, *, release: bool = False) -> int:
        first = self._engine.log.partitions.get(self.topic, 0)
        return await take_resending(self._engine.storage, first, self._holder, 0 if release else LEASE_MS)

    async def mark(self, letters: Sequence[tuple[int, int]], resent: Sequence[OffsetRanges]) -> None:
        for number in {partition for partition, _ in letters}:
            await save_resent(self._engine.storage, self._engine.log.partitions.get(self.topic, number), resent[number])

    async def send(self, letter: Letter) -> str:
        """A job with `result=` that has failed waits again, with the same id."""
        engine = self._engine
        timeout_s = DELIVERY_TIMEOUT_MS / 1000
        record = letter.record._replace(headers=letter.headers)
        if (topic := await engine.topics.find(letter.history.topic)) is None:
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {letter.history.topic}")
        old = (dict(record.headers).get(ID) or b"").decode(errors="replace")
        job = await engine.results.read(old) if wants_result(record) and OWN_ID.fullmatch(old) else None
        failed = job if job and job.queue == letter.history.group and job.has_failed else None
        id = old if failed else new_id()
        if unique := unique_of(record):
            batch = _batch(record, id)
            place = Place(topic, UNIQUE_PARTITION, id, unique=unique)
            if failed:
                await engine.delayed.forget(topic, place.number, id)
            add = partial(engine.delayed.add, topic, place.number, letter.history.group, batch, 0, id=id, unique=unique)
            if await repeated(partial(add, ended=id if failed else ""), timeout_s) != id:
                return TAKEN
        else:
            number = _partition(letter, topic)
            sent = await self.producer.send(
                topic.name, record.value, key=record.key, headers=record.headers, partition=number
            )
            place = Place(topic, sent.partition, id, sent.offset)
        if failed:
            origin = dataclasses.replace(Origin.of(failed).at(place), due_ms=0).pack()
            await repeated(partial(engine.results.reopen, id, failed, origin, topic=topic.name), timeout_s)
        return ""


class PortSender:
    """A `Sender` with Kafka's requests. The worker writes the audit log in `mark`."""

    def __init__(self, port: ThroughPort, topic: Topic) -> None:
        self.cluster = port
        self.topic = topic
        self._holder = uuid4().hex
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

    async def send(self, letter: Letter) -> str:
        """Only the sender over Redis can keep the id of a job with a unique text, which its result needs."""
        if unique_of(job := letter.record._replace(headers=letter.headers)):
            return (
                "a job with unique= and result= can only be sent over Redis"
                if wants_result(job)
                else await self._add(letter, job)
            )
        record = letter.record
        name = letter.history.topic
        number = _partition(letter, self.cluster.topics()[name])
        await self.producer.send(name, record.value, key=record.key, headers=letter.headers, partition=number)
        return ""

    async def _add(self, letter: Letter, job: Record) -> str:
        id = new_id()
        topic = self.cluster.topics()[letter.history.topic]
        given = {"number": UNIQUE_PARTITION, "id": id, "unique": unique_of(job), "due_ms": 0, "delay_ms": 0}
        call = {
            "queue": letter.history.group,
            "call": "add",
            "topic_id": topic.id,
            "data": _batch(job, id),
            "arguments": orjson.dumps(given | {"findable": False}),
        }

        async def add() -> Any:
            return checked(*checked(await self.cluster.connection.ask("call_queues", calls=[call])).results)

        try:
            return "" if orjson.loads((await repeated(add, DELIVERY_TIMEOUT_MS / 1000)).json) == id else TAKEN
        except KafkaError as error:
            if error.code is not ErrorCode.UNSUPPORTED_VERSION:
                raise
            return "with these workers, a job with a unique text can only be sent over Redis"

    async def _ask(self, **fields: Any) -> int:
        async def ask() -> Any:
            connection = self.cluster.connection
            return checked(await connection.ask("mark_resent", topic=self.topic.name, holder=self._holder, **fields))

        response = await Backoff(0.1, 1.0).retry(ask, within_s=self.cluster.settings.storage_timeout_ms / 1_000)
        return int(response.wait_ms)


def _batch(job: Record, id: str) -> bytes:
    """That of a job which is sent now, with this id."""
    headers = [(name, id.encode() if name == ID else value) for name, value in job.headers]
    return build_batch([job._replace(offset=0, timestamp=int(time.time() * 1000), headers=headers)])


def _partition(letter: Letter, topic: Topic) -> int | None:
    """The partition that a record came from, if librdkafka has chosen it: the other records of its key are there."""
    key = letter.record.key
    origin = letter.history
    is_own = letter.header("origin").startswith(f"{topic.name}/")  # and not a part for an internal topic
    return origin.partition if key and is_own and zlib.crc32(key) % topic.partitions == origin.partition else None
