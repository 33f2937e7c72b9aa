"""What the list of problems and the console show of the voters of a cluster."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from redbroker.admin.reports.problem_rows import Problem


class CopyRow(NamedTuple):
    """One copy of a shard. `state` says in words what it does now, or why it does not reply."""

    shard: int
    address: str
    state: str
    is_in_sync: bool
    lag_bytes: int | None


class VoterRow(NamedTuple):
    """One voter. `state` is `leader`, `follows`, or why it does not reply."""

    number: int
    address: str
    state: str
    replies: bool


class VoterStatus(NamedTuple):
    """The health of the voters and of the copies that they watch. Both lists are empty if no voter replies."""

    problem: Problem | None
    stops_writes: bool
    copy_rows: Sequence[CopyRow] = ()
    voter_rows: Sequence[VoterRow] = ()
