"""What the users of a queue have seen in one run. Times are those of the virtual clock, and infinite for never."""

import math
from dataclasses import dataclass, field
from typing import Any

from tests.simulation.limits.program import SHORT_STALL_S
from tests.system.faults.list_checker import Listing


@dataclass
class Call:
    """One call of a job function. A kill ends it without an `outcome`."""

    job: int
    function: str
    process: str
    attempt: int
    began_s: float
    ended_s: float = math.inf
    outcome: str = ""
    """Returned, raised or cancelled."""


@dataclass
class Fault:
    """A kill, a stall, a stop, or a restart of Redis. It ends when the process, or its successor, works again."""

    kind: str
    process: str
    began_s: float
    duration_s: float
    ended_s: float = math.inf

    @property
    def ends_locks(self) -> bool:
        return self.kind == "kill" or (self.kind in ("stall", "restart") and self.duration_s > SHORT_STALL_S)

    def hits(self, process: str) -> bool:
        return self.kind == "restart" or process == self.process


@dataclass(frozen=True)
class Status:
    """A reply of `SentJob.status`. The result of a job is the attempt that has returned it."""

    job: int
    state: str
    attempt: int
    result: int | None = None


@dataclass
class History:
    """All observations. The lists are in the order of time."""

    send_began_s: dict[int, float] = field(default_factory=dict)
    sent_s: dict[int, float] = field(default_factory=dict)
    cancelled_s: dict[int, float] = field(default_factory=dict)
    calls: list[Call] = field(default_factory=list)
    faults: list[Fault] = field(default_factory=list)
    statuses: list[Status] = field(default_factory=list)
    rows: list[tuple[float, dict[str, Any]]] = field(default_factory=list)
    """The row of `queue list`, with its time."""
    starts_s: list[float] = field(default_factory=list)
    """When a process of the service has started."""
    listings: list[Listing] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    ended_s: float = math.inf
