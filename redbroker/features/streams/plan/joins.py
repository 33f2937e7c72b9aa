"""Which records of two streams meet: those with the same key, and with times that are close enough.

left.join(right, combine, within="10m", grace="1m")

left at 12:00 ──► right from 11:50 to 12:10, and 12:11 is the last chance for records that are out of order
"""

from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple

from redbroker.base.durations import Span
from redbroker.features.streams.plan.durations import parse_duration_ms
from redbroker.features.streams.plan.nodes import build_topology_error
from redbroker.features.streams.plan.windows import build_missing_grace_error

How = Literal["inner", "left", "outer"]
Joiner = Callable[[Any, Any, Any], Any]
"""Gets key, left value and right value."""
WINDOWS_MIN_MS = 100


class JoinWindow(NamedTuple):
    """A left record at `time` meets right records from `time - before_ms` to `time + after_ms`, as in Kafka Streams.

    grace_ms   how long records can be out of order
    """

    before_ms: int
    after_ms: int
    grace_ms: int

    @property
    def kept_ms(self) -> int:
        """How long a stored record can still get a partner, measured in the stream time of its own side."""
        return self.before_ms + self.after_ms + self.grace_ms

    @property
    def storage_window_ms(self) -> int:
        """The length of the time buckets in which the join stores its records.

        A bucket is at least as long as the join window, so the partners of a record are in at most two buckets. The
        other two lower bounds keep the number of buckets small: about 100 cover `kept_ms`.
        """
        return max(self.before_ms + self.after_ms, self.kept_ms // 100, WINDOWS_MIN_MS)


def build_join_window(within: Span | None, before: Span | None, after: Span | None, grace: Span | None) -> JoinWindow:
    """Convert the durations of `join` to a window. Raises STREAMS_INVALID_TOPOLOGY if they are missing or wrong."""
    within_ms = None if within is None else parse_duration_ms("within", within)
    # `before` or `after` can be negative. Then partners are only later, or only earlier, than the record.
    no_minimum = -(1 << 62)
    before_ms = within_ms if before is None else parse_duration_ms("before", before, min_ms=no_minimum)
    after_ms = within_ms if after is None else parse_duration_ms("after", after, min_ms=no_minimum)
    if before_ms is None or after_ms is None:
        raise build_topology_error('a join of two streams needs a window. Fix: join(…, within="10m", grace="1m")')
    if before_ms + after_ms < 0:
        raise build_topology_error(
            f"before={before} and after={after} leave no time for partners. Fix: their sum is at least 0"
        )
    if grace is None:
        raise build_missing_grace_error("a join of two streams")
    return JoinWindow(before_ms, after_ms, parse_duration_ms("grace", grace))


def check_join_arguments(
    other_side: str, how: How, forbidden: Mapping[str, object], *, allow_outer: bool = False
) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY if the arguments of `join` do not fit what is joined.

    other_side    what errors call it, such as "a table"
    forbidden     the arguments that such a join does not have, by name. They must be None
    allow_outer   whether records of the other side alone can be in the result
    """
    allowed = ("inner", "left", "outer") if allow_outer else ("inner", "left")
    if how not in allowed:
        raise build_topology_error(
            f"how={how!r} is not possible with {other_side}. Fix: use {' or '.join(map(repr, allowed))}"
        )
    for name, value in forbidden.items():
        if value is not None:
            raise build_topology_error(f"a join with {other_side} has no {name}=. Fix: remove it")
