"""LockJobs: Locks jobs for a process of the SDK, or waits until there are some. Kafka does not have this API.

* Unlike ShareFetch, it has no session. So a job keeps its lock while workers restart, and any of them can end it.
* The request has the limits of the app: see `ShareLimits`. A range with a `dead` owner has had its last attempt. The
  member stores its dead letters.
* With `max_records` 0, nothing is locked: the request waits up to `max_wait_ms`, or without that, counts the jobs.
* Above the quota to consume, nothing is locked, and `unread` is -1.
* A member often locks a batch in parts. The response omits the batch that it has, at `known_offset` in `known_epoch`.
"""

import contextlib
from typing import Any

from redbroker.base.durations import JOB_WAIT_MS_MAX
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import Draining, RequestContext
from redbroker.broker.requests.share_acknowledgements import check_member
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.share_group import ShareGroup
from redbroker.engine.shares.reader import Delivery, ShareReader
from redbroker.engine.shares.shares import ShareLimits, ShareRules
from redbroker.features.jobs.apis import LOCK_JOBS
from redbroker.features.jobs.requests.permissions import MEMBER_PERMISSIONS, find_queue_topic, require_queue_permissions
from redbroker.features.jobs.storage.store import IN_FLIGHT_MAX, OnDead
from redbroker.security.quotas import CONSUMER_BYTES
from redbroker.wire.records import with_offset

Result = LOCK_JOBS.response.struct("partitions")
Range = LOCK_JOBS.response.struct("partitions.ranges")

UNKNOWN = -1
RECORDS_MAX = 20_000
BYTES_MAX = 4 << 20
READERS_MAX = 4
"""A connection keeps its last readers, so that the cached state of their partitions is not freed."""


@LOCK_JOBS
async def lock_jobs(request: Any, ctx: RequestContext) -> Any:
    """Lock jobs of a queue for a member, and return them. The response also counts the unread jobs.

    With `max_records` 0, nothing is locked. The request then waits up to `max_wait_ms` until there are jobs. If
    `max_wait_ms` is 0 too, it only counts the jobs.
    """
    partitions = await find_partitions(request, ctx)
    quotas = ctx.broker.quotas
    results = {(topic.id, index): Result(records=b"", ranges=[]) for topic, index in partitions}
    if len(results) < len(partitions):
        raise KafkaError(ErrorCode.INVALID_REQUEST, "A partition occurs twice.")

    def add_dead_ranges(share: Any, dead_ranges: Any) -> None:
        """Add jobs that have had their last attempt to the response, so that the member stores their dead letters."""
        topic, index = share.topic_partition
        results[topic.id, index].ranges += [Range(*dead_range) for dead_range in dead_ranges]

    reader = build_reader(request, ctx, add_dead_ranges)
    if quotas.throttle_if_exceeded(CONSUMER_BYTES, ctx):
        return LOCK_JOBS.Response(unread=UNKNOWN, partitions=list(results.values()))
    if request.max_records > 0:
        max_records = min(request.max_records, RECORDS_MAX)
        max_bytes = max(1, min(request.max_bytes, BYTES_MAX, ctx.settings.fetch_bytes_max))
        max_bytes = quotas.limit_fetch_bytes(max_bytes, ctx)
        deliveries = await reader.read(partitions, max_records=max_records, max_bytes=max_bytes)
        for requested_partition, (topic, index), delivery in zip(
            request.partitions, partitions, deliveries, strict=True
        ):
            fill_result(results[topic.id, index], delivery, requested_partition, topic, ctx)
    elif request.max_wait_ms > 0:
        wait_s = min(request.max_wait_ms, ctx.settings.fetch_wait_ms_max) / 1000
        with contextlib.suppress(Draining):
            await ctx.delay(reader.wait(partitions, wait_s))
        require_queue_permissions(ctx, MEMBER_PERMISSIONS, request.queue)  # they may have changed during the wait
    else:
        await reader.refresh_backlog(partitions)
    response = LOCK_JOBS.Response(
        unread=reader.unread, oldest_ms=reader.oldest_ms or UNKNOWN, partitions=list(results.values())
    )
    keep_reader(reader, partitions, ctx)
    # The kept reader refers to `results` through `add_dead_ranges`, and would keep their records in memory.
    results.clear()
    return response


