"""ShareFetch: Acquires records for a member of a share group, and returns their batches (KIP-932).

* The member receives whole batches, and the offsets in them that it has acquired. The other records are not its own.
* A request can also contain acknowledgements, as ShareAcknowledge. They are applied first.
* `max_records` limits the acquired records. With `share_acquire_mode` 0, batches are not divided, so there can be more;
  with 1 (v2+), there never are. `max_bytes` may be exceeded by one batch.
* If there is nothing to acquire, the request waits up to `max_wait_ms`. A new record, a release or the end of a lock
  ends the wait. If ACLs have changed meanwhile, the permissions are checked again. What a member has acquired is
  released when it may not read the topic or the group any more.
* `state/share_sessions.py` describes the session. The first request has no acknowledgements. -1 ends the session, and
  returns no records.
* With `is_renew_ack`, the request only renews locks; all limits must be 0.
* A group that is new in a partition begins as `share.auto.offset.reset` says. It must exist: members send a
  ShareGroupHeartbeat first.
* Transaction markers, and with `share.isolation.level=read_committed` aborted records, are never acquired.
"""

import asyncio
import contextlib
from collections.abc import Mapping
from functools import partial
from time import monotonic
from typing import Any

from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import Draining, RequestContext
from redbroker.broker.requests.admin import refresh_topics
from redbroker.broker.requests.share_acknowledgements import apply_acknowledgements, check_member
from redbroker.broker.requests.topic_lookup import check_partition, find_topics, translate_outdated_topic
from redbroker.broker.state.share_sessions import BEGIN_EPOCH, END_EPOCH, Partition, ShareSession
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.shares.reader import Delivery
from redbroker.security.permissions import Permission
from redbroker.security.quotas import CONSUMER_BYTES
from redbroker.wire.records import count_records, with_offset

API = api(
    key=78,
    name="ShareFetch",
    versions="1-2",
    flexible="0+",
    request_permission=Permission.READ_GROUP,
    resource_field="group_id",
    resource_permissions=(Permission.READ_TOPIC,),
    delayable=True,
    request="""
        group_id                       str    0+  ?0+
        member_id                      str    0+  ?0+
        share_session_epoch            i32    0+
        max_wait_ms                    i32    0+
        min_bytes                      i32    0+
        max_bytes                      i32    0+  =0x7fffffff
        max_records                    i32    1+
        batch_size                     i32    1+
        share_acquire_mode             i8     2+
        is_renew_ack                   bool   2+
        topics                         []     0+
            topic_id                   uuid   0+
            partitions                 []     0+
                partition_index        i32    0+
                acknowledgement_batches []    0+
                    first_offset       i64    0+
                    last_offset        i64    0+
                    acknowledge_types  []i8   0+
        forgotten_topics_data          []     0+
            topic_id                   uuid   0+
            partitions                 []i32  0+
    """,
    response="""
        throttle_time_ms               i32    0+
        error_code                     i16    0+
        error_message                  str    0+  ?0+  =null
        acquisition_lock_timeout_ms    i32    1+
        responses                      []     0+
            topic_id                   uuid   0+
            partitions                 []     0+
                partition_index        i32    0+
                error_code             i16    0+
                error_message          str    0+  ?0+  =null
                acknowledge_error_code i16    0+
                acknowledge_error_message str 0+  ?0+  =null
                current_leader         {}     0+
                    leader_id          i32    0+  =-1
                    leader_epoch       i32    0+  =-1
                records                records 0+
                acquired_records       []     0+
                    first_offset       i64    0+
                    last_offset        i64    0+
                    delivery_count     i16    0+
        node_endpoints                 []     0+
            node_id                    i32    0+
            host                       str    0+
            port                       i32    0+
            rack                       str    0+  ?0+  =null
    """,
)
Response = API.Response
TopicResult = API.response.struct("responses")
PartitionResult = API.response.struct("responses.partitions")
Acquired = API.response.struct("responses.partitions.acquired_records")

