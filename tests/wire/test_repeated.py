"""The compiled loops accept only what the long way stores unchanged, and do the same as the loops in Python."""

import struct
import time
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from redbroker.base.errors import KafkaError
from redbroker.broker.api import produce
from redbroker.engine.metadata.producer_ids import TRANSACTIONAL_FROM
from redbroker.engine.metadata.topic import Topic
from redbroker.wire.records import Record, build_batch, crc32c
from redbroker.wire.repeated import compiled, place_in_python
from redbroker.wire.schema import NULL_UUID
from tests.support.repetitions import quick_examples
from tests.support.tools import need_compiled
from tests.support.worker import request_frame

need_compiled(compiled)

API = produce.API
Data = API.request.struct("topic_data")
Part = API.request.struct("topic_data.partition_data")
NOW_MS = int(time.time() * 1000)
FIELDS = {  # position and format of each field that a client can get wrong
    "base_offset": (0, ">q"),
    "length": (8, ">i"),
    "magic": (16, ">b"),
    "attributes": (21, ">h"),
    "last_offset_delta": (23, ">i"),
    "first_timestamp": (27, ">q"),
    "max_timestamp": (35, ">q"),
    "producer_id": (43, ">q"),
    "producer_epoch": (51, ">h"),
    "base_sequence": (53, ">i"),
    "count": (57, ">i"),
}
VALUES = (-1, 0, 1, 2, 3, 4, 8, 16, 32, 120, 200, NOW_MS, NOW_MS - 61_000, NOW_MS + 7_200_000, TRANSACTIONAL_FROM)
TOPICS = [
    Topic("t", UUID(int=7), 2, configs)
    for configs in ({}, {"compression.type": "gzip"}, {"cleanup.policy": "compact"}, {"max.message.bytes": "150"})
]
RECORDS = st.lists(
    st.builds(
        Record,
        offset=st.just(0),
        timestamp=st.sampled_from((-1, 0, NOW_MS, NOW_MS - 5, NOW_MS + 7_200_000)),
        key=st.none() | st.binary(max_size=3),
        value=st.none() | st.binary(max_size=60),
        headers=st.just(()) | st.just((("h", b"v"),)),
    ),
    min_size=1,
    max_size=4,
)


def batch_of(records: list[Record], codec: str, wrong: dict[str, int], cut: int, checksum: bool) -> bytes:
    """A batch with some wrong fields, but usually the right checksum."""
    numbered = [each._replace(offset=place) for place, each in enumerate(records)]
    batch = bytearray(build_batch(numbered, codec=codec))
    for name, value in wrong.items():
        at, format_ = FIELDS[name]
        low = -(1 << 8 * struct.calcsize(format_) - 1)
        struct.pack_into(format_, batch, at, (value - low) % (-2 * low) + low)
    batch = batch[: len(batch) - cut]
    if checksum:
        struct.pack_into(">I", batch, 17, crc32c(memoryview(batch)[21:]))
    return bytes(batch)


def stored_unchanged(topic: Topic, batch: bytes, version: int) -> bool:
    """Whether the long way stores this batch at once, and without changes."""
    request = API.Request(acks=1, timeout_ms=1, topic_data=[])
    try:
        append = produce.check_batch(topic, Part(0, batch), request, version)
        return not produce.needs_thread(append, NOW_MS) and produce.convert_batch(append, NOW_MS).batch is batch
    except KafkaError:
        return False


def repeat_of(topic: Topic, version: int) -> tuple[Any, ...]:
    """What `RepeatedProduce` passes for requests of this topic."""
    frame = frame_with(topic, [], 0, version)
    codecs = (31 if topic.codec is None else 1 << topic.codec) & (31 if version >= 7 else 15)
    around = frame[8 : -3 if version >= 9 else -4]
    return (
        frame[:4],
        around,
        version >= 9,
        topic.partitions,
        topic.compacted,
        codecs,
        topic.max_message_bytes,
        TRANSACTIONAL_FROM,
        crc32c,
    )


def frame_of(topic: Topic, batch: bytes, number: int, version: int) -> bytes:
    """A request for one batch."""
    return frame_with(topic, [(0, batch)], number, version)


def frame_with(topic: Topic, batches: list[tuple[int, bytes]], number: int, version: int) -> bytes:
    """A request with these partitions and batches."""
    data = Data(topic.name, NULL_UUID, [Part(partition, batch) for partition, batch in batches])
    return request_frame(API, version, number, acks=1, timeout_ms=1, topic_data=[data])


def read(frames: list[Any], version: int = 9) -> tuple[Any, ...]:
    """Return what the compiled loop reads of requests for the first topic."""
    return compiled.read_repeated(frames, repeat_of(TOPICS[0], version), NOW_MS, NOW_MS)


