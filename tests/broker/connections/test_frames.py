"""Frames are complete however their bytes arrive, and the announced size needs no memory."""

import random
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.broker.connections.frames import FIRST_BYTES, GROWTH, FrameReader

pytestmark = pytest.mark.slow


FRAME_BYTES_MAX = 1 << 24


def feed(reader: FrameReader, data: bytes, pieces: list[int]) -> list[bytes]:
    """Receive `pieces[i]` bytes at a time like an event loop, or fewer if the buffer is smaller."""
    frames: list[bytes] = []
    pos = 0
    step = 0
    while pos < len(data) and not reader.broken_reason:
        buffer = reader.get_buffer()
        nbytes = min(len(buffer), pieces[step % len(pieces)], len(data) - pos)
        buffer[:nbytes] = data[pos : pos + nbytes]
        pos = pos + nbytes
        step = step + 1
        frames += map(bytes, reader.take_frames(nbytes))
    return frames


@given(
    st.lists(st.binary(min_size=8, max_size=300), max_size=20),
    st.lists(st.integers(1, 400), min_size=1, max_size=5),
    st.integers(4, 128),
)
def test_frames_are_complete_regardless_of_how_bytes_arrive(
    frames: list[bytes], pieces: list[int], scratch: int
) -> None:
    reader = FrameReader(memoryview(bytearray(scratch)), FRAME_BYTES_MAX)
    data = b"".join(struct.pack(">i", len(frame)) + frame for frame in frames)
    assert feed(reader, data, pieces) == frames
    assert not reader.has_unfinished_frame
    assert reader.held_bytes == 0


def test_connections_can_share_one_scratch_buffer() -> None:
    scratch = memoryview(bytearray(64))
    readers = [FrameReader(scratch, FRAME_BYTES_MAX) for _ in range(5)]
    sent = [[bytes([65 + number]) * (8 + 7 * n) for n in range(20)] for number in range(5)]
    streams = [b"".join(struct.pack(">i", len(frame)) + frame for frame in frames) for frames in sent]
    got: list[list[bytes]] = [[] for _ in readers]
    chance = random.Random(1)
    while any(streams):
        number = chance.randrange(5)
        nbytes = min(chance.randint(1, 40), len(streams[number]))
        piece = streams[number][:nbytes]
        streams[number] = streams[number][nbytes:]
        got[number] += feed(readers[number], piece, [nbytes])
    assert got == sent


def test_a_returned_frame_is_not_overwritten() -> None:
    reader = FrameReader(memoryview(bytearray(64)), FRAME_BYTES_MAX)
    reader.get_buffer()[:12] = struct.pack(">i", 8) + b"A" * 8
    [frame] = reader.take_frames(12)  # `feed` would copy it
    feed(reader, struct.pack(">i", 8) + b"B" * 8, [64])
    assert frame == b"A" * 8


def test_a_large_frame_is_received_in_growing_buffers() -> None:
    reader = FrameReader(memoryview(bytearray(1 << 16)), FRAME_BYTES_MAX)
    frame = random.Random(2).randbytes(9_000_000)
    [got] = feed(reader, struct.pack(">i", len(frame)) + frame, [1 << 15, 70_000])
    assert got == frame


def test_the_buffer_of_a_frame_grows_with_the_received_bytes() -> None:
    reader = FrameReader(memoryview(bytearray(1 << 16)), 1 << 30)
    feed(reader, struct.pack(">i", 1 << 30) + b"x" * 10, [1 << 16])
    arrived = 10
    while arrived < 20_000_000:
        buffer = reader.get_buffer()
        assert arrived + len(buffer) == reader.held_bytes <= max(FIRST_BYTES, GROWTH * arrived)
        nbytes = min(len(buffer), 100_000)
        reader.take_frames(nbytes)
        arrived += nbytes


@given(st.integers(-(2**31), 2**31 - 1).filter(lambda size: not 8 <= size <= 1_000))
def test_an_invalid_size_ends_the_stream_after_the_earlier_frames(size: int) -> None:
    reader = FrameReader(memoryview(bytearray(4_096)), 1_000)
    good = struct.pack(">i", 8) + b"A" * 8
    assert feed(reader, good + struct.pack(">i", size) + good, [4_096]) == [b"A" * 8]
    assert str(size) in reader.broken_reason


@pytest.mark.parametrize(
    ("received", "reason"),
    [
        (b"GET / HTTP/1.1\r\n", "http_port"),
        (b"*1\r\n$4\r\nPING\r\n", "storage_url"),
        (b"\x16\x03\x01\x02\x00\x01", "TLS"),
    ],
)
def test_clients_with_another_protocol_are_named(received: bytes, reason: str) -> None:
    reader = FrameReader(memoryview(bytearray(4_096)), FRAME_BYTES_MAX)
    assert feed(reader, received, [1]) == []
    assert reason in reader.broken_reason
