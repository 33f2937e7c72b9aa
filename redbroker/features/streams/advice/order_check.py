"""Counts the results that a quiet partition has held back until later ones had passed, where their order matters.

    partition 0   result 12:00 ── result 12:01 ──────────────────► process, to_table or ttl
    partition 1   (no records) ────────────────── result 12:00 ──┘

Such a result is still processed. With `strict_order`, the quiet partition sends it in time (`plan/deadlines.py`).
The check runs then too: a producer that is behind can still cause a result whose time has passed.

Any other operation with `ttl` counts only the records that are so far out of order that they expire at once.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.advice import Advice
from redbroker.features.streams.state.stores.store import TIME
from redbroker.features.streams.state.timestamps import format_time

if TYPE_CHECKING:
    from redbroker.features.streams.advice.task import WatchedTask
    from redbroker.features.streams.plan.nodes import Node, StoreFormat
    from redbroker.features.streams.state.records import Records

OUT_OF_ORDER = Advice(
    __name__,
    "A record with the time {time} reached {operation} out of order, which can change its results. Such"
    " records are processed, and counted as out_of_order.",
    fix="if a partition without records has held it back, and the order matters, use RedBroker(…,"
    " strict_order=True), with an idle= above the longest pause of your producers. If you already do, a producer"
    " is behind, or the record was held back before you set the option.",
)
EXPIRED_ON_ARRIVAL = Advice(
    __name__,
    "A record with the time {time} is behind the stream time by more than the ttl of {operation}, so its key"
    " can expire at once. Such records are counted as out_of_order.",
    fix="choose a ttl that is longer than your slowest producer is behind.",
)


class Seen(NamedTuple):
    """The latest time of the records of an operation, that of its deletions, and whether the warning is given."""

    latest_ms: int
    deleted_ms: int
    has_warned: bool


class OrderCheck:
    """Stands before `process`, the method of an operator, and counts the records whose order can change its results.

    For `to_table` without `ttl`, these are the records that replace a later row. Otherwise it is each one that comes
    after its time, because nothing says what a function, a timer or an expiry has done meanwhile.
    """

    def __init__(self, task: WatchedTask, node: Node, process: Callable[[Records], Awaitable[None]]) -> None:
        self._task = task
        self._node = node
        self._process = process
        is_plain_table = node.operation == "table" and not node.arguments.get("ttl")
        self._table_format = node.format if is_plain_table else None
        # An earlier owner of the task can have deleted any row.
        self._accepted = Seen(latest_ms=-1, deleted_ms=task.time.now_ms, has_warned=False)
        self._seen = self._accepted
        task.state.on_accept.append(self._accept)
        task.state.on_roll_back.append(self._roll_back)

    async def process(self, records: Records) -> None:
        """Count the records that are out of order, warn of the first one, and pass all of them on."""
        is_out_of_order = self._find_overtaken(records)
        if self._table_format is not None:
            if any(is_out_of_order):
                is_out_of_order = await self._find_outdated(records, self._table_format)
            self._note_deletions(records)
        if any(is_out_of_order):
            self._task.counts.add(self._node.name, "out_of_order", sum(is_out_of_order))
            self._warn_once(records.times_ms[is_out_of_order.index(True)])
        await self._process(records)

    def _find_overtaken(self, records: Records) -> list[bool]:
        """Return for each record whether the stream time or an earlier record has passed its time."""
        latest_ms = self._seen.latest_ms
        is_overtaken = []
        for time_ms, now_ms in zip(records.times_ms, records.now_ms, strict=True):
            is_overtaken.append(time_ms < now_ms or time_ms < latest_ms)
            if time_ms > latest_ms:
                latest_ms = time_ms
        self._seen = self._seen._replace(latest_ms=latest_ms)
        return is_overtaken

    async def _find_outdated(self, records: Records, table_format: StoreFormat) -> list[bool]:
        """Return for each record whether its key has a later row, or has none and can have been deleted later."""
        store = self._task.state.get_store(self._node.stores[0])
        fields: Sequence[Any] = list(map(table_format.key.encode, records.keys))
        stored_fields = [field for field in fields if field is not None]
        await store.load(stored_fields)
        row_times_ms = {}
        for field in stored_fields:
            row = store.get(field)
            row_times_ms[field] = self._seen.deleted_ms if row is None else TIME.unpack_from(row)[0]
        is_outdated = []
        for field, time_ms in zip(fields, records.times_ms, strict=True):
            is_outdated.append(field is not None and time_ms < row_times_ms[field])
            row_times_ms[field] = time_ms
        return is_outdated

    def _note_deletions(self, records: Records) -> None:
        times_ms = [time_ms for time_ms, value in zip(records.times_ms, records.values, strict=True) if value is None]
        if times_ms:
            self._seen = self._seen._replace(deleted_ms=max(self._seen.deleted_ms, *times_ms))

    def _warn_once(self, time_ms: int) -> None:
        if self._seen.has_warned:
            return
        self._seen = self._seen._replace(has_warned=True)
        finding = OUT_OF_ORDER.about(time=format_time(time_ms), operation=self._node.name)
        self._task.counts.warn(("out_of_order", self._node.name), finding)

    def _accept(self) -> None:
        self._accepted = self._seen

    def _roll_back(self) -> None:
        self._seen = self._accepted


class AgeCheck:
    """Stands before `process` of an operator with `ttl`, and counts the records that are expired when they arrive."""

    def __init__(self, task: WatchedTask, node: Node, process: Callable[[Records], Awaitable[None]]) -> None:
        self._counts = task.counts
        self._name = node.name
        self._ttl_ms: int = node.arguments["ttl"]
        self._process = process

    async def process(self, records: Records) -> None:
        """Count the expired records, warn of the first one, and pass all of them on."""
        if records.times_ms != records.now_ms:
            rows = zip(records.keys, records.values, records.times_ms, records.now_ms, strict=True)
            expired_times_ms = [
                time_ms
                for key, value, time_ms, now_ms in rows
                if time_ms + self._ttl_ms <= now_ms and key is not None and value is not None
            ]
            if expired_times_ms:
                self._report(expired_times_ms)
        await self._process(records)

    def _report(self, expired_times_ms: list[int]) -> None:
        self._counts.add(self._name, "out_of_order", len(expired_times_ms))
        finding = EXPIRED_ON_ARRIVAL.about(time=format_time(expired_times_ms[0]), operation=self._name)
        self._counts.warn(("expired", self._name), finding)
