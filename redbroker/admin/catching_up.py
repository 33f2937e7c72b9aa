"""Waits until a group has caught up: it has finished all records but those of the last seconds, and no failure is open.

While records keep coming, the lag may never be 0, and their timestamps are the senders' choice. So the group is
compared with where the logs have ended a moment ago.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.groups import build_not_found_error, select_retry_topics
from redbroker.admin.reports import catalog
from redbroker.base.command_lines import format_command
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.base.units import format_count

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.groups import GroupPartitionRow

POLL_S = 0.5
BEHIND_S_MAX = 5.0
"""A group that has caught up may still have to handle the records that were stored within this time."""


class Look(NamedTuple):
    """Where the logs of a group have ended at some time."""

    time_s: float
    ends: Mapping[TopicPartition, int]


class NotCaughtUpError(TimeoutError):
    """The time is over. The message says what the group has left to do."""


async def wait_until_caught_up(
    cluster: Cluster, name: str, timeout_s: float, *, on_wait: Callable[[str], None] | None = None
) -> list[str]:
    """Wait until a group has caught up, and return its topics. Raises `NotCaughtUpError` after `timeout_s`.

    It also waits for a group that does not exist yet, and through an outage. Other errors raise KafkaError.
    `on_wait` is called once, with what the group has left to do when the wait begins.
    """
    now_s = asyncio.get_running_loop().time
    deadline_s = now_s() + timeout_s
    looks = deque[Look]()
    while True:
        try:
            topics, obstacle = await _look(cluster, name, looks)
        except KafkaError as error:
            if not error.retriable:
                raise
            topics, obstacle = [], error.message
        if obstacle is None:
            return topics
        if now_s() >= deadline_s:
            raise NotCaughtUpError(f"group {name} has not caught up: {obstacle}")
        if on_wait is not None:
            on_wait(obstacle)
            on_wait = None
        await asyncio.sleep(POLL_S)


async def _look(cluster: Cluster, name: str, looks: deque[Look]) -> tuple[list[str], str | None]:
    """Return the topics of a group, and why it has not caught up, or None if it has. Adds this look to `looks`."""
    now_s = asyncio.get_running_loop().time
    began_s = now_s()
    await cluster.reload_topics()  # a retry topic may be new
    snapshot = await cluster.load_report(catalog.GROUP_SNAPSHOT, name)
    if snapshot is None:
        return [], (await build_not_found_error(cluster, name)).message
    rows = snapshot["partitions"]
    retry_topics = select_retry_topics(cluster, name, {row["topic"] for row in rows})
    own_rows = [row for row in rows if row["topic"] not in retry_topics]
    topics = sorted({row["topic"] for row in own_rows})
    if not topics:
        return [], "it has not begun to read a topic"

    # A retry is newer than its record. So retry topics have no earlier end, and must be finished.
    looks.append(Look(began_s, {TopicPartition(row["topic"], row["partition"]): row["end"] for row in own_rows}))
    while len(looks) > 1 and began_s - looks[0].time_s > BEHIND_S_MAX:
        looks.popleft()
    if not all(_has_reached(row, looks[0].ends) for row in rows):
        lag = format_count(snapshot["lag"], "record")
        return topics, f"its lag is {lag}; `{format_command('group describe', name)}` shows what it waits for"
    # The commits were read first, so the dead letter of each record before them is stored by now.
    return topics, await _describe_dead_letters(cluster, name) or await _describe_deleted(cluster, own_rows)


def _has_reached(row: GroupPartitionRow, earlier_ends: Mapping[TopicPartition, int]) -> bool:
    """Return whether a group has finished a partition, or all that it had earlier. A waiting key holds its commit."""
    end = earlier_ends.get(TopicPartition(row["topic"], row["partition"]), row["end"])
    return row["lag"] == 0 or (row["committed"] or 0) >= end


async def _describe_dead_letters(cluster: Cluster, name: str) -> str | None:
    """Say where a group has open dead letters. Return None if it has none."""
    try:
        rows = await cluster.load_report(catalog.GROUP_DEAD_LETTERS, name)
    except KafkaError as error:
        if error.code is not ErrorCode.UNSUPPORTED_VERSION:  # Apache Kafka does not know which are open
            raise
        return None
    for row in rows:
        if row["open"]:
            command = format_command("dlq list", row["topic"])
            return f"it has {format_count(row['open'], 'open dead letter')}; `{command}` shows why"
    return None


async def _describe_deleted(cluster: Cluster, rows: list[GroupPartitionRow]) -> str | None:
    """Name a partition that has no lag only because the records after its commit were deleted. Otherwise None."""
    for row in rows:
        committed = row["committed"]
        topic = cluster.get_topics().get(row["topic"])
        if topic is None or row["lag"] or committed is None or committed >= row["end"]:
            continue
        [bounds] = await cluster.load_bounds(topic, [row["partition"]])
        if committed < value_or_raise(bounds).log_start_offset:
            return f"records of {row['topic']} were deleted before it has handled them"
    return None