RECORD_LIMIT = 1
"""The mode in which `max_records` is never exceeded."""

EXPECTED_ERRORS = frozenset(
    {
        ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
        ErrorCode.UNKNOWN_TOPIC_ID,
        ErrorCode.NOT_LEADER_OR_FOLLOWER,
        ErrorCode.KAFKA_STORAGE_ERROR,
        ErrorCode.TOPIC_AUTHORIZATION_FAILED,
        ErrorCode.UNKNOWN_SERVER_ERROR,
    }
)
"""Share consumers expect these errors. After another one, for example a timeout, the one of Java raises."""
TOPIC_GONE_ERRORS = frozenset({ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID})
RETRY_S = 0.2
"""The delay between attempts while the Redis master of a partition is unreachable or failing over."""
UNKNOWN_PARTITIONS_MAX = 10_000
"""Partitions of a session that this worker may not know, for example because their topics were deleted."""

Outcomes = Mapping[Partition, Delivery | KafkaError]
Readable = Mapping[Partition, tuple[Topic, int]]
"""The topic and the index of each partition that exists and that the client may read."""


@API
async def share_fetch(request: Any, ctx: RequestContext) -> Any:
    """Apply the acknowledgements of the request, then acquire records, and return the results of both.

    A request that ends the session, or only renews locks, acquires nothing.
    """
    check_member(request.group_id, request.member_id)
    only_renews = request.is_renew_ack
    if only_renews and (request.max_wait_ms or request.min_bytes or request.max_bytes or request.max_records):
        raise KafkaError(ErrorCode.INVALID_REQUEST, "With is_renew_ack, all limits must be 0.")
    session = await open_session(request, ctx)
    session.may_write = partial(ctx.allows, Permission.WRITE_TOPIC)  # asked before a copy to a dead-letter topic
    acknowledge_errors = await apply_acknowledgements(request, session, ctx, allows_renew=only_renews)
    outcomes: Outcomes = {}
    if request.share_session_epoch == END_EPOCH:
        await ctx.broker.share_sessions.end(session)
    elif not only_renews and request.max_records > 0 and request.max_bytes > 0 and session.partitions:
        outcomes = await acquire_records(request, session, ctx)
    error_codes = (outcome.code for outcome in outcomes.values() if isinstance(outcome, KafkaError))
    ctx.error_code = next(error_codes, ErrorCode.NONE)
    settings = ctx.engine.topics.configs.group_settings(request.group_id)
    return Response(
        acquisition_lock_timeout_ms=settings.group_share_record_lock_duration_ms,
        responses=build_topic_results(outcomes, acknowledge_errors),
    )


async def open_session(request: Any, ctx: RequestContext) -> ShareSession:
    """Begin or continue the member's session, add and remove the partitions of this request, and return the session."""
    sessions = ctx.broker.share_sessions
    if request.share_session_epoch == BEGIN_EPOCH:
        for topic in request.topics:
            if any(partition.acknowledgement_batches for partition in topic.partitions):
                raise KafkaError(
                    ErrorCode.INVALID_REQUEST, "The first request of a session cannot acknowledge records."
                )
        try:
            session = sessions.begin(request.group_id, request.member_id, ctx.connection)
        except KafkaError:
            await delay_error(request, ctx)  # so that the client does not repeat the request at once
            raise
    else:
        session = sessions.advance(request.group_id, request.member_id, request.share_session_epoch)
    added = []
    for topic in request.topics:
        added += [(topic.topic_id, partition.partition_index) for partition in topic.partitions]
    forgotten = []
    for topic in request.forgotten_topics_data:
        forgotten += [(topic.topic_id, index) for index in topic.partitions]
    # Limit the size of the session: all partitions of the cluster, and some that this worker does not know.
    existing_count = sum(topic.partitions for topic in ctx.engine.topics.all().values())
    session.change_partitions(added, forgotten, existing_count + UNKNOWN_PARTITIONS_MAX)
    if request.share_session_epoch == BEGIN_EPOCH:
        await refresh_topics(ctx)  # the configs of the group may just have been set at another worker
    return session


