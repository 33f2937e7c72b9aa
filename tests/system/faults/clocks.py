"""How wrong a delay can be because clocks have jumped: a sender computes the due time, and Redis compares it."""

import math
from typing import Any

EXACT_S = 0.02


class Jumps:
    """The jumps of clocks in a history. A `fault` line with `seconds` is one, until the next `healed` line."""

    def __init__(self) -> None:
        self._jumps: list[list[Any]] = []  # beginning, end, seconds

    def add(self, op: dict[str, Any]) -> None:
        """Remember an operation."""
        if op["f"] == "fault" and "seconds" in op:
            self._jumps.append([op["at"], math.inf, abs(op["seconds"])])
        elif op["f"] == "healed":
            for each in self._jumps:
                each[1] = min(each[1], op["at"])

    def between(self, since: float, until: float) -> float:
        """By how many seconds an interval can be wrong."""
        return EXACT_S + sum(seconds for begin, end, seconds in self._jumps if begin <= until and since <= end)
