"""Records that are appended at their time: `engine.delayed`.

    add ─► delay.lua ─► `delayed` ─► append.lua, with the key `delayed` ─► the log
           in the slot of the partition             ShareReader calls it when a record is due

A script moves records into the log, so each one is appended once, whatever fails. They wait in Redis and need no timer
there: the members of share groups know when the next one is due. Without a member, they wait.

A schedule is a record that is appended again and again. Schedules are in partition 0 of their topic. A process that
knows the next time changes the schedule by compare and set, so each time is used once.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.keys import PartitionKeys, ShareKeys
from redbroker.engine.loads import check_loads, loaded
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.shares import Shares

ID_CHARACTERS = 16
UNIQUE_KEY_BYTES_MAX = 1_000
NEXT_MAX = 1_000
NEXT_BYTES = 4 << 20
ANY = b"any"
APPENDED = 10**15
"""Larger than all times: the ids of appended records follow in the key `delayed`."""


class Schedule(NamedTuple):
    """`text` says when the record is appended, in one line; `next_ms` is the next time; `batch` has the record."""

    text: str
    next_ms: int
    batch: bytes

    def pack(self) -> bytes:
        """The stored value."""
        return b"%d %b\n" % (self.next_ms, self.text.encode()) + self.batch

    @classmethod
    def unpack(cls, value: bytes) -> Schedule:
        """The schedule that `pack` stored."""
        line, _, batch = value.partition(b"\n")
        next_ms, _, text = line.partition(b" ")
        return cls(text.decode(), int(next_ms), batch)


class DueSchedules(NamedTuple):
    """Some schedules that are due, by name. Without one, the next one is due after `wait_ms`, or there is none."""

    now_ms: int
    wait_ms: int | None
    schedules: dict[str, Schedule]


class DelayedRecord(NamedTuple):
    """A record that waits for its time. `key` is its unique key, and may be empty; `batch` has the record."""

    due_ms: int
    id: str
    key: str
    batch: bytes

    @property
    def unique(self) -> str:
        """The unique key that its sender has chosen."""
        return self.key.removeprefix(own_key(self.id))


class CancelledRecord(NamedTuple):
    """A record that was cancelled. `batch` has it if it was not in the log. See cancel_delayed.lua."""

    id: str
    batch: bytes
    offset: int


class Place(NamedTuple):
    """Where `find` looks for a record: at an offset, or with the same `id` and `unique` as `add`."""

    topic: Topic
    number: int
    id: str
    offset: int = -1
    unique: str = ""


Found = Literal["waiting", "unfinished", "cancelled", "deleted", "finished", "unknown"]
"""What has become of a record: see find_record.lua."""


def new_id() -> str:
    """The id of a new record."""
    return secrets.token_hex(ID_CHARACTERS // 2)


def own_key(id: str) -> str:
    """The unique key of a record that has no other, but must be found again."""
    return f" {id}"


class Delayed:
    """The records of all topics that wait for their time. Each `batch` has one record, with its time as timestamp.

    As appends, new ones are rejected with KAFKA_STORAGE_ERROR while Redis is too full.
    """

    def __init__(self, shares: Shares, pressure: Pressure) -> None:
        self._pressure = pressure
        self._storage = shares.storage
        self._write = shares.write
        self._prefix = shares.prefix
        self._notifications = shares.notifications

    async def add(
        self,
        topic: Topic,
        number: int,
        group: str,
        batch: bytes,
        due_ms: int,
        *,
        delay_ms: int = 0,
        id: str,
        unique: str = "",
        findable: bool = False,
        ended: str = "",
    ) -> str:
        """Append a record to a partition at `due_ms`; 0 is `delay_ms` from now, by Redis' clock.

        Repeat a failed call with the same `id`. That works until two minutes after the record was appended.
        Returns `id`. If a record with the same `unique` key waits, or is not finished by the group, nothing is stored,
        and the id is that of the other record.

        `findable`: `find` knows the record, also without a `unique` key. `ended`: the id of a record whose key is free.
        """
        if len(unique.encode()) > UNIQUE_KEY_BYTES_MAX:
            raise KafkaError(ErrorCode.INVALID_REQUEST, f"A unique key has more than {UNIQUE_KEY_BYTES_MAX} bytes.")
        keys = self._keys(topic, number)
        held = ShareKeys(self._prefix, TopicPartition(topic.name, number), group).held
        self._check_writable(topic, keys)
        names = keys.state, keys.shares, held, keys.delayed, keys.delayed_batches, keys.unique
        words = topic.hex, group, id, due_ms, delay_ms, unique or (own_key(id) if findable else ""), ended, batch
        found: bytes = await self._write(topic, "delay", names, words)
        return found.decode()

    async def cancel(
        self, topic: Topic, number: int, group: str, unique: str, *, id: str, only: str = ""
    ) -> CancelledRecord | None:
        """Cancel the record with a unique key. Returns None if there is none, or if a member of the group handles it.

        If it was appended, it stays in the log, but `begin` returns False. `only`: the id that it must have.

        Repeat a failed call with the same `id`, a new one for each cancellation.
        """
        keys = self._keys(topic, number)
        held = ShareKeys(self._prefix, TopicPartition(topic.name, number), group).held
        names = keys.state, keys.shares, held, keys.delayed, keys.delayed_batches, keys.unique
        cancelled, record, *found = loaded(await self._write(topic, "cancel_delayed", names, (group, unique, id, only)))
        return CancelledRecord(record.decode(), *found) if cancelled else None

    async def advance(self, topic: Topic, number: int, record: DelayedRecord) -> bool:
        """Let a record be due now, with another batch. False if it does not wait any more."""
        keys = self._keys(topic, number)
        names = keys.shares, keys.delayed, keys.delayed_batches
        return bool(await self._write(topic, "advance_delayed", names, (record.id, record.key, record.batch)))

    async def find(self, place: Place, group: str) -> tuple[Found, int]:
        """What has become of a record that a group should handle, and its offset, or -1. Raises KafkaError."""
        topic, number, id, offset, unique = place
        keys = self._keys(topic, number)
        own = ShareKeys(self._prefix, TopicPartition(topic.name, number), group)
        found, offset = await self._storage.run(
            script("find_record"),
            (keys.state, keys.shares, own.held, keys.delayed, keys.unique, own.cancelled),
            (topic.hex, group, id, unique or own_key(id), offset),
        )
        return found.decode(), offset

    async def holder(self, topic: Topic, number: int, unique: str) -> str:
        """The id of the record that had a unique key last, or an empty text."""
        key = self._keys(topic, number).unique
        id: str = (await self._storage.call(key, "HGET", key, unique) or b"").decode().partition(" ")[0]
        return id if len(id) == ID_CHARACTERS else ""

    async def forget(self, topic: Topic, number: int, id: str) -> None:
        """Let `add` store a record with a unique key again that has ended."""
        key = self._keys(topic, number).delayed
        await self._storage.call(key, "ZREM", key, id)

    async def waiting_batch(self, place: Place) -> bytes | None:
        """The batch of a record that waits for its time."""
        key = self._keys(place.topic, place.number).delayed_batches
        found: bytes | None = await self._storage.call(key, "HGET", key, place.id)
        return loaded(found)

    async def begin(self, topic: str, number: int, offset: int, id: str, unique: str | None = None) -> bool:
        """A member is about to handle a record with a unique key. Returns False if the record was cancelled."""
        key = PartitionKeys(self._prefix, TopicPartition(topic, number)).unique
        words = id, offset, "" if unique is None else f"={unique}"
        return not await self._storage.run(script("begin_unique"), (key,), words)

    async def count(self, topic: Topic, number: int) -> int:
        """How many records of a partition wait for their time."""
        key = self._keys(topic, number).delayed
        return int(await self._storage.call(key, "ZCOUNT", key, 0, APPENDED))

    async def next(
        self, topic: Topic, number: int, count: int, skip: int = 0, max_bytes: int = 2**50
    ) -> list[DelayedRecord]:
        """Up to `count` records of a partition that wait for their time, after the first `skip`.

        It returns no more when they have `max_bytes`.
        """
        keys = self._keys(topic, number)
        found = await self._storage.call(keys.delayed, "ZRANGE", keys.delayed, skip, skip + count - 1, "WITHSCORES")
        if not found:
            return []
        ids = [member[:ID_CHARACTERS].decode() for member in found[::2]]
        uniques = [member[ID_CHARACTERS:].decode() for member in found[::2]]
        batches = await self._read_fields(keys.delayed_batches, ids, max_bytes)
        return [
            DelayedRecord(int(float(due_ms)), id, unique, batch)
            for due_ms, id, unique, batch in zip(found[1::2], ids, uniques, batches, strict=False)
            if batch  # otherwise it is in the log
        ]

    async def after(self, topic: Topic, number: int, due_ms: int, id: str, count: int) -> list[tuple[int, str]]:
        """The times and ids of up to `count` records that wait for their time: those after this time and id."""
        found = await self._storage.run(
            script("list_delayed"), (self._keys(topic, number).delayed,), (due_ms, id, count)
        )
        return [
            (int(float(time_ms)), loaded(member)[:ID_CHARACTERS].decode())
            for member, time_ms in zip(found[::2], found[1::2], strict=True)
        ]

    # --- schedules -----------------------------------------------------------------------------------------------

    async def schedules(self, topic: Topic) -> dict[str, Schedule]:
        """The schedules of a topic by name, without their batches."""
        key = self._keys(topic, 0).schedules
        found = dict[str, Schedule]()
        names = loaded(await self._storage.call(key, "HKEYS", key))
        while values := await self._read_fields(key, names[:NEXT_MAX]):
            for name, value in zip(names, values, strict=False):
                if value:
                    found[name.decode()] = Schedule.unpack(value)._replace(batch=b"")
            del names[: len(values)]
            if names:
                check_loads()
        return found

    async def count_schedules(self, topic: Topic) -> int:
        """How many schedules a topic has."""
        key = self._keys(topic, 0).schedules
        return int(await self._storage.call(key, "HLEN", key))

    async def next_schedules(self, topic: Topic) -> dict[str, Schedule]:
        """Those that are due first, with their batches: a limited number and size."""
        keys = self._keys(topic, 0)
        names = loaded(await self._storage.call(keys.schedules, "ZRANGE", keys.schedule_times, 0, NEXT_MAX - 1))
        values = await self._read_fields(keys.schedules, names)
        return {name.decode(): Schedule.unpack(each) for name, each in zip(names, values, strict=False) if each}

    async def find_schedule(self, topic: Topic, name: str) -> Schedule | None:
        """The schedule with a name."""
        key = self._keys(topic, 0).schedules
        found = loaded(await self._storage.call(key, "HGET", key, name))
        return None if found is None else Schedule.unpack(found)

    async def due_schedules(self, topic: Topic) -> DueSchedules:
        """The schedules that are due by Redis' clock. One call returns a limited number."""
        keys = self._keys(topic, 0)
        now_ms, next_ms, *found = await self._storage.run(
            script("due_schedules"), (keys.schedules, keys.schedule_times), ()
        )
        due = {
            name.decode(): Schedule.unpack(loaded(value)) for name, value in zip(found[::2], found[1::2], strict=True)
        }
        return DueSchedules(now_ms, None if next_ms < 0 else max(0, next_ms - now_ms), due)

    async def now_ms(self, topic: Topic) -> int:
        """The time of the Redis server that has the schedules of a topic."""
        seconds, microseconds = map(int, await self._storage.call(self._keys(topic, 0).schedules, "TIME"))
        return seconds * 1000 + microseconds // 1000

    async def schedule(self, topic: Topic, name: str, schedule: Schedule, seen: Schedule | None = None) -> bool:
        """Create a schedule, or replace the one that was `seen`. False if there is another one now."""
        return await self._set(topic, name, b"" if seen is None else seen.pack(), schedule.pack())

    def schedules_version(self, topic: Topic) -> int:
        """The last notification that this process knows, for `wait_for_schedules`."""
        channel = self._keys(topic, 0).schedules
        self._notifications.watch(channel)
        return self._notifications.counter(channel)

    async def wait_for_schedules(self, topic: Topic, version: int, timeout_s: float) -> bool:
        """True if another schedule is the first one that is due since `version`, or too early; False at the timeout."""
        return await self._notifications.wait({self._keys(topic, 0).schedules: version}, 1, timeout_s)

    async def unschedule(self, topic: Topic, name: str, *, id: str) -> bool:
        """Delete a schedule. Returns whether there was one. Repeat a failed call with the same `id`, as `cancel`."""
        return await self._set(topic, name, ANY, b"", id=id)

    async def fire(self, topic: Topic, name: str, seen: Schedule, next_ms: int, batch: bytes) -> bool:
        """Append a record of a schedule now, and set the next time. False if another process has done it."""
        return await self._set(topic, name, seen.pack(), seen._replace(next_ms=next_ms).pack(), batch)

    async def _set(self, topic: Topic, name: str, seen: bytes, value: bytes, batch: bytes = b"", id: str = "") -> bool:
        keys = self._keys(topic, 0)
        if value:
            self._check_writable(topic, keys)
        names = keys.state, keys.shares, keys.delayed, keys.delayed_batches, keys.schedules, keys.schedule_times
        return bool(
            await self._write(topic, "set_schedule", names, (topic.hex, name, seen, value, id or new_id(), batch))
        )

    # --- storage -------------------------------------------------------------------------------------------------

    async def _read_fields(self, key: bytes, names: Sequence[str | bytes], max_bytes: int = NEXT_BYTES) -> list[bytes]:
        return loaded(await self._storage.run(script("read_fields"), (key,), (max_bytes, *names))) if names else []

    def _check_writable(self, topic: Topic, keys: PartitionKeys) -> None:
        if topic.mirror_source:
            raise topic.mirror_error()
        if rejection := self._pressure.rejection(keys.log):
            raise rejection

    def _keys(self, topic: Topic, number: int) -> PartitionKeys:
        return PartitionKeys(self._prefix, TopicPartition(topic.name, number))
