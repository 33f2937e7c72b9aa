"""ShareFetch: Acquires records for a member of a share group, and returns their batches (KIP-932).

* The member receives whole batches, and the offsets in them that it has acquired. The other records are not its own.
* A request can also contain acknowledgements, as ShareAcknowledge. They are applied first.
* `max_records` limits the acquired records. With `share_acquire_mode` 0, batches are not divided, so there can be more;
  with 1 (v2+), there never are. `max_bytes` may be exceeded by one batch.
* If there is nothing to acquire, the request waits up to `max_wait_ms`. A new record, a release or the end of a lock
  ends the wait. If ACLs have changed meanwhile, the permissions are checked again. What a member has acquired is released
  when it may not read the topic or the group any more.
* `broker/share_sessions.py` describes the session. The first request has no acknowledgements. -1 ends the session, and
  returns no records.
* With `is_renew_ack`, the request only renews locks; all limits must be 0.
* A group that is new in a partition begins as `share.auto.offset.reset` says. It must exist: members send a
  ShareGroupHeartbeat first.
* Transaction markers, and with `share.isolation.level=read_committed` aborted records, are never acquired.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping
from time import monotonic
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import Draining, RequestContext
from redbroker.broker.requests.admin import refresh_topics, short_message
from redbroker.broker.requests.share_acknowledgements import acknowledge, check_member
from redbroker.broker.requests.topic_lookup import find_topics, outdated, with_partition
from redbroker.broker.state.share_sessions import BEGIN, END, Partition, ShareSession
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

READ_TOPIC = Permission.READ_TOPIC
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
CHANGED = frozenset({ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID})
RETRY_S = 0.2
"""Pause while the Redis master of a partition is unreachable or failing over."""
UNKNOWN_MAX = 10_000
"""Partitions of a session that this worker may not know, for example because their topics were deleted."""

Outcomes = Mapping[Partition, Delivery | KafkaError]


@API
async def share_fetch(request: Any, ctx: RequestContext) -> Any:
    check_member(request.group_id, request.member_id)
    renews = request.is_renew_ack
    if renews and (request.max_wait_ms or request.min_bytes or request.max_bytes or request.max_records):
        raise KafkaError(ErrorCode.INVALID_REQUEST, "With is_renew_ack, all limits must be 0.")
    session = await session_of(request, ctx)
    errors = await acknowledge(request, session, ctx, renews=renews)
    outcomes: Outcomes = {}
    if request.share_session_epoch == END:
        await ctx.broker.share_sessions.end(session)
    elif not renews and request.max_records > 0 and request.max_bytes > 0 and session.partitions:
        outcomes = await fetch(request, session, ctx)
    ctx.error_code = next((each.code for each in outcomes.values() if isinstance(each, KafkaError)), ErrorCode.NONE)
    settings = ctx.engine.topics.configs.group_settings(request.group_id)
    return Response(
        acquisition_lock_timeout_ms=settings.group_share_record_lock_duration_ms, responses=results(outcomes, errors)
    )


async def session_of(request: Any, ctx: RequestContext) -> ShareSession:
    """Begin or continue the session of the member, with the changes of this request."""
    sessions = ctx.broker.share_sessions
    if request.share_session_epoch == BEGIN:
        if any(each.acknowledgement_batches for topic in request.topics for each in topic.partitions):
            raise KafkaError(ErrorCode.INVALID_REQUEST, "The first request of a session cannot acknowledge records.")
        try:
            session = sessions.begin(request.group_id, request.member_id, ctx.connection)
        except KafkaError:
            await pause(request, ctx)
            raise
    else:
        session = sessions.advance(request.group_id, request.member_id, request.share_session_epoch)
    session.change(
        [(topic.topic_id, each.partition_index) for topic in request.topics for each in topic.partitions],
        [(topic.topic_id, number) for topic in request.forgotten_topics_data for number in topic.partitions],
        UNKNOWN_MAX + sum(topic.partitions for topic in ctx.engine.topics.all().values()),
    )
    if request.share_session_epoch == BEGIN:
        await refresh_topics(ctx)  # the configs of the group may just have been set at another worker
    return session


async def fetch(request: Any, session: ShareSession, ctx: RequestContext) -> Outcomes:
    """Acquire records. If there are none, wait for some."""
    quotas = ctx.broker.quotas
    partitions = list(session.partitions)
    if quotas.active and quotas.exceeded(CONSUMER_BYTES, ctx):
        return {}
    topics = await find_topics(ctx, READ_TOPIC, [topic_id for topic_id, _ in partitions])
    rejected = dict[Partition, KafkaError]()
    found = dict[Partition, tuple[Topic, int]]()
    for each, topic in zip(partitions, topics, strict=True):
        if isinstance(known := with_partition(topic, each[1]), ErrorCode):
            rejected[each] = KafkaError(known)
        else:
            found[each] = known, each[1]
    # With a denied partition, the request still waits, because many clients repeat it at once.
    denied = {each for each, error in rejected.items() if error.code == ErrorCode.TOPIC_AUTHORIZATION_FAILED}
    if lost := denied & session.holding:
        await ctx.broker.share_sessions.release(session, lost)
    session.reader.use(found.values())
    max_bytes = min(request.max_bytes, ctx.settings.fetch_bytes_max)
    if quotas.active:
        max_bytes = quotas.fetch_bytes(max_bytes, ctx)
    deadline = monotonic() + wait_s(request, ctx)
    while True:
        results = await session.reader.read(
            list(found.values()),
            max_records=request.max_records,
            max_bytes=max_bytes,
            whole=request.share_acquire_mode != RECORD_LIMIT,
        )
        received = {each: result for each, result in zip(found, results, strict=True) if result != Delivery()}
        for result in received.values():
            if isinstance(result, KafkaError) and result.code == ErrorCode.GROUP_ID_NOT_FOUND:
                await pause(request, ctx)
                raise result
        left_s = deadline - monotonic()
        if len(rejected) > len(denied) or left_s <= 0 or not all(map(is_unreachable, received.values())):
            break
        try:
            if received:
                await ctx.delay(asyncio.sleep(min(left_s, RETRY_S)))
            else:
                await ctx.delay(session.reader.wait(list(found.values()), left_s))
        except Draining:
            break
        if ctx.permissions_changed and not all(
            ctx.allows(READ_TOPIC, each.name, quiet=True) for each, _ in found.values()
        ):
            request.max_wait_ms = 0
            return await fetch(request, session, ctx)
    session.served(each for each, result in received.items() if isinstance(result, Delivery))
    count(received, found, ctx)
    return rejected | {
        each: outdated(result, ctx.engine.topics, by_id=True) if isinstance(result, KafkaError) else result
        for each, result in received.items()
    }


def wait_s(request: Any, ctx: RequestContext) -> float:
    """How long the request may wait, in seconds."""
    wait_ms: int = min(max(0, request.max_wait_ms), ctx.settings.fetch_wait_ms_max)
    return wait_ms / 1000


async def pause(request: Any, ctx: RequestContext) -> None:
    """Wait before an error, so that the client does not repeat the request at once."""
    with contextlib.suppress(Draining):
        await ctx.delay(asyncio.sleep(wait_s(request, ctx)))


def is_unreachable(result: Delivery | KafkaError) -> bool:
    """Whether a partition can have records soon, although reading it has failed."""
    return isinstance(result, KafkaError) and result.retriable and result.code not in CHANGED


def count(received: Outcomes, found: Mapping[Partition, tuple[Topic, int]], ctx: RequestContext) -> None:
    """Count the records for the metrics, and their bytes for the client's quota."""
    for each, result in received.items():
        if isinstance(result, Delivery):
            batches = [stored.batch for stored in result.batches]
            nbytes = sum(map(len, batches))
            stats = ctx.broker.metrics.topic(found[each][0].name)
            stats.bytes_out += nbytes
            stats.records_out += count_records(batches)
            if ctx.broker.quotas.active:
                ctx.broker.quotas.use(CONSUMER_BYTES, nbytes, ctx)


def results(outcomes: Outcomes, errors: Mapping[Partition, KafkaError | None]) -> list[Any]:
    """Return what was fetched and acknowledged, by topic."""
    topics: dict[Any, Any] = {}
    for each in dict.fromkeys([*outcomes, *errors]):
        result = PartitionResult(each[1], records=b"")
        error = errors.get(each)
        if error is not None:
            result.acknowledge_error_code, result.acknowledge_error_message = error.code, short_message(error)
        outcome = outcomes.get(each)
        if isinstance(outcome, KafkaError):
            code = ErrorCode.NOT_LEADER_OR_FOLLOWER if outcome.retriable else ErrorCode.UNKNOWN_SERVER_ERROR
            result.error_code = outcome.code if outcome.code in EXPECTED_ERRORS else code
            result.error_message = short_message(outcome)
        elif outcome is not None:
            result.records = [
                part
                for batch, base_offset, _, leader_epoch in outcome.batches
                for part in with_offset(batch, base_offset, leader_epoch)
            ]
            result.acquired_records = [Acquired(*locked[:3]) for locked in outcome.ranges]
        topics.setdefault(each[0], TopicResult(topic_id=each[0], partitions=[])).partitions.append(result)
    return list(topics.values())
