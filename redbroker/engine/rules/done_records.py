"""The note in a commit's metadata that says which records after the committed offset are done. There is no I/O here.

While a record waits, no commit passes it, but records with other keys are handled. The note reads:

    all records before `end` are done, except those in `open_ranges`, and those of a key in `open_names` from its offset

So a key with any number of waiting records needs one entry, and so does a run of waiting records with any keys.
Clients that do not know the note read all records from the committed offset again, and skip none.

The note ends with the attempts that waiting records have used: `used_attempts.py`. Version 0.12.0 stops reading there.

If many records wait, the note is in a journal instead: `done_journal.py`. Readers use `group_position.py` for both.
"""

import base64
import hashlib
import itertools
import math
import zlib
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from redbroker.engine.rules.ranges import (
    Range,
    clip_ranges,
    encode_ranges,
    encode_varints,
    list_distances,
    read_offsets,
    read_ranges,
    read_varint,
)
from redbroker.engine.rules.skipped_events import PREFIX as LEDGER_PREFIX
from redbroker.engine.rules.used_attempts import NO_ATTEMPTS, AttemptsByOffset, encode_attempts, read_attempts

PREFIX = "done="
TERMINATOR = "\0"
"""Ends the note. Without it, confluent-kafka reads past the end of the metadata when it lists offsets."""
NAME_BYTES = 6
"""If two keys had the same name, records of one would be handled again. None would be skipped."""
UNPACKED_BYTES_MAX = 2 * 1024 * 1024


def name_key(key: bytes | None) -> bytes:
    """Return what stands for a record's key in `DoneRecords.open_names`."""
    return _hash(b"none" if key is None else b"key " + key)


def name_type(type_name: str) -> bytes:
    """Return what stands for a type of skipped events in `DoneRecords.open_types`."""
    return _hash(type_name.encode(errors="surrogatepass"))


class DoneRecords(NamedTuple):
    """The records of a partition that are done, although its committed offset has not passed them.

    leader_epoch  in which they were read. If a failover has truncated the log since, its later offsets mean nothing
    open_ranges   the start and the exclusive end of each, in order
    open_types    like `open_names`, for the events that were skipped: they count only when a commit passes them
    attempts      those that unfinished records have used, if their number is limited. These can also lie after `end`
    """

    end: int
    leader_epoch: int
    open_ranges: Sequence[Range]
    open_names: Mapping[bytes, int]
    open_types: Mapping[bytes, int]
    attempts: AttemptsByOffset = NO_ATTEMPTS

    def find_described_end(self) -> int:
        """Return the offset from which it says nothing: no record there is done, or has used an attempt."""
        return max(self.end, max(self.attempts, default=-1) + 1)

    def contains(self, offset: int, key: bytes | None) -> bool:
        """Return whether a record is done, or was skipped for its type.

        All records before `end` are, except those in `open_ranges`, and those of a key that waits: `open_names` has the
        hash of each such key, with its first offset that is not done.
        """
        if offset >= self.end:
            return False
        index = bisect_right(self.open_ranges, (offset, math.inf))
        if index and offset < self.open_ranges[index - 1][1]:
            return False
        return not self.open_names or offset < self.open_names.get(name_key(key), self.end)

    def cut_at(self, end: int) -> DoneRecords:
        """Return the note without what it says from `end` on."""
        attempts = {offset: used for offset, used in self.attempts.items() if offset < end}
        done_end = min(end, self.end)
        return self._replace(end=done_end, open_ranges=clip_ranges(self.open_ranges, 0, done_end), attempts=attempts)

    def continue_with(self, earlier: DoneRecords, position: int) -> DoneRecords:
        """Return this list of done records, which ends at `position`, continued with what `earlier` says of the rest.

        `earlier` was committed before, and reaches further than the partition has been read again. The `open_` fields
        say what is not done: ranges of offsets, and by hash the first such offset of a key or of a skipped type.
        The result has no attempts.
        """
        unread_ranges = [(max(start, position), end) for start, end in earlier.open_ranges if end > position]
        return DoneRecords(
            end=earlier.end,
            leader_epoch=earlier.leader_epoch,
            open_ranges=[*self.open_ranges, *unread_ranges],
            open_names={**_raise_to(earlier.open_names, position), **self.open_names},
            open_types={**_raise_to(earlier.open_types, position), **self.open_types},
        )

    def pack(self) -> str:
        """Return the note as ASCII without spaces, for `format_done`."""
        return base64.b64encode(zlib.compress(self.encode())).decode()

    def encode(self) -> bytes:
        """Return these done records as bytes, which `read_done` reads.

        The hashes of keys and types are sorted by their offsets, which are stored as small distances. The leader epoch
        is stored plus 1, because it can be -1.
        """
        names = sorted(self.open_names, key=self.open_names.__getitem__)
        types = sorted(self.open_types, key=self.open_types.__getitem__)
        parts = [
            encode_varints([self.end, self.leader_epoch + 1, len(self.open_ranges), len(names), len(types)]),
            encode_ranges(self.open_ranges),
            encode_varints(list_distances(self.open_names[name] for name in names)),
            encode_varints(list_distances(self.open_types[name] for name in types)),
        ]
        return b"".join([*parts, *names, *types, encode_attempts(self.attempts)])


