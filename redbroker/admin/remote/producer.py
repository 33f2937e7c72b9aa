"""Sends the records of `redbroker produce` and `dlq resend`: each one once and in order, also if a worker stops."""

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
from redbroker.base.errors import RECORD_ERRORS, ErrorCode, KafkaError
from redbroker.client.remote.appends import PRODUCE
from redbroker.client.remote.brokers import is_lost, raise_if_error
from redbroker.engine.log.compression import AutoCompression, build_compressed_batch
from redbroker.security.permissions import Permission
from redbroker.security.quotas import PRODUCER_BYTES
from redbroker.wire.partitioner import choose_partition
from redbroker.wire.record_set import join_records
from redbroker.wire.records import HEADER_BYTES, Record, build_batch
from redbroker.wire.validation import format_too_large

if TYPE_CHECKING:
    from redbroker.admin.remote.through_port import ThroughPort

log = logging.getLogger(__name__)

BATCH_BYTES = 256 << 10
QUOTA_WAIT_S = 600.0
"""Enough for a whole batch at 1 kB/s."""
RECORD_OVERHEAD_BYTES = 20
"""About so many bytes has a record in a batch, besides its data."""
SEQUENCE_MODULUS = 1 << 31
"""Kafka's sequence numbers begin again at 0 here."""
ACKS_ALL = -1

PendingRecord = tuple[Record, asyncio.Future[None]]
"""A record that is not sent yet, and the future that ends when it is stored."""
PartitionKey = tuple[str, int]
"""The name of a topic, and a partition."""


