"""The report about what the handlers and stream applications of a topic have yet to handle."""

from typing import TYPE_CHECKING, TypedDict

from redbroker.admin.applications import load_descriptions
from redbroker.admin.reports.topics import require_topic
from redbroker.base.errors import value_or_raise
from redbroker.base.types import split_into_chunks
from redbroker.engine.rules.consumer_group import ConsumerGroup

if TYPE_CHECKING:
    from redbroker.admin.reports import PartitionRange, ReportRequest
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag_types import GroupLag

GROUPS_AT_ONCE = 100


class UnhandledRow(TypedDict):
    """A group of handlers, or a stream application, that is behind in a topic."""

    group: str | None
    """None if the reader may not see it."""
    is_running: bool
    ranges: list[PartitionRange]
    """For each partition in which it is behind, the offsets from its commit to the high watermark."""


async def load_unhandled(engine: Engine, request: ReportRequest) -> list[UnhandledRow]:
    """Return a row for each group of handlers and each stream application that is behind in the requested topic.

    Kafka clients, `Consumer` and queues are left out, and so is a group that has left the topic, or was renamed.
    """
    topic = await require_topic(engine, request)
    names = await _list_readers(engine, topic.name)
    rows: list[UnhandledRow] = []
    for name, result in zip(names, await engine.lags.read(names), strict=True):
        group_lag = value_or_raise(result)
        ranges = _list_unhandled_ranges(group_lag, topic.name)
        if ranges:
            is_running = group_lag.group is not None and bool(group_lag.group.members)
            visible_name = name if request.sees_group(name) else None
            rows.append({"group": visible_name, "is_running": is_running, "ranges": ranges})
    return rows


async def _list_readers(engine: Engine, topic: str) -> list[str]:
    """Return the groups that have had a handler for a topic, and all stream applications."""
    names = list(await load_descriptions(engine))
    listed_names = [listed.name for listed in await engine.groups.list(types=["consumer"])]
    for chunk in split_into_chunks(listed_names, GROUPS_AT_ONCE):
        for name, group in zip(chunk, await engine.groups.describe(chunk), strict=True):
            if isinstance(group, ConsumerGroup) and (topic in group.handlers or topic in group.owed_topics):
                names.append(name)
    return sorted(set(names))


def _list_unhandled_ranges(group_lag: GroupLag, topic: str) -> list[PartitionRange]:
    """Return the range of each partition of a topic in which a group has records to handle."""
    ranges = []
    for partition, result in group_lag.partitions.items():
        if partition.topic != topic:
            continue
        lag = value_or_raise(result)
        if lag.records > lag.done and lag.not_due not in ("left", "renamed"):
            ranges.append((partition.partition, lag.first_offset, lag.high_watermark))
    return ranges
