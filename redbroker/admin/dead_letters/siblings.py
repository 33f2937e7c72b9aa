"""Finds siblings: dead letters of one topic that a single resent record repairs, so that it is sent only once.

Each group that fails on a record writes its own dead letter. A record that is appended to its topic again reaches all
these groups. A record that is sent to one group repairs only the dead letters of that group.

A record that is appended to its topic also reaches stream applications. So it repairs its failed parts, too.
A corrected value always replaces the whole record.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence
from hashlib import blake2b
from typing import TYPE_CHECKING

from redbroker.admin.dead_letters.letters import DeadLetter, read_dead_letters, resolve_span
from redbroker.base.resent_header import read_original_position
from redbroker.base.retry_topics import KEPT_HEADER, RESUME_HEADERS
from redbroker.client.failure_headers import format_origin

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.log.offset_ranges import OffsetRanges
    from redbroker.engine.metadata.topic import Topic

COMPARED_MAX = 100_000
COMPARED_BYTES_MAX = 256 << 20
REPEATS_RESULTS = (
    "Results can come twice: a stream application has already processed parts of a record that is sent whole for"
    " another dead letter. To avoid that, first resend the dead letters of handlers with `redbroker dlq retry`."
)

Position = tuple[int, int]
"""A partition and an offset."""


class Siblings:
    """The positions of the dead letters of a topic, by the record that would be sent for them."""

    def __init__(self, *, only_failed_group: bool, is_corrected: bool) -> None:
        self._is_corrected = is_corrected
        self._only_failed_group = only_failed_group
        self._positions = defaultdict[bytes, list[Position]](list)
        self._part_positions = defaultdict[bytes, list[Position]](list)
        """The dead letters of failed parts, by the hash of their whole record."""
        self._sent_whole: set[bytes] = set()
        """The hashes of the whole records that this resend sends."""
        self._with_results: set[bytes] = set()
        """The hashes of the whole records that may have had results in a stream application before they failed."""
        self._without_results: set[bytes] = set()
        """The hashes of the records that have a dead letter without such a warning."""
        self.notes: set[str] = set()
        """Warnings about the dead letters that were loaded and taken so far."""

    def identify(self, dead_letter: DeadLetter) -> bytes:
        """Return a hash that is equal for siblings: dead letters that one resent record repairs together.

        It covers the original record, its key and value, and the group if only that one receives it. The original of a
        resent record is the first one. So a record that fails again gets no more copies each time.
        """
        record = dead_letter.record
        history = dead_letter.history
        is_failed_part = bool(dict(record.headers).get(RESUME_HEADERS[0]))
        if is_failed_part:  # it has no siblings: a stream application can make equal parts of a record, and needs each
            return b"%d:%d" % (dead_letter.partition, record.offset)
        original = read_original_position(record, history.topic) or format_origin(history).encode()
        receiver = f"{dead_letter.source}/{history.group}".encode() if self._only_failed_group else None
        digest = blake2b(digest_size=16)
        for part in (original, receiver, record.key, record.value):
            digest.update(b"-" if part is None else b"%d:%b" % (len(part), part))
        return digest.digest()

    def widen_to_whole_record(self, dead_letter: DeadLetter) -> DeadLetter:
        """Return the dead letter of a part as that of its whole record, if that is sent. Else, unchanged."""
        whole = self._find_whole(dead_letter)
        if whole and (self._is_corrected or self.identify(whole) in self._sent_whole):
            return whole
        return dead_letter

    def _find_whole(self, dead_letter: DeadLetter) -> DeadLetter | None:
        """Return the dead letter of a part without that part. None if a resent whole record does not repair it."""
        record = dead_letter.record
        is_part = bool(dict(record.headers).get(RESUME_HEADERS[0]))
        if not is_part or self._only_failed_group:
            return None
        headers = [(name, value) for name, value in record.headers if name not in RESUME_HEADERS]
        return dead_letter._replace(record=record._replace(headers=headers))

    def take(self, dead_letter: DeadLetter) -> list[Position]:
        """Remove and return the positions of the other dead letters that are repaired when this one is sent.

        These are the dead letters of the same record, and of its failed parts in stream applications. This adds a
        warning if such an application may repeat results because the record is also sent for another dead letter.
        """
        own_position = (dead_letter.partition, dead_letter.record.offset)
        digest = self.identify(dead_letter)
        if digest in self._with_results and digest in self._without_results:
            self.notes.add(REPEATS_RESULTS)
        positions = self._positions.pop(digest, []) + self._part_positions.pop(digest, [])
        return [position for position in positions if position != own_position]

    async def load(
        self,
        cluster: Cluster,
        topic: Topic,
        closed: Sequence[OffsetRanges],
        included: Collection[Position],
        is_sent: Callable[[DeadLetter], bool],
    ) -> None:
        """Read the dead letters of a topic, and group them by their record, so that `take` can find those of one.

        `closed` has for each partition the offsets that were resent or dismissed. These are left out, except at the
        positions `included`. `is_sent` returns whether the resend is to send a dead letter.

        If `included` has any, the resend sends only these. So only dead letters with their contents are compared.
        """
        contents = await _hash_contents_at(cluster, topic, included) if included else None
        count = 0
        nbytes = 0
        starts, ends = await resolve_span(cluster, topic, positions=())
        for partition, start in starts.items():
            first_open = _find_first_open(closed[partition], start, ends[partition])
            included_offsets = [offset for index, offset in included if index == partition and offset >= start]
            starts[partition] = min([first_open, *included_offsets])
        async for dead_letter in read_dead_letters(cluster, topic, (starts, ends)):
            position = (dead_letter.partition, dead_letter.record.offset)
            if dead_letter.record.offset in closed[dead_letter.partition] and position not in included:
                continue
            if count >= COMPARED_MAX or nbytes >= COMPARED_BYTES_MAX:
                self.notes.add(
                    f"{topic.name} has too many open dead letters to compare them all."
                    " So a record that has several dead letters may be sent once for each."
                )
                return
            count += 1
            nbytes += len(dead_letter.record.value or b"")
            if contents is None or _hash_content(dead_letter) in contents:
                self.add(dead_letter, is_sent=is_sent(dead_letter))

    def add(self, dead_letter: DeadLetter, *, is_sent: bool) -> None:
        """Compare a dead letter with the others from now on. `is_sent` is whether the resend is to send it.

        It is filed under the hash of its record, where `take` finds it. If only a part of the record has failed in a
        stream application, it is also filed under the hash of the whole record. `_with_results` gets the records from
        which such an application may have made results already: those with a failed part, or with `KEPT_HEADER`.
        """
        position = (dead_letter.partition, dead_letter.record.offset)
        digest = self.identify(dead_letter)
        self._positions[digest].append(position)
        if whole := self._find_whole(dead_letter):
            whole_digest = self.identify(whole)
            self._part_positions[whole_digest].append(position)
            self._with_results.add(whole_digest)
        elif dict(dead_letter.record.headers).get(KEPT_HEADER):
            self._with_results.add(digest)
        else:
            self._without_results.add(digest)
        if whole is None and is_sent:
            self._sent_whole.add(digest)


def _hash_content(dead_letter: DeadLetter) -> int:
    """Return a number that siblings have in common. It costs far less than `identify`."""
    return hash((dead_letter.record.key, dead_letter.record.value))


async def _hash_contents_at(cluster: Cluster, topic: Topic, positions: Collection[Position]) -> set[int]:
    letters = read_dead_letters(cluster, topic, await resolve_span(cluster, topic, positions))
    return {_hash_content(letter) async for letter in letters if (letter.partition, letter.record.offset) in positions}


def _find_first_open(closed: OffsetRanges, start: int, end: int) -> int:
    """Return the first offset from `start` on that is not closed, or `end`."""

    def has_open_up_to(offset: int) -> bool:
        return closed.count(start, offset + 1) <= offset - start

    return start + bisect_left(range(start, end), True, key=has_open_up_to)
