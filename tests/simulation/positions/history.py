"""What the users and the operator of a program have seen."""

import math
from dataclasses import dataclass, field
from typing import Any

from tests.simulation.limits.history import History


@dataclass(frozen=True)
class Sent:
    """Where an item is stored, and from when to when it was sent."""

    partition: int
    offset: int
    began_s: float
    ended_s: float


@dataclass(frozen=True)
class ItemEvent:
    """Its `kind` is `returned` or `raised` for a call, and `result` or `dead letter` for what a reader has got."""

    kind: str
    number: int
    at_s: float


@dataclass(frozen=True)
class Seek:
    partition: int
    committed: int
    target: int
    at_s: float


@dataclass(frozen=True)
class Deletion:
    """Between the two times, retention has moved the start of each partition to these offsets."""

    starts: dict[int, int]
    began_s: float
    at_s: float


@dataclass
class Look:
    """What the views have said, each under its name.

    due        records in the whole topic
    due_s      how long the oldest of them has waited
    lag        records from the commits on
    lost       records that retention has deleted unread
    committed  the offset of each partition that has one
    problems   the whole list
    """

    began_s: float
    is_settled: bool
    ended_s: float = 0.0
    due: dict[str, float | None] = field(default_factory=dict)
    due_s: dict[str, float | None] = field(default_factory=dict)
    lag: dict[str, float | None] = field(default_factory=dict)
    lost: dict[str, float] = field(default_factory=dict)
    due_by_partition: dict[int, int] = field(default_factory=dict)
    committed: dict[int, int] = field(default_factory=dict)
    problems: list[Any] = field(default_factory=list)


@dataclass
class Request:
    """One call of the handler."""

    numbers: list[int]
    process: str
    began_s: float
    ended_s: float = math.inf
    outcome: str = ""


@dataclass
class PositionHistory(History):
    """`events` are in the order of time. `fix_count` is the number of fixes so far."""

    calls: list[Request] = field(default_factory=list)
    sent: dict[int, Sent] = field(default_factory=dict)
    events: list[ItemEvent | Seek | Deletion] = field(default_factory=list)
    looks: list[Look] = field(default_factory=list)
    first_start_s: float = 0.0
    fix_count: int = 0
    active_s: float = 0.0
    """Until then, the service has made progress."""
