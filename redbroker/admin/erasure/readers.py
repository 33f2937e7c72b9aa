"""The groups that read the topic of an erasure: what they have not handled, and what they have reported."""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.engine.reports.key_requests import ANSWERS_SUFFIX
from redbroker.engine.reports.outage_reports import REFRESH_S
from redbroker.engine.reports.service_reports import remove_reasons

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag_types import GroupLag

RENEWED_MS = 1_000 * REFRESH_S + 500
"""A running member has stored its reports again within this time."""


class FoundRecord(NamedTuple):
    """A record of the key in a partition."""

    offset: int
    key: bytes


async def load_readers(engine: Engine, topics: Collection[str]) -> dict[str, GroupLag]:
    """Return the groups that read one of these topics, by name."""
    names = sorted(group.name for group in await engine.groups.list())
    readers = {}
    for name, result in zip(names, await engine.lags.read(names), strict=True):
        group_lag = value_or_raise(result)
        if any(partition.topic in topics for partition in group_lag.partitions):
            readers[name] = group_lag
    return readers


async def count_unhandled(
    engine: Engine, topic: str, records: Mapping[TopicPartition, Sequence[FoundRecord]]
) -> dict[str, int]:
    """Return how many of these records each group has not handled. A share group may have finished some of them."""
    counts = Counter[str]()
    for name, group_lag in (await load_readers(engine, {topic})).items():
        for partition in group_lag.partitions.keys() & records.keys():
            lag = value_or_raise(group_lag.partitions[partition])
            if lag.not_due in ("left", "renamed"):
                continue
            position = await engine.positions.load(name, partition, lag.committed)
            first_offset = max(lag.first_offset, lag.wanted_from)
            later_records = [record for record in records[partition] if record.offset >= first_offset]
            counts[name] += sum(not position.is_done(*record) for record in later_records)
    return dict(+counts)


async def remove_old_reports(engine: Engine, topics: Collection[str], groups: Iterable[str]) -> None:
    """Remove the keys and error messages that processes have left in their reports about these topics.

    Running members replace their reports by themselves, and must have had the time for that.
    """
    activity = engine.activity
    for group in groups:
        reports = await activity.read(group, "outages")
        now_ms = await activity.now_ms(group)
        old_names = [name for name, report in reports.items() if now_ms - report.time_ms > RENEWED_MS]
        if deletions := {name: b"" for name in old_names if not name.endswith(ANSWERS_SUFFIX)}:
            await activity.store(group, "outages", deletions)
    await remove_reasons(activity, topics)