@pytest.mark.slow
@quick_examples(200)
@settings(max_examples=1_500, deadline=None)
@given(
    topic=st.sampled_from(TOPICS),
    version=st.sampled_from((5, 8, 9, 12)),
    records=RECORDS,
    codec=st.sampled_from(("none", "none", "gzip", "zstd")),
    wrong=st.dictionaries(st.sampled_from(sorted(FIELDS)), st.sampled_from(VALUES), max_size=2),
    cut=st.sampled_from((0, 0, 0, 1, 30)),
    checksum=st.sampled_from((True, True, True, False)),
)
def test_a_batch_is_accepted_only_if_the_long_way_stores_it_unchanged(
    topic: Topic, version: int, records: list[Record], codec: str, wrong: dict[str, int], cut: int, checksum: bool
) -> None:
    batch = batch_of(records, codec, wrong, cut, checksum)
    newest_ms = NOW_MS + topic.timestamp_after_max_ms
    frames: list[object] = [frame_of(topic, batch, 5, version)]
    requests, batches, _, count, _ = compiled.read_repeated(frames, repeat_of(topic, version), NOW_MS, newest_ms)
    only_codec = batch[21] == 0 and batch[22] < 8  # Kafka ignores unknown attributes; the compiled loop leaves them
    if only_codec and stored_unchanged(topic, batch, version):
        assert (requests, batches, count) == ([(5, 0)], {0: [batch]}, len(records) if "count" not in wrong else count)
    else:
        assert (requests, batches, count) == ([], {}, 0)


@quick_examples(100)
@settings(max_examples=500, deadline=None)
@given(st.data())
def test_a_frame_with_other_bytes_is_left_to_the_long_way(data: Any) -> None:
    batch = build_batch([Record(0, NOW_MS, None, b"v" * 100)])
    version = data.draw(st.sampled_from((5, 9)))
    frame = bytearray(frame_with(TOPICS[0], [(1, batch), (0, batch)], 1, version))
    assert read([frame], version) == ([(1, 1, 0)], {1: [batch], 0: [batch]}, 2, 2, 2 * len(batch))
    at = data.draw(st.integers(0, len(frame) - 1))
    changed = frame[:at] + bytes([data.draw(st.integers(0, 255))]) + frame[at + 1 :]
    shorter = frame[: data.draw(st.integers(0, len(frame) - 1))]
    for each in (changed, shorter):
        requests, batches, *_ = read([each], version)
        for number, *partitions in requests:  # the correlation id, a partition or a leader epoch may have changed
            found = [(partition, batches[partition].pop(0)) for partition in partitions]
            assert frame_with(TOPICS[0], found, 0, version)[8:] == each[8:]
            assert number == int.from_bytes(each[4:8], "big", signed=True)
            assert set(partitions) <= {0, 1}
            assert [found_batch[16:] for _, found_batch in found] == [batch[16:]] * 2


@pytest.mark.parametrize("wrong", [(2, None), (-1, None), (1, b""), (1, bytes(100))])
def test_one_wrong_batch_leaves_its_whole_request_to_the_long_way(wrong: tuple[int, bytes | None]) -> None:
    batch = build_batch([Record(0, NOW_MS, None, b"v")])
    partition, wrong_batch = wrong
    second = [(0, batch), (partition, batch if wrong_batch is None else wrong_batch)]
    frames = [frame_with(TOPICS[0], batches, 7, 9) for batches in ([(0, batch)], second, [(0, batch)])]
    assert read(frames) == ([(7, 0)], {0: [batch]}, 1, 1, len(batch))


def test_the_number_of_batches_that_are_read_together_has_a_limit() -> None:
    batch = build_batch([Record(0, NOW_MS, None, b"v")])
    frames = {count: frame_with(TOPICS[0], [(0, batch)] * count, 1, 9) for count in (1, 512, 1_025)}
    assert read([frames[512], frames[512], frames[1]])[2] == 1_024
    assert read([frames[1_025]])[2] == 0


def test_batches_with_and_without_a_producer_id_are_not_returned_together() -> None:
    records = [Record(0, NOW_MS, None, b"v")]
    plain = build_batch(records)
    idempotent = build_batch(records, producer_id=7, producer_epoch=0, base_sequence=0)
    for first, second in ((plain, idempotent), (idempotent, plain)):
        frames: list[object] = [frame_of(TOPICS[0], each, 1, 9) for each in (first, first, second, first)]
        assert read(frames)[1] == {0: [first, first]}
        assert read([frame_with(TOPICS[0], [(0, first), (1, second)], 1, 9)])[1] == {}


def test_only_small_batches_are_read_together() -> None:
    batches = [build_batch([Record(0, NOW_MS, None, bytes(size))]) for size in (600_000, 600_000, 100, 100)]
    frames: list[object] = [frame_of(TOPICS[0], batch, 1, 9) for batch in batches]
    assert [len(read(frames[at:])[0]) for at in range(4)] == [1, 3, 2, 1]


@quick_examples(20)
@given(st.lists(RECORDS, min_size=1, max_size=6), st.integers(0, 1 << 40), st.integers(0, 1 << 30))
def test_batches_are_placed_as_in_python(groups: list[list[Record]], offset: int, epoch: int) -> None:
    batches: list[Any] = [
        build_batch([each._replace(offset=place) for place, each in enumerate(group)]) for group in groups
    ]
    results = []
    for place in (place_in_python, compiled.place_batches):
        buffer = bytearray(sum(map(len, batches)) + 9)
        results.append((place(memoryview(buffer), 9, batches, offset, epoch, 3), buffer))
    assert results[0] == results[1]


def test_batches_that_do_not_fit_are_an_error() -> None:
    batch = build_batch([Record(0, 1, None, b"v")])
    for at, size in ((0, len(batch) - 1), (1, len(batch)), (-1, 500), (600, 500)):
        with pytest.raises(ValueError, match="does not fit"):
            compiled.place_batches(memoryview(bytearray(size)), at, [batch], 0, 0, 0)
