"""Objects are read as they were written, and damage is noticed."""

import uuid

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.base.errors import KafkaError
from redbroker.engine.log.partitions import AbortedRange
from redbroker.features.tier.log_object import (
    BLOCK_BYTES,
    HEAD_BYTES,
    ObjectWriter,
    check_blocks,
    read_head,
)
from redbroker.wire.records import Record, build_batch, iter_batch_headers
from tests.support.repetitions import quick_examples

TOPIC = uuid.UUID(int=7)
sizes = st.lists(st.integers(0, 2 * BLOCK_BYTES), min_size=1, max_size=12)


def a_batch(size: int, count: int = 1, time: int = 5) -> bytes:
    return build_batch([Record(i, time, b"", bytes(size if i == 0 else 0), []) for i in range(count)])


@quick_examples(20)
@given(sizes, st.integers(0, 1_000))
def test_each_block_has_whole_batches_in_their_order(batch_sizes: list[int], aborted_count: int) -> None:
    writer = ObjectWriter(TOPIC, 3, 9)
    offset = 100
    for number, size in enumerate(batch_sizes):
        writer.add(a_batch(size, 2, time=number), offset, offset + 2)
        offset += 2
    aborted = [AbortedRange(number, 100, 100 + number) for number in range(aborted_count)]
    data, written = writer.finish(aborted)

    head = read_head(memoryview(data)[:HEAD_BYTES])
    if isinstance(head, int):
        assert aborted_count > 200
        head = read_head(memoryview(data)[:head])
    assert head == written
    assert not isinstance(head, int)
    assert (head.topic_id, head.partition, head.leader_epoch, head.next_offset) == (TOPIC, 3, 9, offset)
    assert list(head.aborted) == aborted
    assert head.blocks[-1].end == len(data)
    found = []
    for index, block in enumerate(head.blocks):
        batches = memoryview(data)[block.position : block.end]
        check_blocks([block], batches)
        headers = list(iter_batch_headers(batches))
        assert len(headers) == 1 or block.nbytes <= BLOCK_BYTES
        assert headers[0].base_offset == block.first_offset
        assert head.get_block_end_offset(index) == headers[-1].base_offset + 2
        assert block.max_timestamp == max(header.max_timestamp for header in headers)
        found += headers
    assert [header.base_offset for header in found] == list(range(100, offset, 2))
    assert {header.partition_leader_epoch for header in found} == {9}
    for wanted in range(100, offset):
        index = head.find_block_index(wanted)
        assert head.blocks[index].first_offset <= wanted < head.get_block_end_offset(index)


@given(st.integers(0, HEAD_BYTES + 500), st.integers(1, 255))
def test_each_changed_byte_is_noticed(position: int, change: int) -> None:
    writer = ObjectWriter(TOPIC, 0, 1)
    writer.add(a_batch(1_000), 0, 1)
    data, written = writer.finish()
    used = 52 + 28 + 4  # the fixed part, one block, the checksum; zeros follow
    if used <= position < HEAD_BYTES:
        return
    data[position] ^= change
    try:
        head = read_head(memoryview(data))
        check_blocks(written.blocks, memoryview(data)[HEAD_BYTES:])
    except KafkaError as error:
        assert "damaged" in error.message
    else:
        assert isinstance(head, int), "a head that is longer than the object is noticed by its reader"


@pytest.mark.parametrize("data", [b"", b"RBLOG", b"PAR1" + bytes(100), b"RBLOG\0\0\x02" + bytes(100)])
def test_other_files_are_rejected(data: bytes) -> None:
    with pytest.raises(KafkaError, match="does not begin like an object"):
        read_head(data)
