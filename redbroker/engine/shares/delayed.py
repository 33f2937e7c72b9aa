"""Records that are appended at their time: `engine.delayed`.

    add ─► delay.lua ─► `delayed` ─► append.lua, with the key `delayed` ─► the log
           in the slot of the partition             ShareReader calls it when a record is due

A script moves records into the log, so each one is appended once, whatever fails. They wait in Redis and need no timer
there: the members of share groups know when the next one is due. Without a member, they wait.

Records that are appended again and again are in features/jobs/storage/schedules.py.
"""

import os
from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.joined_calls import JoinedCalls
from redbroker.engine.keys import PartitionKeys, ShareKeys
from redbroker.engine.loads import count_reply
from redbroker.engine.scripts import script
from redbroker.wire.records import EPOCH_END, LENGTH_END

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.shares import Shares
    from redbroker.engine.storage import Argument, Storage

ID_CHARACTERS = 16
UNIQUE_KEY_BYTES_MAX = 1_000
NEXT_BYTES = 4 << 20
"""One call reads no more values when it has this many bytes."""
CACHED_PARTITIONS_MAX = 256
NO_EPOCH = (-1).to_bytes(4, signed=True)
APPENDED = 10**15
"""Larger than all times: the ids of appended records follow in the key `delayed`."""
OWN_KEY_SEPARATOR = "\x1f"
FUNCTIONS_ENTRY = " functions"
"""lua/lib/unique_keys.lua describes these two."""


class DelayedRecord(NamedTuple):
    """A record that waits for its time. `key` is its unique key, and may be empty; `batch` has the record."""

    due_ms: int
    id: str
    key: str
    batch: bytes

    @property
    def unique(self) -> str:
        """The unique key that the sender has chosen. It is empty if `key` was only generated from the id."""
        return self.key.removeprefix(make_lookup_key(self.id)).partition(OWN_KEY_SEPARATOR)[0]


class NewRecord(NamedTuple):
    """A record for `Delayed.add_many`. `Delayed.add` describes its fields."""

    id: str
    due_ms: int
    delay_ms: int
    unique: str
    batch: bytes


class CancelledRecord(NamedTuple):
    """A record that was cancelled. `batch` has it if it was not in the log yet; then `offset` is -1."""

    id: str
    batch: bytes
    offset: int


class RecordLocation(NamedTuple):
    """Identifies a record for `Delayed.find`: by its `offset`, or if that is -1, by its `id` and `unique` key."""

    topic: Topic
    partition: int
    id: str
    offset: int = -1
    unique: str = ""


RecordState = Literal["waiting", "unfinished", "cancelled", "deleted", "finished", "unknown"]
"""What has become of a record. find_record.lua explains each state."""


