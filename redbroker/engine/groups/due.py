"""Decides which part of a lag is due: it waits for the group now. All that judges a lag uses this decision.

A record is due unless Redis shows one of these reasons:

    done       the group has finished it while an earlier one waits (`engine/rules/group_position.py`)
    renamed    another group continues the work (`renames.py`)
    left       a new version of the service no longer reads the topic (`engine/rules/topic_readers.py`)
    paused     the queue is paused
    planned    it waits for the time of its next attempt
    unwanted   it was there before a consumer began at the end (`first_positions.py`)

Jobs that run are not due either. `due_evidence.py` loads what the decision needs.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from redbroker.engine.groups.lag_types import Backlog, Lag, NotDue
    from redbroker.engine.rules.group_position import OpenRecords


class Wanted(NamedTuple):
    """The records from the offset at which a consumer has begun, and the age of the first one."""

    offset: int
    records: int
    seconds: float


class Unfinished(NamedTuple):
    """The records of a lag that are not done: where they are, their number, and how long the first one has waited."""

    open_records: OpenRecords
    records: int
    seconds: float


class Evidence(NamedTuple):
    """What is known about a partition of a group, besides its lag.

    `overdue_s` says for how long each of the first unread retries has been due. It is negative before that time.
    With `unfinished`, these are the retries from its `rest_start` on.
    """

    renamed_to: str | None = None
    is_left: bool = False
    is_paused: bool = False
    overdue_s: Sequence[float] = ()
    wanted: Wanted | None = None
    unfinished: Unfinished | None = None


NO_EVIDENCE = Evidence()


def decide_due(lag: Lag, evidence: Evidence) -> Lag:
    """Return the lag with its due part, the records that wait for the group now, and the reason for the rest.

    `lag` comes with `due` = 0, so a return that does not set it means that nothing is due. Records that the group has
    finished beyond its commit (`done`) are never due.
    """
    if evidence.renamed_to:
        return lag._replace(records=0, seconds=0.0, renamed_to=evidence.renamed_to, not_due="renamed")
    unfinished = evidence.unfinished
    if unfinished:
        done_count = max(0, lag.records - unfinished.records)
        lag = lag._replace(done=done_count, wanted_from=unfinished.open_records.first_offset)
    if evidence.is_left:  # a new version of the service no longer reads the topic
        return lag._replace(not_due="left")
    if not lag.records and not lag.seconds:
        return lag
    if lag.backlog is not None:  # a share group
        return lag._replace(not_due="paused") if evidence.is_paused else _decide_jobs(lag, lag.backlog)
    if evidence.overdue_s:  # a retry topic
        return _decide_retries(lag, evidence.overdue_s, unfinished)
    if wanted := evidence.wanted:  # a consumer without a commit has begun at the end, and skips all before that
        return _with_due(lag._replace(wanted_from=wanted.offset), wanted.records, wanted.seconds, rest="unwanted")
    return lag._replace(due=lag.records - lag.done, due_s=unfinished.seconds if unfinished else lag.seconds)


def _decide_retries(lag: Lag, overdue_s: Sequence[float], unfinished: Unfinished | None) -> Lag:
    """Decide the lag of a retry topic. Its reader stops at the first record whose time has not come.

    `overdue_s` says for how long each of the first unread retries has been due, and is negative before its time.
    `unfinished` is set if the commit lists single records that are read but not done. `overdue_s` begins after those.
    """
    due = next((index for index, seconds in enumerate(overdue_s) if seconds < 0), lag.records)
    if unfinished and unfinished.open_records.listed_count:  # they have been read, so their time has come
        return _with_due(lag, unfinished.open_records.listed_count + due, unfinished.seconds, rest="planned")
    return _with_due(lag, due, overdue_s[0], rest="planned")


def _decide_jobs(lag: Lag, backlog: Backlog) -> Lag:
    """Decide the lag of a share group."""
    planned_count = backlog.retrying - backlog.due_retries
    due = backlog.waiting + backlog.due_retries
    return _with_due(lag, due, backlog.waiting_s, rest="planned" if planned_count else None)


def _with_due(lag: Lag, due: int, due_s: float, rest: NotDue | None) -> Lag:
    """Return the lag with `due` records that wait now. `rest` is the reason why others do not, if any are left."""
    open_count = lag.records - lag.done
    return lag._replace(due=min(due, open_count), due_s=max(0.0, due_s), not_due=rest if due < open_count else None)
