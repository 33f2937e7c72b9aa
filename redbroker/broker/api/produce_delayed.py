"""ProduceDelayed: Stores events that are appended to their partition at a later time. Kafka does not have this API.

* Permissions, quotas and the errors of each partition are those of Produce. acks is 1 or -1 (all).
* `records` has one batch for each of `events`, of its `batch_bytes`. A batch has one record, no producer id, and no
  compression. The worker builds the stored batch from that record, as the configs of the topic say.
* An event is due at `due_ms`, or if that is 0, after `delay_ms`. The worker makes that time its timestamp, or the
  present if it has passed. The timestamp in the batch is ignored, so no client can make retention keep a record longer.
* `sender` is a random id, and `number` rises with each new call of this sender for the partition. A call that is
  repeated stores nothing twice.
* If the batches are pinned to a leader epoch (`engine/log/witnesses.py`), they are stored only in that one.
* With a `transactional_id`, the partition is added to the producer's transaction, and the events share its outcome.
"""

import asyncio
from time import time
from typing import Any

from redbroker.base.durations import JOB_WAIT_MS_MAX, StartTime
from redbroker.base.errors import ErrorCode, KafkaError, hide_redis_addresses
from redbroker.broker.api import api
from redbroker.broker.api.produce import COMPRESSION_THREADS
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.topic_lookup import check_partition, find_topics, translate_outdated_topic
from redbroker.engine.log.compression import SMALL_BYTES, AutoCompression
from redbroker.engine.log.delayed_events import DelayedEvent
from redbroker.engine.log.event_batch import build_event_batch, compute_timestamp_ms
from redbroker.engine.log.witnesses import copy_pin
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.producer_epoch import ProducerEpoch
from redbroker.security.permissions import Permission
from redbroker.wire.records import NO_PRODUCER, Buffer, Record, iter_records
from redbroker.wire.validation import check_produced

API = api(
    key=21_076,
    name="ProduceDelayed",
    versions="0",
    flexible="0+",
    resource_permissions=(Permission.WRITE_TOPIC, Permission.WRITE_TRANSACTIONAL_ID),
    pipelined=True,
    request="""
        transactional_id                str    0+  ?0+ =null
        producer_id                     i64    0+  =-1
        producer_epoch                  i16    0+  =-1
        acks                            i16
        timeout_ms                      i32
        topic_data                      []
            name                        str
            partition_data              []
                index                   i32
                sender                  i64
                number                  i64
                events                  []
                    due_ms              i64
                    delay_ms            i64
                    batch_bytes         i32
                records                 records
    """,
    response="""
        throttle_time_ms                i32
        responses                       []
            name                        str
            partition_responses         []
                index                   i32
                error_code              i16
                error_message           str    0+  ?0+ =null
    """,
)
TopicResult = API.response.struct("responses")
PartitionResult = API.response.struct("responses.partition_responses")

ACKS = frozenset({-1, 1})
EVENTS_MAX = 1_000
"""Of one request."""
CALL_BYTES_MAX = 1 << 20
"""Of the events of one partition, unless it has only one."""
NUMBER_MAX = 1 << 52
"""Lua counts exactly up to twice as much."""
DUE_MS_MAX = 253_402_387_200_000
"""The end of the year 9999, in any time zone."""


