"""Commits that say which later records are done: in their metadata, or in a journal."""

from collections.abc import Iterable, Mapping
from typing import Literal

import pytest

from redbroker.base.errors import value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.log.log import Append
from redbroker.engine.rules.done_journal import JournalEntry, create_name
from redbroker.engine.rules.done_records import DoneRecords, format_done
from redbroker.engine.rules.group_position import GroupPosition
from redbroker.engine.rules.ranges import collect_ranges
from redbroker.wire.records import Record, build_batch

Form = Literal["metadata", "journal"]
ORDERS = TopicPartition("orders", 0)

in_both_forms = pytest.mark.parametrize("form", ["metadata", "journal"])


async def append_records(engine: Engine, count: int, timestamp_ms: int = 1_000) -> None:
    """Append one batch to the first partition of `orders`."""
    batch = build_batch([Record(index, timestamp_ms, b"key", b"v") for index in range(count)])
    topic = engine.topics.all()["orders"]
    [result] = await engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=30_000)
    value_or_raise(result)


async def commit_position(
    engine: Engine,
    open_offsets: Iterable[int],
    end: int,
    form: Form,
    *,
    group: str = "billing",
    partition: TopicPartition = ORDERS,
    open_names: Mapping[bytes, int] = {},
    leader_epoch: int = -1,
) -> GroupPosition:
    """Commit the first open offset, and that all others before `end` are done."""
    note = DoneRecords(end, leader_epoch, collect_ranges(open_offsets), open_names, open_types={})
    position = GroupPosition(note.open_ranges[0][0], note)
    word = format_done(position.offset, note.pack())
    if form == "journal":
        pointer = position.build_pointer(create_name())
        assert await engine.done_journals.append(group, partition, pointer.name, 0, JournalEntry.from_note(note).pack())
        word = pointer.format(position.offset)
    assert await engine.offsets.commit(group, [Commit(*partition, position.offset, metadata=word)]) == [None]
    return position


async def list_open_offsets(engine: Engine, end: int, group: str = "billing") -> list[int]:
    """Return the offsets of `orders` that the group would handle."""
    commits = await engine.offsets.fetch(group, [ORDERS])
    position = await engine.positions.load(group, ORDERS, commits[ORDERS])
    note = position.done
    done = set() if note is None else set(range(note.end)).difference(*(range(*run) for run in note.open_ranges))
    return [offset for offset in range(position.offset, end) if offset not in done]
