"""Finds out that a Kafka consumer has begun at the end of a partition. It commits nothing there until a record comes.

Three requests show it. Only the first names the group, and it can go to another worker than the others:

    OffsetFetch   the owner of the partition learns that there is no commit      "open"
    ListOffsets   the same client asks for the end, within `START_MS`            "asked"
    Fetch         the next one on that connection reads from there               "at_end"

Anything else makes the position "unknown". So do two groups that are open at once and have the same client: that is a
user, a host and a client id. Only the first start of each member in a partition counts.

A worker calls these functions after its response. So they compare the times of the requests, and not of their calls.

In `engine.activity`, the part "first_positions" of a group has a `Position` for each `topic:partition`, and the part
"starting" of the cluster names the groups in which a client has just started. Only the decision what is due reads them.
All functions raise KafkaError.
"""

import math
from collections import defaultdict
from collections.abc import Collection, Mapping
from time import monotonic
from typing import TYPE_CHECKING, NamedTuple

import orjson

from redbroker.base.types import TopicPartition
from redbroker.engine.groups.group_types import find_partition_owners
from redbroker.engine.reports.activity import CLUSTER_LIMITS

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.reports.activity import Activity
    from redbroker.engine.rules.group import Group

START_MS, _ = CLUSTER_LIMITS["starting"]


class Position(NamedTuple):
    """Where a member has begun in a partition. `client` is a hash, and `opened_ms` is by the clock of Redis.

    `earlier_end` is the end at which a member before it has begun there.
    """

    member: str
    client: str
    topic_id: str
    opened_ms: int
    state: str = "open"
    offset: int = -1
    earlier_end: int = -1


class AskedEnd(NamedTuple):
    """A position that only lacks its Fetch request."""

    group: str
    position: Position


async def find_earliest_ms(activity: Activity, time_s: float) -> int:
    """Convert a time of the monotonic clock to that of Redis. The result is up to a round trip too early."""
    now_ms = await activity.cluster_now_ms()
    return now_ms - math.ceil((monotonic() - time_s) * 1000)


async def _find_latest_ms(activity: Activity, time_s: float) -> int:
    """Convert a time of the monotonic clock to that of Redis. The result is up to a round trip too late."""
    age_ms = math.floor((monotonic() - time_s) * 1000)
    return await activity.cluster_now_ms() - age_ms


async def open_positions(
    activity: Activity,
    group: str,
    client: str,
    owners: Mapping[TopicPartition, str],
    topics: Mapping[str, Topic],
    *,
    opened_ms: int | None = None,
) -> None:
    """Store that a client has found no commit in these partitions, which its members own: at `opened_ms`, or now.

    This is the first step in finding out whether a Kafka consumer begins at the end of a partition. `note_lookups` and
    `confirm_positions` follow its ListOffsets and Fetch. `owners` has the member id for each partition. Only the first
    start of a member counts. If it follows another member, `earlier_end` keeps the end at which an earlier one has
    begun, to detect skipped records.
    """
    if opened_ms is None:
        opened_ms = await activity.cluster_now_ms()
    stored = await _load(activity, group, owners)
    opened = {}
    for partition, member in owners.items():
        topic = topics.get(partition.topic)
        earlier = stored.get(partition)
        if topic is None:
            continue
        position = Position(member, client, topic.hex.decode(), opened_ms)
        if earlier is None or earlier.topic_id != position.topic_id:
            opened[partition] = position
        elif earlier.member != member:
            earlier_end = earlier.offset if earlier.state == "at_end" else earlier.earlier_end
            opened[partition] = position._replace(earlier_end=earlier_end)
    if opened:
        await _store(activity, group, opened)
        # ListOffsets names no group, so this is how `note_lookups` finds the groups of a client.
        await activity.store_cluster_report("starting", client, group, b"1")


