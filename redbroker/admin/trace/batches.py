"""Finds the matches of a trace in stored batches, and decodes as little as possible for that."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.records.payload import Payload
from redbroker.wire.records import ATTRIBUTES_AT, CODEC_BITS, read_header

if TYPE_CHECKING:
    from redbroker.admin.trace.query import Matcher
    from redbroker.engine.log.log import StoredBatch
    from redbroker.wire.records import Record

CODEC_AT = ATTRIBUTES_AT + 1
"""The second byte of the attributes has the codec."""
SINGLE_DECODE_COST = 4
"""Finding and decoding one record takes as long as so many records that are decoded together."""
RECORDS_MAX = 2_000_000
"""Batches with more records are not searched: only finding where each record begins would take over a second."""


def select_candidates(batches: Sequence[StoredBatch], needles: Sequence[bytes]) -> list[StoredBatch]:
    """Return the batches that may have a match: those that are compressed, or whose bytes contain a needle."""
    # Each batch may have only one record. So they are searched together, and the loops that run for each stay tight.
    all_bytes = b"".join([stored.batch for stored in batches])
    offsets = {stored.base_offset for stored in batches if stored.batch[CODEC_AT] & CODEC_BITS}
    if len(offsets) == len(batches):
        return list(batches)
    for needle in needles:
        if needle in all_bytes:
            offsets |= {stored.base_offset for stored in batches if needle in stored.batch}
    return [stored for stored in batches if stored.base_offset in offsets] if offsets else []


def iter_candidates(stored: StoredBatch, matcher: Matcher, bytes_max: int) -> Iterator[Record]:
    """Yield the records of a batch that may match, in the order of their offsets.

    Raises KafkaError if the batch is damaged, or decompresses to more than `bytes_max`.

    These are the records whose bytes contain one of the matcher's needles. With many hits, it is faster to decode and
    yield all.
    """
    if read_header(stored.batch).control:
        return
    payload = Payload.decompress(stored, bytes_max, RECORDS_MAX)
    needles = [needle for needle in matcher.needles if needle in payload.data]
    if not needles:
        return
    if any(payload.data.count(needle) * SINGLE_DECODE_COST > payload.header.count for needle in needles):
        yield from payload.decode_all()
        return
    indexes = set()
    for needle in needles:
        hit = payload.data.find(needle)
        while hit >= 0:
            index = bisect_right(payload.starts, hit) - 1
            indexes.add(index)
            hit = payload.data.find(needle, payload.starts[index + 1])
    for index in sorted(indexes):
        yield payload.decode_at(index)
