"""The acknowledgements in ShareFetch and ShareAcknowledge requests."""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Any, Literal

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.requests.topic_lookup import check_partition, find_topics
from redbroker.broker.state.share_sessions import Partition, ShareSession
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.broker.request_context import RequestContext

RENEW = 4
TYPES: tuple[Literal["accept", "release", "reject", "renew"], ...] = ("accept", "accept", "release", "reject", "renew")
"""The types of acknowledgements, by Kafka's number. 0 is a gap: the member has found no record at this offset."""

MEMBER_ID_CHARACTERS_MAX = 36
TYPES_MAX = 10_000
"""The most acknowledgements for one partition: the number of records that a group can have in flight there."""


def check_member(group_id: str | None, member_id: str | None) -> None:
    """Raise INVALID_REQUEST if the group id or the member id is missing, or if the member id is too long."""
    if group_id is None:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The group id is missing.")
    if not member_id or len(member_id) > MEMBER_ID_CHARACTERS_MAX:
        raise KafkaError(
            ErrorCode.INVALID_REQUEST, f"The member id must have 1 to {MEMBER_ID_CHARACTERS_MAX} characters."
        )


async def apply_acknowledgements(
    request: Any, session: ShareSession, ctx: RequestContext, *, allows_renew: bool
) -> Mapping[Partition, KafkaError | None]:
    """Apply the acknowledgements of a request, and return an error or None for each partition that has some."""
    batches_by_partition = {}
    for requested_topic in request.topics:
        for partition in requested_topic.partitions:
            if batches := partition.acknowledgement_batches:
                batches_by_partition[requested_topic.topic_id, partition.partition_index] = batches
    if not batches_by_partition:
        return {}
    topics = await find_topics(ctx, Permission.READ_TOPIC, [topic_id for topic_id, _ in batches_by_partition])
    settings = ctx.engine.topics.configs.group_settings(session.group)
    limits = ShareLimits.of(settings)
    # Records that have failed for good are copied to a dead-letter topic.
    on_dead = partial(ctx.engine.dead_letters.copy, may_write=partial(ctx.allows, Permission.WRITE_TOPIC))

    async def acknowledge_partition(topic_or_error: Topic | ErrorCode, partition: Partition) -> KafkaError | None:
        """Apply all acknowledgements of one partition and return None, or apply none and return the error."""
        _, partition_index = partition
        topic = check_partition(topic_or_error, partition_index)
        if isinstance(topic, ErrorCode):
            return KafkaError(topic)
        try:
            acknowledgements = list(parse_acknowledgements(batches_by_partition[partition], allows_renew))
            if not settings.group_share_renewals and any(ack.type == "renew" for ack in acknowledgements):
                message = "The group cannot renew locks. Fix: set its config share.renew.acknowledge.enable to true."
                return KafkaError(ErrorCode.INVALID_RECORD_STATE, message)
            share = ctx.engine.shares.of(topic, partition_index, session.group)
            lost_locks = await share.acknowledge(session.member, limits, acknowledgements, strict=True, on_dead=on_dead)
        except KafkaError as error:
            return error
        if not lost_locks:
            return None
        return KafkaError(
            ErrorCode.INVALID_RECORD_STATE, "The member has not acquired all these records, or their lock has ended."
        )

    errors = await asyncio.gather(*map(acknowledge_partition, topics, batches_by_partition))
    return dict(zip(batches_by_partition, errors, strict=True))


def parse_acknowledgements(batches: Sequence[Any], allows_renew: bool) -> Iterator[Acknowledgement]:
    """Yield the acknowledgements of a partition as ranges of one type. Raise INVALID_REQUEST where Kafka does.

    The batches must ascend without overlap. Each has either one type for all its offsets, or one type per offset.
    """
    highest_type = RENEW if allows_renew else RENEW - 1  # RENEW is the last of the numbered types
    previous_last_offset = -1
    type_count = 0
    for batch in batches:
        first_offset = batch.first_offset
        last_offset = batch.last_offset
        types = batch.acknowledge_types
        is_in_order = previous_last_offset < first_offset <= last_offset
        offset_count = last_offset - first_offset + 1
        if not is_in_order or len(types or ()) not in (1, offset_count):
            raise KafkaError(ErrorCode.INVALID_REQUEST, "The offsets or the types of the acknowledgements are wrong.")
        type_count += len(types)
        if type_count > TYPES_MAX:
            message = f"There are more than {TYPES_MAX:,} acknowledgements for one partition."
            raise KafkaError(ErrorCode.INVALID_REQUEST, message)
        if not all(0 <= type_number <= highest_type for type_number in types):
            raise KafkaError(ErrorCode.INVALID_REQUEST, f"Unknown type of acknowledgement in {types[:10]}.")
        previous_last_offset = last_offset
        if len(types) == 1:
            yield Acknowledgement(TYPES[types[0]], first_offset, last_offset)
            continue
        # There is one type per offset. Merge consecutive offsets of the same type into one range.
        run_start = first_offset
        for type_number, run in groupby(types):
            run_length = len(list(run))
            yield Acknowledgement(TYPES[type_number], run_start, run_start + run_length - 1)
            run_start += run_length
