"""Counts in the metadata of commits how often unfinished records were delivered. There is no I/O here.

A record may kill the process that handles it, or block it until its partition is lost. Then the next member handles the
same record, and so on. The counts stop that. Without failures they need no extra write:

    a member owns the partition      "open", in each of its commits
    the partition is revoked         ""
    it starts and finds "open"       The previous member died. For the next 1,000 offsets, each delivery is committed
                                     before the handler runs: "open 3:1 7:2" means that the records 3 and 7 after the
                                     committed offset were delivered once and twice.

Records up to the last one that was delivered before are handled one at a time. Only the faulty record is delivered
again and again, because the commit of its delivery covers the finished records around it.

A batch is not counted, because any of its records may be the faulty one. "open 499:0" names its last record before the
handler runs. The next member handles the records up to that one alone, and counts them. With `fast_recovery`, a backlog
of single records is noted as running in the same way: see `fast_recovery.py`.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from redbroker.app.handlers.commit.fast_recovery import RunningRange
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.rules.done_records import PREFIX as DONE_PREFIX
from redbroker.engine.rules.skipped_events import PREFIX as LEDGER_PREFIX

OPEN = "open"
DELIVERIES_MAX = 250
"""Deliveries in one commit: metadata may have 4,096 characters."""


class StoredDeliveries(NamedTuple):
    """What the last commit of a partition says of the member that has made it."""

    has_died: bool
    counts: Mapping[int, int]
    """How often it has delivered unfinished records, by offset.

    A count of 0 is the stored form of something else: a handler had begun a batch whose last record has this offset.
    """


NO_DELIVERIES = StoredDeliveries(has_died=False, counts={})


class Deliveries:
    """The deliveries of the unfinished records of one partition, beginning with those that are `stored`."""

    def __init__(self, stored: StoredDeliveries) -> None:
        self.counts = {offset: count for offset, count in stored.counts.items() if count}
        """How often each record that is not done was delivered, by offset."""
        # A stored count of 0 stands for the last record of a batch that was running.
        batch_ends = [offset + 1 for offset, count in stored.counts.items() if not count]
        self._batch_end = max(batch_ends, default=0)  # a batch that has begun and not ended lies before this offset
        self.counted_end = self.interrupted_end
        """For the records before this offset, each delivery is counted in a commit before the handler runs."""
        self.counted_left = 0
        """So many more deliveries are counted after a death, however far they are behind a waiting record."""
        self.running_range: RunningRange | None = None
        """Only if the previous member died, and with `fast_recovery`."""

    @property
    def interrupted_end(self) -> int:
        """All records that are known to have started and not finished lie before this offset."""
        return max([self._batch_end, *(offset + 1 for offset in self.counts)])

    def count_after_death(self, first_offset: int, offset_count: int) -> None:
        """Count the deliveries of so many offsets from `first_offset` on, because the previous member has died."""
        self.counted_end = first_offset + offset_count
        self.counted_left = offset_count

    def use_running_ranges(self, now_s: Callable[[], float]) -> None:
        """Let records share one commit instead of one each, unless an earlier member may have died of them."""
        self.running_range = RunningRange(self.interrupted_end, now_s)

    def note_counted_call(self) -> None:
        """Note that a single record is about to run while deliveries are counted."""
        self.counted_left -= 1

    def set_count(self, offset: int, count: int) -> None:
        """Set how often a record was delivered. With 0, commits do not name it any more."""
        if count:
            self.counts[offset] = count
        else:
            self.counts.pop(offset, None)

    def begin_batch(self, first_offset: int, last_offset: int) -> None:
        """Let commits name the last record of a batch, which is about to run while deliveries are counted."""
        self._batch_end = last_offset + 1
        self.counted_left -= last_offset - first_offset + 1

    def end_batch(self) -> None:
        """Let commits name no batch any more."""
        self._batch_end = 0

    def format(self, offset: int, *, closing: bool) -> str:
        """Return the metadata of a commit at `offset`. A member that is `closing` has survived its running range."""
        running_end = self._batch_end
        if self.running_range is not None and not closing:
            running_end = max(running_end, self.running_range.end)
        return format_metadata(offset, self.counts, running_end, closing=closing)


def format_metadata(offset: int, deliveries: Mapping[int, int], running_end: int = 0, *, closing: bool = False) -> str:
    """Return the metadata of a commit at `offset`, such as "open 3:1 7:2", with up to `DELIVERIES_MAX` deliveries.

    "open" says that a member owns the partition, and is left out if it is `closing`. "3:1" says that the record at
    `offset + 3` was delivered once. "499:0" names the last record of a running batch, which ends before `running_end`.
    """
    words = [] if closing else [OPEN]
    delivery_words = [
        f"{record_offset - offset}:{count}"
        for record_offset, count in sorted(deliveries.items())
        if record_offset >= offset and count
    ]
    words += delivery_words[:DELIVERIES_MAX]
    last_running_offset = running_end - 1
    if last_running_offset >= offset and not deliveries.get(last_running_offset):
        words.append(f"{last_running_offset - offset}:0")
    return " ".join(words)


def parse_metadata(committed: OffsetAndMetadata) -> StoredDeliveries:
    """Return whether the previous member died, and the deliveries by offset. Ignores metadata of other clients.

    The metadata looks like "open 3:1 7:2". A member removes "open" when it gives up the partition, so the word remains
    only if it died. "3:1" says that the record 3 after the committed offset was delivered once.
    """
    without_ledger = committed.metadata.partition(" " + LEDGER_PREFIX)[0]
    words = without_ledger.partition(" " + DONE_PREFIX)[0].split(" ")
    has_died = words[0] == OPEN
    counts: dict[int, int] = {}
    delivery_words = words[1:] if has_died else words
    for word in delivery_words:
        distance, _, count = word.partition(":")
        if not (distance.isascii() and distance.isdigit() and count.isascii() and count.isdigit()):
            return NO_DELIVERIES
        counts[committed.offset + int(distance)] = int(count)
    return StoredDeliveries(has_died, counts)
