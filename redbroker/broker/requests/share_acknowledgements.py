"""The acknowledgements in ShareFetch and ShareAcknowledge requests."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Any, Literal

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.requests.topic_lookup import find_topics, with_partition
from redbroker.broker.state.share_sessions import Partition, ShareSession
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.broker.request_context import RequestContext

RENEW = 4
TYPES: tuple[Literal["accept", "release", "reject", "renew"], ...] = ("accept", "accept", "release", "reject", "renew")
"""By Kafka's number. 0 is a gap: the member has found no record at this offset."""

MEMBER_ID_CHARACTERS_MAX = 36
TYPES_MAX = 10_000
"""For one partition. This is the most records that a group can have in flight there."""


def check_member(group_id: str | None, member_id: str | None) -> None:
    """Raise INVALID_REQUEST if one of them is missing, or the member id is too long."""
    if group_id is None:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The group id is missing.")
    if not member_id or len(member_id) > MEMBER_ID_CHARACTERS_MAX:
        raise KafkaError(
            ErrorCode.INVALID_REQUEST, f"The member id must have 1 to {MEMBER_ID_CHARACTERS_MAX} characters."
        )


async def acknowledge(
    request: Any, session: ShareSession, ctx: RequestContext, *, renews: bool
) -> Mapping[Partition, KafkaError | None]:
    """Apply the acknowledgements of a request. Returns the error of each partition that has some, or None."""
    said = {
        (topic.topic_id, each.partition_index): each.acknowledgement_batches
        for topic in request.topics
        for each in topic.partitions
        if each.acknowledgement_batches
    }
    if not said:
        return {}
    topics = await find_topics(ctx, Permission.READ_TOPIC, [topic_id for topic_id, _ in said])
    settings = ctx.engine.topics.configs.group_settings(session.group)
    limits = ShareLimits.of(settings)

    async def one(found: Topic | ErrorCode, number: int, batches: Sequence[Any]) -> KafkaError | None:
        if isinstance(topic := with_partition(found, number), ErrorCode):
            return KafkaError(topic)
        try:
            wanted = list(read(batches, renews))
            if not settings.group_share_renewals and any(each.type == "renew" for each in wanted):
                message = "The group cannot renew locks. Fix: set its config share.renew.acknowledge.enable to true."
                return KafkaError(ErrorCode.INVALID_RECORD_STATE, message)
            share = ctx.engine.shares.of(topic, number, session.group)
            lost = await share.acknowledge(session.member, limits, wanted, strict=True)
        except KafkaError as error:
            return error
        if not lost:
            return None
        return KafkaError(
            ErrorCode.INVALID_RECORD_STATE, "The member has not acquired all these records, or their lock has ended."
        )

    work = (one(topic, number, said[topic_id, number]) for topic, (topic_id, number) in zip(topics, said, strict=True))
    return dict(zip(said, await asyncio.gather(*work), strict=True))


def read(batches: Sequence[Any], renews: bool) -> Iterator[Acknowledgement]:
    """Check the acknowledgements of a partition as Kafka does. Raises INVALID_REQUEST."""
    end = -1
    left = TYPES_MAX
    for each in batches:
        first = each.first_offset
        last = each.last_offset
        types = each.acknowledge_types
        if not end < first <= last or len(types or ()) not in (1, last - first + 1):
            raise KafkaError(ErrorCode.INVALID_REQUEST, "The offsets or the types of the acknowledgements are wrong.")
        left -= len(types)
        if left < 0:
            message = f"There are more than {TYPES_MAX:,} acknowledgements for one partition."
            raise KafkaError(ErrorCode.INVALID_REQUEST, message)
        if not all(0 <= kind < RENEW + renews for kind in types):
            raise KafkaError(ErrorCode.INVALID_REQUEST, f"Unknown type of acknowledgement in {types[:10]}.")
        end = last
        if len(types) == 1:
            yield Acknowledgement(TYPES[types[0]], first, last)
            continue
        for kind, run in groupby(types):
            count = len(list(run))
            yield Acknowledgement(TYPES[kind], first, first + count - 1)
            first += count
