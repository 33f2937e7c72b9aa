"""Builds the Kafka requests of the raw clients. They do not use RedBroker's codec, so that the load never changes.

Formats: Kafka protocol guide (ApiVersions v0, Produce v10, Fetch v16) and KIP-98 (record batch v2).
"""

import socket
import struct
import time

from fastcrc.crc32 import iscsi

CLIENT_ID = b"bench"


def frame(payload: bytes) -> bytes:
    """The payload with its length."""
    return struct.pack(">i", len(payload)) + payload


def api_versions_request() -> bytes:
    """An ApiVersions v0 request."""
    return frame(struct.pack(">hhih", 18, 0, 1, len(CLIENT_ID)) + CLIENT_ID)


def unsigned_varint(value: int) -> bytes:
    """Kafka's UNSIGNED_VARINT."""
    out = bytearray()
    while value > 127:
        out.append(value & 127 | 128)
        value >>= 7
    out.append(value)
    return bytes(out)


def varint(value: int) -> bytes:
    """Kafka's VARINT (zigzag)."""
    return unsigned_varint(value << 1 if value >= 0 else (-value << 1) - 1)


def record_batch(value: bytes, records: int) -> bytes:
    """An uncompressed record batch v2 with equal records without keys."""
    now_ms = int(time.time() * 1000)
    content = b""
    for number in range(records):
        body = b"\x00" + varint(0) + varint(number) + varint(-1) + varint(len(value)) + value + varint(0)
        content += varint(len(body)) + body
    covered = struct.pack(">hiqqqhii", 0, records - 1, now_ms, now_ms, -1, -1, -1, records) + content
    tail = struct.pack(">ibI", -1, 2, iscsi(covered)) + covered
    return struct.pack(">qi", 0, len(tail)) + tail


def flexible_request(api: int, version: int, body: bytes) -> bytes:
    """A request whose API has flexible versions."""
    return frame(struct.pack(">hhih", api, version, 7, len(CLIENT_ID)) + CLIENT_ID + b"\x00" + body + b"\x00")


def compact(value: bytes) -> bytes:
    """Kafka's COMPACT_STRING and COMPACT_RECORDS."""
    return unsigned_varint(len(value) + 1) + value


def produce_request(topic: str, partition: int, batch: bytes) -> bytes:
    """A Produce v10 request for one partition, with acks=all."""
    data = compact(topic.encode()) + b"\x02" + struct.pack(">i", partition) + compact(batch) + b"\x00"
    return flexible_request(0, 10, b"\x00" + struct.pack(">hi", -1, 30_000) + b"\x02" + data + b"\x00")


def produce_error_at(topic: str) -> int:
    """The position of the partition's error code in the response to `produce_request`."""
    # length, correlation id, header tags, topics length, name length and name, partitions length, index
    return 4 + 4 + 1 + 1 + 1 + len(topic.encode()) + 1 + 4


def receive(connection: socket.socket) -> memoryview:
    """The next response, without its length."""
    size = int.from_bytes(_receive(connection, 4), "big")
    return _receive(connection, size)


def _receive(connection: socket.socket, size: int) -> memoryview:
    data = memoryview(bytearray(size))
    at = 0
    while at < size:
        if not (count := connection.recv_into(data[at:])):
            raise ConnectionError("the broker closed a connection")
        at += count
    return data


def fetch_request(topic_id: bytes, partition: int, offset: int) -> bytes:
    """A Fetch v16 request for one partition, with the limits of librdkafka."""
    limits = struct.pack(">iiibii", 500, 1, 50 << 20, 0, 0, -1)
    wanted = struct.pack(">iiqiqib", partition, -1, offset, -1, -1, 1 << 20, 0)
    return flexible_request(1, 16, limits + b"\x02" + topic_id + b"\x02" + wanted + b"\x00\x01\x01")


def fetched(answer: memoryview, offset: int) -> tuple[int, int]:
    """The high watermark, and the offset after the last whole batch, in a response to `fetch_request`."""
    at = 4 + 1 + 4 + 2 + 4 + 1 + 16 + 1 + 4  # until the error code of the partition
    error, watermark = struct.unpack_from(">hq", answer, at)
    if error:
        raise RuntimeError(f"error code {error} in a response")
    size, at = read_unsigned_varint(answer, at + 2 + 8 + 8 + 8)  # aborted transactions: none
    size, at = read_unsigned_varint(answer, at + 4)
    end = at + size - 1
    while at + 61 <= end:
        first, length = struct.unpack_from(">qi", answer, at)
        at += 12 + length
        if at > end:  # Kafka ends a response within a batch
            break
        (last,) = struct.unpack_from(">i", answer, at - length + 11)
        if first > offset:
            raise RuntimeError(f"the records after offset {offset} are missing")
        offset = first + last + 1
    return watermark, offset


def read_unsigned_varint(data: memoryview, at: int) -> tuple[int, int]:
    """An UNSIGNED_VARINT, and the position after it."""
    value = 0
    shift = 0
    while True:
        byte = data[at]
        at += 1
        value |= (byte & 127) << shift
        if byte < 128:
            return value, at
        shift += 7
