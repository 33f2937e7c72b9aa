"""Explains the records of a trace whose key waits in a group. There is no I/O here."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from redbroker.admin.trace.lines import Outcome, RecordPosition
from redbroker.engine.reports.key_reports import format_key

if TYPE_CHECKING:
    from redbroker.admin.reports.waiting_keys import WaitingKeyRow
    from redbroker.admin.trace.record_kinds import Copy


def describe_waiting_key(group: str, rows: Iterable[WaitingKeyRow], copy: Copy) -> Outcome | None:
    """Return the outcome of a record that has failed and holds up its key, or waits behind such a one; else None."""
    key = format_key(copy.record.key)
    is_whole_key = key is not None and not key.endswith("…")  # two long keys can be shortened to the same text
    topic, partition, offset = copy.position
    retry = copy.position if copy.kind == "retry" else None
    for row in rows:
        if (row["topic"], row["partition"]) != (topic, partition):
            continue
        if row["offset"] == offset:
            detail = "Its key waits for it."
            if row["is_outage"]:
                detail += " It goes on by itself when the outage ends."
            elif refusal := row.get("refusal"):
                detail += f" {refusal}"
            elif row["command"]:
                detail += f" Fix the error, or turn it into a dead letter: `{row['command']}`."
            error = row["error"] or ""
            return Outcome(
                group,
                "retrying",
                row["attempts"],
                error,
                due_ms=row["due_ms"],
                retry=retry,
                detail=detail,
                holds_key=copy.position,
                can_give_up=bool(row["command"]),
            )
        if is_whole_key and row["key"] == key and row["offset"] < offset:
            failed = RecordPosition(topic, partition, row["offset"])
            detail = f"Its key waits for {failed}, which fails with {row['error']}"
            return Outcome(group, "waiting", retry=retry, detail=detail)
    return None
