"""Chooses the partition of a record: by its key, as the Java clients do, or one partition for a while (KIP-794).

A key is hashed with murmur2, so all Kafka clients put the records of a key into the same partition. Records without a
key go to one partition until `STICK_BYTES` were sent to it or a batch of it is full. So batches are large, and a
producer of few records still uses all partitions. The next partition is the one of two random ones with fewer queued
bytes; this avoids the partitions of a Redis node that is down.
"""

import functools
import random
from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.wire.partitioner import choose_partition

if TYPE_CHECKING:
    from redbroker.client.producer.partition_queue import PartitionQueue


STICK_BYTES = 16 * 1024
"""Kafka's default `batch.size`, after which its own producer changes the partition."""

CACHED_KEY_BYTES_MAX = 64

_cached_partition_of = functools.lru_cache(maxsize=16_384)(choose_partition)


def choose_partition_for_key(key: bytes, partitions: int) -> int:
    """Return the partition of a key, as Kafka's Java client chooses it. Results for short keys are cached."""
    return (
        _cached_partition_of(key, partitions) if len(key) <= CACHED_KEY_BYTES_MAX else choose_partition(key, partitions)
    )


def choose_sticky_queue(queues: Sequence[PartitionQueue], current: int) -> PartitionQueue:
    """Return the queue that gets the next records without a key, and reset its `sticky_bytes`.

    Two queues are drawn at random, and the one with fewer queued bytes is chosen. This avoids partitions whose server
    is slow or down. The partition `current` is chosen again only if it is the only one.
    """
    count = len(queues)
    chosen = queues[0]
    if count > 1:
        # Move forward by a random distance below `count`, with wrap-around. That reaches all but `current`.
        first = queues[(current + 1 + random.randrange(count - 1)) % count]
        second = queues[(current + 1 + random.randrange(count - 1)) % count]
        chosen = first if first.queued_bytes <= second.queued_bytes else second
    chosen.sticky_bytes = 0
    return chosen
