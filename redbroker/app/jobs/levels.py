"""The order in which the priorities of a queue are read.

high   16 of 21 times first
normal  4
low     1          so jobs with a low priority always continue, even if the others never end
"""

from __future__ import annotations

from collections.abc import Sequence

__all__ = ["Turns"]

WEIGHTS = (16, 4, 1)


class Turns:
    """Decides which level comes first each time. Then the others follow, the highest first."""

    def __init__(self, levels: int) -> None:
        self._weights = WEIGHTS[:levels] if levels > 1 else (1,)
        self._credits = [0] * levels

    def next(self) -> Sequence[int]:
        """The levels in their order, 0 is the highest."""
        credits = self._credits
        if len(credits) == 1:
            return (0,)
        for level, weight in enumerate(self._weights):
            credits[level] += weight
        first = max(range(len(credits)), key=credits.__getitem__)
        credits[first] -= sum(self._weights)
        return [first, *(level for level in range(len(credits)) if level != first)]
