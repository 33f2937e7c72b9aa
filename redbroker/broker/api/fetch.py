"""Fetch: Returns record batches. If there are too few records, the request waits for more.

* The response is sent if there are `min_bytes`, if a partition has an error, after `max_wait_ms`, or if the worker
  drains. An append ends the wait at once. Settings limit the duration and the size.
* If ACLs have changed during the wait, the permissions are checked again.
* A batch is returned whole, even if the wanted offset is inside it. Its bytes are those from the producer, except for
  base offset and leader epoch, which are not part of the CRC.
* `max_bytes` limits all partitions together. Only the first partition with records may exceed it, by one batch. A
  batch above `partition_max_bytes` is returned alone.
* If the client exceeds its quota, the response has a throttle time, and no partitions, as in Kafka.
* `state/fetch_sessions.py` contains sessions (v7+, KIP-227). If a session is invalid, the response is only an error.
* v13 replaces topic names by ids. An unknown topic is UNKNOWN_TOPIC_ID, before v13 UNKNOWN_TOPIC_OR_PARTITION.
* A wrong `current_leader_epoch` (v9+) is FENCED_LEADER_EPOCH or UNKNOWN_LEADER_EPOCH. With the first, the response
  contains the current leader (v12+) and its address (v16+, KIP-951).
* If the log lost records of `last_fetched_epoch` (v12+), the response contains the end of that epoch as
  `diverging_epoch`, and no records.
* OFFSET_OUT_OF_RANGE comes with the log start offset and the high watermark, which saves the client a request.
* If a Redis master does not answer, only its partitions are affected. They have the error NOT_LEADER_OR_FOLLOWER at the
  end of the wait. Other errors that clients do not expect from Fetch are also replaced by it.
* If Redis has lost the log of a partition, the error is CORRUPT_MESSAGE, because clients report it. After
  KAFKA_STORAGE_ERROR, they would retry forever.
* With read_uncommitted, clients receive records up to the high watermark, and the list of aborted transactions is null.
  With read_committed, they receive records up to the last stable offset, and the list contains every aborted
  transaction with records in the response. Transaction markers are always in the response, and clients skip them.
* All versions return zstd, as in Kafka 4.4: some clients read it, but send versions before v10. Replica ids and racks
  have no effect.
"""

from __future__ import annotations

from collections.abc import Sequence
from time import monotonic
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import Broker, Draining, RequestContext
from redbroker.broker.requests.topic_lookup import find_topics, outdated
from redbroker.broker.state.fetch_sessions import FetchContext, Results, WantedPartition
from redbroker.engine.log.log import Read, ReadResult
from redbroker.engine.metadata.topic import Topic
from redbroker.security.permissions import Permission
from redbroker.security.quotas import CONSUMER_BYTES
from redbroker.wire.records import count_records, with_offset

API = api(
    key=1,
    name="Fetch",
    versions="4-18",
    flexible="12+",
    resource_permissions=(Permission.READ_TOPIC,),
    delayable=True,
    request="""
        cluster_id                      str     12+  ?12+  #0  =null
        replica_id                      i32     0-14  =-1
        replica_state                   {}      15+  #1
            replica_id                  i32     15+  =-1
            replica_epoch               i64     15+  =-1
        max_wait_ms                     i32
        min_bytes                       i32
        max_bytes                       i32     3+   =0x7fffffff
        isolation_level                 i8      4+
        session_id                      i32     7+
        session_epoch                   i32     7+   =-1
        topics                          []
            topic                       str     0-12
            topic_id                    uuid    13+
            partitions                  []
                partition               i32
                current_leader_epoch    i32     9+   =-1
                fetch_offset            i64
                last_fetched_epoch      i32     12+  =-1
                log_start_offset        i64     5+   =-1
                partition_max_bytes     i32
                replica_directory_id    uuid    17+  #0
                high_watermark          i64     18+  #1  =9223372036854775807
        forgotten_topics_data           []      7+
            topic                       str     7-12
            topic_id                    uuid    13+
            partitions                  []i32   7+
        rack_id                         str     11+
    """,
    response="""
        throttle_time_ms                i32     1+
        error_code                      i16     7+
        session_id                      i32     7+
        responses                       []
            topic                       str     0-12
            topic_id                    uuid    13+
            partitions                  []
                partition_index         i32
                error_code              i16
                high_watermark          i64
                last_stable_offset      i64     4+   =-1
                log_start_offset        i64     5+   =-1
                diverging_epoch         {}      12+  #0
                    epoch               i32     12+  =-1
                    end_offset          i64     12+  =-1
                current_leader          {}      12+  #1
                    leader_id           i32     12+  =-1
                    leader_epoch        i32     12+  =-1
                snapshot_id             {}      12+  #2
                    end_offset          i64     0+   =-1
                    epoch               i32     0+   =-1
                aborted_transactions    []      4+   ?4+
                    producer_id         i64     4+
                    first_offset        i64     4+
                preferred_read_replica  i32     11+  =-1
                records                 records
        node_endpoints                  []      16+  #0
            node_id                     i32     16+
            host                        str     16+
            port                        i32     16+
            rack                        str     16+  ?16+  =null
    """,
)
Response = API.Response
TopicResult = API.response.struct("responses")
PartitionResult = API.response.struct("responses.partitions")
Diverging = API.response.struct("responses.partitions.diverging_epoch")
Leader = API.response.struct("responses.partitions.current_leader")
Node = API.response.struct("node_endpoints")

