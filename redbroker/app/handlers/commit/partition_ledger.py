"""Keeps the `Ledger` of one owned partition: the end of its commits' metadata, which says which events were skipped.

`engine/rules/skipped_events.py` explains what is stored. An event enters the ledger only when the offset to commit has
passed its record. So if the process is killed, the next member neither misses an event nor counts it again.
"""

import copy
import secrets
import time
from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from redbroker.engine.rules.skipped_events import (
    FEW_CHARACTERS_MAX,
    Cursor,
    Ledger,
    ResetLimit,
    SkippedRange,
)


class TakenCopy(NamedTuple):
    """A resent event at `offset` of a retry topic. After it, the group has got the range `range_id` up to `cursor`."""

    offset: int
    range_id: str
    cursor: Cursor


@dataclass
class _Unstored:
    """What has entered a ledger for commits up to `offset`, which are not stored yet, and the ledger before that."""

    earlier_ledger: Ledger
    offset: int
    skips: list[tuple[int, str]] = field(default_factory=list)
    taken_copies: list[TakenCopy] = field(default_factory=list)
    undecodable_count: int = 0


class PartitionLedger:
    """The ledger of a partition, and what will enter it when the offset to commit advances.

    characters_max  the room for the ranges of skipped events
    found_by        how the type of an event is recognised, for `SkippedRange.found_by`
    is_declared     returns whether the topic declares the type with this name
    """

    def __init__(
        self, ledger: Ledger, *, characters_max: int, found_by: str, is_declared: Callable[[str], bool]
    ) -> None:
        ledger.shrink(characters_max)
        self._ledger = ledger
        self._characters_max = characters_max
        self._found_by = found_by
        self._is_declared = is_declared
        self.encoded = ledger.encode()
        """The ledger as it stands in the metadata."""
        self.skips: list[tuple[int, str]] = []
        """The offset and the type of each skipped event that is not in the ledger yet, by ascending offset."""
        self.first_skips: dict[str, int] = {}
        """The first offset of each type in `skips`."""
        self._undecodable_count = 0
        self._taken_copies: deque[TakenCopy] = deque()
        """The resent events that the handler has got, and that are not in the ledger yet."""
        self.cursors: dict[str, Cursor | None] = {}
        """For each range of which a copy has arrived: its cursor after the taken copies; None if none can be taken."""
        self.last_refused_offset: int | None = None
        """That of the last resent event that the handler has not got, until a stored commit has passed it."""
        self._unstored: _Unstored | None = None

    @property
    def reset_limit(self) -> ResetLimit | None:
        """What the ledger says that `auto_offset_reset` must not skip."""
        return self._ledger.reset_limit

    def note_skip(self, offset: int, type_name: str) -> None:
        """Note that the event at `offset` is skipped, because its type has no handler."""
        insort(self.skips, (offset, type_name))  # handlers that run in parallel finish in any order
        self.first_skips[type_name] = min(offset, self.first_skips.get(type_name, offset))

    def note_undecodable(self) -> None:
        """Count a record that is skipped because it cannot be decoded."""
        self._undecodable_count += 1

    def advance(self, offset: int, reset_limit: ResetLimit | None) -> None:
        """Update the ledger, which is the end of the metadata (`encoded`), for a commit at `offset`.

        It gets the events before `offset` that were skipped for lack of a handler, and how far the handler has got
        resent ones (the cursors). It also counts undecodable records, and has `reset_limit`: what `auto_offset_reset`
        must not skip.
        """
        has_events = self._undecodable_count or self.skips or self._taken_copies
        if not has_events and reset_limit == self._ledger.reset_limit:
            return
        if self._unstored is None:
            self._unstored = _Unstored(copy.deepcopy(self._ledger), offset)
        unstored = self._unstored
        unstored.offset = offset
        self._ledger.reset_limit = reset_limit
        if self._undecodable_count:  # also those after `offset`: if the commit lists them as done, none is read again
            self._ledger.count_drops("failed", self._undecodable_count, int(time.time() * 1000))
            unstored.undecodable_count += self._undecodable_count
            self._undecodable_count = 0
        passed_count = bisect_left(self.skips, (offset,))
        unstored.skips += self.skips[:passed_count]
        self._store_skips(passed_count)
        while self._taken_copies and self._taken_copies[0].offset < offset:
            taken = self._taken_copies.popleft()
            unstored.taken_copies.append(taken)
            self._ledger.cursors[taken.range_id] = taken.cursor
        self.encoded = self._ledger.encode()

    def note_stored(self, offset: int) -> None:
        """Note that a commit at `offset` has succeeded, so that `go_back` need not undo what that has stored."""
        if self._unstored is not None and self._unstored.offset <= offset:
            self._unstored = None
        if self.last_refused_offset is not None and self.last_refused_offset < offset:
            self.last_refused_offset = None

    def go_back(self) -> None:
        """Undo `advance` for the commits that are not stored, because the next one has a lower offset."""
        unstored = self._unstored
        if unstored is None:
            return
        self._unstored = None
        self._ledger = unstored.earlier_ledger
        self._undecodable_count += unstored.undecodable_count
        self._taken_copies.extendleft(reversed(unstored.taken_copies))
        for offset, type_name in unstored.skips:
            self.note_skip(offset, type_name)
        self.shrink(self._characters_max)

    def shrink(self, characters_max: int) -> None:
        """Keep the ranges of skipped events within so many characters from now on."""
        self._characters_max = characters_max
        self._ledger.shrink(characters_max)
        self.encoded = self._ledger.encode()

    def _store_skips(self, passed_count: int) -> None:
        """Move so many of the first skipped events from `skips` into the ledger, which the next commit stores.

        The ledger has ranges of offsets in which all events of one type were skipped, so that they can be resent. Each
        event extends the last range of its type, or else begins a new one.
        """
        if not passed_count:
            return
        for offset, type_name in self.skips[:passed_count]:
            if not self._ledger.extend(type_name, self._found_by, offset):
                new_range = SkippedRange(
                    id=secrets.token_urlsafe(6),
                    type=type_name,
                    found_by=self._found_by,
                    start=offset,
                    end=offset + 1,
                    skipped_count=1,
                    is_declared=self._is_declared(type_name),
                )
                self._ledger.add(new_range, self._characters_max)
        del self.skips[:passed_count]
        self.first_skips = {type_name: offset for offset, type_name in reversed(self.skips)}

    # --- resent events, in the partition of a retry topic --------------------------------------------------------

    def begin_range(self, range_id: str, cursor: Cursor | None) -> None:
        """Note where the resent events of a range continue. With None, no copy of them can be taken."""
        self.cursors[range_id] = cursor

    def take_copy(self, taken: TakenCopy) -> None:
        """Note that the handler gets a resent event. The cursor after it is stored when a commit passes its offset."""
        self.cursors[taken.range_id] = taken.cursor
        self._taken_copies.append(taken)

    def has_just_taken(self, offset: int) -> bool:
        """Return whether the last resent event that was taken has this offset."""
        return bool(self._taken_copies) and self._taken_copies[-1].offset == offset

    def refuse_copy(self, offset: int) -> None:
        """Note that the handler does not get a resent event."""
        self.last_refused_offset = offset

    def keep_cursors(self, range_ids: Collection[str]) -> None:
        """Forget the cursors of all other ranges, because no commit of the group has these any more."""
        self._ledger.cursors = {key: cursor for key, cursor in self._ledger.cursors.items() if key in range_ids}
        self.cursors = {key: cursor for key, cursor in self.cursors.items() if key in range_ids}

    def has_room_for_cursor(self, skipped: SkippedRange) -> bool:
        """Return whether the metadata can hold one more cursor, also if all that move grow to the end of `skipped`."""
        largest = Cursor(skipped.end, skipped.skipped_count)
        all_cursors = self._ledger.cursors | dict.fromkeys([*self.cursors, skipped.id], largest)
        return len(Ledger(cursors=all_cursors).encode()) <= FEW_CHARACTERS_MAX
