"""Chooses the partition of a record: by its key, as the Java clients do, or one partition for a while (KIP-794).

A key is hashed with murmur2, so all Kafka clients put the records of a key into the same partition. Records without a
key go to one partition until `STICK_BYTES` were sent to it or a batch of it is full. So batches are large, and a
producer of few records still uses all partitions. The next partition is the one of two random ones with fewer queued
bytes; this avoids the partitions of a Redis node that is down.
"""

from __future__ import annotations

import functools
import random
from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.wire.partitioner import partition_of

if TYPE_CHECKING:
    from redbroker.client.producer.partition_queue import PartitionQueue


STICK_BYTES = 16 * 1024
"""Kafka's default `batch.size`, after which its own producer changes the partition."""

CACHED_KEY_BYTES_MAX = 64

_cached = functools.lru_cache(maxsize=16_384)(partition_of)


def partition_of_key(key: bytes, partitions: int) -> int:
    """The partition of a key. Results for short keys are cached."""
    return _cached(key, partitions) if len(key) <= CACHED_KEY_BYTES_MAX else partition_of(key, partitions)


def next_sticky(queues: Sequence[PartitionQueue], current: int) -> PartitionQueue:
    """The queue for the next records without a key; not that of partition `current`, if there are others."""
    others = len(queues) - 1
    chosen = queues[0]
    if others:
        one, two = (queues[(current + 1 + random.randrange(others)) % (others + 1)] for _ in range(2))
        chosen = one if one.queued_bytes <= two.queued_bytes else two
    chosen.sticky_bytes = 0
    return chosen
