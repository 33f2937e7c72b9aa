"""The records that share groups have acquired, in Redis.

    acquire      acquire.lua      locks records for a member
    acknowledge  acknowledge.lua  accepts, releases, rejects or renews them

This state is in the slot of the partition, so replicas get it in the same order as the log. No process keeps anything:
any worker can continue where another one stopped, and a lock ends by itself. So it does if the connection is lost
during an acquisition, and the member does not know what it has locked. `lua/lib/share_ranges.lua` draws the data.
"""

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple
from weakref import WeakKeyDictionary, WeakValueDictionary

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.keys import ShareKeys
from redbroker.engine.loads import check_loads, count_reply
from redbroker.engine.log.partitions import run_with_share_keys
from redbroker.engine.scripts import LUA, script
from redbroker.engine.slots import key_slot

if TYPE_CHECKING:
    from collections.abc import Callable

    from redbroker.engine.log.log import Log
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

PARK_MS = 600_000
"""After this time, any member acquires a parked job. So it also runs if no process knows its limit any more."""
DEAD_LETTER = b"!"
"""The beginning of the owner of a range that must be copied to the dead-letter topic."""
EXHAUSTED = b"!1"
REJECTED = b"!2"
"""The owners of dead letters that had all their attempts, and of the others."""
NEW_GROUP = -1
"""In place of an offset: the group has no position in the partition."""
AT_ONCE = 100
"""Partitions that are changed at the same time."""
HELD_AT_ONCE = 2_000
HELD_MAX = 2_000_000
"""The most ranges in flight that are loaded of a partition. Only parked jobs can be more than a tenth of that."""
ACKNOWLEDGEMENTS_PER_CALL_MAX = 500
"""Acknowledgements in one script, so that it does not block Redis for long."""

Outcome = Literal["done", "running", "finished", "changed"]


class ShareLimits(NamedTuple):
    """The limits of a share group. `in_flight_max` is for the records of one partition that are not finished.

    With `dead_letters`, records that are rejected, or fail `attempts_max` times, must be copied to the dead-letter
    topic before they are finished. `one_by_one` says that members release only the records that have failed, not their
    whole range.

    The last attempt of a record is delivered alone, so that another record cannot make it fail. If members give up on
    some records before `attempts_max`, `alone_from` is the first attempt that can be the last one.

    From attempt `firm_from` on, a lock is firm: it does not end when its member's connection closes. With 0, no lock is
    firm, and locks also run out while Redis is away.
    """

    lock_ms: int = 30_000
    attempts_max: int = 5
    in_flight_max: int = 2_000
    dead_letters: bool = False
    one_by_one: bool = False
    alone_from: int | None = None
    firm_from: int = 0

    @property
    def call_interval_s(self) -> float:
        """The longest time between two calls of `acquire` that does not look like an outage: see silence.lua."""
        return self.lock_ms / 4000 if self.firm_from else math.inf

    @classmethod
    def of(cls, settings: Settings) -> ShareLimits:
        """Return the limits of a group from its settings, as `Configs.group_settings` returns them."""
        return cls(
            lock_ms=settings.group_share_record_lock_duration_ms,
            attempts_max=settings.group_share_delivery_count_limit,
            in_flight_max=settings.group_share_partition_max_record_locks,
            dead_letters=bool(settings.group_share_dlq_topic),
        )


class ShareRules(NamedTuple):
    """How a group reads.

    With `committed`, members get only records of committed transactions (read_committed). `begin` is the value of
    `share.auto.offset.reset`: where the group begins in a partition that it has never read.
    """

    limits: ShareLimits
    committed: bool = False
    begin: str = "earliest"

    @classmethod
    def of(cls, settings: Settings) -> ShareRules:
        """Return the rules of a group from its settings, as `Configs.group_settings` returns them."""
        committed = settings.group_share_isolation_level == "read_committed"
        return cls(ShareLimits.of(settings), committed, settings.group_share_auto_offset_reset)


class AcquiredRange(NamedTuple):
    """Consecutive records that were locked together. `attempts` includes the attempt that begins now.

    `expired` says that the lock of the previous attempt ran out, because its member died or was too slow. `owner` is
    `=` and the member id, or begins with `!` if the records are to become dead letters.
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

    `next_offset` is the first offset that the group has never acquired. `wait_ms` is the time until another record can
    be delivered again, or -1 if none will. It is only valid if fewer records were acquired than requested, or none were
    requested. `delayed_ms` is the time until a delayed record must be appended, or -1 if that is not soon.
    """

    leader_epoch: int
    next_offset: int
    wait_ms: int
    delayed_ms: int
    ranges: list[AcquiredRange]


