"""Compresses batches for a topic. `auto`: the batches of a partition only while that makes them smaller.

Small batches shrink little and cost as much as large ones, so they are never compressed. After a batch that does not
shrink (images, encrypted or compressed values) the next 4 are stored uncompressed, after the next failure 16, then 64.

The codec is gzip, because it is the only one that every Kafka client reads without another package.
"""

from typing import TYPE_CHECKING, Any

from redbroker.wire.compression import CODEC_NAMES
from redbroker.wire.records import build_batch_from_payload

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

    __slots__ = ("_batches_to_skip", "_skipped")

    def __init__(self) -> None:
        self._batches_to_skip = 0
        self._skipped = 0

    def should_try(self, nbytes: int) -> bool:
        """Return whether to compress the next batch, which has `nbytes`.

        Small batches are never compressed. After a batch that did not shrink, a number of batches are skipped; this
        method counts them.
        """
        if nbytes < SMALL_BYTES:
            return False
        if self._skipped < self._batches_to_skip:
            self._skipped += 1
            return False
        return True

    def judge_result(self, before: int, after: int) -> bool:
        """Return whether a batch shrank enough from `before` to `after` bytes.

        Also decide how many of the next batches stay uncompressed: none after a success, and more after each failure.
        """
        shrank_enough = after < before * SIZE_RATIO_MAX
        if shrank_enough:
            self._batches_to_skip = 0
        else:
            self._batches_to_skip = min(SKIPPED_MAX, max(4, 4 * self._batches_to_skip))
        self._skipped = 0
        return shrank_enough


def build_compressed_batch(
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

    `last_delta` is the offset of the last record relative to the first one. It is needed only if the offsets have gaps.
    `fields` are passed on to `build_batch_from_payload`.

    The batch stays uncompressed if it would be too large for the topic after compression (random bytes grow). With the
    codec `auto`, it also stays uncompressed if it does not shrink enough.
    """
    level = topic.codec_level
    if topic.codec is not None:
        codec = CODEC_NAMES[topic.codec]
    if last_delta is None:
        last_delta = count - 1
    is_auto = codec == "auto"
    if is_auto:
        codec = CODEC if compression.should_try(len(payload)) else "none"
        level = LEVEL
    batch = build_batch_from_payload(payload, count, last_delta, first_ms, max_ms, codec, level=level, **fields)
    if codec == "none":
        return batch
    too_large = len(batch) > topic.max_message_bytes
    if too_large or (is_auto and not compression.judge_result(before=len(payload), after=len(batch))):
        return build_batch_from_payload(payload, count, last_delta, first_ms, max_ms, **fields)
    return batch
