"""Produce: Appends record batches to partitions.

* acks: 0 (no response; if there is an error, the connection is closed, as in Kafka), 1 or -1 (all). Others are
  INVALID_REQUIRED_ACKS.
* Each partition has its own error. If one batch is rejected, the others are still appended.
* `wire.validation.check_produced` checks the size, magic, CRC and record count of a batch.
* Then the configs of the topic apply. Records outside message.timestamp.before/after.max.ms are INVALID_TIMESTAMP.
  Records without a key in a compacted topic are INVALID_RECORD. From v8 on, the response contains their indexes.
* Redis stores a batch as the client sent it. There are three exceptions: topics with LogAppendTime, a wrong
  maxTimestamp, and another codec than the topic's compression.type (`wire.validation`).
* An unknown topic is UNKNOWN_TOPIC_OR_PARTITION, from v13 on UNKNOWN_TOPIC_ID. Only Metadata creates topics.
* zstd before v7 is UNSUPPORTED_COMPRESSION_TYPE.
* From v12 on, a transactional batch adds its partition to the transaction (KIP-890). Before, the partition must have
  been added with AddPartitionsToTxn; otherwise the error is INVALID_TXN_STATE, in v11 TRANSACTION_ABORTABLE.
* If a Redis master is nearly full, the response contains a throttle time (KIP-219). If it is fuller, batches are
  rejected with KAFKA_STORAGE_ERROR, and clients retry (`engine/health/pressure.py`).
* v0-2 are advertised but not implemented. Without them, librdkafka would not compress (KAFKA-18659).
* v5 adds the log start offset, v8 errors of records and a message, v9 is flexible, v13 replaces topic names by ids. v10
  adds the new leader (KIP-951). It is never set, because errors come from Redis, and other workers have them too.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from time import time
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError, without_servers
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.topic_lookup import UNKNOWN, find_topics, known_topic, outdated
from redbroker.broker.requests.transactional_appends import append_again, enter_transaction
from redbroker.broker.session import CloseConnection
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.producer_ids import TRANSACTIONAL_FROM
from redbroker.engine.metadata.topic import Topic
from redbroker.security.permissions import Permission
from redbroker.wire.records import (
    has_null_keys,
    iter_records,
    read_header,
    with_append_time,
    with_max_timestamp,
)
from redbroker.wire.validation import check_produced, is_plausible, largest_timestamp, recompress

API = api(
    key=0,
    name="Produce",
    versions="3-13",
    advertised="0-13",
    flexible="9+",
    resource_permissions=(Permission.WRITE_TOPIC, Permission.WRITE_TRANSACTIONAL_ID),
    pipelined=True,
    request="""
        transactional_id                str    3+    ?3+  =null
        acks                            i16
        timeout_ms                      i32
        topic_data                      []
            name                        str    0-12
            topic_id                    uuid   13+
            partition_data              []
                index                   i32
                records                 records
    """,
    response="""
        responses                       []
            name                        str    0-12
            topic_id                    uuid   13+
            partition_responses         []
                index                   i32
                error_code              i16
                base_offset             i64
                log_append_time_ms      i64    2+    =-1
                log_start_offset        i64    5+    =-1
                record_errors           []     8+
                    batch_index         i32    8+
                    batch_index_error_message  str  8+  ?8+  =null
                error_message           str    8+    ?8+  =null
                current_leader          {}     10+   #0
                    leader_id           i32    10+   =-1
                    leader_epoch        i32    10+   =-1
        throttle_time_ms                i32    1+
        node_endpoints                  []     10+   #0
            node_id                     i32    10+
            host                        str    10+
            port                        i32    10+
            rack                        str    10+   ?10+ =null
    """,
)
Response = API.Response
TopicResult = API.response.struct("responses")
PartitionResult = API.response.struct("responses.partition_responses")
RecordError = API.response.struct("responses.partition_responses.record_errors")

ACKS = frozenset({-1, 0, 1})
IDS_SINCE = 13
ZSTD_SINCE = 7
ZSTD = 4
UNKNOWN_OFFSET = -1
WRITE_TOPIC = Permission.WRITE_TOPIC  # in Python 3.11, the attribute of an enum is slow

READ_BYTES_MAX = 1 << 20
COMPRESSION_THREADS = ThreadPoolExecutor(2, "compression")
"""Each thread may need twice 128 MiB for the records of one batch."""


class InvalidRecords(KafkaError):
    """Rejects a batch because of some of its records. `indexes` are their positions in the batch."""

    def __init__(self, code: ErrorCode, message: str, indexes: list[int]) -> None:
        super().__init__(code, message)
        self.indexes = indexes


@API
async def produce(request: Any, ctx: RequestContext) -> Any:
    """Check every batch, append the valid ones in one call, and return the results in the order of the request.

    Several Produce requests of one connection run at the same time, and their batches must be appended in order.
    Therefore this function does not wait before it appends. If it must, later requests wait for it (`AppendOrder`).
    """
    now_ms = int(time() * 1000)
    by_id = ctx.version >= IDS_SINCE
    found: dict[Any, Topic | ErrorCode] = {}
    responses = []
    appends = []
    pending = []
    error_code = 0
    nbytes = 0
    order = ctx.connection.append_order
    place = order.reserve() if order.reserved else None
    try:
        for data in request.topic_data:
            key = data.topic_id if by_id else data.name
            topic = found.get(key) or known_topic(ctx, WRITE_TOPIC, key)
            if isinstance(topic, ErrorCode) and topic in UNKNOWN and not found:  # look up all topics in Redis at once
                place = place or order.reserve()
                keys = [each.topic_id if by_id else each.name for each in request.topic_data]
                found = dict(zip(keys, await find_topics(ctx, WRITE_TOPIC, keys), strict=True))
                topic = found[key]
            results = []
            for part in data.partition_data:
                result = PartitionResult(part.index)
                results.append(result)
                try:
                    append = checked(topic, part, request, ctx.version)
                    if needs_thread(append, now_ms, nbytes := nbytes + len(append.batch)):
                        place = place or order.reserve()
                        loop = asyncio.get_running_loop()
                        append = await loop.run_in_executor(COMPRESSION_THREADS, converted, append, now_ms)
                    else:
                        append = converted(append, now_ms)
                    appends.append(append)
                    pending.append(result)
                except KafkaError as error:
                    fail(result, error)
                    error_code = error_code or error.code
            responses.append(TopicResult(data.name, data.topic_id, results))
        if request.transactional_id is not None:
            place = place or order.reserve()
            appends = await enter_transaction(appends, request.transactional_id, ctx)
        if place is not None:
            await place
        timeout_ms = max(0, request.timeout_ms)
        outcomes = ctx.engine.log.submit(appends, acks=request.acks, timeout_ms=timeout_ms)
    finally:
        if place is not None:
            order.release(place)
    if appends:
        metrics = ctx.broker.metrics
        appended = [await each for each in outcomes]
        if request.transactional_id is not None:
            appended = await append_again(appends, appended, request.transactional_id, timeout_ms, ctx)
        for append, result, outcome in zip(appends, pending, appended, strict=True):
            if isinstance(outcome, KafkaError):
                outcome = outdated(outcome, ctx.engine.topics, by_id)
                fail(result, outcome)
                error_code = error_code or outcome.code
                continue
            if not outcome.duplicate:
                name = append.topic.name
                stats = metrics.topics[name] if name in metrics.topics else metrics.topic(name)
                stats.appended(append.header.count, len(append.batch))
            result.base_offset = outcome.base_offset
            result.log_start_offset = outcome.log_start_offset
            if append.topic.log_append_time:
                result.log_append_time_ms = now_ms
    throttle_ms = 0
    if ctx.engine.pressure.active:  # the fullest Redis master of the request decides
        throttle_ms = max([ctx.engine.log.throttle_ms(each.topic, each.partition) for each in appends], default=0)
    ctx.error_code = error_code
    if not error_code:
        # After an error, the worker continues to read: it must also reject the later batches that are already sent.
        ctx.throttle_ms = throttle_ms
    if request.acks == 0:
        return raise_first_error(responses)
    return Response(responses, throttle_ms)


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    if request.acks == 0:
        raise CloseConnection("acks_0", f"a produce request with acks=0 failed: {error}")
    responses = []
    for data in request.topic_data:
        results = [PartitionResult(part.index) for part in data.partition_data]
        for result in results:
            fail(result, error)
        responses.append(TopicResult(data.name, data.topic_id, results))
    return Response(responses)


def checked(topic: Topic | ErrorCode, part: Any, request: Any, version: int) -> Append:
    """Return the batch of one partition, or raise KafkaError. This function does not read the records."""
    if not isinstance(topic, Topic):
        raise KafkaError(topic)
    if request.acks not in ACKS:
        raise KafkaError(ErrorCode.INVALID_REQUIRED_ACKS, f"acks must be 0, 1 or -1, not {request.acks}.")
    if not 0 <= part.index < topic.partitions:
        raise KafkaError(
            ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"{topic.name} has {topic.partitions} partitions, not {part.index}."
        )
    batch = part.records
    if batch is None:
        raise KafkaError(ErrorCode.INVALID_RECORD, "A produce request must contain exactly one batch per partition.")
    header = check_produced(batch, topic.max_message_bytes, topic.name)
    # Most batches have no attributes. For speed, the properties below are only read if there are some.
    special = header.attributes or request.transactional_id is not None
    if special and header.transactional and request.transactional_id is None:
        raise KafkaError(
            ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, "A transactional batch requires a transactional id."
        )
    if header.producer_id >= TRANSACTIONAL_FROM and not header.transactional:
        raise KafkaError(ErrorCode.INVALID_TXN_STATE, "A producer with a transactional id must begin a transaction.")
    if special and header.codec == ZSTD and version < ZSTD_SINCE:
        raise KafkaError(ErrorCode.UNSUPPORTED_COMPRESSION_TYPE, f"zstd requires Produce v{ZSTD_SINCE}.")
    return Append(topic, part.index, batch, header)


def needs_thread(append: Append, now_ms: int, nbytes: int = 0) -> bool:
    """Return True if `converted` compresses or decompresses. This may take a second for a small batch.

    The same if it reads the records, and the request is large: up to this batch, it has `nbytes`.
    """
    topic = append.topic
    header = append.header
    if topic.codec is not None and topic.codec != header.codec:
        return True
    return bool((header.attributes and header.codec) or nbytes > READ_BYTES_MAX) and (
        topic.compacted or topic.timestamp_before_max_ms < now_ms or not is_plausible(header, now_ms)
    )


def converted(append: Append, now_ms: int) -> Append:
    """Return the batch as the topic stores it, or raise KafkaError if the topic's configs reject a record."""
    topic = append.topic
    batch = append.batch
    header = append.header
    if topic.compacted and has_null_keys(batch):
        raise records_without_key(batch)
    max_ms = largest_timestamp(batch, header, now_ms)
    if topic.log_append_time:
        batch = with_append_time(batch, now_ms)
    else:
        if max_ms > now_ms + topic.timestamp_after_max_ms:
            raise KafkaError(
                ErrorCode.INVALID_TIMESTAMP, f"Timestamp {max_ms} is later than message.timestamp.after.max.ms allows."
            )
        if topic.timestamp_before_max_ms < now_ms and (error := old_records(topic, batch, now_ms)):
            raise error
        if max_ms != header.max_timestamp or (header.attributes and header.log_append_time):
            batch = with_max_timestamp(batch, max_ms)
    if topic.codec is not None and topic.codec != header.codec:
        limit = topic.max_message_bytes
        before = read_header(batch)
        batch = recompress(batch, before, topic.codec, topic.codec_level, limit, topic.name)
    return append if batch is append.batch else append._replace(batch=batch, header=read_header(batch))


