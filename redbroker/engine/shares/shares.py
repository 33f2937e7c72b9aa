"""The records that share groups have acquired, in Redis.

    acquire      acquire.lua      locks records for a member
    acknowledge  acknowledge.lua  accepts, releases, rejects or renews them

This state is in the slot of the partition, so replicas get it in the same order as the log. No process keeps anything:
any worker can continue where another one stopped, and a lock ends by itself. So it does if the connection is lost
during an acquisition, and the member does not know what it has locked. `lua/lib/share_ranges.lua` draws the data.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple
from weakref import WeakKeyDictionary, WeakValueDictionary

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.keys import ShareKeys
from redbroker.engine.loads import check_loads, loaded
from redbroker.engine.log.partitions import run_declaring
from redbroker.engine.scripts import script
from redbroker.engine.slots import key_slot

if TYPE_CHECKING:
    from collections.abc import Callable

    from redbroker.engine.log.log import Log
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

DEAD_LETTER = b"!"
EXHAUSTED = b"!1"
REJECTED = b"!2"
"""The owners of dead letters that had all their attempts, and of the others."""
NEW_GROUP = -1
AT_ONCE = 100
"""Partitions that are changed at the same time."""
HELD_AT_ONCE = 2_000
HELD_MAX = 200_000
"""More ranges than a partition can have in flight."""
TOGETHER_MAX = 500
"""Acknowledgements in one script, so that it does not block Redis for long."""

Outcome = Literal["done", "running", "finished", "changed"]


class ShareLimits(NamedTuple):
    """The limits of a share group. `in_flight_max` is for the records of one partition that are not finished.

    `dead_letters`: records that are rejected, or fail `attempts_max` times, must be copied before they are finished.
    `one_by_one`: if a record fails, only this one is released.
    `alone_from`: the first attempt that can be the last one, if that is not `attempts_max`. See acquire.lua.
    """

    lock_ms: int = 30_000
    attempts_max: int = 5
    in_flight_max: int = 2_000
    dead_letters: bool = False
    one_by_one: bool = False
    alone_from: int | None = None

    @classmethod
    def of(cls, settings: Settings) -> ShareLimits:
        """The limits of a group, by `Configs.group_settings`."""
        return cls(
            settings.group_share_record_lock_duration_ms,
            settings.group_share_delivery_count_limit,
            settings.group_share_partition_max_record_locks,
            bool(settings.group_share_dlq_topic),
        )


class AcquiredRange(NamedTuple):
    """Neighbouring records that have the same state. `attempts` includes this one.

    `expired`: the lock of the last attempt has ended, because the member died or was too slow.
    """

    first_offset: int
    last_offset: int
    attempts: int
    expired: bool
    owner: bytes

    @property
    def dead(self) -> bool:
        """Whether the records must be copied to the dead-letter topic, and then accepted by this owner."""
        return self.owner.startswith(DEAD_LETTER)


class Acquired(NamedTuple):
    """The result of `acquire`.

    `wait_ms`: when another record will be due again, or -1; known if there are fewer records than wanted, or none is
    wanted. `delayed_ms`: when a record that waits for its time must be appended, or -1 if not soon.
    """

    leader_epoch: int
    next_offset: int
    wait_ms: int
    delayed_ms: int
    ranges: list[AcquiredRange]


class Acknowledgement(NamedTuple):
    """What a member says about the records from `first_offset` to `last_offset`: see acknowledge.lua."""

    type: Literal["accept", "release", "return", "reject", "renew"]
    first_offset: int
    last_offset: int
    delay_ms: int = 0


class ShareState(NamedTuple):
    """How far a group has read a partition: `first_offset` is not finished, `next_offset` was never acquired.

    Both are -1 if the group has not read it. `locked` has how many of the records `in_flight` each member has locked.
    The key "" is for dead letters that are being copied.

    `later` delayed records wait for their time. `late` ones are due, the first since `late_ms`, but no member has
    appended them yet. `late_ms` also counts for a schedule.

    Of the records in flight, `unbegun` ones were returned before their first attempt. The first one that can be
    acquired is due since `due_ms`, or -1 if that is unknown. From `next_offset` on, `cancelled` ones are skipped.
    """

    first_offset: int
    next_offset: int
    in_flight: int
    locked: Mapping[str, int]
    later: int
    late: int
    late_ms: int
    unbegun: int
    due_ms: int
    cancelled: int


class HeldRange(NamedTuple):
    """Records in flight: see `lua/lib/share_ranges.lua`. `member` has locked them until `due_ms`, or is None."""

    first_offset: int
    last_offset: int
    attempts: int
    due_ms: int
    member: str | None


def member_of(owner: bytes) -> str | None:
    """The member that has locked a range. It is empty for dead letters that are being copied."""
    return "" if owner.startswith(DEAD_LETTER) else owner[1:].decode() or None


class SharePartition:
    """What one share group does with one partition. It is created by `engine.shares.of`, and has no state itself."""

    __slots__ = ("_shares", "group", "keys", "partition")

    def __init__(self, shares: Shares, partition: Partition, group: str) -> None:
        self._shares = shares
        self.partition = partition
        self.group = group
        self.keys = ShareKeys(shares.prefix, partition.name, group)

    @property
    def topic_partition(self) -> tuple[Topic, int]:
        """The topic, and the number of the partition."""
        return self.partition.topic, self.partition.name.partition

    @property
    def free_counter(self) -> int:
        """What the channel `free` has announced last. It grows when records can be acquired again."""
        return self._shares.notifications.counter(self.keys.free)

    async def acquire(
        self,
        member: str,
        limits: ShareLimits,
        *,
        end: int,
        most: int,
        whole: bool = False,
        begin: int = NEW_GROUP,
        new_first: bool = False,
        announced_epoch: int = -1,
    ) -> Acquired:
        """Lock up to `most` records for a member: first those that are due again, then new ones before offset `end`.

        `whole`: all new ones before `end`. `begin`: where a group begins that is new in this partition. Without it,
        such a group gets `next_offset` -1 and no records. `new_first`: only new ones, if there are some.
        `announced_epoch`: `end` was announced in this leader epoch, and the records are not read yet.
        """
        leader_epoch, next_offset, wait_ms, delayed_ms, *ranges = await self._shares.storage.run(
            script("acquire"),
            (
                self.partition.keys.state,
                self.partition.keys.shares,
                self.keys.held,
                self.keys.due,
                self.partition.keys.delayed,
                self.keys.cancelled,
            ),
            (
                self.partition.topic.hex,
                self.group,
                f"={member}",
                begin,
                end,
                most,
                int(whole),
                int(new_first),
                announced_epoch,
                limits.lock_ms,
                limits.attempts_max,
                limits.in_flight_max,
                int(limits.dead_letters),
                int(limits.one_by_one),
                limits.alone_from or limits.attempts_max,
            ),
        )
        return Acquired(leader_epoch, next_offset, wait_ms, delayed_ms, [AcquiredRange._make(each) for each in ranges])

    async def acknowledge(
        self, member: str, limits: ShareLimits, acknowledgements: Sequence[Acknowledgement], *, strict: bool = False
    ) -> list[int]:
        """Apply acknowledgements, sorted by offset. They are as durable as appends with acks=all.

        Returns the indexes of those for records that the member does not hold. `strict` selects the rules of Kafka (see
        acknowledge.lua): none is applied then, and only the first one is returned.
        Records that become dead letters are passed to `Shares.on_dead`.
        """
        if strict:
            return await self._acknowledge(f"={member}", limits, acknowledgements, strict=True)
        lost = list[int]()
        for first in range(0, len(acknowledgements), TOGETHER_MAX):
            some = acknowledgements[first : first + TOGETHER_MAX]
            lost += [first + index for index in await self._acknowledge(f"={member}", limits, some, strict=False)]
        return lost

    async def copied(self, copies: Iterable[AcquiredRange]) -> None:
        """Finish records that were copied to the dead-letter topic."""
        for each in copies:
            done = Acknowledgement("accept", each.first_offset, each.last_offset)
            await self._acknowledge(each.owner, ShareLimits(), [done], strict=False)

    async def _acknowledge(
        self, owner: str | bytes, limits: ShareLimits, acknowledgements: Sequence[Acknowledgement], *, strict: bool
    ) -> list[int]:
        keys = self.partition.keys
        topic = self.partition.topic
        words: list[Any] = [topic.hex, self.group, owner, limits.lock_ms, limits.attempts_max]
        words += [limits.in_flight_max, int(limits.dead_letters), int(strict)]
        for each in acknowledgements:
            words += each
        names = keys.state, keys.shares, self.keys.held, self.keys.due, self.keys.free
        reply = await self._shares.write(topic, "acknowledge", names, words)
        lost = [each - 1 for each in reply if isinstance(each, int)]
        if dead := [AcquiredRange._make(each) for each in reply[len(lost) :]]:
            self._shares.on_dead(self, dead)
        return lost

    async def release_member(self, member: str, *, uncounted: bool = False) -> int:
        """Release all records that a member holds, and return their number. `uncounted`: it has not handled them."""
        keys = self.keys.held, self.keys.due, self.keys.free
        released = 0
        start = 0
        while start >= 0:
            args = f"={member}", int(uncounted), start
            count, start = await self._shares.storage.run(script("release_member"), keys, args)
            released += count
        return released

    async def describe(self) -> ShareState:
        """How far the group has read the partition."""
        keys = self.partition.keys
        own = self.keys
        names = keys.state, keys.shares, own.held, own.due, keys.delayed, own.cancelled, keys.schedule_times
        args = self.partition.topic.hex, self.group
        first, end, in_flight, locked, *waiting = await self._shares.storage.run(script("describe_share"), names, args)
        counts = Counter[str]()
        for owner, count in zip(locked[::2], locked[1::2], strict=True):
            counts[member_of(owner) or ""] += count
        return ShareState(first, end, in_flight, counts, *waiting)

    async def first_unfinished(self) -> int:
        """The first offset that one of the share groups of this partition has not finished.

        It is the log start offset if this group has not read the partition.
        """
        keys = self.partition.keys.state, self.partition.keys.shares, self.keys.cancelled
        args = self.partition.topic.hex, self.group
        return int(await run_declaring(self._shares.storage, "first_unfinished", keys, args))

    async def unfinished(self, end: int) -> tuple[int, list[tuple[int, int]]]:
        """The offset, at most `end`, before which all share groups of the partition have acquired all records.

        And the first and last offsets of those among them that one of the groups has not finished, sorted and joined.
        """
        keys = (self.partition.keys.state, self.partition.keys.shares)
        known = 0
        is_end = False
        found = []
        while known < end and not is_end:
            args = self.partition.topic.hex, known
            known, is_end, ranges = await run_declaring(self._shares.storage, "unfinished_ranges", keys, args)
            found += ranges
        joined: list[tuple[int, int]] = []
        for first, last in sorted(found):
            if joined and first <= joined[-1][1] + 1:
                joined[-1] = joined[-1][0], max(last, joined[-1][1])
            else:
                joined.append((first, last))
        return min(known, end), joined

    async def held(self, offset: int, count: int) -> list[HeldRange]:
        """Up to `count` ranges in flight with this offset or later ones, and perhaps one more."""
        key = self.keys.held
        call = self._shares.storage.call
        around, later = await asyncio.gather(
            call(key, "ZREVRANGEBYSCORE", key, offset, "-inf", "LIMIT", 0, 1),
            call(key, "ZRANGEBYSCORE", key, f"({offset}", "+inf", "LIMIT", 0, count),
        )
        return [
            HeldRange(int(first), int(last), int(attempts), int(due_ms), member_of(owner))
            for first, last, attempts, due_ms, owner in (each.split(b" ", 4) for each in (*around, *loaded(later)))
            if int(last) >= offset
        ]

    async def all_held(self) -> list[tuple[int, int]]:
        """The first and last offsets of the ranges in flight."""
        found = list[tuple[int, int]]()
        offset = 0
        while len(found) < HELD_MAX:
            check_loads()
            some = await self.held(offset, HELD_AT_ONCE)
            found += [(max(offset, each.first_offset), each.last_offset) for each in some]
            if len(some) < HELD_AT_ONCE:
                break
            offset = some[-1].last_offset + 1
        return found

    async def cancelled(self, first: int, last: int) -> set[int]:
        """The offsets from `first` to `last` that are cancelled. Ask only if `describe` counts some."""
        key = self.keys.cancelled
        return set(map(int, loaded(await self._shares.storage.call(key, "ZRANGEBYSCORE", key, first, last))))

    async def count_cancelled(self, first: int, last: int) -> int:
        """The number of these offsets."""
        return int(await self._shares.storage.call(self.keys.cancelled, "ZCOUNT", self.keys.cancelled, first, last))

    async def change(self, action: Literal["cancel", "run"], offset: int, leader_epoch: int) -> Outcome:
        """Cancel a record that no member has locked, or end its pause: see change_record.lua."""
        own = self.keys
        keys = self.partition.keys
        names = keys.state, keys.shares, own.held, own.due, own.cancelled, own.free
        args = self.partition.topic.hex, self.group, action, offset, leader_epoch
        outcome: Outcome = (await self._shares.write(self.partition.topic, "change_record", names, args)).decode()
        return outcome

    async def move(self, offset: int) -> bool:
        """Let the group continue at an offset, or forget the partition (-1). Its locks there end.

        This is as durable as appends with acks=all. Returns whether the group had read the partition.
        """
        keys = self.partition.keys.state, self.partition.keys.shares, self.keys.held, self.keys.due, self.keys.free
        args = self.partition.topic.hex, self.group, offset
        return bool(await self._shares.write(self.partition.topic, "move_share", (*keys, self.keys.cancelled), args))


class Shares:
    """The share groups' records in all partitions: `engine.shares`."""

    def __init__(
        self,
        storage: Storage,
        log: Log,
        notifications: Notifications,
        settings: Settings,
        copies: Callable[[Topic, int], int],
    ) -> None:
        """`copies`: how many copies an acknowledgement must have, by topic and hash slot."""
        self.storage = storage
        self.notifications = notifications
        self.copies = copies
        self.prefix = settings.key_prefix
        self.timeout_ms = settings.storage_timeout_ms
        self._log = log
        self.sources: WeakValueDictionary[tuple[str, bytes, int, bool], Any] = WeakValueDictionary()
        """What the readers in this process know, by group, topic id, partition, and whether they keep records."""
        self.kept: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        """The sources that have read many bytes ahead, the oldest first."""
        self.on_dead: Callable[[SharePartition, Sequence[AcquiredRange]], None] = lambda share, ranges: None
        """Copies the ranges to the dead-letter topic."""
        self.is_paused: Callable[[str], bool] = lambda group: False
        """Whether the members of a group must not acquire records."""
        self.choice: Callable[[Topic, int], str] = lambda topic, slot: ""
        """See `Durability.choice`."""

    async def write(self, topic: Topic, operation: str, keys: tuple[bytes, ...], args: Sequence[Any]) -> Any:
        """Run a script for a partition, and wait until as many copies have its result as acks=all requires."""
        replicas = self.copies(topic, key_slot(keys[0])) - 1
        reply, acked = await self.storage.run_acked(
            script(operation), keys, args, replicas=replicas, timeout_ms=self.timeout_ms
        )
        if acked < replicas:
            raise KafkaError(
                ErrorCode.REQUEST_TIMED_OUT,
                f"{topic.name}: the change is stored, but only {acked} of {replicas} replicas confirmed it in time"
                + (self.choice(topic, key_slot(keys[0])) or "."),
            )
        return reply

    def of(self, topic: Topic, number: int, group: str) -> SharePartition:
        """What a group does with a partition."""
        return SharePartition(self, self._log.partitions.get(topic, number), group)

    async def forget(self, group: str, topics: Iterable[Topic]) -> None:
        """Forget how far a group has read these topics."""
        read = [self.of(topic, number, group) for topic in topics for number in range(topic.partitions)]
        for some in split_into_chunks(read, AT_ONCE):
            await asyncio.gather(*(each.move(NEW_GROUP) for each in some))
