"""Keys get the same partition as in Kafka's clients."""

import pytest

from redbroker.wire.partitioner import choose_partition, murmur2

# From Kafka's UtilsTest.testMurmur2, which uses signed numbers.
VECTORS = {
    b"21": -973932308,
    b"foobar": -790332482,
    b"a-little-bit-long-string": -985981536,
    b"a-little-bit-longer-string": -1486304829,
    b"lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8": -58897971,
    b"abc": 479470107,
}


@pytest.mark.parametrize("data", VECTORS)
def test_the_hash_is_the_same_as_in_kafka(data: bytes) -> None:
    assert murmur2(data) == VECTORS[data] & 0xFFFFFFFF


def test_the_partition_is_the_same_as_in_kafka_python() -> None:
    from kafka.partitioner.default import murmur2 as kafkas

    for number in range(500):
        key = bytes(range(number % 37)) + str(number).encode()
        assert choose_partition(key, 7) == (kafkas(key) & 0x7FFFFFFF) % 7
