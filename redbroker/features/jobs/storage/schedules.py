"""Records that are appended again and again: `JobParts.schedules`.

Schedules are in partition 0 of their topic. When one is due, `Schedules.fire` stores its record as a delayed record
that is due now (see delayed.py), and sets the next time. It does both by compare and set, so each time is used once,
however many processes try.
"""

from functools import partial
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.base.types import TopicPartition
from redbroker.engine.keys import PartitionKeys, ShareKeys
from redbroker.engine.loads import check_loads, count_reply
from redbroker.engine.scripts import script
from redbroker.engine.shares.delayed import check_writable, new_id, read_field_starts, read_fields
from redbroker.features.jobs import LUA

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.shares import Shares

SCHEDULES_PARTITION = 0
NEXT_MAX = 1_000
"""The most schedules that one call reads."""
LINE_BYTES = 256
"""Enough for the first line of a usual schedule."""
LINE_END = b"\n\0"
"""The end of a schedule's line, and the first byte of its batch. A stored `text` can have other line ends."""
ANY = b"any"
"""For set_schedule.lua: replace the schedule, whatever is stored."""
Firing = Literal["changed", "sent", "busy"]
"""What has become of the record of a schedule. `changed`: another process has changed or fired the schedule first."""
FIRINGS: tuple[Firing, ...] = ("changed", "sent", "busy")
"""The meaning of each reply of set_schedule.lua."""


class Schedule(NamedTuple):
    """`text` says when the record is appended, in one line; `next_ms` is the next time; `batch` has the record."""

    text: str
    next_ms: int
    batch: bytes

    def pack(self) -> bytes:
        """Encode the schedule as it is stored: a line with `next_ms` and `text`, then the batch."""
        return b"%d %b\n" % (self.next_ms, self.text.encode()) + self.batch

    @classmethod
    def unpack(cls, value: bytes) -> Schedule:
        """Decode a schedule that `pack` has encoded."""
        end = value.find(LINE_END) if LINE_END in value else value.index(b"\n")
        line = value[:end]
        batch = value[end + 1 :]
        next_ms, _, text = line.partition(b" ")
        return cls(text.decode(), int(next_ms), batch)


class DueSchedules(NamedTuple):
    """Some schedules that are due at `now_ms`, by name.

    If none is due, `wait_ms` is the time until the next one is, or None if the topic has no schedules.
    """

    now_ms: int
    wait_ms: int | None
    schedules: dict[str, Schedule]


def _list_script_keys(keys: PartitionKeys) -> tuple[bytes, ...]:
    """Return the keys that each call of set_schedule.lua has."""
    return keys.state, keys.shares, keys.delayed, keys.delayed_batches, keys.schedules, keys.schedule_times


