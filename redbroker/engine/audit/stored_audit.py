"""The newest lines of the audit logs of all workers and consoles, in Redis. The console shows them.

    add ─► a queue in this process ─► run ─► rb-security:{meta}:audit_PART ─► read

`add` never waits and never fails. Each part has its own limit, in the queue and in Redis, so that frequent events do
not replace rare ones. See docs/internals/decisions/0035-stored-audit-log.md.
"""

import asyncio
import contextlib
import enum
import logging
import secrets
import time
from collections import deque
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

import orjson

from redbroker.base.anyio_scopes import shield_from_scopes
from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat_after
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.keys import SecurityKeys
    from redbroker.engine.storage import Argument, Storage


log = logging.getLogger(__name__)


class Part(enum.StrEnum):
    """A part of the stored log. Its name is that of its key."""

    SECURITY = "audit_security"
    """Changes of users, ACLs and quotas."""
    CLIENTS = "audit_clients"
    """Other changes by Kafka clients and in the console."""
    COMMANDS = "audit_commands"
    """Other changes by commands and apps. Apps can write any number of notes."""
    OFFSETS = "audit_offsets"
    """Offsets that Kafka clients have moved. Some do this all the time."""
    DENIED = "audit_denied"
    LOGINS = "audit_logins"
    ALLOWED = "audit_allowed"


KIB = 1_024
BYTES_MAX = {
    Part.SECURITY: 768 * KIB,
    Part.CLIENTS: 1_536 * KIB,
    Part.COMMANDS: 1_024 * KIB,
    Part.OFFSETS: 512 * KIB,
    Part.DENIED: 512 * KIB,
    Part.LOGINS: 256 * KIB,
    Part.ALLOWED: 256 * KIB,
}
"""With the list of writers, this is less than 5 MiB."""
CHANGE_PARTS = (Part.SECURITY, Part.CLIENTS, Part.COMMANDS, Part.OFFSETS)
"""These are also stored when Redis is full, because that is when people delete something."""
WRITERS_MAX = 500
BATCH_BYTES = 64 * KIB
FIELDS_MAX = 16
NAME_CHARACTERS_MAX = 40
VALUE_CHARACTERS_MAX = 500
READ_LINES = 500
"""So many are read with one call."""
GATHER_S = 0.1
"""The pause after a write, in which the next batch grows."""
RETRY_S_MAX = 5.0
FINISH_TIMEOUT_S = 2.0
"""How long a process that stops tries to store its last lines."""
DROPPED = "dropped"
"""The event of a line that counts those for which the queue had no room."""


class Line(NamedTuple):
    """An event, and how often it has happened."""

    time_ms: int
    repeats: int
    fields: dict[str, str]

    def truncate(self) -> Line:
        """Return the line as it is stored: with limited numbers of fields and characters. An app can write any size."""
        kept_fields = islice(self.fields.items(), FIELDS_MAX)
        shortened = {name[:NAME_CHARACTERS_MAX]: value[:VALUE_CHARACTERS_MAX] for name, value in kept_fields}
        return self._replace(fields=shortened)

    def pack(self) -> bytes:
        """Return the line as JSON for Redis."""
        packed = orjson.dumps(tuple(self.truncate()))
        # Copy the bytes to an object of their exact size, because each result of orjson holds at least 1 KiB.
        return bytes(memoryview(packed))

    @classmethod
    def unpack(cls, packed: bytes) -> Line:
        """Return the line of this JSON. A later version may add values."""
        time_ms, repeats, fields, *_ = orjson.loads(packed)
        return cls(int(time_ms), int(repeats), {name: str(value) for name, value in fields.items()})


def estimate_memory(packed: bytes) -> int:
    """Return the most bytes that Redis needs for a line.

    Its allocator rounds sizes up by at most a quarter, and a line of 2 KiB needs as much again for the stream's index.
    """
    return len(packed) * 3 // 2 + 64


