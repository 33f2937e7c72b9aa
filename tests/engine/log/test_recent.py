"""The newest records in a worker's memory: the same bytes as from Redis, within limits of memory and time."""

import asyncio
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from redbroker.engine.log import recent
from redbroker.engine.log.recent import Recent, RecentRecords
from redbroker.wire.records import Record, build_batch, with_offset
from tests.support.repetitions import quick_and_long

BATCHES = st.lists(st.tuples(st.integers(1, 3), st.sampled_from((0, 10, 3_000, 20_000))), min_size=1, max_size=40)


class Filled:
    """Appended batches, and the same ones as `with_offset` writes them for consumers."""

    def __init__(self, batches: list[tuple[int, int]], bytes_max: int = 1 << 30) -> None:
        self.records = RecentRecords(bytes_max)
        self.recent = Recent()
        self.expected: list[tuple[int, int, bytes]] = []
        for count, size in batches:
            self.add(count, size)

    def add(self, count: int, size: int, epoch: int = 7, skipped: int = 0) -> None:
        offset = (self.expected[-1][1] if self.expected else 5) + skipped
        batch = build_batch([Record(place, 1, None, bytes(size)) for place in range(count)])
        self.expected.append((offset, offset + count, b"".join(with_offset(batch, offset, epoch))))
        self.records.add(self.recent, epoch, offset, [memoryview(bytearray(batch))])

    def read(self, offset: int, limit: int, nbytes: int) -> bytes:
        slices = self.recent.read(offset, limit, nbytes)
        assert all(each.records for each in slices)
        return b"".join(each.batches for each in slices)

    def has(self, offset: int) -> bool:
        return self.recent.has(offset)


@pytest.mark.parametrize("examples", quick_and_long(50, 200))
def test_slices_are_the_bytes_that_consumers_get_from_redis(examples: int) -> None:
    @settings(max_examples=examples)
    @example([(1, 10), (1, 3_000), *[(1, 10)] * 14], 0, 120, 500)  # the next run begins with a batch that would fit
    @given(BATCHES, st.integers(0, 120), st.integers(0, 120), st.sampled_from((0, 500, 4_000, 10_000, 100_000)))
    def check_example(batches: list[tuple[int, int]], skipped: int, readable: int, nbytes: int) -> None:
        async def check() -> None:
            filled = Filled(batches)
            end = filled.expected[-1][1]
            offset = min(5 + skipped, end - 1)
            limit = min(offset + readable, end)
            expected = b""
            for _, next_offset, batch in filled.expected:
                if offset < next_offset <= limit:
                    if expected and len(expected) + len(batch) > nbytes:
                        break
                    expected += batch
            assert filled.read(offset, limit, nbytes) == expected

        asyncio.run(check())

    check_example()


async def test_after_a_gap_or_a_new_epoch_only_later_records_are_there() -> None:
    filled = Filled([(2, 10)])
    filled.add(1, 10, skipped=3)  # another worker has appended three
    assert not filled.has(5) and not filled.has(9) and filled.has(10)
    filled.add(1, 10, epoch=8)
    assert not filled.has(10) and filled.has(11)
    filled.expected.pop()
    filled.add(1, 20_000, epoch=7)  # the late reply of an append before the failover
    assert filled.has(11) and len(filled.read(11, 12, 1 << 20)) < 1_000


@pytest.mark.parametrize("size", [10, 3_000, 20_000])
async def test_the_oldest_records_leave_first(size: int) -> None:
    filled = Filled([(1, size)] * 200, bytes_max=150_000)
    offsets = [offset for offset, _, _ in filled.expected if filled.has(offset)]
    assert offsets[-1] == filled.expected[-1][0] and offsets == list(range(offsets[0], offsets[-1] + 1))
    assert (len(offsets) < 200) == (size > 10)
    assert filled.records.nbytes <= 150_000


@pytest.mark.virtual_time
async def test_records_leave_after_some_minutes(monkeypatch: Any) -> None:
    monkeypatch.setattr(recent, "KEPT_S", 0.05)
    filled = Filled([(1, 10), (1, 20_000)])
    await asyncio.sleep(0.03)
    filled.add(1, 20_000)
    assert filled.has(5) and filled.has(7)
    await asyncio.sleep(0.04)
    assert not filled.has(6) and filled.has(7)
    await asyncio.sleep(0.05)
    assert not filled.has(7) and filled.records.nbytes == 0


async def test_a_batch_does_not_keep_a_larger_frame() -> None:
    filled = Filled([])
    batch = build_batch([Record(0, 1, None, bytes(20_000))])
    frame = bytearray(batch) + bytes(1 << 20)
    filled.records.add(filled.recent, 7, 5, [memoryview(frame)[: len(batch)]])
    [part] = filled.recent.read(5, 6, 1 << 20)
    assert len(part.batches) == len(part.batches.obj)


async def test_what_cannot_be_read_needs_no_memory() -> None:
    """Two workers append to a partition in turn. Each forgets its records when the other one has appended."""
    filled = Filled([])
    for _ in range(1_000):
        filled.add(1, 10, skipped=1)
    assert filled.records.nbytes < 10_000


async def test_a_small_batch_behind_a_large_one_needs_little_memory() -> None:
    filled = Filled([(1, 100_000), (1, 10)])
    assert filled.records.nbytes < 110_000


async def test_many_small_batches_of_one_call_leave_no_memory_unused() -> None:
    filled = Filled([])
    batch = build_batch([Record(0, 1, None, bytes(15_000))])
    for offset in range(0, 100, 5):
        filled.records.add(filled.recent, 7, offset, [batch] * 5)
    assert filled.records.nbytes == 100 * len(batch) + 20 * recent.OVERHEAD_BYTES


@pytest.mark.parametrize("size", [10, 6_000, 20_000])
async def test_batches_of_one_call_get_their_own_offsets_and_a_late_reply_changes_nothing(size: int) -> None:
    filled = Filled([(3, 10)])
    batch = build_batch([Record(index, 1, None, bytes(size)) for index in range(2)])
    filled.records.add(filled.recent, 8, 2, [batch] * 3)  # a failover has truncated the log
    filled.records.add(filled.recent, 8, 0, [batch])
    assert filled.read(2, 8, 1 << 20) == b"".join(b"".join(with_offset(batch, offset, 8)) for offset in (2, 4, 6))


@pytest.mark.virtual_time
async def test_records_also_leave_a_cache_that_has_been_empty() -> None:
    filled = Filled([])
    for _ in range(2):
        filled.add(1, 10)
        await asyncio.sleep(recent.KEPT_S + 1)
        assert filled.records.nbytes == 0
