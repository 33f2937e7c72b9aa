"""Fetch: Returns record batches. If there are too few records, the request waits for more.

* The response is sent if there are `min_bytes`, if a partition has an error, after `max_wait_ms`, or if the worker
  drains. An append ends the wait at once. Settings limit the duration and the size.
* If ACLs have changed during the wait, the permissions are checked again.
* A batch is returned whole, even if the requested offset is inside it. Its bytes are those from the producer, except
  for base offset and leader epoch, which are not part of the CRC.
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

from collections.abc import Sequence
from time import monotonic
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import Broker, Draining, RequestContext
from redbroker.broker.requests.topic_lookup import find_topics, translate_outdated_topic
from redbroker.broker.state.fetch_sessions import FetchContext, FetchedPartition, Results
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
UNKNOWN_OFFSET = -1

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
STILL_WAITING_ERRORS = frozenset({ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.TOPIC_AUTHORIZATION_FAILED})
"""With these errors, a request still waits for its other partitions. Many clients would repeat it without a delay."""
EXPLAINED_ERRORS = frozenset({ErrorCode.OFFSET_OUT_OF_RANGE, ErrorCode.FENCED_LEADER_EPOCH})
"""With these errors, the response contains what the client would ask for next."""

Outcome = ReadResult | KafkaError
Reading = tuple[FetchedPartition, Topic, Read]
"""A partition of the request, its topic, and what to read from it. It is a plain tuple for speed."""


@API
async def fetch(request: Any, ctx: RequestContext) -> Any:
    """Read the partitions of the fetch session, wait if there are too few records, and return the response.

    The bytes count for the client's quota. Above it, the response has no partitions.
    """
    # The fast path for repeated requests may have advanced the session already. That must happen only once.
    session = ctx.fetch_context or ctx.broker.fetch_sessions.open(request, ctx.version, ctx.session.principal)
    if session.error:
        ctx.error_code = session.error
        return Response(error_code=session.error)
    quotas = ctx.broker.quotas
    if quotas.active:
        if quotas.throttle_if_exceeded(CONSUMER_BYTES, ctx):
            return Response(session_id=session.session_id)
        request.max_bytes = quotas.limit_fetch_bytes(request.max_bytes, ctx)

    # Each partition either gets a result with its error now, or is read.
    results: dict[FetchedPartition, Any] = {}
    readings: list[Reading] = []
    by_id = ctx.version >= IDS_SINCE
    committed = request.isolation_level == READ_COMMITTED
    topic_keys = [partition.topic_id if by_id else partition.topic for partition in session.partitions]
    topics = await find_topics(ctx, Permission.READ_TOPIC, topic_keys)
    for partition, topic in zip(session.partitions, topics, strict=True):
        if not isinstance(topic, Topic):
            results[partition] = build_error_result(partition, KafkaError(topic), request)
        elif not 0 <= partition.partition < topic.partitions:
            error = KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
            results[partition] = build_error_result(partition, error, request)
        else:
            readings.append((partition, topic, build_read(partition, topic, committed)))
    readings = await drop_diverged(readings, results, request, ctx)

    # A result that exists before the read ends the request at once, unless it has one of `STILL_WAITING_ERRORS`.
    early_codes = {result.error_code for result in results.values()}
    has_urgent_result = bool(early_codes - STILL_WAITING_ERRORS)
    skip_wait = has_urgent_result or not session.partitions
    reads = [read for _, _, read in readings]
    if ctx.connection.watched_ends:  # the client has asked for an end: this read shows whether it begins there
        from redbroker.broker.requests.first_positions import note_reads  # the SDK loads this module, too

        note_reads(ctx, reads)
    outcomes = await read_until_enough(reads, request, ctx, skip_wait=skip_wait)
    if quotas.active:
        if quotas.throttle_if_exceeded(CONSUMER_BYTES, ctx):  # other requests have used up the quota during the wait
            return Response(session_id=session.session_id)
        read_bytes = sum(outcome.nbytes for outcome in outcomes if isinstance(outcome, ReadResult))
        quotas.use(CONSUMER_BYTES, read_bytes, ctx)

    for (partition, topic, _), outcome in zip(readings, outcomes, strict=True):
        if isinstance(outcome, KafkaError):
            outcome = translate_outdated_topic(outcome, ctx.engine.topics, by_id)
        elif outcome.nbytes:
            count_read(ctx.broker, topic, outcome)
        results[partition] = build_partition_result(partition, outcome, request)
    leader_nodes = await add_error_details(readings, results, ctx)
    error_codes = (result.error_code for result in results.values() if result.error_code)
    ctx.error_code = next(error_codes, ErrorCode.NONE)
    ordered_results = [(partition, results[partition]) for partition in session.partitions]
    return build_response(session, ordered_results, leader_nodes)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole. Before v7, each partition has the error."""
    if version >= SESSIONS_SINCE:  # the client then begins a new session
        return Response(error_code=error.code)
    topic_results = []
    for topic in request.topics:
        results = [
            PartitionResult(partition.partition, error.code, high_watermark=UNKNOWN_OFFSET, records=b"")
            for partition in topic.partitions
        ]
        topic_results.append(TopicResult(topic=topic.topic, topic_id=topic.topic_id, partitions=results))
    return Response(responses=topic_results)


