"""Gives up a waiting record, and waits for the result."""

import asyncio
from typing import TYPE_CHECKING, Literal

from redbroker.admin.giving_up import find_waiting_key
from redbroker.admin.group_positions import load_noted_positions
from redbroker.admin.groups import load_offsets, load_snapshot
from redbroker.admin.key_requests import explain_refused, is_running, plan_key_request
from redbroker.admin.lookups import find_topic
from redbroker.admin.records.nearest import read_nearest_record
from redbroker.admin.reports import catalog
from redbroker.admin.reports.waiting_keys import format_position
from redbroker.base.command_lines import format_command
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.rules.group_position import GroupPosition

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster

POLL_S = 0.5

Outcome = Literal["dead", "succeeded", "unknown"]
"""It is unknown if the record has ended without an answer, as when its process has stopped."""


async def give_up_and_wait(
    cluster: Cluster, group: str, partition: TopicPartition, offset: int, *, wait_s: float
) -> Outcome:
    """Give up a record, and return what has become of it, once the group has stored that it is finished.

    Raises a KafkaError if its dead letter is refused, or unless it ends within `wait_s`.
    """
    position = format_position(*partition, offset)
    topic = await find_topic(cluster, partition.topic)
    record = await read_nearest_record(cluster, topic, partition.partition, offset, step=1)
    key = None if record is None else record.key
    if await _is_finished(cluster, group, partition, offset, key):
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"Group {group} has already finished {position}.")
    plan = await plan_key_request(cluster, group, "give-up", positions=[position])
    await cluster.request_keys(group, plan.request)
    for _ in range(round(wait_s / POLL_S)):
        await asyncio.sleep(POLL_S)
        progress = await cluster.load_report(catalog.GROUP_KEY_PROGRESS, group, id=plan.request.id)
        if progress["failed"]:
            raise KafkaError(ErrorCode.INVALID_REQUEST, " ".join(await explain_refused(cluster, group, position)))
        if is_running(progress) or not await _is_finished(cluster, group, partition, offset, key):
            continue
        if progress["dead"]:
            return "dead"
        return "succeeded" if progress["succeeded"] else "unknown"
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