SESSIONS_SINCE = 7
IDS_SINCE = 13
READ_COMMITTED = 1
READ_TOPIC = Permission.READ_TOPIC  # in Python 3.11, the attribute of an enum is slow

EXPECTED_ERRORS = frozenset(
    {
        ErrorCode.NONE,
        ErrorCode.OFFSET_OUT_OF_RANGE,
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
        ErrorCode.UNKNOWN_TOPIC_ID,
        ErrorCode.NOT_LEADER_OR_FOLLOWER,
        ErrorCode.KAFKA_STORAGE_ERROR,
        ErrorCode.FENCED_LEADER_EPOCH,
        ErrorCode.UNKNOWN_LEADER_EPOCH,
        ErrorCode.CORRUPT_MESSAGE,
        ErrorCode.TOPIC_AUTHORIZATION_FAILED,
        ErrorCode.UNSUPPORTED_COMPRESSION_TYPE,
        ErrorCode.UNKNOWN_SERVER_ERROR,
    }
)
"""Clients expect these errors from Fetch. After another one, for example a timeout, the Java consumer raises."""
UNREACHABLE = frozenset({ErrorCode.REQUEST_TIMED_OUT, ErrorCode.NOT_LEADER_OR_FOLLOWER})
"""The Redis master of the partition is unreachable or failing over."""
WAITING = frozenset({ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.TOPIC_AUTHORIZATION_FAILED})
"""With these errors, the request still waits for records of others, because many clients repeat it at once."""
EXPLAINED_ERRORS = frozenset({ErrorCode.OFFSET_OUT_OF_RANGE, ErrorCode.FENCED_LEADER_EPOCH})
"""With these errors, the response contains what the client would ask for next."""

Outcome = ReadResult | KafkaError
Reading = tuple[WantedPartition, Topic, Read]


@API
async def fetch(request: Any, ctx: RequestContext) -> Any:
    session = ctx.opened or ctx.broker.fetch_sessions.open(request, ctx.version, ctx.session.principal)
    if session.error:
        ctx.error_code = session.error
        return Response(error_code=session.error)
    quotas = ctx.broker.quotas
    if quotas.active:
        if quotas.exceeded(CONSUMER_BYTES, ctx):
            return Response(session_id=session.session_id)
        request.max_bytes = quotas.fetch_bytes(request.max_bytes, ctx)
    results: dict[WantedPartition, Any] = {}
    readings: list[Reading] = []
    by_id = ctx.version >= IDS_SINCE
    committed = request.isolation_level == READ_COMMITTED
    keys = [wanted.topic_id if by_id else wanted.topic for wanted in session.partitions]
    topics = await find_topics(ctx, READ_TOPIC, keys)
    for wanted, topic in zip(session.partitions, topics, strict=True):
        if not isinstance(topic, Topic) or not 0 <= wanted.partition < topic.partitions:
            error_code = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION if isinstance(topic, Topic) else topic
            results[wanted] = rejected(wanted, KafkaError(error_code), request)
            continue
        readings.append((wanted, topic, read_of(wanted, topic, committed)))
    readings = await without_diverged(readings, results, request, ctx)
    codes = {result.error_code for result in results.values()}
    at_once = bool(codes - WAITING) or not session.partitions
    outcomes = await read_enough([read for _, _, read in readings], request, ctx, at_once=at_once)
    if quotas.active:
        if quotas.exceeded(CONSUMER_BYTES, ctx):  # other requests have used it during the wait
            return Response(session_id=session.session_id)
        quotas.use(CONSUMER_BYTES, sum(each.nbytes for each in outcomes if isinstance(each, ReadResult)), ctx)
    for (wanted, topic, _), outcome in zip(readings, outcomes, strict=True):
        if isinstance(outcome, KafkaError):
            outcome = outdated(outcome, ctx.engine.topics, by_id)
        elif outcome.nbytes:
            count_read(ctx.broker, topic, outcome)
        results[wanted] = partition_result(wanted, outcome, request)
    nodes = await explain_errors(readings, results, ctx)
    ctx.error_code = next((result.error_code for result in results.values() if result.error_code), ErrorCode.NONE)
    return response(session, [(wanted, results[wanted]) for wanted in session.partitions], nodes)


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    if version >= SESSIONS_SINCE:  # the client then begins a new session
        return Response(error_code=error.code)
    return Response(
        responses=[
            TopicResult(
                topic=topic.topic,
                topic_id=topic.topic_id,
                partitions=[
                    PartitionResult(wanted.partition, error.code, -1, records=b"") for wanted in topic.partitions
                ],
            )
            for topic in request.topics
        ]
    )


