"""Reports about the events that a group has skipped, because it had no handler for their type."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, TypedDict

from redbroker.base.errors import KafkaError
from redbroker.engine.groups.renames import is_copied
from redbroker.machines.skipped_events import format_resend_command, read_ledgers

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.base.types import TopicPartition
    from redbroker.engine import Engine
    from redbroker.engine.groups.offsets import Committed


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
    """Return a row for each topic and type that the requested group has skipped. Unexpected types come first."""
    commits = await engine.offsets.fetch(request.name)
    # What a former name has as a copy is shown under the new name.
    ledgers = {key: ledger for key, ledger in read_ledgers(commits).items() if not is_copied(commits[key])}
    topics = engine.topics.all()
    partitions = [key for key in ledgers if key.topic in topics and request.sees_topic(key.topic)]
    if not partitions:
        return []
    all_bounds = await engine.log.bounds([(topics[key.topic], key.partition) for key in partitions])
    rows: dict[tuple[str, str | None], SkippedRow] = {}

    def add(topic: str, type_name: str | None, count: int, *, is_declared: bool, is_deleted: bool) -> None:
        empty_row = SkippedRow(topic=topic, type=type_name, count=0, declared=True, deleted=0, command=None)
        row = rows.setdefault((topic, type_name), empty_row)
        row["count"] += count
        row["declared"] = row["declared"] and is_declared
        if is_deleted:
            row["deleted"] += count

    for key, bounds in zip(partitions, all_bounds, strict=True):
        log_start = 0 if isinstance(bounds, KafkaError) else bounds.log_start_offset
        for skipped in ledgers[key].list_passed(commits[key].offset):
            is_deleted = skipped.end <= log_start
            add(key.topic, skipped.type, skipped.count, is_declared=skipped.is_declared, is_deleted=is_deleted)
        if overflow := ledgers[key].overflow:
            is_deleted = overflow.end <= log_start
            add(key.topic, None, overflow.skipped_count, is_declared=overflow.is_declared, is_deleted=is_deleted)
    for row in rows.values():
        if row["type"] is not None and row["deleted"] < row["count"]:
            row["command"] = format_resend_command(request.name, [row["type"]] if row["declared"] else [])
    return sorted(rows.values(), key=lambda row: (row["declared"], row["topic"], row["type"] is None, row["type"]))
