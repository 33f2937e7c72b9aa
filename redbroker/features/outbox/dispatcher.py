"""Sends the rows that the relay has read: keys concurrently, and the rows of one key in order.

An event is sent only when the one before it with the same key is stored. So the first copies are in order even with two
relays. A key is busy from its read until the table shows its outcome. Reads skip busy keys, and need not wait for them.
"""

import asyncio
import contextvars
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.progress import DueStep
from redbroker.features.outbox.database import Statements, describe_error
from redbroker.features.outbox.events import send_event
from redbroker.features.outbox.job_rows import RowPast
from redbroker.features.outbox.reader import BYTES_MAX, ROWS_MAX, Row, Skipped
from redbroker.features.outbox.relay_producer import is_fenced
from redbroker.features.outbox.sent_rows import SELECTED_ROWS, StoredRow, select_rows

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.features.outbox.ownership import Ownership
    from redbroker.features.outbox.repairs import Repairs

RETRY_MS = 5_000
HELD_ROWS_MAX = 10 * ROWS_MAX
HELD_BYTES_MAX = 4 * BYTES_MAX
"""With so many rows or bytes in memory, the relay reads no more."""
TOPIC_KEYS_MAX = ROWS_MAX // 2
TOPIC_BYTES_MAX = BYTES_MAX // 2
"""With so many keys or bytes being sent, a topic is skipped. So one that cannot be written leaves room for others."""

FAIL = f"UPDATE redbroker_outbox SET error = ?, retry_ms = NOW_MS + ? WHERE {SELECTED_ROWS}"
READ_FIRST_IDS = """SELECT key_hash, min(id) FROM redbroker_outbox
    WHERE key_hash IN ? AND NOT (id IN ?) GROUP BY key_hash"""


class BusyKey:
    """The rows of one key that are read and not stored. The first is being sent, or has failed with `error`."""

    task: asyncio.Task[None]

    def __init__(self, topic: str, failure_count: int) -> None:
        self.topic = topic
        self.failure_count = failure_count  # of the relay's statements, when the rows were read
        self.rows = deque[Row]()
        self.error: Exception | None = None
        self.is_slow = False  # whether `Dispatcher.send` has stopped waiting for it
        self.checked_row_id: int | None = None  # the first row when `make_room` last looked


