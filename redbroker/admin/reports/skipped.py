"""Reports about the events that a group has skipped, because it had no handler for their type, or dropped."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple, TypedDict

from redbroker.base.errors import KafkaError
from redbroker.base.units import AtMost
from redbroker.engine.groups.renames import is_copied
from redbroker.engine.rules.skipped_events import Drops, Ledger, format_resend_command, read_ledgers

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.base.types import TopicPartition
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag import GroupLag
    from redbroker.engine.groups.offsets import Committed
    from redbroker.engine.metadata.topic import Topic


class LedgerRow(TypedDict):
    """What a group has skipped in one partition, and has not got since."""

    topic: str
    partition: int
    committed: int
    ledger: str
    """For `parse_ledger`."""


class SkippedRow(TypedDict):
    """The events of one type that a group has skipped in a topic, and has not got since."""

    topic: str
    type: str | None
    """None for the events for whose types there was no room."""
    count: int
    declared: bool
    """Whether the service has a class for the type. Otherwise the type is unexpected."""
    deleted: int
    """At least so many of `count` were deleted by retention."""
    command: str | None
    """Gives these events to the group. None if that is not possible."""


class SkippedEvents(NamedTuple):
    """Skipped events of one type in one partition. `type` is None if there was no room for it."""

    type: str | None
    start: int
    end: int
    event_count: int


class Skips(NamedTuple):
    """What a group has left out in one partition. `since_ms` is the time of the first unexpected event."""

    topic: str
    drops: Mapping[str, Drops]
    unexpected: Sequence[SkippedEvents] = ()
    since_ms: int | None = None
    log_start_offset: int = 0


async def load_skips(engine: Engine, group_lag: GroupLag) -> list[Skips]:
    """Return what the commits of a group say that it has left out. Only unexpected events need requests.

    A commit has a ledger of the records that were dropped, and of the events that had no handler. These are unexpected
    if the service does not declare their type. For them, the time of the first and the log start are loaded.
    """
    lags = {key: lag for key, lag in group_lag.partitions.items() if not isinstance(lag, KafkaError)}
    all_skips = []
    pending = []
    ranges = []
    for key, ledger in read_ledgers({key: lag.committed for key, lag in lags.items()}).items():
        topic = engine.topics.get(key.topic)
        lag = lags[key]
        if topic is None or lag.renamed_to or is_copied(lag.committed):  # the new name has them
            continue
        skips = Skips(key.topic, ledger.drops, _list_unexpected(ledger, lag.committed.offset))
        if skips.unexpected:
            first_offset = min(events.start for events in skips.unexpected)
            ranges.append((topic, key.partition, first_offset, first_offset + 1))
            pending.append(skips)
        elif skips.drops:
            all_skips.append(skips)
    statuses = await engine.status.load_partitions([(topic, partition) for topic, partition, _, _ in ranges])
    counts = await engine.status.count_records(ranges)
    for (topic, partition, _, _), skips, status, count in zip(ranges, pending, statuses, counts, strict=True):
        log_start_offset = status.log_start_offset if status else 0
        unexpected = []
        for events in skips.unexpected:
            left_count = await _count_left(engine, topic, partition, events, log_start_offset)
            if left_count:
                unexpected.append(events._replace(event_count=left_count))
        since_ms = count.first_ms if count else None
        all_skips.append(skips._replace(unexpected=unexpected, since_ms=since_ms, log_start_offset=log_start_offset))
    return all_skips


async def _count_left(engine: Engine, topic: Topic, partition: int, events: SkippedEvents, log_start: int) -> int:
    """Return the number of skipped events without those that were erased since. Those before `log_start` count."""
    kept = range(max(events.start, log_start), events.end)
    if not (topic.erased_ms and kept):
        return events.event_count
    [stored_count] = await engine.status.count_or_bound_records([(topic, partition, kept.start, kept.stop)])
    if stored_count == len(kept) and not isinstance(stored_count, AtMost):  # nothing was erased here
        return events.event_count
    possible_count = len(range(events.start, kept.start)) + stored_count
    if events.event_count == len(range(events.start, events.end)):  # each offset had such an event
        return possible_count
    return AtMost(min(events.event_count, possible_count))  # only the records would show which types are left


def _list_unexpected(ledger: Ledger, committed_offset: int) -> list[SkippedEvents]:
    unexpected = [
        SkippedEvents(skipped.type, skipped.start, skipped.end, skipped.count)
        for skipped in ledger.list_passed(committed_offset)
        if not skipped.is_declared and skipped.count > 0
    ]
    overflow = ledger.overflow
    if overflow and not overflow.is_declared and overflow.start < committed_offset:
        unexpected.append(SkippedEvents(None, overflow.start, overflow.end, overflow.skipped_count))
    return unexpected


async def load_ledgers(engine: Engine, request: ReportRequest) -> list[LedgerRow]:
    """Return the ledgers of the requested group, in the topics that the reader may see."""
    return build_ledger_rows(await engine.offsets.fetch(request.name), request)


def build_ledger_rows(commits: Mapping[TopicPartition, Committed], request: ReportRequest) -> list[LedgerRow]:
    """Return the ledgers in all commits of a group, in the topics that the reader may see."""
    return [
        {"topic": key.topic, "partition": key.partition, "committed": commits[key].offset, "ledger": ledger.encode()}
        for key, ledger in read_ledgers(commits).items()
        if request.sees_topic(key.topic)
    ]


async def count_skipped(engine: Engine, request: ReportRequest) -> list[SkippedRow]:
    """Return a row for each topic and type that the requested group has skipped. Unexpected types come first.

    The ledger in each commit lists them by type. Its `overflow` counts those for whose types it had no room.
    """
    commits = await engine.offsets.fetch(request.name)
    # After a rename, the old name has copies of the new one's commits. Their skips are shown under the new name.
    ledgers = {key: ledger for key, ledger in read_ledgers(commits).items() if not is_copied(commits[key])}
    topics = engine.topics.all()
    partitions = [key for key in ledgers if key.topic in topics and request.sees_topic(key.topic)]
    if not partitions:
        return []
    all_bounds = await engine.log.bounds([(topics[key.topic], key.partition) for key in partitions])
    rows: dict[tuple[str, str | None], SkippedRow] = {}

    async def add(key: TopicPartition, events: SkippedEvents, log_start: int, *, is_declared: bool) -> None:
        count = await _count_left(engine, topics[key.topic], key.partition, events, log_start)
        if not count:
            return
        empty_row = SkippedRow(topic=key.topic, type=events.type, count=0, declared=True, deleted=0, command=None)
        row = rows.setdefault((key.topic, events.type), empty_row)
        row["count"] += count
        row["declared"] = row["declared"] and is_declared
        if events.end <= log_start:
            row["deleted"] += count

    for key, bounds in zip(partitions, all_bounds, strict=True):
        log_start = 0 if isinstance(bounds, KafkaError) else bounds.log_start_offset
        for skipped in ledgers[key].list_passed(commits[key].offset):
            events = SkippedEvents(skipped.type, skipped.start, skipped.end, skipped.count)
            await add(key, events, log_start, is_declared=skipped.is_declared)
        if overflow := ledgers[key].overflow:
            events = SkippedEvents(None, overflow.start, overflow.end, overflow.skipped_count)
            await add(key, events, log_start, is_declared=overflow.is_declared)
    for row in rows.values():
        if row["type"] is not None and row["deleted"] < row["count"]:
            row["command"] = format_resend_command(request.name, [row["type"]] if row["declared"] else [])
    return sorted(rows.values(), key=lambda row: (row["declared"], row["topic"], row["type"] is None, row["type"]))
