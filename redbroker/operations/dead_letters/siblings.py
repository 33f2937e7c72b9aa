"""Finds siblings: dead letters of one topic that a single resent record repairs, so that it is sent only once.

Each group that fails on a record writes its own dead letter. A record that is appended to its topic again reaches all
these groups. A record that is sent to one group repairs only the dead letters of that group.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Sequence
from hashlib import blake2b
from typing import TYPE_CHECKING

from redbroker.app.retries import format_origin
from redbroker.base.resent_header import read_original_position
from redbroker.base.retry_topics import RESUME_HEADERS
from redbroker.operations.dead_letters.letters import DeadLetter, read_dead_letters, resolve_span

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.log.offset_ranges import OffsetRanges
    from redbroker.engine.metadata.topic import Topic

COMPARED_MAX = 100_000
COMPARED_BYTES_MAX = 256 << 20

Position = tuple[int, int]
"""A partition and an offset."""


class Siblings:
    """The positions of the dead letters of a topic, by the record that would be sent for them."""

    def __init__(self, *, only_failed_group: bool) -> None:
        self._only_failed_group = only_failed_group
        self._positions = defaultdict[bytes, list[Position]](list)
        self.note = ""
        """A warning if the topic has too many dead letters to compare them all."""

    def identify(self, dead_letter: DeadLetter) -> bytes:
        """Return a hash that is equal for siblings: of the original record, its key and value, and who receives it.

        The original of a resent record is the first one. So a record that fails again gets no more copies each time.
        """
        record = dead_letter.record
        history = dead_letter.history
        if dict(record.headers).get(RESUME_HEADERS[0]):  # a stream can make equal parts of a record, and needs each
            return b"%d:%d" % (dead_letter.partition, record.offset)
        original = read_original_position(record, history.topic) or format_origin(history).encode()
        receiver = f"{dead_letter.source}/{history.group}".encode() if self._only_failed_group else None
        digest = blake2b(digest_size=16)
        for part in (original, receiver, record.key, record.value):
            digest.update(b"-" if part is None else b"%d:%b" % (len(part), part))
        return digest.digest()

    def take(self, dead_letter: DeadLetter) -> list[Position]:
        """Return the positions of the siblings of a dead letter, without its own. Later calls return none of them."""
        own_position = (dead_letter.partition, dead_letter.record.offset)
        positions = self._positions.pop(self.identify(dead_letter), [])
        return [position for position in positions if position != own_position]

    async def load(
        self, cluster: Cluster, topic: Topic, closed: Sequence[OffsetRanges], included: Collection[Position]
    ) -> None:
        """Read the open dead letters of a topic, and the closed ones at the positions `included`."""
        starts, ends = await resolve_span(cluster, topic, positions=())
        for partition, start in starts.items():
            first_open = _find_first_open(closed[partition], start, ends[partition])
            included_offsets = [offset for index, offset in included if index == partition and offset >= start]
            starts[partition] = min([first_open, *included_offsets])
        count = 0
        nbytes = 0
        async for dead_letter in read_dead_letters(cluster, topic, (starts, ends)):
            position = (dead_letter.partition, dead_letter.record.offset)
            if dead_letter.record.offset in closed[dead_letter.partition] and position not in included:
                continue
            if count >= COMPARED_MAX or nbytes >= COMPARED_BYTES_MAX:
                self.note = (
                    f"{topic.name} has too many open dead letters to compare them all."
                    " So a record that has several dead letters may be sent once for each."
                )
                return
            self._positions[self.identify(dead_letter)].append(position)
            count += 1
            nbytes += len(dead_letter.record.value or b"")


def _find_first_open(closed: OffsetRanges, start: int, end: int) -> int:
    """Return the first offset from `start` on that is not closed, or `end`."""

    def has_open_up_to(offset: int) -> bool:
        return closed.count(start, offset + 1) <= offset - start

    return start + bisect_left(range(start, end), True, key=has_open_up_to)