def format_done(committed_offset: int, packed: str) -> str:
    """Return the word for the metadata. It names the offset, because a tool may move that and keep the metadata."""
    return f"{PREFIX}{committed_offset}:{packed}{TERMINATOR}"


def find_word(metadata: str, prefix: str) -> str | None:
    """Return the rest of the word in the metadata that begins with `prefix`, or None."""
    for word in _list_words(metadata):
        if word.startswith(prefix):
            return word.removeprefix(prefix).removesuffix(TERMINATOR)
    return None


def copy_done(metadata: str) -> str:
    """Return the words with the note and its journal, for another commit of the same offset; "" without any."""
    return " ".join(word for word in _list_words(metadata) if word.startswith(PREFIX))


def parse_done(committed_offset: int, metadata: str) -> DoneRecords | None:
    """Return which records after the committed offset are done, according to the metadata of the commit.

    None if it has no such list, or one that is damaged or was made for another offset.
    """
    packed = find_word(metadata, f"{PREFIX}{committed_offset}:")
    return None if packed is None else unpack_done(packed)


def unpack_done(packed: str) -> DoneRecords | None:
    """Undo `DoneRecords.pack`. Return None if the string is empty or damaged."""
    try:
        return read_done(iter(decompress(base64.b64decode(packed))))
    except ValueError:
        return None


def decompress(compressed: bytes) -> bytes:
    """Undo `zlib.compress`. Raises ValueError if the data is damaged or too large."""
    decompressor = zlib.decompressobj()
    try:
        data = decompressor.decompress(compressed, UNPACKED_BYTES_MAX)
    except zlib.error as error:
        raise ValueError("The note of done records is damaged.") from error
    if not decompressor.eof:
        raise ValueError("The note of done records is incomplete or too large.")
    return data


def read_done(data: Iterator[int]) -> DoneRecords:
    """Read which records are done, as `DoneRecords.encode` has written it. Raises ValueError if it ends early.

    The leader epoch is stored plus 1. The offsets of keys and types come first, and their hashes follow in that order.
    """
    end, next_epoch, range_count, name_count, type_count = [read_varint(data) for _ in range(5)]
    open_ranges = read_ranges(data, range_count)
    name_offsets = read_offsets(data, name_count)
    type_offsets = read_offsets(data, type_count)
    return DoneRecords(
        end=end,
        leader_epoch=next_epoch - 1,
        open_ranges=open_ranges,
        open_names={bytes(itertools.islice(data, NAME_BYTES)): offset for offset in name_offsets},
        open_types={bytes(itertools.islice(data, NAME_BYTES)): offset for offset in type_offsets},
        attempts=read_attempts(bytes(data)),
    )


def _list_words(metadata: str) -> list[str]:
    """Return the words before the ledger of skipped events, in which senders have chosen the names of types."""
    before_ledger, _, _ = (" " + metadata).partition(" " + LEDGER_PREFIX)
    return before_ledger.split(" ")


def _hash(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=NAME_BYTES).digest()


def _raise_to(offsets: Mapping[bytes, int], position: int) -> dict[bytes, int]:
    return {name: max(offset, position) for name, offset in offsets.items()}