@API
async def produce_delayed(request: Any, ctx: RequestContext) -> Any:
    """Check and store the events of one partition after another, and return the result of each partition."""
    check_event_count(request)
    transaction = None
    if request.transactional_id is not None:
        ctx.require(Permission.WRITE_TRANSACTIONAL_ID, request.transactional_id)
        transaction = (request.transactional_id, ProducerEpoch(request.producer_id, request.producer_epoch))
    topics = await find_topics(ctx, Permission.WRITE_TOPIC, [topic_data.name for topic_data in request.topic_data])
    topic_results = []
    for topic, topic_data in zip(topics, request.topic_data, strict=True):
        results = []
        for partition_data in topic_data.partition_data:
            try:
                await store_events(topic, partition_data, request, transaction, ctx)
            except KafkaError as error:
                results.append(describe_error(partition_data, translate_outdated_topic(error, ctx.engine.topics)))
            else:
                results.append(PartitionResult(partition_data.index))
        topic_results.append(TopicResult(topic_data.name, results))
    return API.Response(ctx.throttle_ms, topic_results)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return a response in which each partition has this error."""
    topic_results = []
    for topic_data in request.topic_data:
        results = [describe_error(partition_data, error) for partition_data in topic_data.partition_data]
        topic_results.append(TopicResult(topic_data.name, results))
    return API.Response(responses=topic_results)


def describe_error(partition_data: Any, error: KafkaError) -> Any:
    """Return the result of a partition whose events have this error."""
    return PartitionResult(partition_data.index, error.code, hide_redis_addresses(error.message))


def check_event_count(request: Any) -> None:
    """Raise INVALID_REQUEST if the partitions of a request have too many events together."""
    partitions = [partition for topic_data in request.topic_data for partition in topic_data.partition_data]
    if sum(len(partition.events) for partition in partitions) > EVENTS_MAX:
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"A request can have at most {EVENTS_MAX} events.")


async def store_events(
    topic_or_code: Topic | ErrorCode,
    partition_data: Any,
    request: Any,
    transaction: tuple[str, ProducerEpoch] | None,
    ctx: RequestContext,
) -> None:
    """Store and count the delayed events of one partition. If one is invalid, store none, and raise KafkaError."""
    topic = check_partition(topic_or_code, partition_data.index)
    if not isinstance(topic, Topic):
        raise KafkaError(topic)
    if request.acks not in ACKS:
        raise KafkaError(ErrorCode.INVALID_REQUIRED_ACKS, f"acks must be 1 or -1, not {request.acks}.")
    check_sender_and_sizes(partition_data)
    now_ms = int(time() * 1000)
    if topic.codec or any(event.batch_bytes >= SMALL_BYTES for event in partition_data.events):  # they are compressed
        loop = asyncio.get_running_loop()
        events = await loop.run_in_executor(COMPRESSION_THREADS, convert_events, topic, partition_data, now_ms)
    else:
        events = convert_events(topic, partition_data, now_ms)
    await ctx.engine.delayed_events.store(
        topic,
        partition_data.index,
        events,
        sender=partition_data.sender,
        number=partition_data.number,
        acks=request.acks,
        timeout_ms=max(0, request.timeout_ms),
        transaction=transaction,
    )
    count_events(topic, events, ctx)
    ctx.throttle_ms = max(ctx.throttle_ms, ctx.engine.log.get_throttle_ms(topic, partition_data.index))


def check_sender_and_sizes(partition_data: Any) -> None:
    """Raise KafkaError if the sender, the number or the sizes of one partition's events are wrong.

    `sender` is a random id, and `number` rises with each of its calls, so that a repeated call stores nothing twice.
    """
    if partition_data.sender < 0 or not 0 < partition_data.number <= NUMBER_MAX:
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"sender must not be negative, and number is 1 to {NUMBER_MAX}.")
    sizes = [event.batch_bytes for event in partition_data.events]
    nbytes = len(partition_data.records or b"")
    if not sizes or min(sizes) <= 0 or sum(sizes) != nbytes:
        raise KafkaError(ErrorCode.INVALID_RECORD, "A partition must have events, and exactly one batch for each.")
    if len(sizes) > 1 and nbytes > CALL_BYTES_MAX:
        message = f"Several events of a partition can have at most {CALL_BYTES_MAX} bytes. Fix: send fewer at once."
        raise KafkaError(ErrorCode.RECORD_LIST_TOO_LARGE, message)


def convert_events(topic: Topic, partition_data: Any, now_ms: int) -> list[DelayedEvent]:
    """Return the events of one partition as they are stored. Raises KafkaError if one is invalid."""
    compression = AutoCompression()
    unread = memoryview(partition_data.records)
    events = []
    for event in partition_data.events:
        start = parse_start(event)
        sent_batch = unread[: event.batch_bytes]
        record = parse_record(topic, sent_batch)
        unread = unread[event.batch_bytes :]
        record = record._replace(timestamp=compute_timestamp_ms(start, now_ms))
        batch = copy_pin(sent_batch, build_event_batch(topic, record, compression))
        events.append(DelayedEvent(start.due_ms, start.delay_ms, batch))
    return events


def parse_start(event: Any) -> StartTime:
    """Return when an event is due. Raises INVALID_TIMESTAMP if it has both times, or one out of range."""
    is_in_range = 0 <= event.due_ms <= DUE_MS_MAX and 0 <= event.delay_ms <= JOB_WAIT_MS_MAX
    if not is_in_range or (event.due_ms and event.delay_ms):
        message = f"An event has either a due_ms of 0 to {DUE_MS_MAX}, or a delay_ms of 0 to {JOB_WAIT_MS_MAX}."
        raise KafkaError(ErrorCode.INVALID_TIMESTAMP, message)
    return StartTime(event.due_ms, event.delay_ms)


def parse_record(topic: Topic, batch: Buffer) -> Record:
    """Return the only record of an event's batch. Raises KafkaError if it is invalid, or the topic rejects it."""
    header = check_produced(batch, topic.max_message_bytes, topic.name)
    if header.count != 1 or header.producer_id != NO_PRODUCER or header.codec:
        message = "The batch of a delayed event must have one record, no producer id, and no compression."
        raise KafkaError(ErrorCode.INVALID_RECORD, message)
    try:
        [record] = iter_records(batch)
    except KafkaError as error:  # CORRUPT_MESSAGE would be retried
        raise KafkaError(ErrorCode.INVALID_RECORD, error.message) from None
    if topic.compacted and record.key is None:
        raise KafkaError(ErrorCode.INVALID_RECORD, "In a compacted topic, every record must have a key.")
    return record


def count_events(topic: Topic, events: list[DelayedEvent], ctx: RequestContext) -> None:
    """Count stored events for the metrics of their topic, and for the map of services."""
    nbytes = sum(len(event.batch) for event in events)
    ctx.broker.metrics.get_topic_stats(topic.name).count_appended(len(events), nbytes)
    written = ctx.connection.written
    if written is None:
        written = ctx.broker.traffic.begin_writing(ctx.connection, ctx.session.principal, ctx.client_id)
    written[topic.name] += len(events)