async def note_lookups(
    activity: Activity, client: str, ends: Mapping[TopicPartition, int | None], *, request_s: float | None = None
) -> dict[TopicPartition, AskedEnd]:
    """Store what a client has asked for with ListOffsets, to find out whether its consumer begins at the end.

    `ends` has the end of each partition that the client has got, or None if it has asked for another offset. The
    request names no group. So it is matched with the groups in which this client has just found no commit, whose
    position is "open". If exactly one is open and the end was asked for, the position becomes "asked". These are
    returned, for the next Fetch to confirm. If several are open, or another offset was asked for, it is "unknown" where
    the consumer begins.

    `request_s` is when the client has asked, by the monotonic clock. The default is now.
    """
    if request_s is None:
        request_s = monotonic()
    asked_ends = {}
    changes = defaultdict[str, dict[TopicPartition, Position]](dict)
    for partition, positions in (await _load_recent(activity, client, ends, request_s)).items():
        end = ends[partition]
        open_groups = [group for group, position in positions.items() if position.state == "open"]
        if end is not None and len(open_groups) == 1:
            [group] = open_groups
            changes[group][partition] = positions[group]._replace(state="asked", offset=end)
            asked_ends[partition] = AskedEnd(group, changes[group][partition])
        elif end is None or open_groups:
            # Without an open one, a consumer goes back, or its position was taken from the request of another program.
            for group in open_groups or positions:
                changes[group][partition] = positions[group]._replace(state="unknown")
    for group, changed in changes.items():
        await _store(activity, group, changed)
    return asked_ends


async def confirm_positions(activity: Activity, asked_ends: Mapping[TopicPartition, AskedEnd]) -> list[TopicPartition]:
    """Store that consumers have begun at these ends of partitions: their client has fetched from there.

    `asked_ends` has each stored position as it was after the client's ListOffsets. One that has changed since is left
    alone. Return the partitions in which records are skipped, because an earlier member had begun at a lower end
    (`earlier_end`, -1 if none) and has committed nothing.
    """
    skipping = []
    for group in {asked.group for asked in asked_ends.values()}:
        confirmed = {}
        for partition, position in (await _load(activity, group, asked_ends)).items():
            if asked_ends[partition] == (group, position):
                confirmed[partition] = position._replace(state="at_end")
                if 0 <= position.earlier_end < position.offset:
                    skipping.append(partition)
        await _store(activity, group, confirmed)
    return skipping


async def delete_positions(activity: Activity, group: str, partitions: Collection[TopicPartition]) -> None:
    """Delete the positions in partitions whose commits are deleted. The group has read beyond them."""
    await activity.store(group, "first_positions", {str(partition): b"" for partition in partitions})


async def load_first_offsets(
    activity: Activity, name: str, group: Group, partitions: Collection[TopicPartition], topics: Mapping[str, Topic]
) -> dict[TopicPartition, int]:
    """Return the offset at which a group without a commit has begun, where that is known to be the end of the log.

    A partition is left out if its topic was created anew, or if another member has it now, which chooses its own start.
    """
    positions = await _load(activity, name, partitions)
    owners = find_partition_owners(group) if positions else {}
    offsets = {}
    for partition, position in positions.items():
        topic = topics.get(partition.topic)
        owner = owners.get(str(partition))
        has_other_owner = owner is not None and not owner.startswith(f"{position.member} ")
        if position.state == "at_end" and topic and topic.hex.decode() == position.topic_id and not has_other_owner:
            offsets[partition] = position.offset
    return offsets


async def _load_recent(
    activity: Activity, client: str, partitions: Collection[TopicPartition], request_s: float
) -> dict[TopicPartition, dict[str, Position]]:
    """Load the positions that a client has opened within `START_MS` before a request, by partition and group.

    A position is opened when the client finds no commit for its group. `request_s` is by the monotonic clock.
    """
    fields = await activity.read_cluster_reports("starting")
    groups = [field.removeprefix(f"{client} ") for field in fields if field.startswith(f"{client} ")]
    if not groups:
        return {}
    request_ms = await _find_latest_ms(activity, request_s)
    recent = defaultdict[TopicPartition, dict[str, Position]](dict)
    for group in groups:
        for partition, position in (await _load(activity, group, partitions)).items():
            if position.client == client and 0 <= request_ms - position.opened_ms <= START_MS:
                recent[partition][group] = position
    return recent


async def _load(
    activity: Activity, group: str, partitions: Collection[TopicPartition]
) -> dict[TopicPartition, Position]:
    partitions_by_field = {str(partition): partition for partition in partitions}
    positions = {}
    for field, report in (await activity.read(group, "first_positions", list(partitions_by_field))).items():
        values = orjson.loads(report.text)[: len(Position._fields)]  # a later version may append items
        positions[partitions_by_field[field]] = Position(*values)
    return positions


async def _store(activity: Activity, group: str, positions: Mapping[TopicPartition, Position]) -> None:
    reports = {str(partition): orjson.dumps(tuple(position)) for partition, position in positions.items()}
    await activity.store(group, "first_positions", reports)
