"""The keys of a partition that have failed with an error of `outage_on`, and the search for records that succeed.

Such a key is a *suspect*: either a server is down, or its record is at fault. Only other calls can show which.
"""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Hashable, Sequence

from redbroker.app.handlers.order.item import Item, Key, by_offset
from redbroker.app.handlers.order.waits import ROUNDS_IN_ORDER, SEARCHED_MAX, FindFunction

SAMPLE_STEP = 0.618034
"""With the golden ratio, each sample lies in one of the largest gaps between the earlier ones."""


class Suspects:
    """The keys that wait after an error of `outage_on`, and what their waiting means for the order of the others.

    When the last of them stops waiting, the other fields return to their first values.
    """

    def __init__(self) -> None:
        self.by_first_failure: OrderedDict[Key, None] = OrderedDict()
        """The keys, as an ordered set. The one that has waited longest is the first."""
        self._by_last_failure: OrderedDict[Key, None] = OrderedDict()  # the same keys
        self.ordered_rounds_left = 0
        """For so many more rounds of probes, no other record of the partition passes them."""
        self.began_without_key = False
        """Whether a record without a key failed first, and none is done since. Then no record may pass it."""
        self._good_offset: int | None = None  # of a record that has succeeded out of its order, since the last new key

    @property
    def oldest(self) -> Key:
        """The key whose first failure is longest ago. There must be a key."""
        return next(iter(self.by_first_failure))

    @property
    def newest(self) -> Key:
        """The key whose first failure is the latest. There must be a key."""
        return next(reversed(self.by_first_failure))

    @property
    def least_recently_tried(self) -> Key:
        """The key whose last failure is longest ago. There must be a key."""
        return next(iter(self._by_last_failure))

    def add(self, key: Key) -> None:
        """Note that a key has failed, for the first time or again."""
        if key not in self.by_first_failure:  # a new key fails, so stop preferring the records near the last success
            self._good_offset = None
        self.by_first_failure[key] = None
        self._by_last_failure[key] = None
        self._by_last_failure.move_to_end(key)

    def remove(self, key: Key) -> None:
        """Note that one of the keys waits no more. After the last, nothing restricts the order of the other records."""
        del self.by_first_failure[key]
        del self._by_last_failure[key]
        if not self.by_first_failure:
            self.ordered_rounds_left = 0
            self.began_without_key = False
            self._good_offset = None

    # --- the order of the other records --------------------------------------------------------------------------

    def keep_order_for_rounds(self) -> None:
        """Let no other record pass for `ROUNDS_IN_ORDER` rounds of probes, in case the outage is short."""
        self.ordered_rounds_left = ROUNDS_IN_ORDER

    def count_ordered_round(self) -> None:
        """Note that the probe of one of these rounds has failed."""
        self.ordered_rounds_left -= 1

    def skip_ordered_rounds(self) -> None:
        """Let other keys pass without waiting for the rest of these rounds."""
        self.ordered_rounds_left = 0

    def keep_order_until_done(self) -> None:
        """Let no other record pass until one is done, because the first failed one has no key that could wait alone."""
        self.began_without_key = True

    def note_done(self) -> None:
        """Note that a record of the partition is done, which ends `keep_order_until_done`."""
        self.began_without_key = False

    def continue_from(self, good_offset: int) -> None:
        """Prefer the records after one that has succeeded out of its order: they may succeed, too."""
        self._good_offset = good_offset

    def choose_ready(self, ready: Sequence[Item]) -> Item:
        """Return the ready record that starts next: the oldest, or after `continue_from` the nearest to that offset."""
        if self._good_offset is None:
            return ready[0]
        index = bisect_left(ready, self._good_offset, key=by_offset)
        return ready[min(index, len(ready) - 1)]


class Sampler:
    """Chooses ready records to try while many fail, so that the tries are spread evenly over the backlog."""

    def __init__(self) -> None:
        self._position = 0.0  # of the last sample: from 0 for the oldest ready record to 1 for the newest

    def draw_index(self, ready_count: int) -> int:
        """Move on to the next sample, and return its index among so many ready records."""
        self._position = (self._position + SAMPLE_STEP) % 1
        return int(self._position * ready_count)


def find_with_function(
    ready: Sequence[Item], start: int, function: Hashable, find_function: FindFunction
) -> Item | None:
    """Return a ready record that `function` handles, or None. Search back from the index `start`, then from the end."""
    for distance in range(min(len(ready), SEARCHED_MAX)):
        item = ready[start - distance]
        if find_function(item.record) == function:
            return item
    return None
