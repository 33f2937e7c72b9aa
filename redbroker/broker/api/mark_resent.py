"""MarkResent: Stores which dead letters were sent again. Kafka does not have this API.

* Only one holder at a time resends the dead letters of a topic. Each request takes or renews the lease, and `release`
  ends it. If another holder has it, `wait_ms` is the rest of its time, and nothing is marked.
* Offsets outside of the log are ignored, so the marks of a partition grow only with its records.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.engine.log.offset_ranges import LEASE_MS, load_resent, save_resent, take_resend_lease
from redbroker.engine.metadata.topic import Topic
from redbroker.security.permissions import Permission

API = api(
    key=21_059,
    name="MarkResent",
    versions="0",
    flexible="0+",
    resource_permissions=(Permission.READ_TOPIC, Permission.WRITE_TOPIC),
    request="""
        topic             str
        holder            str
        release           bool
        letters           []
            partition     i32
            offset        i64
    """,
    response="""
        throttle_time_ms  i32
        error_code        i16
        error_message     str  0+  ?0+ =null
        wait_ms           i32
    """,
)

DEAD_LETTERS_MAX = 1_000
HOLDER_LENGTH_MAX = 64


@API
async def mark_resent(request: Any, ctx: RequestContext) -> Any:
    """Take, renew or release the lease for resending, and mark the dead letters of the request as resent.

    The lease ensures that only one process at a time resends the dead letters of a topic. `request.holder` identifies
    the process. If another one has the lease, mark nothing, and return in `wait_ms` how long its lease still lasts.
    """
    for permission in API.resource_permissions:
        ctx.require(permission, request.topic)
    topic = await ctx.engine.topics.find(request.topic)
    if topic is None or not all(0 <= dead_letter.partition < topic.partitions for dead_letter in request.letters):
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
    if len(request.letters) > DEAD_LETTERS_MAX or len(request.holder) > HOLDER_LENGTH_MAX:
        limits = f"{DEAD_LETTERS_MAX} letters, and a holder of {HOLDER_LENGTH_MAX} characters"
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"A request can have at most {limits}.")
    storage = ctx.engine.storage
    first_partition = ctx.engine.log.partitions.get(topic, 0)  # the lease of the whole topic is stored with it
    lease_ms = 0 if request.release else LEASE_MS  # a lease of 0 ms releases it
    wait_ms = await take_resend_lease(storage, first_partition, request.holder, lease_ms)
    if request.letters and not wait_ms:
        async with ctx.audit_block("resend dead letters", topic=topic.name, letters=str(len(request.letters))):
            await store_marks(topic, request.letters, ctx)
    return API.Response(wait_ms=wait_ms)


async def store_marks(topic: Topic, dead_letters: list[Any], ctx: RequestContext) -> None:
    """Mark dead letters as resent, by adding their offsets to the stored set of resent offsets of their partition.

    Offsets outside of the log are ignored. Stored offsets of records that were deleted meanwhile are removed.
    """
    log = ctx.engine.log
    storage = ctx.engine.storage
    offsets_by_partition = defaultdict[int, list[int]](list)
    for dead_letter in dead_letters:
        offsets_by_partition[dead_letter.partition].append(dead_letter.offset)
    all_bounds = await log.bounds([(topic, index) for index in offsets_by_partition])
    for index, bounds_or_error in zip(offsets_by_partition, all_bounds, strict=True):
        bounds = value_or_raise(bounds_or_error)
        partition = log.partitions.get(topic, index)
        resent_offsets = await load_resent(storage, partition)
        resent_offsets.drop_before(bounds.log_start_offset)
        for offset in offsets_by_partition[index]:
            if bounds.log_start_offset <= offset < bounds.high_watermark:
                resent_offsets.add(offset)
        await save_resent(storage, partition, resent_offsets)
