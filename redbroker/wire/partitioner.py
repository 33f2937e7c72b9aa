"""Chooses the partition of a key as Kafka's Java client does, so that all clients use the same partition.

The hash is murmur2 with Kafka's seed, as in `Utils.murmur2` and `BuiltInPartitioner`. librdkafka uses CRC-32 by default
(`consistent_random`): set `partitioner=murmur2_random` there to get the same partitions.
"""

SEED = 0x9747B28C
MULTIPLIER = 0x5BD1E995
MASK_32 = 0xFFFFFFFF


def murmur2(data: bytes) -> int:
    """Return the unsigned 32-bit murmur2 hash of the bytes."""
    length = len(data)
    state = SEED ^ length
    words_end = length & ~3  # rounded down to whole words of four bytes
    for start in range(0, words_end, 4):
        word = (int.from_bytes(data[start : start + 4], "little") * MULTIPLIER) & MASK_32
        word = ((word ^ (word >> 24)) * MULTIPLIER) & MASK_32
        state = ((state * MULTIPLIER) & MASK_32) ^ word
    if tail := data[words_end:]:
        state = ((state ^ int.from_bytes(tail, "little")) * MULTIPLIER) & MASK_32
    state = ((state ^ (state >> 13)) * MULTIPLIER) & MASK_32
    return state ^ (state >> 15)


def choose_partition(key: bytes, partitions: int) -> int:
    """Return the partition that Kafka's Java client chooses for a key, in a topic with this number of partitions."""
    return (murmur2(key) & 0x7FFFFFFF) % partitions
