"""Stores which dead letters were resent, and which were dismissed. Both kinds are closed, and the others are open.

The states are two fields in the state of a partition, so they are deleted with it. The field `resent` has all closed
dead letters, also the dismissed ones.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.base.errors import value_or_raise
from redbroker.engine.log.offset_ranges import OffsetRanges

if TYPE_CHECKING:
    from redbroker.engine.log.log import Log
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Storage

RESENT = "resent"
DISMISSED = "dismissed"

DeadLetterState = Literal["open", "resent", "dismissed"]


class DeadLetterStates(NamedTuple):
    """The offsets of the closed dead letters of one partition."""

    closed: OffsetRanges
    """Those that were resent or dismissed."""
    dismissed: OffsetRanges

    def get_state(self, offset: int) -> DeadLetterState:
        """Return whether the dead letter at an offset is open, resent or dismissed."""
        if offset in self.dismissed:
            return "dismissed"
        return "resent" if offset in self.closed else "open"

    def close(self, offset: int, state: Literal["resent", "dismissed"]) -> None:
        """Mark a dead letter. A dismissed one can still be resent, but a resent one stays resent: its copy exists."""
        if state == "resent":
            self.dismissed.discard(offset)
        elif offset not in self.closed:
            self.dismissed.add(offset)
        self.closed.add(offset)


async def load_partition_letter_states(storage: Storage, partition: Partition) -> DeadLetterStates:
    """Return the states of the dead letters in a partition."""
    key = partition.keys.state
    closed, dismissed = await storage.call(key, "HMGET", key, RESENT, DISMISSED)
    return DeadLetterStates(OffsetRanges((closed or b"").decode()), OffsetRanges((dismissed or b"").decode()))


async def has_open_letters(storage: Storage, log: Log, topic: Topic) -> bool:
    """Return whether a dead-letter topic has an offset that is not closed. Raises KafkaError."""
    all_bounds = await log.bounds([(topic, index) for index in range(topic.partitions)])
    for index, bounds_or_error in enumerate(all_bounds):
        bounds = value_or_raise(bounds_or_error)
        letter_states = await load_partition_letter_states(storage, log.partitions.get(topic, index))
        start = bounds.log_start_offset
        end = bounds.high_watermark
        if letter_states.closed.count(start, end) < end - start:
            return True
    return False


async def store_letter_states(
    storage: Storage,
    log: Log,
    topic: Topic,
    positions: Iterable[tuple[int, int]],
    state: Literal["resent", "dismissed"],
) -> None:
    """Mark the dead letters at these (partition, offset). The caller must hold the lease of `take_resend_lease`.

    Offsets outside of the log are ignored. The states of records that were deleted meanwhile are removed.
    """
    offsets_by_partition = defaultdict[int, list[int]](list)
    for index, offset in positions:
        offsets_by_partition[index].append(offset)
    all_bounds = await log.bounds([(topic, index) for index in offsets_by_partition])
    for index, bounds_or_error in zip(offsets_by_partition, all_bounds, strict=True):
        bounds = value_or_raise(bounds_or_error)
        partition = log.partitions.get(topic, index)
        letter_states = await load_partition_letter_states(storage, partition)
        had_dismissed = bool(letter_states.dismissed)
        letter_states.closed.drop_before(bounds.log_start_offset)
        letter_states.dismissed.drop_before(bounds.log_start_offset)
        for offset in offsets_by_partition[index]:
            if bounds.log_start_offset <= offset < bounds.high_watermark:
                letter_states.close(offset, state)
        fields = [RESENT, str(letter_states.closed)]
        if had_dismissed or letter_states.dismissed:
            fields += [DISMISSED, str(letter_states.dismissed)]
        key = partition.keys.state
        await storage.call(key, "HSET", key, *fields)