def keep_reader(reader: ShareReader, partitions: list[tuple[Topic, int]], ctx: RequestContext) -> None:
    """Store the reader in the connection, under the names of its topics. Beyond `READERS_MAX`, drop the oldest.

    The reader is never used again. It only keeps the cached state of its partitions alive for the next request: the
    cache (`Shares.sources`) has weak references, and drops an entry when no reader refers to it.
    """
    readers = ctx.connection.job_readers
    topic_names = tuple(sorted({topic.name for topic, _ in partitions}))
    readers[topic_names] = reader
    if len(readers) > READERS_MAX:
        oldest_key = next(iter(readers))
        del readers[oldest_key]


async def find_partitions(request: Any, ctx: RequestContext) -> list[tuple[Topic, int]]:
    """Return the topic and the index of each requested partition. If one is unknown, reload the topics first.

    Raise KafkaError if the client may not read the queue, or if the queue has no such partition.
    """

    def find_in_cache() -> list[Topic | KafkaError]:
        """Check the permissions, and return the topic or the error of each requested partition."""
        queue_topics = require_queue_permissions(ctx, MEMBER_PERMISSIONS, request.queue)
        return [find_queue_topic(queue_topics, entry.topic_id, entry.partition) for entry in request.partitions]

    if any(isinstance(topic, KafkaError) for topic in find_in_cache()):
        await ctx.engine.topics.reload()
    topics = find_in_cache()
    return [(value_or_raise(topic), entry.partition) for topic, entry in zip(topics, request.partitions, strict=True)]


def build_reader(request: Any, ctx: RequestContext, on_dead: OnDead) -> ShareReader:
    """Return a new reader for the member, with the limits of the request.

    The reader calls `on_dead` with the jobs that have had their last attempt. Raise INVALID_REQUEST if the limits are
    invalid.
    """
    engine = ctx.engine
    queue = request.queue
    check_member(queue, request.member_id)
    is_lock_valid = 0 < request.lock_ms <= JOB_WAIT_MS_MAX
    # `alone_from` is the first attempt that can be the last one of a job.
    are_attempts_valid = 0 < request.alone_from <= request.attempts_max
    if not is_lock_valid or not are_attempts_valid:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "A job needs a lock, and at least 1 attempt.")
    in_flight_max = max(1, min(request.in_flight_max, IN_FLIGHT_MAX))
    limits = ShareLimits(
        lock_ms=request.lock_ms,
        attempts_max=request.attempts_max,
        in_flight_max=in_flight_max,
        dead_letters=True,
        one_by_one=True,
        alone_from=request.alone_from,
        firm_from=max(0, request.firm_from),
    )

    async def group_exists() -> bool:
        return isinstance(await engine.groups.get(queue), ShareGroup)

    reader = ShareReader(
        engine.shares,
        engine.log,
        group=queue,
        member=request.member_id,
        rules=lambda: ShareRules(limits, committed=True),
        on_dead=on_dead,
        keep=True,
        once=True,
        exists=group_exists,
    )
    reader.new_first = request.new_first
    return reader


def fill_result(
    result: Any, delivery: Delivery | KafkaError, requested_partition: Any, topic: Topic, ctx: RequestContext
) -> None:
    """Write the locked jobs of a partition, or its error, into its result. Count them for the metrics and the quota.

    A member often locks the jobs of one batch in several requests. It then names the batch that it already has, by
    `known_offset` and `known_epoch`. That batch is not sent again, and `uses_known` is set instead.
    """
    if isinstance(delivery, KafkaError):
        result.error_code = delivery.code
        result.error_message = format_error_message(delivery)
        return
    if not delivery.ranges:
        return
    known_batch = (requested_partition.known_offset, requested_partition.known_epoch)
    new_batches = [stored for stored in delivery.batches if (stored.base_offset, stored.leader_epoch) != known_batch]
    result.uses_known = len(new_batches) < len(delivery.batches)
    result.records = []
    for stored in new_batches:
        result.records += with_offset(stored.batch, stored.base_offset, stored.leader_epoch)
    result.ranges += [
        Range(locked.first_offset, locked.last_offset, locked.attempts, locked.expired) for locked in delivery.ranges
    ]
    stats = ctx.broker.metrics.get_topic_stats(topic.name)
    sent_bytes = sum(len(stored.batch) for stored in new_batches)
    stats.bytes_out += sent_bytes
    stats.records_out += delivery.records
    ctx.broker.quotas.use(CONSUMER_BYTES, sent_bytes, ctx)