class Schedules:
    """The schedules of all topics. Each has a name that is unique in its topic.

    While Redis is too full, storing or firing one is rejected with KAFKA_STORAGE_ERROR. Deleting one still works.
    """

    def __init__(self, shares: Shares, pressure: Pressure) -> None:
        self._pressure = pressure
        self._storage = shares.storage
        self._write = partial(shares.write, folder=LUA)
        self._prefix = shares.prefix
        self._notifications = shares.notifications

    async def load_all(self, topic: Topic) -> dict[str, Schedule]:
        """Return all schedules of a topic by name. Their batches are not loaded, and are empty."""
        key = self._partition_keys(topic).schedules
        schedules: dict[str, Schedule] = {}
        unread_names = count_reply(await self._storage.call(key, "HKEYS", key))
        # A read can return fewer values than names, because its size is limited.
        while starts := await read_field_starts(self._storage, key, unread_names[:NEXT_MAX], LINE_BYTES):
            for name, start in zip(unread_names, starts, strict=False):
                has_whole_line = LINE_END in start
                schedule = Schedule.unpack(start) if has_whole_line else await self.find(topic, name.decode())
                if schedule is not None:
                    schedules[name.decode()] = schedule._replace(batch=b"")
            del unread_names[: len(starts)]
            if unread_names:
                check_loads()  # raises if this request has loaded too much
        return schedules

    async def count(self, topic: Topic) -> int:
        """Return how many schedules a topic has."""
        key = self._partition_keys(topic).schedules
        return int(await self._storage.call(key, "HLEN", key))

    async def load_next(self, topic: Topic) -> dict[str, Schedule]:
        """Return the schedules that are due first, with their batches: up to `NEXT_MAX`, and about `NEXT_BYTES`."""
        keys = self._partition_keys(topic)
        names = count_reply(await self._storage.call(keys.schedules, "ZRANGE", keys.schedule_times, 0, NEXT_MAX - 1))
        values = await read_fields(self._storage, keys.schedules, names)
        return {name.decode(): Schedule.unpack(value) for name, value in zip(names, values, strict=False) if value}

    async def find(self, topic: Topic, name: str) -> Schedule | None:
        """Return the schedule with this name, or None."""
        key = self._partition_keys(topic).schedules
        stored = count_reply(await self._storage.call(key, "HGET", key, name))
        return None if stored is None else Schedule.unpack(stored)

    async def load_due(self, topic: Topic) -> DueSchedules:
        """Return the schedules that are due by the clock of Redis. One call returns a limited number."""
        keys = self._partition_keys(topic)
        script_keys = (keys.schedules, keys.schedule_times)
        now_ms, next_ms, *names_and_values = await self._storage.run(script("due_schedules", LUA), script_keys, ())
        schedules = {
            name.decode(): Schedule.unpack(count_reply(value))
            for name, value in zip(names_and_values[::2], names_and_values[1::2], strict=True)
        }
        wait_ms = None if next_ms < 0 else max(0, next_ms - now_ms)
        return DueSchedules(now_ms, wait_ms, schedules)

    async def store(self, topic: Topic, name: str, schedule: Schedule, seen: Schedule | None = None) -> bool:
        """Create a schedule, or replace it if Redis still has `seen`, the one that the caller has read.

        Return False and change nothing if another process has created or changed it meanwhile.
        """
        expected = b"" if seen is None else seen.pack()
        return await self._swap(topic, name, expected, schedule.pack())

    def watch(self, topic: Topic) -> int:
        """Subscribe to changes of a topic's schedules, and return the current version for `wait_for_change`."""
        channel = self._partition_keys(topic).schedules
        self._notifications.watch(channel)
        return self._notifications.get_counter(channel)

    async def wait_for_change(self, topic: Topic, version: int, timeout_s: float) -> bool:
        """Wait until a change has put another schedule first in line. `version` is from `watch`.

        Return False at the timeout. It can also return True without such a change.
        """
        channel = self._partition_keys(topic).schedules
        return await self._notifications.wait({channel: version}, required_growth=1, timeout_s=timeout_s)

    async def delete(self, topic: Topic, name: str, *, id: str) -> bool:
        """Delete a schedule, and return whether there was one. Repeat a failed call with the same `id`."""
        return await self._swap(topic, name, expected=ANY, value=b"", id=id)

    async def fire(self, topic: Topic, name: str, seen: Schedule, next_ms: int, batch: bytes) -> bool:
        """Run a schedule once: store `batch` as a record that is due now, and set the next time to `next_ms`.

        Return False and change nothing if Redis no longer has `seen`, the schedule that the caller has read. So if
        several processes try, only one succeeds.
        """
        advanced = seen._replace(next_ms=next_ms)
        return await self._swap(topic, name, expected=seen.pack(), value=advanced.pack(), batch=batch)

    async def fire_unless_busy(
        self, topic: Topic, name: str, seen: Schedule, next_ms: int, batch: bytes, *, id: str, group: str
    ) -> Firing:
        """Run a schedule once as `fire` does, with a record that has this `id`, and `name` as its unique key.

        If the group has not finished another job of its function with that key, this only sets the next time.
        """
        keys = self._partition_keys(topic)
        share_keys = ShareKeys(self._prefix, TopicPartition(topic.name, SCHEDULES_PARTITION), group)
        await check_writable(self._pressure, topic, keys)
        script_keys = (*_list_script_keys(keys), share_keys.held, keys.unique, keys.log, keys.epochs)
        advanced = seen._replace(next_ms=next_ms)
        args = (topic.hex, name, seen.pack(), advanced.pack(), id, batch, group)
        reply: int = await self._write(topic, "set_schedule", script_keys, args)
        return FIRINGS[reply]

    async def _swap(
        self, topic: Topic, name: str, expected: bytes, value: bytes, batch: bytes = b"", id: str = ""
    ) -> bool:
        """Replace a stored schedule by `value` if it is still `expected`. Return whether that was done.

        `expected` is empty if there must be no schedule yet, and `ANY` to skip the comparison. An empty `value` deletes
        the schedule. If there is a `batch`, it is stored as a record that is due now. With the same `id`, Redis
        recognizes a repeated call.
        """
        keys = self._partition_keys(topic)
        if value:
            await check_writable(self._pressure, topic, keys)
        no_group = ""
        args = (topic.hex, name, expected, value, id or new_id(), batch, no_group)
        return bool(await self._write(topic, "set_schedule", _list_script_keys(keys), args))

    def _partition_keys(self, topic: Topic) -> PartitionKeys:
        """Return the keys of the partition that has the schedules of a topic."""
        return PartitionKeys(self._prefix, TopicPartition(topic.name, SCHEDULES_PARTITION))