class Acknowledgement(NamedTuple):
    """What a member says about the records from `first_offset` to `last_offset`.

    "accept" and "reject" finish them. "release" lets them be acquired again after `delay_ms`. So does "return", but the
    attempt does not count. "renew" begins their lock again, and after "soften" it is not firm. See acknowledge.lua.
    """

    type: Literal["accept", "release", "return", "reject", "renew", "soften"]
    first_offset: int
    last_offset: int
    delay_ms: int = 0


class ShareState(NamedTuple):
    """How far a share group has read a partition, and what it still has to do there.

    `first_offset` is the first unfinished offset, and `next_offset` the first that was never acquired. Both are -1 if
    the group has not read the partition. `cancelled` counts the records from `next_offset` on that will be skipped.

    `in_flight` counts the records that were acquired but are not finished. `locked` has how many of them each member
    has locked; its key "" is for dead letters that are being copied. `unbegun` counts those that were returned before
    their first attempt. `due_ms` is for how long the oldest one that can be acquired has been due, or -1 if that is
    unknown. `due_retries` counts those that have had an attempt and are due, or is -1 if they are too many to count.

    `later` counts the delayed records that are not due yet, and `late` those that are due but not appended yet.
    `late_ms` is for how long the oldest of these, or a schedule, has been due.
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
    due_retries: int


class HeldRange(NamedTuple):
    """Consecutive records that a share group has acquired but not finished (`lua/lib/share_ranges.lua`).

    `member` has locked them until `due_ms`. If it is None, they were released, and can be acquired again from `due_ms`
    on.
    """

    first_offset: int
    last_offset: int
    attempts: int
    due_ms: int
    member: str | None


def parse_member(owner: bytes) -> str | None:
    """Return the member id from the stored owner of a range, `=<member id>`, or None if no member has locked it.

    Return "" for dead letters that are being copied.
    """
    if owner.startswith(DEAD_LETTER):
        return ""
    member_id = owner[1:].decode()  # after the `=`
    return member_id or None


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
        """The counter of the last notification on the channel `free`. It grows when records can be acquired again."""
        return self._shares.notifications.get_counter(self.keys.free)

    async def acquire(
        self,
        member: str,
        limits: ShareLimits,
        *,
        end: int,
        max_records: int,
        whole: bool = False,
        begin: int = NEW_GROUP,
        new_first: bool = False,
        notified_epoch: int = -1,
        once: bool = False,
    ) -> Acquired:
        """Lock up to `max_records` records for a member: first those that are due again, then new ones before `end`.

        With `whole`, the member gets all new records before `end`, even beyond `max_records`, so that no batch is
        divided. With `new_first`, it gets only new records if there are any.

        `begin` is the offset at which the group starts if it has never read this partition. Without it, such a group
        gets no records, and `next_offset` is -1.

        Pass `notified_epoch` if the caller has not read the records yet, and knows `end` only from a notification. New
        records are then locked only if the partition still has this leader epoch, and no open transaction.

        If the reply is lost, its records stay locked. The request is then repeated, or with `once` raises KafkaError.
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
                self.keys.parked,
            ),
            (
                self.partition.topic.hex,
                self.group,
                f"={member}",
                begin,
                end,
                max_records,
                int(whole),
                int(new_first),
                notified_epoch,
                limits.lock_ms,
                limits.attempts_max,
                limits.in_flight_max,
                int(limits.dead_letters),
                int(limits.one_by_one),
                limits.alone_from or limits.attempts_max,
                limits.firm_from,
            ),
            once=once,
        )
        return Acquired(
            leader_epoch, next_offset, wait_ms, delayed_ms, [AcquiredRange._make(fields) for fields in ranges]
        )

    async def acknowledge(
        self,
        member: str,
        limits: ShareLimits,
        acknowledgements: Sequence[Acknowledgement],
        leader_epoch: int = -1,
        *,
        strict: bool = False,
        on_dead: Callable[[SharePartition, Sequence[AcquiredRange]], None] | None = None,
    ) -> list[int]:
        """Apply acknowledgements, sorted by offset. They are as durable as appends with acks=all.

        Return the indexes of the acknowledgements that failed, because the member does not have their records locked.
        With `strict`, the rules of Kafka apply (see acknowledge.lua): if one fails, none is applied, and only the first
        such index is returned. With the `leader_epoch` of the records, none applies to a record that has the same
        offset since a failover.

        Records that become dead letters are passed to `on_dead`, by default to `Shares.on_dead`.
        """
        owner = f"={member}"
        if strict:
            return await self._acknowledge(owner, limits, acknowledgements, leader_epoch, strict=True, on_dead=on_dead)
        lost_indexes: list[int] = []
        for start in range(0, len(acknowledgements), ACKNOWLEDGEMENTS_PER_CALL_MAX):
            chunk = acknowledgements[start : start + ACKNOWLEDGEMENTS_PER_CALL_MAX]
            lost_in_chunk = await self._acknowledge(owner, limits, chunk, leader_epoch, strict=False, on_dead=on_dead)
            lost_indexes += [start + index for index in lost_in_chunk]
        return lost_indexes

    async def finish_copied(self, copies: Iterable[AcquiredRange]) -> None:
        """Finish records that were copied to the dead-letter topic."""
        for dead_range in copies:
            acceptance = Acknowledgement("accept", dead_range.first_offset, dead_range.last_offset)
            await self._acknowledge(dead_range.owner, ShareLimits(), [acceptance], leader_epoch=-1, strict=False)

    async def _acknowledge(
        self,
        owner: str | bytes,
        limits: ShareLimits,
        acknowledgements: Sequence[Acknowledgement],
        leader_epoch: int,
        *,
        strict: bool,
        on_dead: Callable[[SharePartition, Sequence[AcquiredRange]], None] | None = None,
    ) -> list[int]:
        """Run acknowledge.lua once. Return the indexes of acknowledgements for records that `owner` does not hold."""
        keys = self.partition.keys
        topic = self.partition.topic
        args: list[Any] = [topic.hex, self.group, owner, limits.lock_ms, limits.attempts_max]
        args += [limits.in_flight_max, int(limits.dead_letters), int(strict), leader_epoch]
        for acknowledgement in acknowledgements:
            args += acknowledgement  # its four fields
        script_keys = keys.state, keys.epochs, keys.shares, self.keys.held, self.keys.due, self.keys.free
        reply = await self._shares.write(topic, "acknowledge", (*script_keys, keys.delayed, keys.unique), args)
        # The reply has the positions of lost acknowledgements, counted from 1, and then the new dead letters.
        lost_indexes = [position - 1 for position in reply if isinstance(position, int)]
        if dead_ranges := [AcquiredRange._make(fields) for fields in reply[len(lost_indexes) :]]:
            on_dead = on_dead or self._shares.on_dead
            on_dead(self, dead_ranges)
        return lost_indexes

    async def release_member(self, member: str, *, uncounted: bool = False) -> int:
        """Release all records that a member holds, and return their number.

        Pass `uncounted` if the member has not handled them: then this attempt does not count.
        """
        keys = self.keys.held, self.keys.due, self.keys.free
        released = 0
        next_offset = 0
        while next_offset >= 0:  # the script returns -1 after the last range
            args = f"={member}", int(uncounted), next_offset
            count, next_offset = await self._shares.storage.run(script("release_member"), keys, args)
            released += count
        return released

    async def expire_locks(self, member: str) -> None:
        """Let the locks of a member end now, except the firm ones, because its process seems to be gone."""
        keys = self.keys.held, self.keys.due, self.keys.free
        next_offset = 0
        while next_offset >= 0:  # the script returns -1 after the last range
            next_offset = await self._shares.storage.run(script("expire_locks"), keys, (f"={member}", next_offset))

    async def describe(self) -> ShareState:
        """Load how far the group has read the partition, and what is in flight or delayed there."""
        keys = self.partition.keys
        script_keys = (
            keys.state,
            keys.shares,
            self.keys.held,
            self.keys.due,
            keys.delayed,
            self.keys.cancelled,
            keys.schedule_times,
        )
        args = self.partition.topic.hex, self.group
        reply = await self._shares.storage.run(script("describe_share"), script_keys, args)
        first_offset, next_offset, in_flight, owners_and_counts, *other_fields = reply
        locked_by_member = Counter[str]()
        for owner, count in zip(owners_and_counts[::2], owners_and_counts[1::2], strict=True):
            locked_by_member[parse_member(owner) or ""] += count
        return ShareState(first_offset, next_offset, in_flight, locked_by_member, *other_fields)

    async def find_first_unfinished(self, *, alone: bool = False) -> int:
        """Return the first offset that one of the share groups of this partition has not finished.

        It is the log start offset if this group has not read the partition. With `alone`, only this group counts.
        """
        keys = self.partition.keys.state, self.partition.keys.shares, self.keys.cancelled
        args = self.partition.topic.hex, self.group, int(alone)
        return int(await run_with_share_keys(self._shares.storage, script("first_unfinished"), keys, args))

    async def load_unfinished(self, end: int, *, alone: bool = False) -> tuple[int, list[tuple[int, int]]]:
        """Return how far all share groups of the partition have acquired its records, and which are unfinished.

        The first result is an offset, at most `end`: all groups have acquired all records before it. The second has the
        first and last offsets of those records that one of the groups has not finished, sorted and merged. With
        `alone`, only this group counts.
        """
        keys = (self.partition.keys.state, self.partition.keys.shares)
        acquired_end = 0
        is_complete = False
        ranges = []
        while acquired_end < end and not is_complete:
            args = self.partition.topic.hex, acquired_end, self.group, int(alone)
            acquired_end, is_complete, page = await run_with_share_keys(
                self._shares.storage, script("unfinished_ranges"), keys, args
            )
            ranges += page
        # Merge the ranges that overlap or are adjacent.
        merged: list[tuple[int, int]] = []
        for first, last in sorted(ranges):
            if merged and first <= merged[-1][1] + 1:
                previous_first, previous_last = merged[-1]
                merged[-1] = previous_first, max(last, previous_last)
            else:
                merged.append((first, last))
        return min(acquired_end, end), merged

    async def list_other_groups(self) -> list[str]:
        """Return the names of the other share groups that have read this partition."""
        key = self.partition.keys.shares
        groups = [name.decode() for name in await self._shares.storage.call(key, "HKEYS", key)]
        return [group for group in groups if group != self.group]

    async def load_held_ranges(self, offset: int, count: int) -> list[HeldRange]:
        """Return up to `count` ranges in flight that begin after `offset`, preceded by the one that contains it.

        A range is in flight if the group has acquired its records, but has not finished them.
        """
        key = self.keys.held
        call = self._shares.storage.call
        preceding, following = await asyncio.gather(
            call(key, "ZREVRANGEBYSCORE", key, offset, "-inf", "LIMIT", 0, 1),
            call(key, "ZRANGEBYSCORE", key, f"({offset}", "+inf", "LIMIT", 0, count),
        )
        ranges = []
        for stored in (*preceding, *count_reply(following)):
            first, last, attempts, due_ms, owner = stored.split(b" ", 4)
            if int(last) >= offset:
                ranges.append(HeldRange(int(first), int(last), int(attempts), int(due_ms), parse_member(owner)))
        return ranges

    async def load_all_held_offsets(self) -> list[tuple[int, int]]:
        """Return the first and last offsets of all ranges in flight."""
        ranges = list[tuple[int, int]]()
        offset = 0
        while len(ranges) < HELD_MAX:
            check_loads()  # raises if this request has loaded too much
            page = await self.load_held_ranges(offset, HELD_AT_ONCE)
            ranges += [(max(offset, held.first_offset), held.last_offset) for held in page]
            if len(page) < HELD_AT_ONCE:
                break
            offset = page[-1].last_offset + 1
        return ranges

    async def load_cancelled(self, first: int, last: int) -> set[int]:
        """Return the cancelled offsets from `first` to `last`. Call it only if `describe` counts some."""
        key = self.keys.cancelled
        offsets = await self._shares.storage.call(key, "ZRANGEBYSCORE", key, first, last)
        return set(map(int, count_reply(offsets)))

    async def count_cancelled(self, first: int, last: int) -> int:
        """Count the cancelled offsets from `first` to `last`."""
        return int(await self._shares.storage.call(self.keys.cancelled, "ZCOUNT", self.keys.cancelled, first, last))

    async def change(self, action: Literal["cancel", "run"], offset: int, leader_epoch: int) -> Outcome:
        """Cancel a record that no member has locked, or with "run", end its backoff so that it can be acquired now.

        The outcome is "done", or why not: the record is "running" or "finished", or the leader epoch has "changed"
        since the caller read the record in `leader_epoch`.
        """
        share_keys = self.keys
        keys = self.partition.keys
        group_keys = share_keys.held, share_keys.due, share_keys.cancelled, share_keys.free
        script_keys = keys.state, keys.shares, *group_keys, keys.delayed, keys.unique
        args = self.partition.topic.hex, self.group, action, offset, leader_epoch
        reply = await self._shares.write(self.partition.topic, "change_record", script_keys, args)
        outcome: Outcome = reply.decode()
        return outcome

    async def move(self, offset: int) -> bool:
        """Let the group continue at `offset` in this partition, and end its locks there. -1 removes its position.

        Return whether the group had read the partition. The change is as durable as appends with acks=all.
        """
        keys = self.partition.keys.state, self.partition.keys.shares, self.keys.held, self.keys.due, self.keys.free
        args = self.partition.topic.hex, self.group, offset
        all_keys = *keys, self.keys.cancelled, self.keys.parked
        return bool(await self._shares.write(self.partition.topic, "move_share", all_keys, args))


