"""What the users of a program have seen."""

import math
from collections import defaultdict
from dataclasses import dataclass, field

from tests.simulation.limits.history import History


@dataclass
class ItemCall:
    """One item in a call of the function. The items of a batch have the same `request`."""

    number: int
    process: str
    attempt: int
    request: int
    began_s: float
    has_failed: bool


@dataclass
class FailingHistory(History):
    """`results_s` and `dead_letters_s`: for each item, when a reader of committed records has got one."""

    calls: list[ItemCall] = field(default_factory=list)
    failure_began_s: float = math.inf
    failure_ended_s: float = math.inf
    has_outage: bool = False
    results_s: defaultdict[int, list[float]] = field(default_factory=lambda: defaultdict(list))
    dead_letters_s: defaultdict[int, list[float]] = field(default_factory=lambda: defaultdict(list))
