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
    is_held_back: bool
    """An earlier item of its key has failed in the same batch. So this one is not done, and uses no attempt."""
    ended_s: float = math.inf


@dataclass
class FailingHistory(History):
    """`results_s`, `invoices_s` and `dead_letters_s`: for each item, when a reader of committed records has got one.

    `numbers_by_topic` has the items of these records, in the order in which the reader has got them.
    """

    calls: list[ItemCall] = field(default_factory=list)
    failure_began_s: float = math.inf
    failure_ended_s: float = math.inf
    has_outage: bool = False
    results_s: defaultdict[int, list[float]] = field(default_factory=lambda: defaultdict(list))
    invoices_s: defaultdict[int, list[float]] = field(default_factory=lambda: defaultdict(list))
    dead_letters_s: defaultdict[int, list[float]] = field(default_factory=lambda: defaultdict(list))
    numbers_by_topic: defaultdict[str, list[int]] = field(default_factory=lambda: defaultdict(list))
