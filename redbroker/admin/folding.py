"""Folds retry topics into the topic and group that they belong to, for lists that people read.

The name alone does not make a retry topic: a group must read the topic whose records it would hold. So a user's own
`uploads.retry-1` stays in every list, and so do the retry topics of a deleted group.
"""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.lag import rank_by_lag
from redbroker.admin.reports.lag import LagRow, get_due, get_due_s
from redbroker.base.retry_topics import RETRY_TOPIC as RETRY_TOPIC
from redbroker.base.retry_topics import Reader as Reader
from redbroker.base.retry_topics import find_retry_topics as find_retry_topics

if TYPE_CHECKING:
    from redbroker.admin.reports.groups import GroupSnapshot


class FoldedLagRow(LagRow):
    """The lag of a group in one topic and in its retry topics together."""

    in_retries: int | None
    """How many records of `lag` are in retry topics. None if there are no such topics, or the lag is unknown."""


def list_readers(rows: Iterable[LagRow]) -> list[Reader]:
    """Return the group and the topic of each lag row that has a topic."""
    return [Reader(row["group"], row["topic"]) for row in rows if row["topic"] is not None]


def find_own_retry_topics(group: str, topics: Sequence[str]) -> dict[str, str]:
    """Return the retry topics of a group among the `topics` that it reads, each with its original topic."""
    readers = [Reader(group, topic) for topic in topics]
    return {name: reader.topic for name, reader in find_retry_topics(topics, readers).items()}


def find_unused_retry_topics(group: GroupSnapshot) -> set[str]:
    """Return the retry topics of a group that never had a record, unless something is wrong with them.

    Wrong are a commit in an empty log, which has then lost records, and a partition that a running group does not read.
    """
    topics = sorted({row["topic"] for row in group["partitions"]})
    unused_topics = set(find_own_retry_topics(group["group"], topics))
    for row in group["partitions"]:
        lacks_member = bool(group["members"]) and row["member"] is None
        if row["end"] or row["committed"] or lacks_member:
            unused_topics.discard(row["topic"])
    return unused_topics


def fold_lag_rows(rows: Iterable[LagRow]) -> list[FoldedLagRow]:
    """Add the lag of each group in its retry topics to its row of the original topic. The largest lag comes first.

    Pass only rows that the user may see, because a sum shows something of each of its parts.
    """
    rows_by_group: dict[str, list[LagRow]] = {}
    for row in rows:
        rows_by_group.setdefault(row["group"], []).append(row)
    folded_rows = []
    for group, group_rows in rows_by_group.items():
        folded_rows += _fold_rows_of_group(group, group_rows)
    return sorted(folded_rows, key=rank_by_lag)


def _fold_rows_of_group(group: str, rows: Sequence[LagRow]) -> list[FoldedLagRow]:
    """Return a row for each topic of one group that is not its retry topic, with the lag of its retries added."""
    topics = [reader.topic for reader in list_readers(rows)]
    original_topics = find_own_retry_topics(group, topics)
    retry_rows: dict[str | None, list[LagRow]] = {}
    for row in rows:
        if row["topic"] in original_topics:
            retry_rows.setdefault(original_topics[row["topic"]], []).append(row)
    return [_add_retries(row, retry_rows.get(row["topic"], ())) for row in rows if row["topic"] not in original_topics]


def _add_retries(row: LagRow, retry_rows: Sequence[LagRow]) -> FoldedLagRow:
    """Return the sum of a row and the rows of its retry topics. If one of them has an error, so has the sum."""
    if row["error"] or not retry_rows:
        return {**row, "in_retries": None}
    for retry_row in retry_rows:
        if retry_row["error"]:
            error = f"{retry_row['topic']}: {retry_row['error']}"
            return {**row, "lag": None, "lag_s": None, "due": None, "due_s": None, "in_retries": None, "error": error}
    in_retries = sum(retry_row["lag"] or 0 for retry_row in retry_rows)
    parts = (row, *retry_rows)
    return {
        **row,
        "lag": (row["lag"] or 0) + in_retries,
        "lag_s": max(part["lag_s"] or 0.0 for part in parts),
        "due": sum(map(get_due, parts)),
        "due_s": max(map(get_due_s, parts)),
        "done": sum(part["done"] or 0 for part in parts),
        "not_due": next(filter(None, (part["not_due"] for part in parts)), None),
        "in_retries": in_retries,
    }
