"""The history of a run: one file of JSON lines, to which every process appends.

A line is one operation. Its clock is the system's monotonic one, which all processes of a machine share.

    {"at": 81.25, "by": "aiokafka-0", "f": "send", "type": "invoke", "log": "t:0", "values": [v, …]}
    {"at": 81.26, "by": "aiokafka-0", "f": "send", "type": "ok",     "log": "t:0", "values": [v, …], "offsets": [o, …]}
    …                                              fail (not stored), info (unknown), with "error"
    {"by": "reader-1", "f": "poll",  "type": "ok", "log": "t:0", "records": [[offset, epoch or -1, value], …]}
    {"by": "reader-1", "f": "jump",  "type": "info", "log": "t:0", "why": "…"}     seek, reset or rebalance
    {"by": "…",        "f": "open",  "type": "ok", "role": "writer", "acks": -1, "idempotent": true}
    {"by": "…",        "f": "open",  "type": "ok", "role": "reader", "mode": "assign" | "subscribe", "group": "…"}
    {"by": "final",    "f": "end",   "type": "ok", "log": "t:0", "start": 0, "end": 900, "complete": true}
    {"by": "final",    "f": "committed", "type": "ok", "log": "t:0", "group": …,"offset": 9, "epoch": 3, "epoch_end": 9}
    {"by": "txn-0",    "f": "transaction", "type": "invoke", "commit": true, "values": {"t:0": [v, …], "t:1": [v, …]}}
    {"by": "probe-0",  "f": "stable", "type": "ok", "log": …, "worker": …, "epoch": 3, "stable": 7, "high_watermark": 9}
    {"by": "member-0", "f": "delete", "type": "ok", "log": "t:0", "start": 40}     earlier records are deleted by now
    {"by": "nemesis",  "f": "fault", "type": "invoke" | "ok", "id": 7, "name": "kill-master", "target": "…"}
    {"by": "nemesis",  "f": "move",  "type": "ok", "ending": "cancelled", "slots": [7, …], "kinds": ["groups", …]}

A `transaction` line is written before the producer sends the request to commit or abort. The line of a chain also has
its `group`, and `inputs`: for each output log, the log and the offsets that its values come from.

Values are unique: `<writer>:<log>:<number>`, numbered in the order they were sent. What is stored is `payload(value)`,
so that a reader detects a damaged record and writes it as `!<damaged value>`.
"""

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, BinaryIO
from zlib import crc32

import orjson

FILLER = b"0123456789abcdef" * 8
PAYLOAD_BYTES = 100


def payload(value: str) -> bytes:
    """The bytes stored for a value: itself, its checksum, and filler."""
    head = b"%s|%08x|" % (value.encode(), crc32(value.encode()))
    return head + FILLER[: PAYLOAD_BYTES - len(head)]


def value_of(stored: bytes | None) -> str:
    """The value of stored bytes; `!…` if they are damaged."""
    value = (stored or b"").partition(b"|")[0].decode(errors="replace")
    return value if stored == payload(value) else f"!{stored!r:.80}"


class History:
    """Writes the operations of one process. Each line is one `write`, so that lines of several processes never mix."""

    def __init__(self, path: Path, by: str) -> None:
        self.by = by
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)

    def add(self, f: str, type_: str, **words: Any) -> None:
        """Append one operation with the current time."""
        line = {"at": round(time.monotonic(), 5), "by": self.by, "f": f, "type": type_, **words}
        self.write(orjson.dumps(line) + b"\n")

    def write(self, line: bytes) -> None:
        """Append a line."""
        os.write(self._file, line)

    def close(self) -> None:
        """Close the file."""
        os.close(self._file)


def read_history(path: Path) -> Iterator[dict[str, Any]]:
    """All operations in order, without an incomplete last line."""
    with path.open("rb") as lines:
        yield from read_new_lines(lines)


def read_new_lines(history: BinaryIO) -> Iterator[dict[str, Any]]:
    """The operations from the position of an open history on. An incomplete last line remains for the next call."""
    for line in history:
        if not line.endswith(b"\n"):
            history.seek(-len(line), os.SEEK_CUR)
            return
        yield orjson.loads(line)
