"""Reports about how far groups are behind, with one row for each group and topic."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, NotRequired, TypedDict

from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.engine.groups.lag_types import NotDue

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag import GroupLag


class LagRow(TypedDict):
    """The lag of a group in one topic. If it is unknown, `lag` and `lag_s` are None, and `error` has the reason."""

    group: str
    state: str
    topic: str | None
    """None if the group reads no topic, or cannot be read."""
    lag: int | None
    """The number of records from the committed offsets, or the log start, to the high watermarks."""
    lag_s: float | None
    """The age of the oldest of these records."""
    error: str | None
    due: int | None
    """Those of the records that wait for the group now."""
    due_s: float | None
    """How long the oldest due record has waited."""
    not_due: NotDue | None
    """Why others are not due (`redbroker/engine/groups/due.py`)."""
    done: int | None
    """Those of the records that the group has finished while an earlier one waits."""
    renamed_to: NotRequired[str]
    """The group that continues the work in this topic. It is empty if the reader may not see that group."""


async def load_group_lag(engine: Engine, request: ReportRequest) -> list[LagRow] | None:
    """Return the rows of the requested group, or None if it does not exist."""
    [group_lag] = await engine.lags.read([request.name])
    rows = _build_visible_rows(request.name, value_or_raise(group_lag), request)
    return _redact_errors(rows, request) or None


async def load_all_lags(engine: Engine, request: ReportRequest) -> list[LagRow]:
    """Return the rows of all groups that the reader may see. A group that cannot be read has a row with the error."""
    groups = await engine.groups.list()
    states = {group.name: group.state for group in groups if request.sees_group(group.name)}
    group_lags = await engine.lags.read(list(states))
    rows: list[LagRow] = []
    for name, group_lag in zip(states, group_lags, strict=True):
        if isinstance(group_lag, KafkaError):
            row = _build_zero_row(name, states[name], topic=None)
            rows.append(_with_error(row, str(group_lag)))
        else:
            rows += _build_visible_rows(name, group_lag, request)
    return _redact_errors(rows, request)


def build_lag_rows(name: str, group_lag: GroupLag) -> list[LagRow]:
    """Sum up the lag of a group's partitions into one row for each topic.

    A group that reads no topic has one row without a topic, and a group that does not exist has no row. If one
    partition cannot be read, the row of its topic has that error instead of a lag.
    """
    if group_lag.group is None:
        return []
    state = group_lag.group.state
    rows: dict[str, LagRow] = {}
    for (topic, _), lag in group_lag.partitions.items():
        if topic not in rows:
            rows[topic] = _build_zero_row(name, state, topic)
        row = rows[topic]
        if isinstance(lag, KafkaError):
            rows[topic] = _with_error(row, str(lag))
        elif row["lag"] is not None and row["lag_s"] is not None:  # they are None after an error of another partition
            row["lag"] += lag.records
            row["lag_s"] = max(row["lag_s"], round(lag.seconds, 1))
            row["due"] = (row["due"] or 0) + lag.due
            row["due_s"] = max(row["due_s"] or 0.0, round(lag.due_s, 1))
            row["done"] = (row["done"] or 0) + lag.done
            row["not_due"] = row["not_due"] or lag.not_due
    if not rows:
        return [_build_zero_row(name, state, topic=None)]
    return list(rows.values())


def index_own_lags(name: str, group_lag: GroupLag) -> dict[str, LagRow]:
    """Return the rows of a group by topic, without the topics whose work has wholly moved to a new name."""
    own_topics = {
        topic for (topic, _), lag in group_lag.partitions.items() if isinstance(lag, KafkaError) or not lag.renamed_to
    }
    return {row["topic"]: row for row in build_lag_rows(name, group_lag) if row["topic"] in own_topics}


def get_due(row: LagRow) -> int:
    """Return the number of due records. It is 0 if the lag is unknown."""
    return row["due"] or 0


def get_unfinished(row: Mapping[str, Any]) -> int:
    """Return the lag of a topic, a partition or a link without the records that are done."""
    return int((row["lag"] or 0) - (row["done"] or 0))


def get_due_s(row: LagRow) -> float:
    """Return how long the oldest due record has waited."""
    return row["due_s"] or 0.0


def drop_hidden_topics(group_lag: GroupLag, request: ReportRequest) -> GroupLag:
    """Return the lag of a group without the partitions of topics that the reader may not see."""
    visible_lags = {
        partition: lag for partition, lag in group_lag.partitions.items() if request.sees_topic(partition.topic)
    }
    return group_lag._replace(partitions=visible_lags)


def _build_visible_rows(name: str, group_lag: GroupLag, request: ReportRequest) -> list[LagRow]:
    """Return a group's rows for the topics that the reader may see. If all are hidden, the lag is unknown, not 0."""
    visible_lag = drop_hidden_topics(group_lag, request)
    rows = build_lag_rows(name, visible_lag)
    if group_lag.partitions and not visible_lag.partitions:
        return [_with_error(row, "it reads only topics that you may not describe") for row in rows]
    rows_by_topic = {row["topic"]: row for row in rows}
    for (topic, _), lag in visible_lag.partitions.items():
        if not isinstance(lag, KafkaError) and lag.renamed_to:
            rows_by_topic[topic]["renamed_to"] = lag.renamed_to if request.sees_group(lag.renamed_to) else ""
    return rows


def _build_zero_row(name: str, state: str, topic: str | None) -> LagRow:
    """Return the row of a group that is not behind."""
    return {
        "group": name,
        "state": state,
        "topic": topic,
        "lag": 0,
        "lag_s": 0.0,
        "error": None,
        "due": 0,
        "due_s": 0.0,
        "not_due": None,
        "done": 0,
    }


def _with_error(row: LagRow, error: str) -> LagRow:
    """Return a copy of a row whose lag is unknown because of this error."""
    return {
        **row,
        "lag": None,
        "lag_s": None,
        "error": error,
        "due": None,
        "due_s": None,
        "not_due": None,
        "done": None,
    }


def _redact_errors(rows: Iterable[LagRow], request: ReportRequest) -> list[LagRow]:
    """Return the rows with error messages that leave out what the reader may not know."""
    redacted_rows: list[LagRow] = []
    for row in rows:
        if row["error"]:
            row = {**row, "error": request.redact_error(row["error"])}
        redacted_rows.append(row)
    return redacted_rows