class _Queue:
    """The lines of one part that are not in Redis yet. If there are too many, the oldest are dropped, and counted."""

    def __init__(self, bytes_max: int) -> None:
        self.lines: deque[tuple[bytes, int]] = deque()  # with the number of lines that each stands for
        self.batch: list[bytes] = []
        """What is being sent. It stays the same until Redis has confirmed it."""
        self.batch_number = 0
        """Grows with each batch, so that Redis recognises one that is sent again."""
        self.send_lock = asyncio.Lock()
        self.bytes_max = bytes_max
        self._bytes = 0
        self._dropped_count = 0

    def __len__(self) -> int:
        return len(self.lines) + len(self.batch)

    def add(self, packed: bytes) -> None:
        """Add a line. If the queue is too large then, drop the oldest lines and count them."""
        self._append(packed, count=1)
        while self._bytes > self.bytes_max:
            _, count = self._pop()
            self._dropped_count += count

    def begin_batch(self) -> None:
        """Move about `BATCH_BYTES` of the oldest lines to `batch`. If lines were dropped, queue a line that says so."""
        now_ms = time.time_ns() // 1_000_000
        if self._dropped_count:
            # This line is queued last. Redis removes the oldest lines, so the waiting ones could otherwise push it out.
            self._append(Line(now_ms, self._dropped_count, {"event": DROPPED}).pack(), count=self._dropped_count)
            self._dropped_count = 0
        bytes_after_batch = self._bytes - BATCH_BYTES
        while self.lines and self._bytes > bytes_after_batch:
            packed, _ = self._pop()
            self.batch.append(packed)
        # Redis keeps the last batch number of a limited number of writers, to detect a batch that is sent twice. A time
        # as the number lets it forget those writers first that have been silent for the longest time.
        self.batch_number = max(self.batch_number + 1, now_ms)

    def _append(self, packed: bytes, count: int) -> None:
        self.lines.append((packed, count))
        self._bytes += estimate_memory(packed)

    def _pop(self) -> tuple[bytes, int]:
        """Remove the oldest line. Return it, and the number of lines that it stands for."""
        packed, count = self.lines.popleft()
        self._bytes -= estimate_memory(packed)
        return packed, count


class StoredAudit:
    """Stores the lines of this process, and reads those of all."""

    def __init__(self, storage: Storage, keys: SecurityKeys) -> None:
        self._storage = storage
        self._keys = keys
        self._writer_id = secrets.token_hex(8)
        self._queues = {part: _Queue(BYTES_MAX[part]) for part in Part}
        self._added = asyncio.Event()
        self.problem = ""
        """Why lines wait in this process, or an empty string."""

    @property
    def waiting_count(self) -> int:
        """The number of lines that Redis has not confirmed."""
        return sum(map(len, self._queues.values()))

    def add(self, part: Part, line: Line) -> None:
        """Store a line soon."""
        self._queues[part].add(line.pack())
        self._added.set()

    async def run(self) -> None:
        """Store the lines that are added, with a pause after each write that grows after failures. Never returns."""
        backoff = Backoff(GATHER_S, RETRY_S_MAX)

        async def store() -> None:
            self._added.clear()
            if await self.send():
                backoff.failures = 0
            else:
                self._added.set()
            await backoff.sleep()

        await repeat_after("The storing of the audit log", store, self._added.wait)

    async def finish(self) -> None:
        """Store the last lines, also if the task is cancelled."""
        with shield_from_scopes(), contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FINISH_TIMEOUT_S):
                while self.waiting_count and await self.send():
                    pass
        if self.waiting_count:
            log.warning(
                "%d lines of the audit log are not in Redis, so the console will not show them.", self.waiting_count
            )

    async def send(self) -> bool:
        """Store the lines that wait now. Returns False if some must be sent again."""
        problem = ""
        for part in Part:
            try:
                await self._send_part(part)
            except KafkaError as error:
                problem = error.message
        if problem and not self.problem:
            log.warning("The audit log cannot be stored for the console, and is only written here: %s", problem)
        self.problem = problem  # so one outage logs one warning
        return not problem

    async def _send_part(self, part: Part) -> None:
        """Store the waiting lines of one part, batch by batch. After a KafkaError, the next call repeats the batch."""
        queue = self._queues[part]
        keys = (getattr(self._keys, part), self._keys.audit_writers)
        async with queue.send_lock:
            # Enough batches for a full queue. The limit keeps a steady flow of lines from starving the other parts.
            batches_max = queue.bytes_max // BATCH_BYTES + 2
            for _ in range(batches_max):
                if not queue:
                    return
                if not queue.batch:
                    queue.begin_batch()
                writer = f"{self._writer_id} {part}"
                also_when_full = part in CHANGE_PARTS
                args: list[Argument] = [writer, queue.batch_number, WRITERS_MAX, queue.bytes_max, int(also_when_full)]
                for packed in queue.batch:
                    args += (estimate_memory(packed), packed)
                await self._storage.run(script("store_audit"), keys, args)
                queue.batch = []

    async def read(self, part: Part) -> tuple[list[Line], bool]:
        """Return the lines of a part in the order of their arrival, and whether older ones were removed."""
        key = getattr(self._keys, part)
        start_id = b"-"
        lines: list[Line] = []
        older_removed = False
        lines_max = BYTES_MAX[part] // estimate_memory(b"")
        for page_index in range(lines_max // READ_LINES + 1):
            entries = await self._storage.call(key, "XRANGE", key, start_id, "+", "COUNT", READ_LINES)
            if page_index == 0 and entries:
                first_id, _ = entries[0]
                older_removed = first_id != b"1-0"  # the ID of the first line that a part ever gets
            for _, fields in entries:
                _first_name, _first_value, _second_name, packed, *_ = fields
                with contextlib.suppress(ValueError, TypeError, AttributeError):  # not stored by RedBroker
                    lines.append(Line.unpack(bytes(packed)))
            if len(entries) < READ_LINES:
                break
            last_id, _ = entries[-1]
            start_id = b"(" + last_id
        return lines, older_removed
