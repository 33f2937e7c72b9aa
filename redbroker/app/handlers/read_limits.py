"""Decides how far a partition is read past a record that waits. At a limit, its other keys wait, too."""

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.base.troubles import Line, Owner, TroubleKey, Troubles
from redbroker.base.types import TopicPartition, format_record_position

if TYPE_CHECKING:
    from redbroker.app.handlers.commit.done_notes import DoneNotes
    from redbroker.app.handlers.commit.skipped_events import SkippedEvents
    from redbroker.app.handlers.order.backlog import Backlog
    from redbroker.app.sending.result_buffer import ResultBuffer

log = logging.getLogger(__name__)

WAITING_RECORDS_MAX = 150_000
"""For all partitions of a subscription together."""
AHEAD_RECORDS_MAX = 10_000
"""So many records may wait in each partition in any case. So many can keep results that are not stored yet."""
RESULT_BYTES_MAX = 8 * 1024 * 1024
LIMIT_REACHED = "%s waits, and so do all new records of its partition in group %r, because %s."
REMEDY = "Fix the error of the keys that wait, or give their records up."


class ReadLimits:
    """The limits of one subscription."""

    def __init__(
        self,
        troubles: Troubles,
        owner: Owner,
        notes: DoneNotes,
        skipped_events: SkippedEvents,
        buffer: ResultBuffer | None,
    ) -> None:
        self._troubles = troubles
        self._owner = owner
        self._notes = notes
        self._skipped_events = skipped_events
        self._buffer = buffer
        self.reached: set[TopicPartition] = set()
        """The partitions that must not be read."""

    def update(self, backlogs: Mapping[TopicPartition, Backlog]) -> None:
        """Set `reached` to the partitions that must not be read, because too much has piled up behind failed records.

        `backlogs` are those with a failure. A partition is on the list of problems (troubles) from when it is at its
        limit with keys that still wait, until it is read again.
        """
        counts = {  # skipped events take memory, too, until a commit passes them
            partition: len(backlog.unfinished) + self._skipped_events.count_skips(partition)
            for partition, backlog in backlogs.items()
        }
        total_count = sum(counts.values())
        reached = set()
        for partition, backlog in backlogs.items():
            self._notes.measure(partition)  # finds out whether its list of done records still fits into a commit
            reason = self._find_reason(partition, backlog, counts[partition], total_count)
            if reason is None:
                continue
            reached.add(partition)
            if backlog.held_keys:
                self._note_trouble(partition, backlog, reason)
        for partition in self.reached - reached:
            self._troubles.end(self._build_key(partition), may_return=True)
        self.reached = reached

    def _note_trouble(self, partition: TopicPartition, backlog: Backlog, reason: str) -> None:
        """Log that a partition is not read any further, and put that on the list of problems."""
        position = format_record_position(*partition, backlog.unfinished[0])
        self._troubles.note(
            self._build_key(partition),
            "stopped",
            Line(log, logging.WARNING, LIMIT_REACHED, position, self._owner.group, reason),
            reason=f"all keys of partition {partition} wait, also the healthy ones, because {reason}",
            remedy=REMEDY,
            count=1,
        )

    def _build_key(self, partition: TopicPartition) -> TroubleKey:
        return TroubleKey(self._owner, "read limit", partition)

    def _find_reason(self, partition: TopicPartition, backlog: Backlog, count: int, total_count: int) -> str | None:
        """Return why a partition must not be read any further, or None. It keeps `count` of `total_count` records.

        A note is the list, in a commit, of the records that are done behind one that waits. Without notes, the results
        of such records stay in the buffer of `exactly_once`, because no commit can cover them.
        """
        if backlog.has_broken_batch:
            return "the keys of a damaged batch are unknown"
        if total_count >= WAITING_RECORDS_MAX and count >= AHEAD_RECORDS_MAX:
            return f"{WAITING_RECORDS_MAX:,} records wait in this process"
        # While catching up with the previous owner's note, read on: the note shrinks only when its end is reached.
        if self._notes.is_full(partition) and partition not in self._notes.catching_up:
            return "so many keys wait that a commit cannot note what is done"
        if self._buffer is not None and not self._notes.is_writing(partition):
            record_count, nbytes = self._buffer.measure(partition)
            if record_count >= AHEAD_RECORDS_MAX or nbytes >= RESULT_BYTES_MAX:
                return "too many results of exactly_once wait for it"
        return None