def old_records(topic: Topic, batch: Any, now_ms: int) -> InvalidRecords | None:
    """Return an error if records are older than message.timestamp.before.max.ms. -1 means no timestamp, and is valid.

    The header of a batch does not contain the smallest timestamp, so this function reads all records.
    """
    earliest_ms = now_ms - topic.timestamp_before_max_ms
    indexes = [index for index, record in enumerate(iter_records(batch)) if -1 != record.timestamp < earliest_ms]
    message = f"A timestamp before {earliest_ms} is older than message.timestamp.before.max.ms allows."
    return InvalidRecords(ErrorCode.INVALID_TIMESTAMP, message, indexes) if indexes else None


def records_without_key(batch: Any) -> InvalidRecords:
    """Return the error of a batch for a compacted topic."""
    indexes = [index for index, record in enumerate(iter_records(batch)) if record.key is None]
    return InvalidRecords(ErrorCode.INVALID_RECORD, "In a compacted topic, every record must have a key.", indexes)


def fail(result: Any, error: KafkaError) -> None:
    """Write an error into the result of one partition."""
    result.error_code = error.code
    result.error_message = without_servers(error.message)
    result.base_offset = UNKNOWN_OFFSET
    if isinstance(error, InvalidRecords):
        result.record_errors = [RecordError(index, error.message) for index in error.indexes]


def raise_first_error(responses: list[Any]) -> None:
    """Raise the first error. With acks=0, `error_response` then closes the connection, so that the client notices."""
    for topic in responses:
        for result in topic.partition_responses:
            if result.error_code:
                raise KafkaError(result.error_code, result.error_message)