class Dispatcher:
    """Sends rows while `may_send` returns true. `on_key_done` is called when a key has no more rows to send."""

    def __init__(
        self,
        declared: Declarations,
        sql: Statements,
        ownership: Ownership,
        repairs: Repairs,
        may_send: Callable[[], bool],
        on_key_done: Callable[[], None],
    ) -> None:
        self._declared = declared
        self._sql = sql
        self._ownership = ownership
        self._repairs = repairs
        self._may_send = may_send
        self._on_key_done = on_key_done
        self._busy_keys: dict[int, BusyKey] = {}  # by their hash, in the order of their start
        self._stored_rows: list[StoredRow] = []  # still in the outbox
        self.sent_count = 0

    @property
    def is_busy(self) -> bool:
        """Whether a key is busy."""
        return bool(self._busy_keys)

    @property
    def is_at_limit(self) -> bool:
        """Whether rows of keys that are not busy may have to wait, because memory or the share of a topic is full."""
        return not self._has_room() or bool(self._list_full_topics())

    @property
    def needs_release(self) -> bool:
        """Whether further rows wait for `release_done_keys`, because a key is done or memory is full."""
        return any(key.task.done() for key in self._busy_keys.values()) or not self._has_room()

    async def send(self, rows: list[Row], wait_s: float | None) -> None:
        """Begin to send rows, whose keys must not be busy. Wait until they are sent, but at most for `wait_s`."""
        new_keys: dict[int, BusyKey] = {}
        for row in rows:
            key_hash = row.event.ordinary_hash
            if key_hash not in new_keys:
                new_keys[key_hash] = BusyKey(row.event.topic, self._sql.failure_count)
            new_keys[key_hash].rows.append(row)
        for key in new_keys.values():
            # With an empty context: a span around the start of the app must not replace the traces of the events.
            key.task = start_own_task(self._send_in_order(key), context=contextvars.Context())
        self._busy_keys.update(new_keys)
        await _wait_for(new_keys.values(), wait_s)
        for key in new_keys.values():
            key.is_slow = not key.task.done()

    async def wait(self, wait_s: float | None) -> None:
        """Wait until no key has rows to send, but at most for `wait_s`."""
        await _wait_for(self._busy_keys.values(), wait_s)

    async def cancel(self) -> None:
        """Stop all sends. Their rows stay in the table."""
        await cancel_and_wait(*(key.task for key in self._busy_keys.values()))

    async def release_done_keys(self, *, marks_failures: bool = True) -> list[BusyKey]:
        """Write the outcomes to the table. Return the keys that are done, which are no longer busy.

        Stored rows leave the outbox. With `marks_failures`, a failed one gets its error, and the time of its retry.
        If the database fails, the next call writes all that again.
        """
        done_keys = {key_hash: key for key_hash, key in self._busy_keys.items() if key.task.done()}
        await self._keep_stored_rows()
        if marks_failures:
            await self._mark_failures(done_keys.values())
        for key_hash in done_keys:
            del self._busy_keys[key_hash]
        return list(done_keys.values())

    def make_room(self) -> bool:
        """Return whether more rows may be read.

        If memory is full, keys that have not advanced since the last such call keep only the row that is being sent.
        Their other rows are read again later.
        """
        if self._has_room():
            return True
        for key in self._busy_keys.values():
            if not key.rows:
                continue
            first_row = key.rows[0]
            if first_row.id == key.checked_row_id:
                key.rows = deque([first_row])
            key.checked_row_id = first_row.id
        return self._has_room()

    def list_skipped(self) -> Skipped:
        """Return what the next read must leave out: topics that are closed or have used their share, and busy keys."""
        topics = self._list_full_topics() + self._repairs.list_closed()
        key_hashes = [key_hash for key_hash, key in self._busy_keys.items() if key.topic not in topics]
        return Skipped(topics, key_hashes)

    def list_busy_topics(self) -> set[str]:
        """Return the topics of the busy keys."""
        return {key.topic for key in self._busy_keys.values()}

    def _list_full_topics(self) -> list[str]:
        key_counts = Counter[str]()
        sizes = Counter[str]()
        for key in self._busy_keys.values():
            if key.rows:
                key_counts[key.topic] += 1
                sizes[key.topic] += key.rows[0].size
        return [topic for topic in key_counts if key_counts[topic] >= TOPIC_KEYS_MAX or sizes[topic] >= TOPIC_BYTES_MAX]

    def list_due_steps(self) -> list[DueStep]:
        """Return a step for each topic with busy keys. It advances with the key that has been busy for longest."""
        oldest_rows: dict[str, Row] = {}
        for key in self._busy_keys.values():
            if key.rows and not key.task.done():
                oldest_rows.setdefault(key.topic, key.rows[0])
        reasons = self._find_producer_errors()
        return [DueStep("send", topic, row.event.event_id, reasons.get(topic)) for topic, row in oldest_rows.items()]

    def _find_producer_errors(self) -> dict[str, object]:
        """Return why the producer sends records again, by topic."""
        errors: dict[str, object] = {}
        instance = self._declared.sender.instance
        if instance is None:
            return errors
        for step in (self._repairs.producer or instance.producer)._list_due_steps():
            if step.partition is not None and step.reason is not None:
                topic, _ = step.partition.rsplit(":", 1)
                errors[topic] = step.reason
        return errors

    def _has_room(self) -> bool:
        held_rows = [row for key in self._busy_keys.values() for row in key.rows]
        held_rows += [row for row, _ in self._stored_rows]
        return len(held_rows) < HELD_ROWS_MAX and sum(row.size for row in held_rows) < HELD_BYTES_MAX

    async def _send_in_order(self, key: BusyKey) -> None:
        """Send the rows of a key, up to the first that fails."""
        try:
            while key.rows and self._may_send() and not self._repairs.is_closed(key.topic):
                self._stored_rows.append(await self._send_row(key.rows[0]))
                key.rows.popleft()
                self.sent_count += 1
        except Exception as error:
            if is_fenced(error):
                self._repairs.close_topic(key.topic)
            else:
                key.error = error
        self._on_key_done()

    async def _send_row(self, row: Row) -> StoredRow:
        """Send a row, and return it with its receipt, if it is to be kept."""
        self._ownership.check_event(row.event)
        producer = self._repairs.producer
        store = self._declared.sender.store if producer is None else producer.store
        past = RowPast(row.is_resent, may_have_gone_back=lambda: self._repairs.has_earlier_epoch(row.event.topic))
        stored = await send_event(self._declared, row.event, store, past)
        self._repairs.reports.check_for_erasure(row.event.topic, row.added_ms)
        if producer is None or stored is None:
            return StoredRow(row, receipt=None)
        return StoredRow(row, await producer.make_receipt(row.event.topic, stored))

    async def _keep_stored_rows(self) -> None:
        rows = self._stored_rows.copy()
        if rows:
            await self._repairs.keep(await self._leave_out_overtaking(rows))
            del self._stored_rows[: len(rows)]

    async def _leave_out_overtaking(self, rows: list[StoredRow]) -> list[StoredRow]:
        """Return the stored rows without those that follow a row which a failover has brought back to the outbox.

        That row is sent again. So must the later ones of its key be, or the key would end with an old event.
        """
        key_hashes = [hash_ for hash_, key in self._busy_keys.items() if key.failure_count != self._sql.failure_count]
        if not key_hashes:
            return rows
        first_ids = dict(await self._sql.run(READ_FIRST_IDS, key_hashes, [row.id for row, _ in rows]))
        return [stored for stored in rows if stored.row.id <= first_ids.get(stored.row.event.key_hash, stored.row.id)]

    async def _mark_failures(self, keys: Iterable[BusyKey]) -> None:
        rows_by_problem = defaultdict[str, list[Row]](list)
        for key in keys:
            if key.error is not None:
                rows_by_problem[describe_error(key.error)].append(key.rows[0])
        for problem, rows in rows_by_problem.items():
            await self._sql.run(FAIL, problem, RETRY_MS, *select_rows(rows))


async def _wait_for(keys: Iterable[BusyKey], wait_s: float | None) -> None:
    tasks = [key.task for key in keys]
    if tasks:
        await asyncio.wait(tasks, timeout=wait_s)
