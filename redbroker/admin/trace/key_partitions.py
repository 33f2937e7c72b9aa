"""The partitions that the default partitioners of Kafka's clients choose for a key."""

import zlib
from collections.abc import Iterable

from redbroker.wire.partitioner import choose_partition

FNV_OFFSET_BASIS = 0x811C9DC5
FNV_PRIME = 0x01000193


def list_key_partitions(keys: Iterable[bytes], partition_count: int) -> set[int]:
    """Return where these keys go with murmur2 (Java, the SDK), CRC-32 (librdkafka) and FNV-1a (Sarama, kafka-go)."""
    partitions = set()
    for key in keys:
        partitions.add(choose_partition(key, partition_count))
        partitions.add(zlib.crc32(key) % partition_count)
        partitions.add(abs(_hash_fnv1a(key)) % partition_count)
    return partitions


def _hash_fnv1a(key: bytes) -> int:
    """Return the FNV-1a hash of a key, as a signed number of 32 bits."""
    state = FNV_OFFSET_BASIS
    for byte in key:
        state = ((state ^ byte) * FNV_PRIME) & 0xFFFFFFFF
    return int.from_bytes(state.to_bytes(4, "big"), "big", signed=True)
