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

import asyncio
from concurrent.futures import ThreadPoolExecutor
from time import time
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError, hide_redis_addresses
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.topic_lookup import (
    UNKNOWN_TOPIC_ERRORS,
    find_cached_topic,
    find_topics,
    translate_outdated_topic,
)
from redbroker.broker.requests.transactional_appends import enter_transaction, retry_outdated_appends
from redbroker.broker.session import CloseConnection
from redbroker.engine.log.log import Append, Appended
from redbroker.engine.log.witnesses import copy_pin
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
from redbroker.wire.validation import check_produced, find_max_timestamp, is_plausible, recompress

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
NO_TIMESTAMP = -1

READ_BYTES_MAX = 1 << 20
"""In a larger request, records are read in a thread, even if they are not compressed."""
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

    Several Produce requests of one connection run at the same time, and their batches must be appended in the order of
    the requests. Usually this function reaches `submit` without any `await`, so no later request can overtake it. If it
    must await something first, it reserves a `turn`: a position in the connection's queue of appends. Later requests
    then queue behind it, and each awaits its turn before it submits.

    The checks are not moved to a coroutine of their own, so that every `await` before `submit` is visible here, and for
    speed.
    """
    now_ms = int(time() * 1000)
    by_id = ctx.version >= IDS_SINCE
    reloaded_topics: dict[Any, Topic | ErrorCode] = {}  # by name or id; only filled if a topic is not in the cache
    topic_results = []
    appends = []
    append_results = []  # in the order of `appends`
    first_error_code = 0
    request_bytes = 0
    order = ctx.connection.append_order
    # If an earlier request has reserved a turn, this one must queue behind it.
    turn = order.reserve() if order.reserved else None
    try:
        for topic_data in request.topic_data:
            key = topic_data.topic_id if by_id else topic_data.name
            topic = reloaded_topics.get(key) or find_cached_topic(ctx, Permission.WRITE_TOPIC, key)
            if isinstance(topic, ErrorCode) and topic in UNKNOWN_TOPIC_ERRORS and not reloaded_topics:
                turn = turn or order.reserve()
                reloaded_topics = await find_all_topics(request, ctx, by_id=by_id)
                topic = reloaded_topics[key]
            partition_results = []
            for partition_data in topic_data.partition_data:
                result = PartitionResult(partition_data.index)
                partition_results.append(result)
                try:
                    append = check_batch(topic, partition_data, request, ctx.version)
                    request_bytes += len(append.batch)
                    if needs_thread(append, now_ms, request_bytes):
                        turn = turn or order.reserve()
                        loop = asyncio.get_running_loop()
                        append = await loop.run_in_executor(COMPRESSION_THREADS, convert_batch, append, now_ms)
                    else:
                        append = convert_batch(append, now_ms)
                    appends.append(append)
                    append_results.append(result)
                except KafkaError as error:
                    set_error(result, error)
                    first_error_code = first_error_code or error.code
            topic_results.append(TopicResult(topic_data.name, topic_data.topic_id, partition_results))
        if request.transactional_id is not None:
            turn = turn or order.reserve()
            appends = await enter_transaction(appends, request.transactional_id, ctx)
        if turn is not None:
            await turn
        timeout_ms = max(0, request.timeout_ms)
        futures = ctx.engine.log.submit(appends, acks=request.acks, timeout_ms=timeout_ms)
    finally:
        if turn is not None:
            order.release(turn)

    if appends:
        outcomes = []
        for future in futures:  # all appends run concurrently since `submit`
            outcome = await future
            outcomes.append(outcome)
        if request.transactional_id is not None:
            outcomes = await retry_outdated_appends(appends, outcomes, request.transactional_id, timeout_ms, ctx)
        append_error_code = write_outcomes(appends, outcomes, append_results, now_ms, ctx)
        first_error_code = first_error_code or append_error_code
    throttle_ms = 0
    if ctx.engine.pressure.is_memory_short:  # the fullest Redis master of the request decides
        throttle_times_ms = [ctx.engine.log.get_throttle_ms(append.topic, append.partition) for append in appends]
        throttle_ms = max(throttle_times_ms, default=0)
    ctx.error_code = first_error_code
    if not first_error_code:
        # This makes the worker stop reading from the connection for so long. After an error it must go on reading,
        # because it must also reject the later batches that the client has already sent.
        ctx.throttle_ms = throttle_ms
    if request.acks == 0:
        raise_first_error(topic_results)
        return None  # the client expects no response
    return Response(topic_results, throttle_ms)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return a response in which each partition has this error. With acks=0, raise CloseConnection instead."""
    if request.acks == 0:
        raise CloseConnection("acks_0", f"a produce request with acks=0 failed: {error}")
    topic_results = []
    for topic_data in request.topic_data:
        results = [PartitionResult(partition_data.index) for partition_data in topic_data.partition_data]
        for result in results:
            set_error(result, error)
        topic_results.append(TopicResult(topic_data.name, topic_data.topic_id, results))
    return Response(topic_results)