class Shares:
    """The share groups' records in all partitions: `engine.shares`."""

    def __init__(
        self,
        storage: Storage,
        log: Log,
        notifications: Notifications,
        settings: Settings,
        copies: Callable[[Topic, int], int],
        *,
        format_copies_advice: Callable[[Topic, int], str],
        is_paused: Callable[[str], bool],
        on_dead: Callable[[SharePartition, Sequence[AcquiredRange]], None],
    ) -> None:
        """`copies` is called with a topic and a hash slot, and returns how many copies a write must reach."""
        self.storage = storage
        self.notifications = notifications
        self.copies = copies
        self.prefix = settings.key_prefix
        self.timeout_ms = settings.storage_timeout_ms
        self.park_ms = PARK_MS
        """For how long jobs are parked, unless they are woken."""
        self._log = log
        self.sources: WeakValueDictionary[tuple[str, bytes, int, bool], Any] = WeakValueDictionary()
        """What the readers in this process know, by group, topic id, partition, and whether they keep records."""
        self.kept_bytes: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        """The sources that have read many bytes ahead, and how many. The oldest comes first."""
        self.on_dead = on_dead
        """Copies the ranges to the dead-letter topic."""
        self.is_paused = is_paused
        """Whether the members of a group must not acquire records."""
        self.format_copies_advice = format_copies_advice
        """Returns advice on missing copies that ends an error message, by topic and hash slot."""

    async def write(
        self, topic: Topic, operation: str, keys: tuple[bytes, ...], args: Sequence[Any], *, folder: Path = LUA
    ) -> Any:
        """Run a script for a partition, and wait until as many copies have its result as acks=all requires."""
        await self.storage.idleness.wake()
        replicas = self.copies(topic, key_slot(keys[0])) - 1
        reply, acked = await self.storage.run_acked(
            script(operation, folder), keys, args, replicas=replicas, timeout_ms=self.timeout_ms
        )
        # The script could not notify the members on these channels, because the call did not name them as keys.
        if isinstance(reply, list) and reply[:1] == [b"unannounced"]:
            _, channels, reply = reply
            with contextlib.suppress(KafkaError):  # members also ask every few seconds
                await self.storage.run(script("wake_members"), tuple(channels), ())
        if acked < replicas:
            raise KafkaError(
                ErrorCode.REQUEST_TIMED_OUT,
                f"{topic.name}: the change is stored, but only {acked} of {replicas} replicas confirmed it in time"
                + (self.format_copies_advice(topic, key_slot(keys[0])) or "."),
            )
        return reply

    def of(self, topic: Topic, partition: int, group: str) -> SharePartition:
        """Return the object through which a group acquires and acknowledges the records of a partition."""
        return SharePartition(self, self._log.partitions.get(topic, partition), group)

    async def forget(self, group: str, topics: Iterable[Topic]) -> None:
        """Forget how far a group has read these topics."""
        shares: list[SharePartition] = []
        for topic in topics:
            shares += [self.of(topic, partition, group) for partition in range(topic.partitions)]
        for chunk in split_into_chunks(shares, AT_ONCE):
            await asyncio.gather(*(share.move(NEW_GROUP) for share in chunk))
