"""When a task sends the next result that it holds back. The readers of an internal topic wait for it: senders.py."""

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.features.streams.plan.timing import has_timers
from redbroker.features.streams.run.operators.sink import Sink
from redbroker.features.streams.run.operators.time_windows import FinalTimeWindows

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node
    from redbroker.features.streams.run.operator import Operator

BEHIND_MAX_MS = 3_600_000
"""A window that has closed in one partition counts as open for so long, because another one can still open it."""


class HeldResults:
    """The operators of one task that send results when the stream time reaches some value."""

    def __init__(
        self, operators: Mapping[Node, Operator], delays: Mapping[Operator, int], *, has_own_time: bool
    ) -> None:
        """`operators` has parents before their children. `delays` says how far each is behind the stream time.

        `has_own_time` says that each partition has its own stream time, so that another one can be behind this one.
        """
        self._delays = delays
        self._lag_ms = BEHIND_MAX_MS if has_own_time else 0
        self._holders: list[Operator] = []
        self._holders_by_topic: dict[str, set[Operator]] = {}
        self._windows_by_topic: dict[str, list[FinalTimeWindows]] = {}  # if these alone feed the windows behind it
        holders_by_node: dict[Node, set[Operator]] = {}  # the node's own operator, and those before it
        for node, operator in operators.items():
            holders = {holder for parent in node.parents for holder in holders_by_node[parent]}
            if (node.delay is not None and node.stores) or has_timers(node):
                holders.add(operator)
                self._holders.append(operator)
            holders_by_node[node] = holders
            if isinstance(operator, Sink) and operator.internal and (holders or delays[operator]):
                self._holders_by_topic[operator.topic] = holders
                origins = [operators[origin] for origin in _list_origins(node)]
                windows = [origin for origin in origins if isinstance(origin, FinalTimeWindows)]
                if node.feeds_windows and windows == origins:
                    self._windows_by_topic[operator.topic] = windows

    @property
    def next_result_ms(self) -> float:
        """The stream time before which no result is due, wherever it goes."""
        return min((holder.next_result_ms + self._delays[holder] for holder in self._holders), default=math.inf)

    def compute_sent_ms(self, topic: str, now_ms: int, delay_ms: int) -> int:
        """Return the time before which an internal topic has all its records, when no work up to `now_ms` is left.

        That is `delay_ms` earlier, the longest delay of its records. But final windows can only send results from the
        start of the oldest open one. So a day of hourly results is complete as soon as its last hour is. If another
        partition can be behind, it can still open a window that has closed here, and that counts as open.
        """
        starts_ms = []
        for operator in self._windows_by_topic.get(topic, ()):
            watermark_ms = now_ms - self._delays[operator] - self._lag_ms
            starts, _ = operator.windows.starts([max(0, watermark_ms - operator.windows.grace_ms)])
            starts_ms.append(starts[0])
        if not starts_ms:
            return now_ms - delay_ms
        return max(now_ms - delay_ms, min(starts_ms))

    def compute_due_ms(self) -> dict[str, float]:
        """Return the stream time before which no result is due, for each internal topic that gets delayed results."""
        return {
            topic: min((holder.next_result_ms + self._delays[holder] for holder in holders), default=math.inf)
            for topic, holders in self._holders_by_topic.items()
        }


def _list_origins(node: Node) -> list[Node]:
    """Return the nearest sources and operations with a store whose results reach a node."""
    origins = []
    for parent in node.causing_parents:
        if parent.stores or not parent.parents:
            origins.append(parent)
        else:
            origins += _list_origins(parent)
    return origins