async def find_all_topics(request: Any, ctx: RequestContext, *, by_id: bool) -> dict[Any, Topic | ErrorCode]:
    """Return each topic of the request, or its error code, by its name or id. Ask Redis once for all unknown ones."""
    keys = [topic_data.topic_id if by_id else topic_data.name for topic_data in request.topic_data]
    topics = await find_topics(ctx, Permission.WRITE_TOPIC, keys)
    return dict(zip(keys, topics, strict=True))


def write_outcomes(
    appends: list[Append], outcomes: list[Appended | KafkaError], results: list[Any], now_ms: int, ctx: RequestContext
) -> int:
    """Write the offsets or the error of each append into its result. Count it for metrics and the map of services.

    Return the first error code, or 0 if all appends have succeeded.
    """
    metrics = ctx.broker.metrics
    written = ctx.connection.written
    if written is None:
        written = ctx.broker.traffic.begin_writing(ctx.connection, ctx.session.principal, ctx.client_id)
    first_error_code = 0
    for append, result, outcome in zip(appends, results, outcomes, strict=True):
        if isinstance(outcome, KafkaError):
            error = translate_outdated_topic(outcome, ctx.engine.topics, by_id=ctx.version >= IDS_SINCE)
            set_error(result, error)
            first_error_code = first_error_code or error.code
            continue
        if not outcome.duplicate:
            name = append.topic.name
            # For speed, `get_topic_stats` is only called for a topic that has no entry yet.
            stats = metrics.topics[name] if name in metrics.topics else metrics.get_topic_stats(name)
            stats.count_appended(append.header.count, len(append.batch))
            written[name] += append.header.count
        result.base_offset = outcome.base_offset
        result.log_start_offset = outcome.log_start_offset
        if append.topic.log_append_time:
            result.log_append_time_ms = now_ms
    return first_error_code


def check_batch(topic: Topic | ErrorCode, partition_data: Any, request: Any, version: int) -> Append:
    """Return the `Append` for the batch of one partition, or raise KafkaError. This does not read the records."""
    if not isinstance(topic, Topic):
        raise KafkaError(topic)
    if request.acks not in ACKS:
        raise KafkaError(ErrorCode.INVALID_REQUIRED_ACKS, f"acks must be 0, 1 or -1, not {request.acks}.")
    if not 0 <= partition_data.index < topic.partitions:
        raise KafkaError(
            ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
            f"{topic.name} has {topic.partitions} partitions, not {partition_data.index}.",
        )
    batch = partition_data.records
    if batch is None:
        raise KafkaError(ErrorCode.INVALID_RECORD, "A produce request must contain exactly one batch per partition.")
    header = check_produced(batch, topic.max_message_bytes, topic.name)
    # `header.transactional` and `header.codec` are computed from the bits of `header.attributes`. Most batches have no
    # bit set, so for speed these properties are skipped then.
    may_have_attributes = header.attributes or request.transactional_id is not None
    if may_have_attributes and header.transactional and request.transactional_id is None:
        raise KafkaError(
            ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, "A transactional batch requires a transactional id."
        )
    # Only producers with a transactional id get producer ids in this range.
    if header.producer_id >= TRANSACTIONAL_FROM and not header.transactional:
        raise KafkaError(ErrorCode.INVALID_TXN_STATE, "A producer with a transactional id must begin a transaction.")
    if may_have_attributes and header.codec == ZSTD and version < ZSTD_SINCE:
        raise KafkaError(ErrorCode.UNSUPPORTED_COMPRESSION_TYPE, f"zstd requires Produce v{ZSTD_SINCE}.")
    return Append(topic, partition_data.index, batch, header)