def read_of(wanted: WantedPartition, topic: Topic, committed: bool) -> Read:
    """Return what to read from a partition."""
    offset = wanted.fetch_offset
    max_bytes = max(1, wanted.max_bytes)
    return Read(topic, wanted.partition, offset, max_bytes, wanted.current_leader_epoch, committed, True)


async def read_enough(reads: Sequence[Read], request: Any, ctx: RequestContext, *, at_once: bool) -> Sequence[Outcome]:
    """Read until there are enough bytes, and return the results of the last read. `at_once` means not to wait.

    If a Redis master does not answer, the wait continues until its end, because many clients retry at once.
    """
    log = ctx.engine.log
    settings = ctx.settings
    max_bytes = min(max(1, request.max_bytes), settings.fetch_bytes_max)  # 0 still means one batch
    min_bytes = min(request.min_bytes, max_bytes)
    deadline = monotonic() + min(max(0, request.max_wait_ms), settings.fetch_wait_ms_max) / 1000
    outcomes = await read(reads, max_bytes, ctx, allow_cached=not at_once and monotonic() < deadline)
    while not at_once:
        results = {index: each for index, each in enumerate(outcomes) if not isinstance(each, KafkaError)}
        errors = [each for each in outcomes if isinstance(each, KafkaError)] if len(results) < len(reads) else ()
        failed = any(error.code not in UNREACHABLE for error in errors)
        nbytes = sum(result.nbytes for result in results.values())
        full = nbytes > 0 and any(result.more for result in results.values())
        remaining_s = deadline - monotonic()
        if nbytes >= min_bytes or full or failed or remaining_s <= 0:
            return outcomes
        waiting = [(reads[index], result) for index, result in results.items()]
        try:
            changed = await ctx.delay(log.wait(waiting, min_bytes - nbytes, remaining_s))
        except Draining:
            return outcomes
        if ctx.permissions_changed:
            denied = [index for index, read in enumerate(reads) if not ctx.allows(READ_TOPIC, read.topic.name)]
            if denied:
                for index in denied:
                    outcomes[index] = KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED)
                return outcomes
        # Only partitions with new records are read again. At the end of the wait, and if there were records before, all
        # partitions are, because `max_bytes` limits them together.
        indexes = list(results)
        again = [indexes[place] for place in changed] if changed and not nbytes else range(len(reads))
        # Records in memory that were not enough are not enough again: ask Redis, otherwise this loop would never pause.
        new = await read([reads[index] for index in again], max_bytes, ctx, after_wait=not nbytes)
        for index, outcome in zip(again, new, strict=True):
            outcomes[index] = outcome
    return outcomes


