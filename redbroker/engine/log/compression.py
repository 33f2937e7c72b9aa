"""Compresses batches for a topic. `auto`: the batches of a partition only while that makes them smaller.

Small batches shrink little and cost as much as large ones, so they are never compressed. After a batch that does not
shrink (images, encrypted or compressed values) the next 4 are stored uncompressed, after the next failure 16, then 64.

The codec is gzip, because it is the only one that every Kafka client reads without another package.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from redbroker.wire.compression import NAMES
from redbroker.wire.records import batch_of_payload

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic


CODEC = "gzip"
LEVEL = 1
SMALL_BYTES = 1_024
SIZE_RATIO_MAX = 0.9
"""A batch that compression leaves larger than this share is stored uncompressed, which is cheaper to read."""
SKIPPED_MAX = 64


class AutoCompression:
    """Learns from the batches of one partition whether compression makes them smaller."""

    __slots__ = ("_skip", "_skipped")

    def __init__(self) -> None:
        self._skip = 0
        self._skipped = 0

    def should_try(self, nbytes: int) -> bool:
        """Whether to compress a batch of `nbytes`."""
        if nbytes < SMALL_BYTES:
            return False
        if self._skipped < self._skip:
            self._skipped += 1
            return False
        return True

    def pays(self, before: int, after: int) -> bool:
        """Whether a batch shrank enough from `before` to `after` bytes. Decides how many batches are skipped next."""
        pays = after < before * SIZE_RATIO_MAX
        self._skip = 0 if pays else min(SKIPPED_MAX, 4 * self._skip or 4)
        self._skipped = 0
        return pays


def compressed_batch(
    payload: bytes | bytearray,
    count: int,
    first_ms: int,
    max_ms: int,
    topic: Topic,
    compression: AutoCompression,
    codec: str = "auto",
    last_delta: int | None = None,
    **fields: Any,
) -> bytes:
    """Build a batch of `count` encoded records. The topic's compression.type overrides `codec`.

    `last_delta` is the offset of the last record in the batch, if the offsets have gaps.

    A batch that compression makes too large for the topic (random bytes grow) stays uncompressed. With `auto`, so does
    a batch that does not shrink enough. `fields` are for `batch_of_payload`.
    """
    level = topic.codec_level
    if topic.codec is not None:
        codec = NAMES[topic.codec]
    last_delta = count - 1 if last_delta is None else last_delta
    auto = codec == "auto"
    if auto:
        codec = CODEC if compression.should_try(len(payload)) else "none"
        level = LEVEL
    batch = batch_of_payload(payload, count, last_delta, first_ms, max_ms, codec, level=level, **fields)
    if codec != "none" and (
        len(batch) > topic.max_message_bytes or (auto and not compression.pays(len(payload), len(batch)))
    ):
        return batch_of_payload(payload, count, last_delta, first_ms, max_ms, **fields)
    return batch