def needs_thread(append: Append, now_ms: int, request_bytes: int = 0) -> bool:
    """Return True if `convert_batch` would block the event loop for too long with this batch.

    A thread is needed if the batch must be compressed or decompressed, which may take a second even for a small batch.
    It is also needed if the records must be read one by one and the request is large. `request_bytes` is the size of
    the batches of the request so far, including this one.
    """
    topic = append.topic
    header = append.header
    if topic.codec is not None and topic.codec != header.codec:  # the batch must be recompressed
        return True
    is_compressed = header.attributes and header.codec  # for speed, the property is only read if there are attributes
    if not is_compressed and request_bytes <= READ_BYTES_MAX:
        return False
    # The records must be read to check their keys (a compacted topic), to check their age (the topic limits it), or to
    # verify a header whose count or timestamp is not plausible.
    return topic.compacted or topic.timestamp_before_max_ms < now_ms or not is_plausible(header, now_ms)


def convert_batch(append: Append, now_ms: int) -> Append:
    """Return the append with its batch as the topic stores it: with the topic's timestamps and codec.

    Raise KafkaError if the topic's configs reject a record, for its timestamp or for a missing key.
    """
    topic = append.topic
    batch = append.batch
    header = append.header
    if topic.compacted and has_null_keys(batch):
        raise build_null_key_error(batch)
    largest_ms = find_max_timestamp(batch, header, now_ms)
    if topic.log_append_time:
        batch = with_append_time(batch, now_ms)
    else:
        if largest_ms > now_ms + topic.timestamp_after_max_ms:
            raise KafkaError(
                ErrorCode.INVALID_TIMESTAMP,
                f"Timestamp {largest_ms} is later than message.timestamp.after.max.ms allows.",
            )
        if topic.timestamp_before_max_ms < now_ms:  # otherwise, no timestamp can be too old
            check_record_ages(topic, batch, now_ms)
        # Correct the header if its largest timestamp is wrong, or if the client has set the flag LogAppendTime.
        if largest_ms != header.max_timestamp or (header.attributes and header.log_append_time):
            batch = with_max_timestamp(batch, largest_ms)
    if topic.codec is not None and topic.codec != header.codec:
        current_header = read_header(batch)  # the timestamps may have changed above
        recompressed = recompress(
            batch,
            current_header,
            topic.codec,
            level=topic.codec_level,
            bytes_max=topic.max_message_bytes,
            topic=topic.name,
        )
        batch = copy_pin(batch, recompressed)
    if batch is append.batch:
        return append
    return append._replace(batch=batch, header=read_header(batch))


def check_record_ages(topic: Topic, batch: Any, now_ms: int) -> None:
    """Raise InvalidRecords if records are older than message.timestamp.before.max.ms. Those without a time are valid.

    The header of a batch does not contain the smallest timestamp, so this function reads all records.
    """
    earliest_ms = now_ms - topic.timestamp_before_max_ms
    old_indexes = [
        index
        for index, record in enumerate(iter_records(batch))
        if record.timestamp != NO_TIMESTAMP and record.timestamp < earliest_ms
    ]
    if old_indexes:
        message = f"A timestamp before {earliest_ms} is older than message.timestamp.before.max.ms allows."
        raise InvalidRecords(ErrorCode.INVALID_TIMESTAMP, message, old_indexes)


def build_null_key_error(batch: Any) -> InvalidRecords:
    """Return the error that rejects a batch for a compacted topic, with the indexes of its records without a key."""
    indexes = [index for index, record in enumerate(iter_records(batch)) if record.key is None]
    return InvalidRecords(ErrorCode.INVALID_RECORD, "In a compacted topic, every record must have a key.", indexes)


def set_error(result: Any, error: KafkaError) -> None:
    """Write an error into the result of one partition."""
    result.error_code = error.code
    result.error_message = hide_redis_addresses(error.message)
    result.base_offset = UNKNOWN_OFFSET
    if isinstance(error, InvalidRecords):
        result.record_errors = [RecordError(index, error.message) for index in error.indexes]


def raise_first_error(topic_results: list[Any]) -> None:
    """Raise the first error of a partition, if any. With acks=0, this closes the connection, so the client notices."""
    for topic in topic_results:
        for result in topic.partition_responses:
            if result.error_code:
                raise KafkaError(result.error_code, result.error_message)
