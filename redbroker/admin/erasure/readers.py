"""The groups that read the topic of an erasure: what they have not handled, and what they have reported."""

from collections import Counter
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import value_or_raise
from redbroker.engine.reports.key_requests import ANSWERS_SUFFIX
from redbroker.engine.reports.outage_reports import REFRESH_S
from redbroker.engine.reports.service_reports import remove_reasons

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag_types import GroupLag
    from redbroker.engine.rules.group_position import GroupPosition

RENEWED_MS = 1_000 * REFRESH_S + 500
"""A running member has stored its reports again within this time."""


class FoundRecord(NamedTuple):
    """A record of the key in a partition."""

    offset: int
    key: bytes


class Progress(NamedTuple):
    """How far a group has come in a partition. It needs no record before `first_offset`."""

    group: str
    partition: int
    first_offset: int
    position: GroupPosition


async def load_readers(engine: Engine, topics: Collection[str]) -> dict[str, GroupLag]:
    """Return the groups that read one of these topics, by name."""
    names = sorted(group.name for group in await engine.groups.list())
    readers = {}
    for name, result in zip(names, await engine.lags.read(names), strict=True):
        group_lag = value_or_raise(result)
        if any(partition.topic in topics for partition in group_lag.partitions):
            readers[name] = group_lag
    return readers


async def load_progress(engine: Engine, topic: str) -> list[Progress]:
    """Return how far each group has come in each partition of a topic, unless it has left the topic."""
    all_progress = []
    for name, group_lag in (await load_readers(engine, {topic})).items():
        for partition, result in group_lag.partitions.items():
            if partition.topic != topic:
                continue
            lag = value_or_raise(result)
            if lag.not_due not in ("left", "renamed"):
                position = await engine.positions.load(name, partition, lag.committed)
                first_offset = max(lag.first_offset, lag.wanted_from)
                all_progress.append(Progress(name, partition.partition, first_offset, position))
    return all_progress


def find_first_offsets(all_progress: Iterable[Progress]) -> dict[int, int]:
    """Return, for each partition that a group reads, the first offset that one of them may not have handled."""
    first_offsets: dict[int, int] = {}
    for progress in all_progress:
        earlier_offset = first_offsets.get(progress.partition, progress.first_offset)
        first_offsets[progress.partition] = min(earlier_offset, progress.first_offset)
    return first_offsets


def count_unhandled(all_progress: Iterable[Progress], records: Mapping[int, Sequence[FoundRecord]]) -> dict[str, int]:
    """Return how many of these records each group has not handled. A share group may have finished some of them."""
    counts = Counter[str]()
    for progress in all_progress:
        for record in records.get(progress.partition, ()):
            if record.offset >= progress.first_offset and not progress.position.is_done(*record):
                counts[progress.group] += 1
    return dict(counts)


async def remove_old_reports(engine: Engine, topics: Collection[str], readers: Container[str]) -> None:
    """Remove the keys and error messages that processes have left in their reports about these topics.

    Running members replace their reports by themselves, and must have had the time for that. A group that is not among
    the `readers` may have been one, so it loses the reports that name a topic.
    """
    activity = engine.activity
    quoted_topics = [f'"{topic}"'.encode() for topic in topics]
    for group in [listed.name for listed in await engine.groups.list()]:
        reports = {
            name: report
            for name, report in (await activity.read(group, "outages")).items()
            if group in readers or any(topic in report.text for topic in quoted_topics)
        }
        if not reports:
            continue
        now_ms = await activity.now_ms(group)
        old_names = [name for name, report in reports.items() if now_ms - report.time_ms > RENEWED_MS]
        if deletions := {name: b"" for name in old_names if not name.endswith(ANSWERS_SUFFIX)}:
            await activity.store(group, "outages", deletions)
    await remove_reasons(activity, await engine.topics.load_erased_ms(topics))