async def acquire_records(request: Any, session: ShareSession, ctx: RequestContext) -> Outcomes:
    """Acquire records in the partitions of the session, and wait for some if there are none.

    Return the delivery or the error of each partition that has one. If the client is above its quota, return an empty
    mapping. If the member has acquired records of a topic that it may no longer read, they are released.
    """
    quotas = ctx.broker.quotas
    if quotas.active and quotas.throttle_if_exceeded(CONSUMER_BYTES, ctx):
        return {}
    readable, errors = await find_session_topics(session, ctx)
    denied = {partition for partition, error in errors.items() if error.code == ErrorCode.TOPIC_AUTHORIZATION_FAILED}
    if denied_but_held := denied & session.holding:
        await ctx.broker.share_sessions.release(session, denied_but_held)
    # An error makes the request return without a wait. A missing permission does not, because many clients would repeat
    # the request without a delay.
    has_other_errors = len(errors) > len(denied)
    session.reader.use(readable.values())
    max_bytes = min(request.max_bytes, ctx.settings.fetch_bytes_max)
    if quotas.active:
        max_bytes = quotas.limit_fetch_bytes(max_bytes, ctx)
    deadline_s = monotonic() + get_wait_s(request, ctx)

    backoff = Backoff(RETRY_S)
    while True:
        outcomes = await acquire_once(request, session, readable, max_bytes, ctx)
        remaining_s = deadline_s - monotonic()
        has_records_or_final_error = any(not is_unreachable(outcome) for outcome in outcomes.values())
        if has_records_or_final_error or has_other_errors or remaining_s <= 0:
            break
        try:
            if outcomes:  # there are only errors of unreachable Redis masters: retry after a delay
                await ctx.delay(asyncio.sleep(min(remaining_s, backoff.next_delay_s())))
            else:
                await ctx.delay(session.reader.wait(list(readable.values()), remaining_s))
        except Draining:
            break
        if ctx.permissions_changed:
            may_read_all = all(
                ctx.allows(Permission.READ_TOPIC, topic.name, quiet=True) for topic, _ in readable.values()
            )
            if not may_read_all:
                request.max_wait_ms = 0  # begin again, to reject these topics, but do not wait again
                return await acquire_records(request, session, ctx)

    session.note_served(partition for partition, outcome in outcomes.items() if isinstance(outcome, Delivery))
    count_deliveries(outcomes, readable, ctx)
    all_outcomes: dict[Partition, Delivery | KafkaError] = dict(errors)
    for partition, outcome in outcomes.items():
        if isinstance(outcome, KafkaError):
            outcome = translate_outdated_topic(outcome, ctx.engine.topics, by_id=True)
        all_outcomes[partition] = outcome
    return all_outcomes


async def find_session_topics(
    session: ShareSession, ctx: RequestContext
) -> tuple[Readable, dict[Partition, KafkaError]]:
    """Return the partitions of a session that the client can read, and the error of each other one."""
    partitions = list(session.partitions)
    topics = await find_topics(ctx, Permission.READ_TOPIC, [topic_id for topic_id, _ in partitions])
    readable = {}
    errors = {}
    for partition, topic_or_error in zip(partitions, topics, strict=True):
        _, index = partition
        topic = check_partition(topic_or_error, index)
        if isinstance(topic, ErrorCode):
            errors[partition] = KafkaError(topic)
        else:
            readable[partition] = (topic, index)
    return readable, errors


