"""What the users of a program have seen."""

import math
from dataclasses import dataclass, field

from tests.simulation.limits.history import History


@dataclass
class StandstillHistory(History):
    """`dropped_s`: when an item has become a dead letter, or was skipped."""

    mishap_began_s: float = math.inf
    mishap_ended_s: float = math.inf
    dropped_s: dict[int, float] = field(default_factory=dict)
