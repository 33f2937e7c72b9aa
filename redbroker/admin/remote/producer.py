"""Sends the records of `redbroker produce` and `dlq resend`: each one once and in order, also if a worker stops."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.admin.remote.connection import RETRY_S
from redbroker.base.backoff import Backoff
from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.compression import AutoCompression, compressed_batch
from redbroker.remote.appends import PRODUCE
from redbroker.remote.brokers import checked, is_lost
from redbroker.security.permissions import Permission
from redbroker.security.quotas import PRODUCER_BYTES
from redbroker.wire.partitioner import partition_of
from redbroker.wire.record_set import join_records
from redbroker.wire.records import HEADER_BYTES, Record, build_batch
from redbroker.wire.validation import too_large

if TYPE_CHECKING:
    from redbroker.admin.remote.through_port import ThroughPort

log = logging.getLogger(logger_name(__name__))

BATCH_BYTES = 256 << 10
QUOTA_WAIT_S = 600.0
"""Enough for a whole batch at 1 kB/s."""
RECORD_BYTES = 20
"""About so many bytes has a record in a batch, besides its data."""
SEQUENCES = 1 << 31
REJECTED = {ErrorCode.MESSAGE_TOO_LARGE, ErrorCode.INVALID_RECORD, ErrorCode.INVALID_TIMESTAMP}
"""Errors that one record of a batch can cause."""

Waiting = tuple[Record, asyncio.Future[None]]


class PortProducer:
    """Like the SDK's producer, but it sends only in `flush`, one batch after another.

    If a topic rejects a record, the later ones of its partition fail, too. With `skips`, they are stored.
    The SDK's producer cannot do that if the configs are hidden: it fails a whole batch, and stores the next one.
    """

    def __init__(self, port: ThroughPort, *, acks: str = "all", codec: str = "auto", skips: bool = False) -> None:
        self._port = port
        self._acks = -1 if acks == "all" else 1
        self._codec = codec
        self._skips = skips
        self._waiting = defaultdict[tuple[str, int], list[Waiting]](list)
        self._compression = defaultdict[tuple[str, int], AutoCompression](AutoCompression)
        self._sequences = Counter[tuple[str, int]]()
        self._producer: Any = None
        self._spread = random.randrange(1 << 16)  # it selects the partition of records without a key
        self._spread_bytes = 0
        self._warned = False
        self._stored = Counter[str]()
        self._failed = Counter[str]()
        self._flushing = asyncio.Lock()

    async def __aenter__(self) -> PortProducer:
        return self

    async def __aexit__(self, *_: object) -> None:
        """Nothing waits here: each caller flushes its records."""

    def counts(self) -> tuple[dict[str, int], dict[str, int]]:
        """The numbers of stored and of failed records, by topic."""
        return dict(self._stored), dict(self._failed)

    def send_nowait(
        self,
        topic: str,
        value: bytes | None,
        *,
        key: bytes | None,
        headers: Sequence[tuple[str, bytes | None]],
        partition: int | None = None,
        timestamp_ms: int | None = None,
    ) -> asyncio.Future[None]:
        """Add a record for a topic that `port.find_topic` has found. The future ends when it is stored."""
        time_ms = time.time_ns() // 1_000_000 if timestamp_ms is None else timestamp_ms
        record = Record(0, time_ms, key, value, headers)
        known = self._port.topics()[topic]
        count = known.partitions
        limit = known.max_message_bytes
        if 2 * _size(record) + HEADER_BYTES > limit and (nbytes := len(build_batch([record]))) > limit:
            raise KafkaError(ErrorCode.MESSAGE_TOO_LARGE, too_large("A record", nbytes, limit, topic))
        if known.compacted and key is None:
            raise KafkaError(ErrorCode.INVALID_RECORD, f"{topic} is compacted, so its records need a key.")
        if partition is None and key is not None:
            partition = partition_of(bytes(key), count)
        elif partition is None:
            partition = (self._spread + self._spread_bytes // BATCH_BYTES) % count
            self._spread_bytes += _size(record)
        delivery = asyncio.get_running_loop().create_future()
        self._waiting[topic, partition].append((record, delivery))
        return delivery

    async def send(
        self,
        topic: str,
        value: bytes | None,
        *,
        key: bytes | None,
        headers: Sequence[tuple[str, bytes | None]],
        partition: int | None = None,
    ) -> None:
        """Send a record, together with those of other tasks."""
        delivery = self.send_nowait(topic, value, key=key, headers=headers, partition=partition)
        await asyncio.sleep(0)
        await self.flush()
        delivery.result()

    async def flush(self) -> None:
        """Send all records. After an error that may not last, the others fail with it, too."""
        async with self._flushing:
            waiting = self._waiting
            self._waiting = defaultdict(list)
            self._spread += 1
            outage: KafkaError | None = None
            for place, entries in waiting.items():
                error = await self._deliver(place, _batches(entries), outage)
                outage = error if error and error.retriable else None

    async def ready(self) -> None:
        """Make room for more records."""
        await self.flush()

    async def _deliver(
        self, place: tuple[str, int], batches: deque[list[Waiting]], error: KafkaError | None
    ) -> KafkaError | None:
        """Store the batches of a partition. After an `error`, all others fail with it. Returns this error."""
        while batches and error is None:
            batch = batches.popleft()
            try:
                await self._store(place, [record for record, _ in batch])
            except KafkaError as failure:
                if failure.code in REJECTED and len(batch) > 1:  # find the record
                    batches.extendleft((batch[len(batch) // 2 :], batch[: len(batch) // 2]))
                    continue
                if failure.retriable:
                    self._producer = None  # the batch may be stored, so its sequence cannot be used again
                self._end(place, batch, failure)
                error = None if self._skips and failure.code in REJECTED else failure
            else:
                self._end(place, batch, None)
        for batch in batches:
            self._end(place, batch, error)
        return error

    async def _store(self, place: tuple[str, int], records: list[Record]) -> None:
        """Append a batch, with retries. A small quota only slows it down."""
        append = partial(Backoff(0.05, 1.0).retry, partial(self._append, place, records), _may_pass, within_s=RETRY_S)

        def is_paused(error: KafkaError) -> bool:
            if _is_quota(error) and not self._warned:
                log.warning("The quota for produced bytes is used up, so this command waits for it.")
                self._warned = True
            return _is_quota(error)

        await Backoff(0.25, 2.0).retry(append, is_paused, within_s=QUOTA_WAIT_S)

    def _end(self, place: tuple[str, int], batch: list[Waiting], error: KafkaError | None) -> None:
        (self._failed if error else self._stored)[place[0]] += len(batch)
        for _, delivery in batch:
            if error is None:
                delivery.set_result(None)
            else:
                delivery.set_exception(error)
                delivery.exception()  # a caller stops at the first one; asyncio would log the others

    async def _append(self, place: tuple[str, int], records: list[Record]) -> None:
        connection = self._port.connection
        topic = self._port.topics()[place[0]]
        if self._producer is None:
            response = await connection.ask("init_producer_id", transactional_id=None)
            if response.error_code == ErrorCode.CLUSTER_AUTHORIZATION_FAILED:  # it may write to no topic
                raise await connection.refusal(Permission.WRITE_TOPIC, topic.name)
            self._producer = checked(response)
            self._sequences.clear()
        numbered = (record._replace(offset=number) for number, record in enumerate(records))
        payload, count, _, first_ms, max_ms = join_records(numbered, 0)
        batch = compressed_batch(
            payload,
            count,
            first_ms,
            max_ms,
            topic,
            self._compression[place],
            self._codec,
            producer_id=self._producer.producer_id,
            producer_epoch=self._producer.producer_epoch,
            base_sequence=self._sequences[place] % SEQUENCES,
        )
        parts = [(topic, place[1], {"records": [batch]})]
        [result] = await connection.ask_about(PRODUCE, parts, acks=self._acks, timeout_ms=10_000)
        if isinstance(result, KafkaError):
            if result.code is ErrorCode.NOT_LEADER_OR_FOLLOWER:  # the worker may stop
                connection.brokers.avoid()
            raise result
        self._sequences[place] += count


def _may_pass(error: KafkaError) -> bool:
    """Whether to send a batch again. After a lost connection, `ask` has done so."""
    return error.retriable and not (is_lost(error) or _is_quota(error) or error.code is ErrorCode.UNKNOWN_TOPIC_ID)


def _is_quota(error: KafkaError) -> bool:
    """Kafka has no error code for it: see `overdrawn` in `broker/quotas.py`."""
    return error.code is ErrorCode.KAFKA_STORAGE_ERROR and PRODUCER_BYTES in error.message


def _size(record: Record) -> int:
    headers = sum(len(name) + len(value or b"") for name, value in record.headers)
    return RECORD_BYTES + len(record.key or b"") + len(record.value or b"") + headers


def _batches(entries: list[Waiting]) -> deque[list[Waiting]]:
    batches = deque[list[Waiting]]()
    room = 0
    for entry in entries:
        if (nbytes := _size(entry[0])) > room:
            batches.append([])
            room = BATCH_BYTES
        batches[-1].append(entry)
        room -= nbytes
    return batches
