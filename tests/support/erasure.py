"""The referee of erasure: searches all stored bytes, and compares the records that stay. It uses no RedBroker code.

    before = read_stored(valkey)
    …erase the key b"ann"…
    assert find_in_redis(valkey, b"ann", b"Ann Smith") == []
    assert find_in_bucket(folder, b"ann", b"Ann Smith") == []
    assert read_stored(valkey) == without(before, lambda topic, record: record.key == b"ann")

The search recognises a batch by its checksum, wherever it is, and decompresses it with kafka-python. So it also finds
batches that Redis has only marked as deleted.
"""

import re
import struct
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from kafka.record.default_records import DefaultRecordBatch

HEADER_BYTES = 61
MAGIC_AT = 16
BATCH_START = re.compile(rb"(?=\x02....\x00[\x00-\x3f][\x00-\x7f])", re.DOTALL)
"""The magic byte, a checksum, the attributes, and the first byte of lastOffsetDelta."""
LOG_KEY = re.compile(rb".*:\{(.+):(\d+)\}:log")


class StoredRecord(NamedTuple):
    """A record as kafka-python reads it."""

    offset: int
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]
    timestamp: int


class StoredLog(NamedTuple):
    """A partition in Redis. `records` begin at `start`, and include those of aborted and open transactions."""

    start: int
    end: int
    records: list[StoredRecord]


Stored = dict[tuple[str, int], StoredLog]


def decode_records(batch: bytes, last_offset: int | None = None) -> list[StoredRecord]:
    """The records of a batch, which ends at `last_offset` or else has its offsets in its header. None of a marker."""
    parsed = DefaultRecordBatch(batch)
    assert parsed.validate_crc()
    if parsed.is_control_batch:
        return []
    shift = 0 if last_offset is None else last_offset - parsed.last_offset_delta - parsed.base_offset
    return [
        StoredRecord(record.offset + shift, record.key, record.value, tuple(record.headers), record.timestamp)
        for record in parsed
    ]


def find_batches(data: bytes) -> Iterator[bytes]:
    """Each part of `data` that is a record batch with a correct checksum."""
    for match in BATCH_START.finditer(data, MAGIC_AT):
        start = match.start() - MAGIC_AT
        [length] = struct.unpack_from(">i", data, start + 8)
        end = start + 12 + length
        if start + HEADER_BYTES <= end <= len(data) and DefaultRecordBatch(data[start:end]).validate_crc():
            yield data[start:end]


def find_in_bytes(data: bytes, *secrets: bytes) -> list[bytes]:
    """The secrets that are in `data`: as they are, or in a record of a compressed batch."""
    parts = [data]
    for batch in find_batches(data):
        if DefaultRecordBatch(batch).compression_type:
            for record in decode_records(batch):
                parts += [record.key or b"", record.value or b""]
                parts += [name.encode() + (value or b"") for name, value in record.headers]
    everything = b"\n".join(parts)
    return [secret for secret in secrets if secret in everything]


def find_in_redis(server: Any, *secrets: bytes) -> list[bytes]:
    """The secrets that are in a snapshot of a real server (`servers.Server`)."""
    server.command("CONFIG", "SET", "rdbcompression", "no")
    server.command("SAVE", timeout_s=60)
    path = server.directory / "dump.rdb"
    data = path.read_bytes()
    path.unlink()  # the server would load it after a restart
    return find_in_bytes(data, *secrets)


def find_in_bucket(objects: Path | Iterable[bytes], *secrets: bytes) -> list[bytes]:
    """The secrets that are in a bucket: in any file below a folder, or in the contents of its objects."""
    if isinstance(objects, Path):
        objects = [path.read_bytes() for path in objects.rglob("*") if path.is_file()]
    found = {secret for data in objects for secret in find_in_bytes(data, *secrets)}
    return [secret for secret in secrets if secret in found]


def read_stored(server: Any) -> Stored:
    """All logs in a server, real or virtual, by topic and partition. Logs without an offset are left out."""
    logs = {}
    for state_key in server.command("KEYS", "*}:state"):
        log_key = state_key.removesuffix(b"state") + b"log"
        match = LOG_KEY.fullmatch(log_key)
        if match is None or server.command("TYPE", state_key) not in (b"hash", "hash"):
            continue
        start, end = (int(field or 0) for field in server.command("HMGET", state_key, "start", "next"))
        records = []
        for entry_id, (_, batch) in server.command("XRANGE", log_key, "-", "+"):
            last_offset = int(entry_id.partition(b"-")[2])
            records += [record for record in decode_records(batch, last_offset) if record.offset >= start]
        if end:
            logs[match[1].decode(), int(match[2])] = StoredLog(start, end, records)
    return logs


def without(stored: Stored, is_erased: Callable[[str, StoredRecord], bool]) -> Stored:
    """What must be stored after an erasure. `is_erased` gets the name of a topic, and one of its records."""
    expected = {}
    for (topic, partition), log in stored.items():
        records = [record for record in log.records if not is_erased(topic, record)]
        expected[topic, partition] = log._replace(records=records)
    return expected
