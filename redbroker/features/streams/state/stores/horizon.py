"""How far back in time delayed records can still look up a table."""

import math
from collections.abc import Mapping

MARGIN_MS = 60_000
"""Live records of several tasks upstream do not arrive in the order of time, so rows are kept that much longer."""
QUIET_MS = 3_600_000
"""How long a table waits for a stream that has no records. This limits the rows that are kept for it."""


class Horizon:
    """The earliest time that delayed records can still have when they reach the lookups of one table in one task.

    `delays_ms` has, by the name of each lookup, how long after their time its records can come. The horizon follows the
    records that have come, and not the stream time: changes of the table move that, while a window upstream stays open.
    """

    def __init__(self, delays_ms: Mapping[str, int]) -> None:
        self._delays_ms = delays_ms
        self._reached_ms = dict.fromkeys(delays_ms, -1)

    def follows(self, lookup: str) -> bool:
        """Return whether the records of the lookup with this name are delayed."""
        return lookup in self._delays_ms

    def note_record(self, lookup: str, time_ms: int) -> None:
        """Note that a record with this time has reached a lookup."""
        self._reached_ms[lookup] = max(self._reached_ms[lookup], time_ms)

    def is_overdue(self, time_ms: int, now_ms: int) -> bool:
        """Return whether a record is further behind its stream time than any delay explains."""
        return time_ms < self.compute_expected_ms(now_ms)

    def compute_expected_ms(self, reached_ms: int) -> int:
        """Return the earliest time that a delay explains, for records of a stream that has reached this time."""
        return reached_ms - max(self._delays_ms.values()) - MARGIN_MS

    def compute_ms(self, now_ms: int, table_ms: int, held_ms: float = math.inf) -> int:
        """Return the horizon at the stream time `now_ms`, if the latest change of the table has the time `table_ms`.

        `held_ms` is the time of the earliest result that tasks upstream hold back, such as in a quiet partition.
        """
        horizons_ms = []
        for lookup, delay_ms in self._delays_ms.items():
            # A record from the future must not delete rows.
            reached_ms = int(min(self._reached_ms[lookup], now_ms, held_ms))
            horizons_ms.append(max(reached_ms - MARGIN_MS, table_ms - QUIET_MS) - delay_ms)
        return min(horizons_ms)