async def acquire_once(
    request: Any, session: ShareSession, readable: Readable, max_bytes: int, ctx: RequestContext
) -> Outcomes:
    """Try once to acquire records. Return the delivery or the error of each partition, except for empty deliveries.

    If the group does not exist, raise GROUP_ID_NOT_FOUND. The error is delayed by the request's wait time, so that the
    client does not repeat the request at once.
    """
    results = await session.reader.read(
        list(readable.values()),
        max_records=request.max_records,
        max_bytes=max_bytes,
        whole=request.share_acquire_mode != RECORD_LIMIT,  # whole batches, even beyond `max_records`
    )
    empty_delivery = Delivery()
    outcomes = {
        partition: result for partition, result in zip(readable, results, strict=True) if result != empty_delivery
    }
    for outcome in outcomes.values():
        if isinstance(outcome, KafkaError) and outcome.code == ErrorCode.GROUP_ID_NOT_FOUND:
            await delay_error(request, ctx)
            raise outcome
    return outcomes


def get_wait_s(request: Any, ctx: RequestContext) -> float:
    """Return how long the request may wait, in seconds."""
    wait_ms: int = min(max(0, request.max_wait_ms), ctx.settings.fetch_wait_ms_max)
    return wait_ms / 1000


async def delay_error(request: Any, ctx: RequestContext) -> None:
    """Sleep for the wait time of the request, so that the client does not repeat it at once after an error."""
    with contextlib.suppress(Draining):
        await ctx.delay(asyncio.sleep(get_wait_s(request, ctx)))


def is_unreachable(result: Delivery | KafkaError) -> bool:
    """Return True if the result is a temporary error, as when the partition's Redis master is unreachable.

    Kafka also counts the errors of an unknown topic as retriable, but waiting does not help against them.
    """
    return isinstance(result, KafkaError) and result.retriable and result.code not in TOPIC_GONE_ERRORS


def count_deliveries(outcomes: Outcomes, readable: Readable, ctx: RequestContext) -> None:
    """Count the records for the metrics, and their bytes for the client's quota."""
    for partition, outcome in outcomes.items():
        if isinstance(outcome, Delivery):
            batches = [stored.batch for stored in outcome.batches]
            sent_bytes = sum(map(len, batches))
            topic, _ = readable[partition]
            stats = ctx.broker.metrics.get_topic_stats(topic.name)
            stats.bytes_out += sent_bytes
            stats.records_out += count_records(batches)
            if ctx.broker.quotas.active:
                ctx.broker.quotas.use(CONSUMER_BYTES, sent_bytes, ctx)


def build_topic_results(outcomes: Outcomes, acknowledge_errors: Mapping[Partition, KafkaError | None]) -> list[Any]:
    """Return the results of all partitions that have an outcome or had acknowledgements, grouped by topic."""
    topic_results: dict[Any, Any] = {}
    for partition in dict.fromkeys([*outcomes, *acknowledge_errors]):
        topic_id, index = partition
        result = build_partition_result(index, outcomes.get(partition), acknowledge_errors.get(partition))
        topic_result = topic_results.setdefault(topic_id, TopicResult(topic_id=topic_id, partitions=[]))
        topic_result.partitions.append(result)
    return list(topic_results.values())


def build_partition_result(
    index: int, outcome: Delivery | KafkaError | None, acknowledge_error: KafkaError | None
) -> Any:
    """Return the result of one partition: its acquired records or its error, and the error of its acknowledgements."""
    result = PartitionResult(index, records=b"")
    if acknowledge_error is not None:
        result.acknowledge_error_code = acknowledge_error.code
        result.acknowledge_error_message = format_error_message(acknowledge_error)
    if isinstance(outcome, KafkaError):
        if outcome.code in EXPECTED_ERRORS:
            result.error_code = outcome.code
        elif outcome.retriable:
            result.error_code = ErrorCode.NOT_LEADER_OR_FOLLOWER
        else:
            result.error_code = ErrorCode.UNKNOWN_SERVER_ERROR
        result.error_message = format_error_message(outcome)
    elif outcome is not None:
        result.records = []
        for stored in outcome.batches:
            result.records += with_offset(stored.batch, stored.base_offset, stored.leader_epoch)
        result.acquired_records = [
            Acquired(locked.first_offset, locked.last_offset, locked.attempts) for locked in outcome.ranges
        ]
    return result