def build_read(partition: FetchedPartition, topic: Topic, committed: bool) -> Read:
    """Return the `Read` for a partition of the request. With `committed`, it ends at the last stable offset.

    `recent=True` allows the log to return recent records from the memory of this worker.
    """
    offset = partition.fetch_offset
    max_bytes = max(1, partition.max_bytes)
    leader_epoch = partition.current_leader_epoch
    return Read(topic, partition.partition, offset, max_bytes, leader_epoch, committed=committed, recent=True)


async def read_until_enough(
    reads: Sequence[Read], request: Any, ctx: RequestContext, *, skip_wait: bool
) -> Sequence[Outcome]:
    """Read and wait until there are `min_bytes`, and return the last outcome of each read. `skip_wait` reads only once.

    The wait also ends after `max_wait_ms`, if the response is full, if a read fails, if the client loses a permission,
    and if the worker drains. An unreachable Redis master does not end the wait, because many clients would repeat the
    request without a delay.
    """
    log = ctx.engine.log
    settings = ctx.settings
    max_bytes = min(max(1, request.max_bytes), settings.fetch_bytes_max)  # 0 still means one batch
    min_bytes = min(request.min_bytes, max_bytes)
    wait_ms = min(max(0, request.max_wait_ms), settings.fetch_wait_ms_max)
    deadline_s = monotonic() + wait_ms / 1000
    can_wait = not skip_wait and monotonic() < deadline_s
    outcomes = await read_once(reads, max_bytes, ctx, allow_cached=can_wait)
    if skip_wait:
        return outcomes
    while True:
        results_by_index = {}
        has_failed = False
        read_bytes = 0
        for index, outcome in enumerate(outcomes):
            if not isinstance(outcome, KafkaError):
                results_by_index[index] = outcome
                read_bytes += outcome.nbytes
            elif outcome.code not in UNREACHABLE:
                has_failed = True
        is_full = read_bytes > 0 and any(result.more for result in results_by_index.values())
        remaining_s = deadline_s - monotonic()
        if read_bytes >= min_bytes or is_full or has_failed or remaining_s <= 0:
            return outcomes

        watched_reads = [(reads[index], result) for index, result in results_by_index.items()]
        try:
            changed_positions = await ctx.delay(log.wait(watched_reads, min_bytes - read_bytes, remaining_s))
        except Draining:
            return outcomes
        if ctx.permissions_changed and reject_denied_reads(reads, outcomes, ctx):
            return outcomes

        # If nothing has been read so far, only the partitions with new records are read again. Otherwise, and when the
        # wait has timed out, all partitions are read again, because `max_bytes` limits them together.
        indexes_to_read: Sequence[int]
        if changed_positions and not read_bytes:
            watched_indexes = list(results_by_index)  # maps a position in `watched_reads` to its index in `reads`
            indexes_to_read = [watched_indexes[position] for position in changed_positions]
        else:
            indexes_to_read = range(len(reads))
        next_reads = [reads[index] for index in indexes_to_read]
        # `after_wait` allows a result from memory, without a call to Redis. If the last read had too few records,
        # memory would return the same ones at once, and this loop would spin. So Redis is asked in that case.
        new_outcomes = await read_once(next_reads, max_bytes, ctx, after_wait=not read_bytes)
        for index, outcome in zip(indexes_to_read, new_outcomes, strict=True):
            outcomes[index] = outcome


