"""Types that the SDK's clients share: records, headers, committed offsets."""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from redbroker.base.types import ConsumerRecord

__all__ = ["ConsumerRecord", "EncodedHeaders", "Headers", "OffsetAndMetadata", "Partitioner", "Sent"]

Headers = Sequence[tuple[str, bytes | str | None]] | Mapping[str, bytes | str | None]
"""Headers of a record as callers pass them; str values are stored as UTF-8."""

EncodedHeaders = tuple[tuple[str, bytes | None], ...]
"""Headers of a record as they are stored."""

Partitioner = Callable[[str, bytes | None, int], int]
"""`(topic, key, partitions) -> partition`, called for every record that names no partition."""


class Sent(NamedTuple):
    """The result of a send: where the record is stored, and its timestamp. With acks=0 the offset is unknown: -1."""

    topic: str
    partition: int
    offset: int
    timestamp_ms: int


class OffsetAndMetadata(NamedTuple):
    """A committed offset: that of the next record to read, with up to 4,096 characters of metadata.

    `leader_epoch` is that of the record before, or -1 if it is unknown. It lets a consumer detect that a failover has
    lost records.
    """

    offset: int
    metadata: str = ""
    leader_epoch: int = -1