class PortProducer:
    """A simple producer for commands that use the Kafka port. It sends only in `flush`, one batch after another.

    If a topic rejects a record, the later records of that partition fail, too, so that the order is kept. With
    `skip_rejected`, only the rejected record fails.

    The SDK's producer cannot stop like that for a user who may not see the topic's configs. It cannot check records in
    advance then, so it learns of a rejected record only when it has sent later ones.
    """

    def __init__(
        self, port: ThroughPort, *, acks: str = "all", codec: str = "auto", skip_rejected: bool = False
    ) -> None:
        self._port = port
        self._acks = ACKS_ALL if acks == "all" else 1
        self._codec = codec
        self._skip_rejected = skip_rejected
        self._pending = defaultdict[PartitionKey, list[PendingRecord]](list)
        self._compression = defaultdict[PartitionKey, AutoCompression](AutoCompression)
        self._next_sequences = Counter[PartitionKey]()
        self._producer_id_response: Any = None  # from InitProducerId; it has the producer id and epoch
        # Records without a key go to the next partition after each flush, and after each BATCH_BYTES.
        self._keyless_rotation = random.randrange(1 << 16)
        self._keyless_bytes = 0
        self._has_warned_of_quota = False
        self._stored_counts = Counter[str]()
        self._failed_counts = Counter[str]()
        self._flush_lock = asyncio.Lock()

    async def __aenter__(self) -> PortProducer:
        return self

    async def __aexit__(self, *_: object) -> None:
        """Do nothing: each caller flushes its own records."""

    def counts(self) -> tuple[dict[str, int], dict[str, int]]:
        """Return the numbers of stored and of failed records, by topic. The SDK's producer has this method, too."""
        return dict(self._stored_counts), dict(self._failed_counts)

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
        """Add a record for the next `flush`, and return a future that ends when it is stored.

        `port.find_topic` must have found the topic. Raises `KafkaError` if the record is too large for the topic, or
        has no key although the topic is compacted.
        """
        time_ms = time.time_ns() // 1_000_000 if timestamp_ms is None else timestamp_ms
        record = Record(0, time_ms, key, value, headers)  # it gets its offset in the batch later
        metadata = self._port.get_topics()[topic]
        bytes_max = metadata.max_message_bytes
        # Encoding the record gives its exact size, but is slow. So first check twice the estimate, to be safe.
        may_be_too_large = 2 * _estimate_bytes(record) + HEADER_BYTES > bytes_max
        if may_be_too_large:
            batch_bytes = len(build_batch([record]))
            if batch_bytes > bytes_max:
                message = format_too_large("A record", batch_bytes, bytes_max, topic)
                raise KafkaError(ErrorCode.MESSAGE_TOO_LARGE, message)
        if metadata.compacted and key is None:
            raise KafkaError(ErrorCode.INVALID_RECORD, f"{topic} is compacted, so its records need a key.")
        if partition is None and key is not None:
            partition = choose_partition(bytes(key), metadata.partitions)
        elif partition is None:
            # Records without a key stay in one partition until the next flush, or for BATCH_BYTES, so that batches get
            # large.
            partition = (self._keyless_rotation + self._keyless_bytes // BATCH_BYTES) % metadata.partitions
            self._keyless_bytes += _estimate_bytes(record)
        delivery = asyncio.get_running_loop().create_future()
        self._pending[topic, partition].append((record, delivery))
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
        """Send a record, together with those of other tasks, and wait until it is stored. Raises `KafkaError`."""
        delivery = self.send_nowait(topic, value, key=key, headers=headers, partition=partition)
        await asyncio.sleep(0)  # lets other tasks add their records
        await self.flush()
        delivery.result()

    async def flush(self) -> None:
        """Send all pending records, one partition after another, and end their futures.

        If a partition fails with a retriable error in spite of its retries, the cluster has an outage. Then the
        remaining partitions fail with the same error, without an attempt.
        """
        async with self._flush_lock:
            pending = self._pending
            self._pending = defaultdict(list)
            self._keyless_rotation += 1
            outage: KafkaError | None = None
            for partition_key, records in pending.items():
                error = await self._deliver(partition_key, _split_into_batches(records), outage)
                outage = error if error and error.retriable else None

    async def ready(self) -> None:
        """Make room for more records by sending the pending ones. The SDK's producer has this method, too."""
        await self.flush()

    async def _deliver(
        self, partition_key: PartitionKey, batches: deque[list[PendingRecord]], error: KafkaError | None
    ) -> KafkaError | None:
        """Store the batches of a partition in order, until one fails. The rest then fail with its error.

        Return that error, or None. If the caller passes an `error`, nothing is sent, and all batches fail with it.

        The broker rejects a whole batch if one of its records is invalid. Such a batch is halved, and the halves are
        sent, until the invalid record is alone. With `skip_rejected`, the batches after it are still sent.
        """
        while batches and error is None:
            batch = batches.popleft()
            try:
                await self._append_with_retries(partition_key, [record for record, _ in batch])
            except KafkaError as failure:
                is_caused_by_record = failure.code in RECORD_ERRORS
                if is_caused_by_record and len(batch) > 1:
                    middle = len(batch) // 2
                    batches.appendleft(batch[middle:])
                    batches.appendleft(batch[:middle])
                    continue
                if failure.retriable:
                    # The batch may be stored, so its sequence numbers cannot be used for other records. Get a new
                    # producer id for the next batch.
                    self._producer_id_response = None
                self._end_deliveries(partition_key, batch, failure)
                may_continue = self._skip_rejected and is_caused_by_record
                if not may_continue:
                    error = failure
            else:
                self._end_deliveries(partition_key, batch, error=None)
        for batch in batches:
            self._end_deliveries(partition_key, batch, error)
        return error

    async def _append_with_retries(self, partition_key: PartitionKey, records: list[Record]) -> None:
        """Append a batch. Retry temporary errors for `RETRY_S`, and an exceeded quota for up to `QUOTA_WAIT_S`.

        The long wait for the quota means that a small quota slows the command down, instead of failing it.
        """
        append = partial(self._append, partition_key, records)
        append_with_short_retries = partial(Backoff(0.05, 1.0).retry, append, _should_retry, within_s=RETRY_S)

        def should_wait_for_quota(error: KafkaError) -> bool:
            if not _is_quota_error(error):
                return False
            if not self._has_warned_of_quota:
                log.warning("The quota for produced bytes is used up, so this command waits for it.")
                self._has_warned_of_quota = True
            return True

        await Backoff(0.25, 2.0).retry(append_with_short_retries, should_wait_for_quota, within_s=QUOTA_WAIT_S)

    def _end_deliveries(
        self, partition_key: PartitionKey, batch: list[PendingRecord], error: KafkaError | None
    ) -> None:
        """Count the records of a batch as stored, or with an `error` as failed, and end their futures."""
        topic_name, _ = partition_key
        counts = self._failed_counts if error else self._stored_counts
        counts[topic_name] += len(batch)
        for _, delivery in batch:
            if error is None:
                delivery.set_result(None)
            else:
                delivery.set_exception(error)
                # Mark the exception as retrieved. A caller stops at the first failed future, and asyncio would log a
                # warning for each of the others.
                delivery.exception()

    async def _append(self, partition_key: PartitionKey, records: list[Record]) -> None:
        """Send records as one idempotent batch, after getting a producer id if there is none. Raises `KafkaError`."""
        topic_name, partition = partition_key
        connection = self._port.connection
        topic = self._port.get_topics()[topic_name]
        if self._producer_id_response is None:
            response = await connection.ask("init_producer_id", transactional_id=None)
            if response.error_code == ErrorCode.CLUSTER_AUTHORIZATION_FAILED:  # the user may write to no topic
                raise connection.build_permission_error(Permission.WRITE_TOPIC, topic.name)
            self._producer_id_response = raise_if_error(response)
            self._next_sequences.clear()
        numbered_records = (record._replace(offset=index) for index, record in enumerate(records))
        payload, count, _, first_ms, max_ms = join_records(numbered_records, base_offset=0)
        batch = build_compressed_batch(
            payload,
            count,
            first_ms=first_ms,
            max_ms=max_ms,
            topic=topic,
            compression=self._compression[partition_key],
            codec=self._codec,
            producer_id=self._producer_id_response.producer_id,
            producer_epoch=self._producer_id_response.producer_epoch,
            base_sequence=self._next_sequences[partition_key] % SEQUENCE_MODULUS,
        )
        parts = [(topic, partition, {"records": [batch]})]
        [result] = await connection.ask_about_partitions(PRODUCE, parts, acks=self._acks, timeout_ms=10_000)
        if isinstance(result, KafkaError):
            if result.code is ErrorCode.NOT_LEADER_OR_FOLLOWER:  # the worker may be stopping, so use another one
                connection.brokers.avoid()
            raise result
        self._next_sequences[partition_key] += count


def _should_retry(error: KafkaError) -> bool:
    """Return whether to send a batch again soon.

    Three retriable errors are not retried here. After a lost connection, `PortConnection.ask` has already retried. An
    exceeded quota has its own, longer retries. And UNKNOWN_TOPIC_ID means that the topic was deleted.
    """
    if is_lost(error) or _is_quota_error(error) or error.code is ErrorCode.UNKNOWN_TOPIC_ID:
        return False
    return error.retriable


def _is_quota_error(error: KafkaError) -> bool:
    """Return whether a worker has rejected a batch because the quota for produced bytes is used up.

    Kafka has no error code for that. So the worker sends KAFKA_STORAGE_ERROR, with the name of the quota in the message
    (`broker/quotas.py`).
    """
    return error.code is ErrorCode.KAFKA_STORAGE_ERROR and PRODUCER_BYTES in error.message


def _estimate_bytes(record: Record) -> int:
    """Return about how many bytes a record needs in a batch."""
    header_bytes = sum(len(name) + len(value or b"") for name, value in record.headers)
    return RECORD_OVERHEAD_BYTES + len(record.key or b"") + len(record.value or b"") + header_bytes


def _split_into_batches(pending_records: list[PendingRecord]) -> deque[list[PendingRecord]]:
    """Split records into batches of at most about `BATCH_BYTES`. A larger record gets a batch of its own."""
    batches = deque[list[PendingRecord]]()
    free_bytes = 0
    for pending in pending_records:
        record, _ = pending
        record_bytes = _estimate_bytes(record)
        if record_bytes > free_bytes:
            batches.append([])
            free_bytes = BATCH_BYTES
        batches[-1].append(pending)
        free_bytes -= record_bytes
    return batches
