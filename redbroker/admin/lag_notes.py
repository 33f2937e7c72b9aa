"""Says why a lag, or a part of it, is not due (`engine/groups/due.py`)."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from redbroker.admin.reports.lag import get_unfinished
from redbroker.base.command_lines import format_command

REASONS = {
    "done": "they are done, and the commit has not passed them yet",
    "planned": "the next attempt is planned for later",
    "paused": "the queue is paused",
    "left": "the group no longer reads the topic",
    "unwanted": "its consumer began at the end, after them",
}


class LagNote(NamedTuple):
    """A sentence about one topic of a group, and the command that ends this lag, if one is needed."""

    topic: str
    sentence: str
    fix: str


def list_lag_notes(group: str, rows: Iterable[Mapping[str, Any]]) -> list[LagNote]:
    """Return a note for each topic with records that are not due. `rows` are the group's lags or partitions.

    A record is due if it waits for the group now. Others count as lag, too, but are finished already, or are held back
    for the reason in `not_due`. Each topic gets one note for each reason.
    """
    counts = Counter[tuple[str, str]]()
    for row in rows:
        if row["lag"] and row["done"]:
            counts[row["topic"], "done"] += row["done"]
        if get_unfinished(row) and row["not_due"] in REASONS:
            counts[row["topic"], row["not_due"]] += get_unfinished(row) - row["due"]
    notes = []
    for (topic, reason), count in counts.items():
        fix = format_command("group forget-topic", group, topic) if reason == "left" else ""
        notes.append(LagNote(topic, f"{count:,} not due in {topic}: {REASONS[reason]}", fix))
    return notes


def format_lag_note(note: LagNote) -> str:
    """Return a note as a line for the terminal."""
    return f"{note.sentence}; fix: {note.fix}" if note.fix else note.sentence
