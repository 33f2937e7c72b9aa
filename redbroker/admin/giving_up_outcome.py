"""Gives up a waiting record, and waits for the result."""

import asyncio
from typing import TYPE_CHECKING, Literal

from redbroker.admin.dead_letters.letters import read_dead_letters, resolve_span
from redbroker.admin.giving_up import find_waiting_key
from redbroker.admin.group_positions import load_noted_positions
from redbroker.admin.groups import load_offsets, load_snapshot
from redbroker.admin.lookups import find_topic
from redbroker.admin.records.nearest import read_nearest_record
from redbroker.admin.reports.waiting_keys import format_position
from redbroker.base.command_lines import format_command
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.failure_headers import parse_history
from redbroker.client.types import ConsumerRecord
from redbroker.engine.rules.group_position import GroupPosition

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster

POLL_S = 0.5

Outcome = Literal["dead", "succeeded", "unknown"]
"""It is unknown if the caller cannot read the record, or all of the dead-letter topic."""


async def give_up_and_wait(
    cluster: Cluster, group: str, partition: TopicPartition, offset: int, *, dlq: str, wait_s: float
) -> Outcome:
    """Give up a record, and return what has become of it. Raises a KafkaError unless it ends within `wait_s`."""
    position = format_position(*partition, offset)
    topic = await find_topic(cluster, partition.topic)
    record = await read_nearest_record(cluster, topic, partition.partition, offset, step=1)
    key = None if record is None else record.key
    if await _is_finished(cluster, group, partition, offset, key):
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"Group {group} has already finished {position}.")
    dlq_ends = await _load_ends(cluster, dlq)
    await cluster.give_up_record(group, *partition, offset)
    for _ in range(round(wait_s / POLL_S)):
        await asyncio.sleep(POLL_S)
        if not await _is_finished(cluster, group, partition, offset, key):
            continue
        if record is None or dlq_ends is None:
            return "unknown"
        finished = ConsumerRecord(topic.name, partition.partition, *record)
        return await _find_outcome(cluster, group, finished, dlq, dlq_ends)
    raise KafkaError(
        ErrorCode.REQUEST_TIMED_OUT,
        f"The service has not finished {position} within {wait_s} s. Its last attempt may still run, or it waits behind"
        f" an earlier record of its key. Fix: see `{format_command('group describe', group)}`, and try again.",
    )


async def _is_finished(cluster: Cluster, group: str, partition: TopicPartition, offset: int, key: bytes | None) -> bool:
    """Return whether a group has stored that a record is finished, and no longer lists a key that waits for it.

    The list alone is no proof: it leaves keys out, and also ends when the process dies. So the committed offset must
    have passed the record, or the commit must have it among the later records that are done.
    """
    if find_waiting_key(await load_snapshot(cluster, group), *partition, offset):
        return False
    position = (await load_noted_positions(cluster, group)).get(partition)
    if position is None:
        offsets = await load_offsets(cluster, group)
        position = GroupPosition(offsets.get(partition, 0))
    return position.is_done(offset, key)


async def _load_ends(cluster: Cluster, dlq: str) -> dict[int, int] | None:
    """Return the end offsets of a dead-letter topic, or None if it cannot be read."""
    try:
        _, ends = await resolve_span(cluster, await find_topic(cluster, dlq), positions=())
    except KafkaError:
        return None
    return ends


async def _find_outcome(
    cluster: Cluster, group: str, record: ConsumerRecord, dlq: str, earlier_ends: dict[int, int]
) -> Outcome:
    """Return "dead" if a finished record has a dead letter of this group, and "succeeded" if it has none.

    Only what was appended after `earlier_ends` is searched: the end offsets of `dlq` before the record was given up.
    The outcome is "unknown" if that cannot be read, or if an open transaction may hide the dead letter.
    """
    first = parse_history(record)  # of a retry, the dead letter names the original
    origins = {(record.topic, record.partition, record.offset), (first.topic, first.partition, first.offset)}
    try:
        topic = await find_topic(cluster, dlq)
        starts, ends = await resolve_span(cluster, topic, positions=())
        read_ends = dict(ends)  # reading lowers them to the first open transaction
        async for dead_letter in read_dead_letters(cluster, topic, (starts | earlier_ends, read_ends)):
            origin = dead_letter.history
            is_own = dead_letter.get_failure_header("group") == group
            if is_own and (origin.topic, origin.partition, origin.offset) in origins:
                return "dead"
    except KafkaError:
        return "unknown"
    return "succeeded" if read_ends == ends else "unknown"
