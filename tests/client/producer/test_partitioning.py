"""Records with a key go to the same partition as with Java clients. Others change their partition now and then."""

from types import SimpleNamespace
from typing import Any

from redbroker.client.producer.partitioning import choose_partition_for_key, choose_sticky_queue
from redbroker.wire.partitioner import choose_partition


def test_a_cached_partition_is_the_one_of_the_hash() -> None:
    for key in (b"", b"21", b"foobar", b"x" * 65):
        assert [choose_partition_for_key(key, count) for count in (1, 7, 7)] == [
            choose_partition(key, count) for count in (1, 7, 7)
        ]


def test_the_next_sticky_partition_is_a_new_one_with_few_queued_bytes() -> None:
    queues: list[Any] = [SimpleNamespace(queued_bytes=0, sticky_bytes=9) for _ in range(3)]
    queues[2].queued_bytes = 1_000_000
    chosen = [queues.index(choose_sticky_queue(queues, 0)) for _ in range(200)]
    assert 0 not in chosen
    assert chosen.count(1) > chosen.count(2) > 0
    assert queues[1].sticky_bytes == 0
    assert choose_sticky_queue(queues[:1], 0) is queues[0]