def new_id() -> str:
    """Return a random id for a new record."""
    return os.urandom(ID_CHARACTERS // 2).hex()


def make_lookup_key(id: str) -> str:
    """Return the unique key for a record that has none from its sender, but must be found again by its id."""
    return f" {id}"


@lru_cache(maxsize=CACHED_PARTITIONS_MAX)
def build_partition_keys(prefix: str, topic: str, partition: int) -> PartitionKeys:
    """Return the keys of a partition. They are cached, because each delayed or unique job needs them."""
    return PartitionKeys(prefix, TopicPartition(topic, partition))


def _remove_number(batch: bytes) -> bytes:
    """Return a waiting batch as it was sent, without the number that `lua/lib/delayed.lua` describes."""
    if len(batch) < EPOCH_END:
        return batch
    return batch[:LENGTH_END] + NO_EPOCH + batch[EPOCH_END:]


async def read_fields(
    storage: Storage, key: bytes, names: Sequence[str | bytes], max_bytes: int = NEXT_BYTES
) -> list[bytes]:
    """Read fields of a hash in order, and stop when they have `max_bytes`. A missing field is empty."""
    if not names:
        return []
    values: list[bytes] = await storage.run(script("read_fields"), (key,), (max_bytes, *names))
    return count_reply(values)


async def read_field_starts(
    storage: Storage, key: bytes, names: Sequence[str | bytes], start_bytes: int
) -> list[bytes]:
    """Read the first `start_bytes` of fields of a hash, in order. A missing field is empty.

    The list ends early when the whole values have `NEXT_BYTES`.
    """
    if not names:
        return []
    starts: list[bytes] = await storage.run(script("read_field_starts"), (key,), (start_bytes, NEXT_BYTES, *names))
    return count_reply(starts)


async def check_writable(pressure: Pressure, topic: Topic, keys: PartitionKeys) -> None:
    """Raise KAFKA_STORAGE_ERROR if the topic is a mirror, or if Redis is too full for new records."""
    if topic.mirror_source:
        raise topic.mirror_error()
    await pressure.require_memory(keys.log)


class Delayed:
    """The records of all topics that wait for their time. Each `batch` has one record, with its time as timestamp.

    As appends, new ones are rejected with KAFKA_STORAGE_ERROR while Redis is too full.
    """

    def __init__(self, shares: Shares, pressure: Pressure) -> None:
        self._pressure = pressure
        self._storage = shares.storage
        self._calls = JoinedCalls(shares.storage)
        self._write = shares.write
        self._prefix = shares.prefix
        self.known_expiries: dict[tuple[bytes, str], float] = {}
        """By topic id and record id, a time in ms before which the owner of a unique key does not expire."""

    async def add(
        self,
        topic: Topic,
        partition: int,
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
        """Store a record that is appended to a partition at `due_ms`, and return its `id`.

        If `due_ms` is 0, the record is due `delay_ms` from now, by the clock of Redis. To repeat a failed call, pass
        the same `id`: Redis recognizes it until two minutes after the record was appended.

        `unique` prevents duplicates. If a record with the same key waits, or is not finished by the group, nothing is
        stored, and the id of that record is returned. If the caller knows that this record has ended, it passes its id
        as `ended`, and the key counts as free. A job of another function is no duplicate, unless the key begins with
        `shared:`.

        With `findable`, `find` can look the record up by its id even if it has no `unique` key.
        """
        if findable and not unique:
            unique = make_lookup_key(id)
        record = NewRecord(id, due_ms, delay_ms, unique, batch)
        [stored_id] = await self.add_many(topic, partition, group, [record], ended=ended)
        return stored_id

    async def add_many(
        self,
        topic: Topic,
        partition: int,
        group: str,
        records: Sequence[NewRecord],
        *,
        ended: str = "",
        until_start: Sequence[str] = (),
        overlapping: Sequence[str] = (),
    ) -> list[str]:
        """Store records as calls of `add` in this order would, and return their results. One script stores them all.

        The records whose ids are in `until_start` take their unique key over from a record that a member has begun.
        They are appended only after the group has finished that record, unless they are also in `overlapping`.
        """
        args: list[Argument] = [topic.hex, group, ended, " ".join(until_start), " ".join(overlapping)]
        for id, due_ms, delay_ms, unique, batch in records:
            unique_key = unique.encode()
            if len(unique_key) > UNIQUE_KEY_BYTES_MAX:
                raise KafkaError(ErrorCode.INVALID_REQUEST, f"A unique key has more than {UNIQUE_KEY_BYTES_MAX} bytes.")
            args += id, due_ms, delay_ms, unique_key, batch
        keys = self._partition_keys(topic, partition)
        share_keys = ShareKeys(self._prefix, TopicPartition(topic.name, partition), group)
        await check_writable(self._pressure, topic, keys)
        script_keys = keys.state, keys.shares, share_keys.held, keys.delayed, keys.delayed_batches, keys.unique
        all_keys = *script_keys, share_keys.free, keys.log, keys.epochs
        stored_ids: list[bytes] = await self._write(topic, "delay", all_keys, args)
        return [stored_id.decode() for stored_id in stored_ids]

    async def cancel(
        self, topic: Topic, partition: int, group: str, unique: str, *, id: str, only: str = ""
    ) -> CancelledRecord | None:
        """Cancel the record with the key `unique`. Return None if there is none, or if a member is handling it.

        If the record was appended already, it stays in the log, but members skip it: `begin` returns False for it. If
        `only` is set, the record is cancelled only if its id is `only`.

        `id` identifies this cancellation, not the record. Use a new one each time, and the same one to repeat a failed
        call.
        """
        keys = self._partition_keys(topic, partition)
        share_keys = ShareKeys(self._prefix, TopicPartition(topic.name, partition), group)
        script_keys = keys.state, keys.shares, share_keys.held, keys.delayed, keys.delayed_batches, keys.unique
        reply = await self._write(topic, "cancel_delayed", script_keys, (group, unique, id, only))
        is_cancelled, record_id, *batch_and_offset = count_reply(reply)
        if not is_cancelled:
            return None
        batch, offset = batch_and_offset
        return CancelledRecord(record_id.decode(), _remove_number(batch), offset)

    async def make_due_now(self, topic: Topic, partition: int, record: DelayedRecord) -> bool:
        """Make a waiting record due now, and replace its batch by `record.batch`. Return False if it waits no more."""
        keys = self._partition_keys(topic, partition)
        script_keys = keys.shares, keys.delayed, keys.delayed_batches, keys.unique
        return bool(await self._write(topic, "advance_delayed", script_keys, (record.id, record.key, record.batch)))

    async def find(self, location: RecordLocation, group: str) -> tuple[RecordState, int]:
        """Return the state of a record that a group should handle, and its offset (-1 if unknown). Raise KafkaError."""
        topic, partition, id, offset, unique = location
        keys = self._partition_keys(topic, partition)
        share_keys = ShareKeys(self._prefix, TopicPartition(topic.name, partition), group)
        state, offset = await self._storage.run(
            script("find_record"),
            (keys.state, keys.shares, share_keys.held, keys.delayed, keys.unique, share_keys.cancelled),
            (topic.hex, group, id, unique or make_lookup_key(id), offset),
        )
        return state.decode(), offset

    async def has_all(self, topic: Topic, partition: int, ids: Sequence[str]) -> bool:
        """Return whether each of these records waits, or was appended or cancelled in the last two minutes."""
        keys = self._partition_keys(topic, partition)
        return bool(await self._storage.run(script("has_delayed"), (keys.delayed, keys.delayed_batches), ids))

    async def find_unique_owners(self, topic: Topic, partition: int, unique: str) -> dict[str, str]:
        """Return the ids of the records that had a unique key last, each with the key under which it is stored.

        There are several if jobs of several functions have had the key at once.
        """
        key = self._partition_keys(topic, partition).unique
        entry, functions_entry = await self._storage.call(key, "HMGET", key, unique, FUNCTIONS_ENTRY)
        entries = {unique: entry}
        if functions := (functions_entry or b"").split()[2:]:
            own_keys = [unique + OWN_KEY_SEPARATOR + function.decode(errors="replace") for function in functions]
            own_entries = await self._storage.call(key, "HMGET", key, *own_keys)
            entries.update(zip(own_keys, own_entries, strict=True))
        owners = {}
        for stored_key, entry in entries.items():
            record_id = (entry or b"").decode().partition(" ")[0]
            if len(record_id) == ID_CHARACTERS:  # a first word of another length is no id
                owners[record_id] = stored_key
        return owners

    async def forget(self, topic: Topic, partition: int, id: str) -> None:
        """Forget that the record with this id was appended, so that `add` can store it again after it has ended."""
        key = self._partition_keys(topic, partition).delayed
        await self._storage.call(key, "ZREM", key, id)

    async def load_waiting_batch(self, location: RecordLocation) -> bytes | None:
        """Return the batch of a record that waits for its time, or None if it does not wait."""
        key = self._partition_keys(location.topic, location.partition).delayed_batches
        batch: bytes | None = await self._storage.call(key, "HGET", key, location.id)
        return count_reply(batch)

    async def load_due_ms(self, location: RecordLocation) -> float | None:
        """Return when a waiting record is due, or None if Redis has no time for it.

        If it waits for the end of another record with its unique key, this is the time of its next check.
        """
        key = self._partition_keys(location.topic, location.partition).delayed
        owners = await self.find_unique_owners(location.topic, location.partition, location.unique)
        stored_key = owners.get(location.id, location.unique)
        score = await self._storage.call(key, "ZSCORE", key, location.id + stored_key)
        return None if score is None else float(score)

    async def begin(
        self, topic: Topic, partition: int, offset: int, id: str, unique: str | None = None, *, durable: bool = False
    ) -> bool:
        """Record that a member begins to handle a record with a unique key. Return False if it was cancelled.

        From then on, the record cannot be cancelled while it is locked. With `unique`, that is noted only if the record
        still has this key; "" says that the member does not run it.

        Only with `durable` does it always wait for replicas. Otherwise just a cancelled record repeats the call with
        that wait, so that it is skipped only if a failover cannot undo its cancellation.
        """
        key = build_partition_keys(self._prefix, topic.name, partition).unique
        unique_argument = "" if unique is None else f"={unique}"
        args = id, offset, unique_argument
        if durable:
            return not await self._write(topic, "begin_unique", (key,), args)
        is_cancelled = await self._calls.run("begin_unique", (key,), args)
        if is_cancelled:
            is_cancelled = await self._write(topic, "begin_unique", (key,), args)
        return not is_cancelled

    async def has_begun(self, location: RecordLocation, group: str) -> bool:
        """Return whether `begin` was called for an unfinished record with a unique key, in an attempt that counts."""
        keys = self._partition_keys(location.topic, location.partition)
        share_keys = ShareKeys(self._prefix, TopicPartition(location.topic.name, location.partition), group)
        return bool(await self._storage.run(script("has_begun"), (share_keys.held, keys.unique), (location.id,)))

    async def release_awaited(self, awaited: RecordLocation, group: str, predecessor_offset: int) -> None:
        """Let a record that has taken its key over from the one at `predecessor_offset` not wait for its end."""
        topic, partition, id, _, unique = awaited
        keys = self._partition_keys(topic, partition)
        share_keys = ShareKeys(self._prefix, TopicPartition(topic.name, partition), group)
        script_keys = share_keys.held, keys.delayed, keys.unique, share_keys.free
        await self._write(topic, "release_awaited", script_keys, (predecessor_offset, unique, id))

    async def count(self, topic: Topic, partition: int) -> int:
        """Count the records of a partition that wait for their time."""
        key = self._partition_keys(topic, partition).delayed
        # The scores up to `APPENDED` are due times. Higher ones belong to records that are in the log already.
        return int(await self._storage.call(key, "ZCOUNT", key, 0, APPENDED))

    async def list_waiting(
        self, topic: Topic, partition: int, count: int, skip: int = 0, max_bytes: int = 2**50
    ) -> list[DelayedRecord]:
        """Return up to `count` waiting records of a partition, the earliest first, after the first `skip`.

        The list ends early when their batches have `max_bytes` together.
        """
        keys = self._partition_keys(topic, partition)
        reply = await self._storage.call(keys.delayed, "ZRANGE", keys.delayed, skip, skip + count - 1, "WITHSCORES")
        if not reply:
            return []
        members = reply[::2]  # each is an id, followed by a unique key
        due_times = reply[1::2]
        ids = [member[:ID_CHARACTERS].decode() for member in members]
        unique_keys = [member[ID_CHARACTERS:].decode() for member in members]
        batches = await read_fields(self._storage, keys.delayed_batches, ids, max_bytes)
        return [
            DelayedRecord(int(float(due_ms)), id, unique, _remove_number(batch))
            for due_ms, id, unique, batch in zip(due_times, ids, unique_keys, batches, strict=False)
            if batch  # a record without a batch has been appended to the log already
        ]

    async def load_start(self, topic: Topic, partition: int, rank: int, start_bytes: int) -> DelayedRecord | None:
        """Return the waiting record with this index in the order of due times, or None if there is none.

        Its `batch` is cut off after `start_bytes`.
        """
        keys = self._partition_keys(topic, partition)
        reply = await self._storage.call(keys.delayed, "ZRANGE", keys.delayed, rank, rank, "WITHSCORES")
        if not reply:
            return None
        member, due_ms = reply
        id = member[:ID_CHARACTERS].decode()
        unique_key = member[ID_CHARACTERS:].decode()
        [start] = await read_field_starts(self._storage, keys.delayed_batches, [id], start_bytes)
        return DelayedRecord(int(float(due_ms)), id, unique_key, start) if start else None

    async def list_waiting_after(
        self, topic: Topic, partition: int, due_ms: int, id: str, count: int
    ) -> list[tuple[int, str]]:
        """Return the due time and id of up to `count` waiting records that come after `due_ms` and `id`."""
        reply = await self._storage.run(
            script("list_delayed"), (self._partition_keys(topic, partition).delayed,), (due_ms, id, count)
        )
        return [
            # The reply alternates members and due times. A member is an id, followed by a unique key.
            (int(float(time_ms)), count_reply(member)[:ID_CHARACTERS].decode())
            for member, time_ms in zip(reply[::2], reply[1::2], strict=True)
        ]

    async def load_batches(self, topic: Topic, partition: int, ids: Sequence[str], max_bytes: int) -> list[bytes]:
        """Return the batches of waiting records, until they have `max_bytes`. One that has left is empty."""
        batches = await read_fields(
            self._storage, self._partition_keys(topic, partition).delayed_batches, ids, max_bytes
        )
        return [_remove_number(batch) if batch else b"" for batch in batches]

    async def now_ms(self, topic: Topic) -> int:
        """Return the time of the Redis server that has partition 0 of a topic, and with it the topic's schedules."""
        key = self._partition_keys(topic, partition=0).delayed
        seconds, microseconds = map(int, await self._storage.call(key, "TIME"))
        return seconds * 1000 + microseconds // 1000

    def _partition_keys(self, topic: Topic, partition: int) -> PartitionKeys:
        return build_partition_keys(self._prefix, topic.name, partition)