async def read(
    reads: Sequence[Read],
    max_bytes: int,
    ctx: RequestContext,
    *,
    allow_cached: bool = False,
    after_wait: bool = False,
) -> list[Outcome]:
    """Read once. Requests at the same time share the memory that unread responses leave. Each gets at least a batch."""
    broker = ctx.broker
    broker.reading += 1
    try:
        share = max(1, (broker.budget.bytes_max - broker.budget.unread_bytes) // broker.reading)
        return await ctx.engine.log.read(
            reads,
            max_bytes=min(max_bytes, share),
            allow_cached=allow_cached,
            after_wait=after_wait,
            allow_arriving=True,
        )
    finally:
        broker.reading -= 1


def count_read(broker: Broker, topic: Topic, result: ReadResult) -> None:
    """Count the records that a client receives."""
    stats = broker.metrics.topic(topic.name)
    stats.bytes_out += result.nbytes
    stats.records_out += sum([each.records for each in result.slices])
    stats.records_out += count_records([each.batch for each in result.batches])


def partition_result(wanted: WantedPartition, outcome: Outcome, request: Any) -> Any:
    if isinstance(outcome, KafkaError):
        return rejected(wanted, outcome, request)
    records: list[Any] = [each.batches for each in outcome.slices]
    for batch, base_offset, _, leader_epoch in outcome.batches:
        records += with_offset(batch, base_offset, leader_epoch)
    return PartitionResult(
        wanted.partition,
        ErrorCode.NONE,
        outcome.high_watermark,
        outcome.last_stable_offset,
        outcome.log_start_offset,
        aborted_transactions=outcome.aborted if request.isolation_level == READ_COMMITTED else None,
        records=records or b"",
    )


def rejected(wanted: WantedPartition, error: KafkaError, request: Any) -> Any:
    """Return the result of a partition with an error. Its offsets are -1 (unknown)."""
    code = error.code
    if code not in EXPECTED_ERRORS:
        code = ErrorCode.NOT_LEADER_OR_FOLLOWER if error.retriable else ErrorCode.UNKNOWN_SERVER_ERROR
    return PartitionResult(
        wanted.partition,
        code,
        -1,
        aborted_transactions=() if request.isolation_level == READ_COMMITTED else None,
        records=b"",
    )


async def without_diverged(
    readings: list[Reading], results: dict[WantedPartition, Any], request: Any, ctx: RequestContext
) -> list[Reading]:
    """Return the partitions that are left to read. Add a result for those that lost records the client has read.

    The others are read in the leader epoch of this check. Otherwise records could be lost while the client waits.
    """
    checked = [(wanted, topic) for wanted, topic, _ in readings if wanted.last_fetched_epoch >= 0]
    if not checked:
        return readings
    fetched_epochs = [(topic, wanted.partition, wanted.last_fetched_epoch) for wanted, topic in checked]
    ends = await ctx.engine.log.epoch_end(fetched_epochs, fail_fast=True)
    current_epochs: dict[WantedPartition, int] = {}
    for (wanted, _), end in zip(checked, ends, strict=True):
        if isinstance(end, KafkaError):
            results[wanted] = rejected(wanted, outdated(end, ctx.engine.topics, ctx.version >= IDS_SINCE), request)
        elif end.epoch < 0:
            results[wanted] = rejected(wanted, KafkaError(ErrorCode.OFFSET_OUT_OF_RANGE), request)
        elif end.epoch < wanted.last_fetched_epoch or end.end_offset < wanted.fetch_offset:
            results[wanted] = rejected(wanted, KafkaError(ErrorCode.NONE), request)
            results[wanted].diverging_epoch = Diverging(epoch=end.epoch, end_offset=end.end_offset)
        elif wanted.current_leader_epoch < 0:
            current_epochs[wanted] = end.leader_epoch
    return [
        (wanted, topic, read._replace(leader_epoch=current_epochs.get(wanted, read.leader_epoch)))
        for wanted, topic, read in readings
        if wanted not in results
    ]


async def explain_errors(
    readings: Sequence[Reading], results: dict[WantedPartition, Any], ctx: RequestContext
) -> list[Any]:
    """Add the log's range or the current leader to errors. Return the addresses of these leaders."""
    explained = [
        (results[wanted], topic) for wanted, topic, _ in readings if results[wanted].error_code in EXPLAINED_ERRORS
    ]
    if not explained:
        return []
    nodes = {}
    partitions = [(topic, result.partition_index) for result, topic in explained]
    for (result, topic), bounds in zip(explained, await ctx.engine.log.bounds(partitions, fail_fast=True), strict=True):
        if isinstance(bounds, KafkaError):
            continue
        if result.error_code == ErrorCode.OFFSET_OUT_OF_RANGE:
            result.high_watermark = bounds.high_watermark
            result.last_stable_offset = bounds.last_stable_offset
            result.log_start_offset = bounds.log_start_offset
        else:
            leader = ctx.engine.workers.leader(topic.name, result.partition_index, ctx.session.listener)
            ctx.broker.leader_epochs.update(topic, result.partition_index, bounds.leader_epoch)
            result.current_leader = Leader(leader_id=leader.node_id, leader_epoch=bounds.leader_epoch)
            nodes[leader.node_id] = Node(leader.node_id, leader.host, leader.port, leader.rack)
    return list(nodes.values())


def response(session: FetchContext, results: Results, nodes: Sequence[Any] = ()) -> Any:
    """Return the response with the results that the session lets through, grouped by topic."""
    topics: dict[str | int, Any] = {}
    for wanted, result in session.filter(results):
        key = wanted.topic or wanted.topic_id.int  # the hash of a UUID is slow
        topic = topics.get(key)
        if topic is None:
            topic = topics[key] = TopicResult(topic=wanted.topic, topic_id=wanted.topic_id, partitions=[])
        topic.partitions.append(result)
    return Response(0, session.error, session.session_id, list(topics.values()), nodes)
