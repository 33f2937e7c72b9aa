"""MarkResent: Stores which dead letters were sent again. Kafka does not have this API.

* Only one holder at a time resends the letters of a topic. Each request takes or renews the lease, and `release` ends
  it. If another holder has it, `wait_ms` is the rest of its time, and nothing is marked.
* Offsets outside of the log are ignored, so the marks of a partition grow only with its records.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError, raised
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.engine.log.offset_ranges import LEASE_MS, load_resent, save_resent, take_resending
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

LETTERS_MAX = 1_000
HOLDER_LENGTH_MAX = 64


@API
async def mark_resent(request: Any, ctx: RequestContext) -> Any:
    for permission in API.resource_permissions:
        ctx.require(permission, request.topic)
    topic = await ctx.engine.topics.find(request.topic)
    if topic is None or not all(0 <= each.partition < topic.partitions for each in request.letters):
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
    if len(request.letters) > LETTERS_MAX or len(request.holder) > HOLDER_LENGTH_MAX:
        limits = f"{LETTERS_MAX} letters, and a holder of {HOLDER_LENGTH_MAX} characters"
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"A request can have at most {limits}.")
    storage = ctx.engine.storage
    first = ctx.engine.log.partitions.get(topic, 0)
    wait_ms = await take_resending(storage, first, request.holder, 0 if request.release else LEASE_MS)
    if request.letters and not wait_ms:
        async with ctx.changing("resend dead letters", topic=topic.name, letters=str(len(request.letters))):
            await mark(topic, request.letters, ctx)
    return API.Response(wait_ms=wait_ms)


async def mark(topic: Topic, letters: list[Any], ctx: RequestContext) -> None:
    """Add letters to the marks of their partitions, and remove the marks of deleted records."""
    log = ctx.engine.log
    storage = ctx.engine.storage
    offsets = defaultdict[int, list[int]](list)
    for each in letters:
        offsets[each.partition].append(each.offset)
    for number, bounds in zip(offsets, map(raised, await log.bounds([(topic, each) for each in offsets])), strict=True):
        partition = log.partitions.get(topic, number)
        resent = await load_resent(storage, partition)
        resent.drop_before(bounds.log_start_offset)
        for offset in offsets[number]:
            if bounds.log_start_offset <= offset < bounds.high_watermark:
                resent.add(offset)
        await save_resent(storage, partition, resent)
