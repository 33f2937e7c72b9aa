"""The order in which the priorities of a queue are read.

high   16 of 21 times first
normal  4
low     1          so jobs with a low priority always continue, even if the others never end
"""

from collections.abc import Sequence

__all__ = ["PriorityOrder"]

WEIGHTS = (16, 4, 1)


class PriorityOrder:
    """Decides which priority is read first each time, by weighted round robin. Level 0 is the highest priority."""

    def __init__(self, level_count: int) -> None:
        self._weights = WEIGHTS[:level_count] if level_count > 1 else (1,)
        self._credits = [0] * level_count

    def choose_order(self) -> Sequence[int]:
        """Return the priority levels in the order for the next read: one chosen level, then the others, highest first.

        The first level is chosen by smooth weighted round robin. In each call, every level earns its weight in credits.
        The level with the most credits is chosen, and loses the sum of all weights. So each level comes first in
        proportion to its weight.
        """
        credits = self._credits
        if len(credits) == 1:
            return (0,)
        for level, weight in enumerate(self._weights):
            credits[level] += weight
        first_level = credits.index(max(credits))
        credits[first_level] -= sum(self._weights)
        other_levels = [level for level in range(len(credits)) if level != first_level]
        return [first_level, *other_levels]