def reject_denied_reads(reads: Sequence[Read], outcomes: list[Outcome], ctx: RequestContext) -> bool:
    """Set TOPIC_AUTHORIZATION_FAILED as the outcome of each read whose topic the client may no longer read.

    This changes `outcomes` in place. Return True if any read was rejected.
    """
    any_denied = False
    for index, read in enumerate(reads):
        if not ctx.allows(Permission.READ_TOPIC, read.topic.name):
            outcomes[index] = KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED)
            any_denied = True
    return any_denied


async def read_once(
    reads: Sequence[Read],
    max_bytes: int,
    ctx: RequestContext,
    *,
    allow_cached: bool = False,
    after_wait: bool = False,
) -> list[Outcome]:
    """Read the partitions without waiting for new records, and return the outcome of each read.

    The worker has a memory budget for responses that clients have not received yet. All Fetch requests that read at the
    same time get an equal share of what is free, so this can return less than `max_bytes`. Each request gets at least
    one batch. `allow_cached` and `after_wait` let `Log.read` skip the call to Redis where it can.
    """
    broker = ctx.broker
    broker.reading_fetch_count += 1
    try:
        free_bytes = broker.budget.bytes_max - broker.budget.unread_bytes
        fair_share_bytes = max(1, free_bytes // broker.reading_fetch_count)
        return await ctx.engine.log.read(
            reads,
            max_bytes=min(max_bytes, fair_share_bytes),
            allow_cached=allow_cached,
            after_wait=after_wait,
            allow_arriving=True,
        )
    finally:
        broker.reading_fetch_count -= 1


def count_read(broker: Broker, topic: Topic, result: ReadResult) -> None:
    """Add the bytes and the records that a client receives to the metrics of the topic."""
    stats = broker.metrics.get_topic_stats(topic.name)
    stats.bytes_out += result.nbytes
    stats.records_out += sum([log_slice.records for log_slice in result.slices])
    stats.records_out += count_records([stored.batch for stored in result.batches])


def build_partition_result(partition: FetchedPartition, outcome: Outcome, request: Any) -> Any:
    """Return the result of one partition for the response: its batches and offsets, or its error.

    Its records come in two forms: `slices` are ready to send, and `batches` still need their base offset and leader
    epoch written into them.
    """
    if isinstance(outcome, KafkaError):
        return build_error_result(partition, outcome, request)
    records: list[Any] = [log_slice.batches for log_slice in outcome.slices]
    for batch, base_offset, _, leader_epoch in outcome.batches:
        records += with_offset(batch, base_offset, leader_epoch)
    return PartitionResult(
        partition.partition,
        ErrorCode.NONE,
        outcome.high_watermark,
        outcome.last_stable_offset,
        outcome.log_start_offset,
        aborted_transactions=outcome.aborted if request.isolation_level == READ_COMMITTED else None,
        records=records or b"",
    )


def build_error_result(partition: FetchedPartition, error: KafkaError, request: Any) -> Any:
    """Return the result of a partition without records, and with unknown offsets.

    An error that clients do not expect from Fetch becomes NOT_LEADER_OR_FOLLOWER if it is retriable, and otherwise
    UNKNOWN_SERVER_ERROR.
    """
    code = error.code
    if code not in EXPECTED_ERRORS:
        code = ErrorCode.NOT_LEADER_OR_FOLLOWER if error.retriable else ErrorCode.UNKNOWN_SERVER_ERROR
    return PartitionResult(
        partition.partition,
        code,
        high_watermark=UNKNOWN_OFFSET,
        aborted_transactions=() if request.isolation_level == READ_COMMITTED else None,
        records=b"",
    )


async def drop_diverged(
    readings: list[Reading], results: dict[FetchedPartition, Any], request: Any, ctx: RequestContext
) -> list[Reading]:
    """Return the readings without the partitions whose log has lost records that the client has already read.

    Such a log has diverged from the client, for example after a failover. This is checked for each partition for which
    the client has sent a `last_fetched_epoch`. A partition that has diverged, or whose check fails, gets its final
    result in `results`.

    The other partitions must be read in the leader epoch in which they were checked. Otherwise a failover during the
    wait could lose records unnoticed.
    """
    partitions_to_check = [(partition, topic) for partition, topic, _ in readings if partition.last_fetched_epoch >= 0]
    if not partitions_to_check:
        return readings
    fetched_epochs = [
        (topic, partition.partition, partition.last_fetched_epoch) for partition, topic in partitions_to_check
    ]
    epoch_ends = await ctx.engine.log.epoch_end(fetched_epochs, fail_fast=True)
    current_epochs: dict[FetchedPartition, int] = {}
    for (partition, _), epoch_end in zip(partitions_to_check, epoch_ends, strict=True):
        if isinstance(epoch_end, KafkaError):
            error = translate_outdated_topic(epoch_end, ctx.engine.topics, by_id=ctx.version >= IDS_SINCE)
            results[partition] = build_error_result(partition, error, request)
        elif epoch_end.epoch < 0:  # the log does not know the client's epoch
            results[partition] = build_error_result(partition, KafkaError(ErrorCode.OFFSET_OUT_OF_RANGE), request)
        elif epoch_end.epoch < partition.last_fetched_epoch or epoch_end.end_offset < partition.fetch_offset:
            # The log has diverged. The result has no error and no records, only the point of divergence.
            results[partition] = build_error_result(partition, KafkaError(ErrorCode.NONE), request)
            results[partition].diverging_epoch = Diverging(epoch=epoch_end.epoch, end_offset=epoch_end.end_offset)
        elif partition.current_leader_epoch < 0:  # the client has sent no epoch to check
            current_epochs[partition] = epoch_end.leader_epoch
    remaining_readings = []
    for partition, topic, read in readings:
        if partition not in results:
            leader_epoch = current_epochs.get(partition, read.leader_epoch)
            remaining_readings.append((partition, topic, read._replace(leader_epoch=leader_epoch)))
    return remaining_readings


async def add_error_details(
    readings: Sequence[Reading], results: dict[FetchedPartition, Any], ctx: RequestContext
) -> list[Any]:
    """Add the log's offsets to results with OFFSET_OUT_OF_RANGE, and the leader to those with FENCED_LEADER_EPOCH.

    Return the addresses of these leaders. All this saves the client a request.
    """
    failed_results = [
        (results[partition], topic)
        for partition, topic, _ in readings
        if results[partition].error_code in EXPLAINED_ERRORS
    ]
    if not failed_results:
        return []
    nodes = {}
    partitions = [(topic, result.partition_index) for result, topic in failed_results]
    all_bounds = await ctx.engine.log.bounds(partitions, fail_fast=True)
    for (result, topic), bounds in zip(failed_results, all_bounds, strict=True):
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


def build_response(session: FetchContext, results: Results, nodes: Sequence[Any] = ()) -> Any:
    """Return the response with the results grouped by topic.

    In a fetch session, partitions that have not changed since the last response are omitted. `nodes` are the addresses
    of the leaders that the results name.
    """
    topic_results: dict[str | int, Any] = {}
    for partition, result in session.filter(results):
        key = partition.topic or partition.topic_id.int  # the hash of a UUID is slow
        topic_result = topic_results.get(key)
        if topic_result is None:
            topic_result = TopicResult(topic=partition.topic, topic_id=partition.topic_id, partitions=[])
            topic_results[key] = topic_result
        topic_result.partitions.append(result)
    return Response(
        throttle_time_ms=0,
        error_code=session.error,
        session_id=session.session_id,
        responses=list(topic_results.values()),
        node_endpoints=nodes,
    )
