"""LockJobs: Locks jobs for a process of the SDK, or waits until there are some. Kafka does not have this API.

* Unlike ShareFetch, it has no session. So a job keeps its lock while workers restart, and any of them can end it.
* The request has the limits of the app: see `ShareLimits`. A range with a `dead` owner has had its last attempt. The
  member stores its dead letters.
* With `max_records` 0, nothing is locked: the request waits up to `max_wait_ms`, or without that, counts the jobs.
* Above the quota to consume, nothing is locked, and `unread` is -1.
* A member often locks a batch in parts. The response omits the batch that it has, at `known_offset` in `known_epoch`.
"""

from __future__ import annotations

import contextlib
from typing import Any

from redbroker.base.durations import MAX_MS
from redbroker.base.errors import ErrorCode, KafkaError, raised
from redbroker.broker.api import api
from redbroker.broker.request_context import Draining, RequestContext
from redbroker.broker.requests.admin import short_message
from redbroker.broker.requests.queue_calls import MEMBER, require, topic_among
from redbroker.broker.requests.share_acknowledgements import check_member
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.shares.reader import Delivery, ShareReader, ShareRules
from redbroker.engine.shares.shares import ShareLimits
from redbroker.jobs.store import IN_FLIGHT_MAX, OnDead
from redbroker.machines.share_group import ShareGroup
from redbroker.security.quotas import CONSUMER_BYTES
from redbroker.wire.records import with_offset

API = api(
    key=21_063,
    name="LockJobs",
    versions="0",
    flexible="0+",
    resource_permissions=MEMBER,
    delayable=True,
    request="""
        queue                 str
        member_id             str
        lock_ms               i64
        attempts_max          i32
        in_flight_max         i32
        alone_from            i32
        new_first             bool
        max_records           i32
        max_bytes             i32
        max_wait_ms           i32
        partitions            []
            topic_id          uuid
            partition         i32
            known_offset      i64  0+  =-1
            known_epoch       i32  0+  =-1
    """,
    response="""
        throttle_time_ms      i32
        error_code            i16
        error_message         str  0+  ?0+ =null
        unread                i64
        oldest_ms             i64  0+  =-1
        partitions            []
            error_code        i16
            error_message     str  0+  ?0+ =null
            uses_known        bool
            records           records
            ranges            []
                first_offset  i64
                last_offset   i64
                attempts      i32
                expired       bool
                dead          bytes
    """,
)
Result = API.response.struct("partitions")
Range = API.response.struct("partitions.ranges")

RECORDS_MAX = 20_000
BYTES_MAX = 4 << 20
ATTEMPTS_MAX = 25
READERS_MAX = 4
"""A connection keeps its last readers, and with them what the worker knows of their partitions."""


@API
async def lock_jobs(request: Any, ctx: RequestContext) -> Any:
    partitions = await partitions_of(request, ctx)
    quotas = ctx.broker.quotas
    results = {(topic.id, number): Result(records=b"", ranges=[]) for topic, number in partitions}
    if len(results) < len(partitions):
        raise KafkaError(ErrorCode.INVALID_REQUEST, "A partition occurs twice.")

    def on_dead(share: Any, ranges: Any) -> None:
        topic, number = share.topic_partition
        results[topic.id, number].ranges += [Range(*each) for each in ranges]

    reader = reader_of(request, ctx, on_dead)
    if quotas.exceeded(CONSUMER_BYTES, ctx):
        return API.Response(unread=-1, partitions=[*results.values()])
    if request.max_records > 0:
        max_bytes = quotas.fetch_bytes(max(1, min(request.max_bytes, BYTES_MAX, ctx.settings.fetch_bytes_max)), ctx)
        found = await reader.read(partitions, max_records=min(request.max_records, RECORDS_MAX), max_bytes=max_bytes)
        for asked, (topic, number), each in zip(request.partitions, partitions, found, strict=True):
            fill(results[topic.id, number], each, asked, topic, ctx)
    elif request.max_wait_ms > 0:
        with contextlib.suppress(Draining):
            await ctx.delay(reader.wait(partitions, min(request.max_wait_ms, ctx.settings.fetch_wait_ms_max) / 1000))
        require(ctx, MEMBER, request.queue)
    else:
        await reader.look(partitions)
    response = API.Response(unread=reader.unread, oldest_ms=reader.oldest_ms or -1, partitions=[*results.values()])
    kept = ctx.connection.job_readers
    kept[tuple(sorted({topic.name for topic, _ in partitions}))] = reader
    if len(kept) > READERS_MAX:
        del kept[next(iter(kept))]
    results.clear()  # the reader would keep them
    return response


async def partitions_of(request: Any, ctx: RequestContext) -> list[tuple[Topic, int]]:
    """Those of the request, if the client may read the queue."""

    def find() -> list[tuple[Topic | KafkaError, int]]:
        topics = require(ctx, MEMBER, request.queue)
        return [(topic_among(topics, each.topic_id, each.partition), each.partition) for each in request.partitions]

    if any(isinstance(topic, KafkaError) for topic, _ in find()):
        await ctx.engine.topics.reload()
    return [(raised(topic), number) for topic, number in find()]


def reader_of(request: Any, ctx: RequestContext, on_dead: OnDead) -> ShareReader:
    """A reader with the limits of the request."""
    engine = ctx.engine
    queue = request.queue
    check_member(queue, request.member_id)
    if not (0 < request.lock_ms <= MAX_MS and 0 < request.alone_from <= request.attempts_max <= ATTEMPTS_MAX):
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"A job needs a lock, and 1 to {ATTEMPTS_MAX} attempts.")
    in_flight_max = max(1, min(request.in_flight_max, IN_FLIGHT_MAX))
    limits = ShareLimits(request.lock_ms, request.attempts_max, in_flight_max, True, True, request.alone_from)

    async def exists() -> bool:
        return isinstance(await engine.groups.get(queue), ShareGroup)

    reader = ShareReader(
        engine.shares,
        engine.log,
        queue,
        request.member_id,
        lambda: ShareRules(limits, committed=True),
        on_dead,
        keep=True,
        exists=exists,
    )
    reader.new_first = request.new_first
    return reader


def fill(result: Any, found: Delivery | KafkaError, asked: Any, topic: Topic, ctx: RequestContext) -> None:
    """Write what was locked in a partition into its result, and count it."""
    if isinstance(found, KafkaError):
        result.error_code, result.error_message = found.code, short_message(found)
    elif found.ranges:
        known = asked.known_offset, asked.known_epoch
        new = [each for each in found.batches if (each.base_offset, each.leader_epoch) != known]
        result.uses_known = len(new) < len(found.batches)
        result.records = [part for batch, offset, _, epoch in new for part in with_offset(batch, offset, epoch)]
        result.ranges += [Range(*each[:4]) for each in found.ranges]
        stats = ctx.broker.metrics.topic(topic.name)
        nbytes = sum(len(each.batch) for each in new)
        stats.bytes_out += nbytes
        stats.records_out += found.records
        ctx.broker.quotas.use(CONSUMER_BYTES, nbytes, ctx)
