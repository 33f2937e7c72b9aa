"""Maintenance expires members, ends deadlines, and deletes old offsets, also in groups without any traffic.

Each worker maintains the groups that it coordinates. Without workers, each process maintains the groups that it uses.
Two processes that maintain the same group do no harm, because every change is a compare and set.

A session may only expire if the member could send a heartbeat. So every member gets a full session again if a worker
takes a group over, Redis did not respond, this process was paused, or the server's clock jumped. That happens once
after its last heartbeat, because dead members must go even if processes restart all the time. Other deadlines (to
join, to sync, to revoke partitions) are extended by the time of the pause: see `Groups.extend_deadlines`.

A check comes some milliseconds after the end of a session. A request in between waits for it: `Maintenance.catch_up`.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import random
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson

from redbroker.base.background import Tasks
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.groups.group_list import summary
from redbroker.engine.groups.group_types import GROUP_TYPES, is_subscribed
from redbroker.engine.groups.offsets import NO_COMMIT, partition_of
from redbroker.engine.groups.pauses import LONG_S
from redbroker.engine.keys import GroupKeys
from redbroker.engine.metadata.workers import KEYS_AT_ONCE
from redbroker.machines import later_group
from redbroker.machines.classic_group import EMPTY
from redbroker.machines.group import READING_PROTOCOLS, Expire, Tick

if TYPE_CHECKING:
    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.groups.offsets import Offsets
    from redbroker.engine.metadata.rendezvous import Worker
    from redbroker.engine.metadata.workers import Workers
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

AT_ONCE = 50
"""Groups that are checked at the same time."""
CLOCK_JUMP_MS = 2_000
OVERDUE_MS = 5_000
"""If a session ended longer ago than this, no process has checked it: the member gets a full session."""
NEVER_OVERDUE_MS = 1 << 50
"""As `overdue_ms`: sessions that ended long ago have ended."""
REFRESH_S = 5.0
"""How often the list of groups is read; stretched in a large cluster."""
STEP_S = 0.01
"""Deadlines within one step are checked together."""
LATER_S = 60.0
"""How often a group is checked that only a later version can maintain. Each time, there is a warning."""
RECHECK_S = 10.0
"""How often a group without deadlines is checked: another worker may have changed it."""
SESSION_S_MIN = 0.5
"""The session of a new member is not shorter, unless group.min.session.timeout.ms allows it."""


class GroupStatus(NamedTuple):
    """The reply of expired_members.lua. `next_session_ms` is when the next session ends, or -1."""

    version: bytes
    now_ms: int
    type: str
    protocol_type: str
    state: str
    since_ms: int
    deadline_ms: int
    has_offsets: bool
    next_session_ms: int
    expired: tuple[str, ...]

    @classmethod
    def of(cls, reply: Sequence[Any]) -> GroupStatus:
        """Decode the reply."""
        version, now_ms, group_type, protocol_type, state, since_ms, deadline_ms, has_offsets, next_ms, *expired = reply
        texts = group_type.decode(), protocol_type.decode(), state.decode()
        members = tuple(member_id.decode() for member_id in expired)
        return cls(bytes(version), now_ms, *texts, since_ms, deadline_ms, bool(has_offsets), next_ms, members)


async def require_empty(groups: Groups, settings: Settings, name: str) -> None:
    """Raise NON_EMPTY_GROUP if a group has members: they would overwrite changed offsets.

    Members whose session has ended are removed first. Without workers, no process may have checked them.
    """
    group = await groups.get(name)
    if group is None or not group.members:
        return
    keys = GroupKeys(settings.key_prefix, name)
    names = (keys.head, keys.sessions, keys.beats, keys.offsets, keys.pending_offsets)
    status = GroupStatus.of(await groups.run(name, "expired_members", names, (0, NEVER_OVERDUE_MS)))
    await groups.step(name, Expire(status.expired))
    group = await groups.get(name)
    if group is not None and group.members:
        count = len(group.members)
        session_ms = max(each.timeout_ms for each in group.sessions().values())
        raise KafkaError(
            ErrorCode.NON_EMPTY_GROUP,
            f"Group {name} has {count} member{'' if count == 1 else 's'}. Fix: stop its processes first."
            f" If they were killed, repeat this after their session timeout, {session_ms / 1000:g} s.",
        )


class Schedule:
    """When to check one group, and whether this process has to.

    `sessions_valid`: since the last pause, every member has had a full session to send a heartbeat.
    """

    __slots__ = (
        "clock_ms",
        "coordinated",
        "expiry_s",
        "missing",
        "next_s",
        "offsets_s",
        "sessions_valid",
        "turn",
        "workers",
    )

    def __init__(self, offsets_s: float) -> None:
        self.workers: Sequence[Worker] | None = None  # the live workers that `coordinated` was computed from
        self.coordinated = False
        self.sessions_valid = False
        self.next_s = 0.0
        self.expiry_s = math.inf  # no session ends earlier, as far as this process knows
        self.turn = asyncio.Lock()  # one check at a time
        self.offsets_s = offsets_s  # when to look for old offsets
        self.clock_ms: float | None = None  # the server's clock minus this process's
        self.missing = 0  # checks in a row that did not find the group


class Maintenance:
    """Maintains groups until the engine closes.

    `on_expired` is called with a group and the members whose sessions have expired: the instance ID of a static member,
    and the member ID of others.
    """

    def __init__(
        self,
        groups: Groups,
        offsets: Offsets,
        workers: Workers,
        settings: Settings,
        on_expired: Callable[[str, Collection[str]], Awaitable[None]],
    ) -> None:
        self._on_expired = on_expired
        self._groups = groups
        self._offsets = offsets
        self._workers = workers
        self._settings = settings
        self._loop = asyncio.get_running_loop()
        self._schedules: dict[str, Schedule] = {}
        self._refresh_s = 0.0
        self._tasks = Tasks()
        groups.on_unavailable = self._renew
        groups.on_change = self._check_soon
        groups.catch_up = self.catch_up
        groups.pauses.on_long_pause = self._paused

    def _renew(self, name: str) -> None:
        """Redis did not respond for a group, so heartbeats may have failed: renew its sessions."""
        if schedule := self._schedules.get(name):
            schedule.sessions_valid = False
            schedule.next_s = 0.0
            schedule.expiry_s = math.inf

    def _check_soon(self, name: str, created: bool) -> None:
        """This process changed a group, so a deadline may be earlier now."""
        if created:
            self._schedule(name).sessions_valid = True
        if schedule := self._schedules.get(name):
            schedule.next_s = min(schedule.next_s, self._loop.time() + self._settings.group_tend_ms / 1000)
            schedule.expiry_s = min(schedule.expiry_s, self._loop.time() + SESSION_S_MIN)

    def _paused(self, seconds: float) -> None:
        """The event loop did not run for a while, so heartbeats may be waiting: no member may expire yet."""
        self._groups.extend_deadlines(int(seconds * 1000))
        for name in self._schedules:
            self._renew(name)

    async def run(self) -> None:
        """Check groups every `group_tend_ms`, and each group at its next deadline. Never returns."""
        self._tasks.start(self._groups.pauses.run())
        try:
            while True:
                await self._until_next_round()
                try:
                    await self.round()
                except KafkaError as error:
                    log.debug("Groups could not be maintained: %s", error)
        finally:
            self._tasks.cancel()

    async def catch_up(self, names: Iterable[str]) -> None:
        """Remove the members of these groups whose session has just ended, so that a request does not see them.

        It only waits if this process coordinates such a group, and at most `LONG_S`.
        """
        if due := [name for name in names if self._may_have_expired(name)]:
            await asyncio.wait([self._tasks.start(self._check_all(due, for_request=True))], timeout=LONG_S)

    def _may_have_expired(self, name: str) -> bool:
        schedule = self._schedules.get(name)
        return schedule is not None and schedule.expiry_s <= self._loop.time() and self._schedule(name).coordinated

    async def _until_next_round(self) -> None:
        """Wait for `group_tend_ms`, and check the groups that have a deadline in this time."""
        begun_s = self._loop.time()
        end_s = begun_s + self._settings.group_tend_ms / 1000
        soon = [(each.next_s, name) for name, each in self._schedules.items() if begun_s < each.next_s < end_s]
        for step, together in itertools.groupby(sorted(soon), key=lambda each: math.ceil(each[0] / STEP_S)):
            await asyncio.sleep(step * STEP_S - self._loop.time())
            await self._check_all([name for _, name in together if self._schedules[name].coordinated])
        await asyncio.sleep(end_s - self._loop.time())

    async def round(self) -> None:
        """Check every group that is due."""
        self._groups.pauses.check()
        now_s = self._loop.time()
        if now_s >= self._refresh_s:
            await self._groups.refresh_list()
            self._refresh_s = now_s + REFRESH_S * self._workers.stretch() * random.uniform(0.8, 1.2)
            listed = self._groups.listed.summaries
            self._schedules = {name: each for name, each in self._schedules.items() if name in listed}
        due: list[str] = []
        for number, some in enumerate(split_into_chunks([*self._groups.listed.summaries], KEYS_AT_ONCE)):
            if number:
                await asyncio.sleep(0)
            due += (name for name in some if self._is_due(name, now_s))
        await self._check_all(due)

    async def _check_all(self, names: Sequence[str], *, for_request: bool = False) -> None:
        for some in split_into_chunks(names, AT_ONCE):
            await asyncio.gather(*(self._check(name, for_request) for name in some))

    # --- one group -----------------------------------------------------------------------------------------------

    def _is_due(self, name: str, now_s: float) -> bool:
        schedule = self._schedule(name)
        return schedule.coordinated and now_s >= schedule.next_s

    def _schedule(self, name: str) -> Schedule:
        """The schedule of a group, with `coordinated` up to date."""
        schedule = self._schedules.get(name)
        live = self._workers.live()
        if schedule is None:
            interval_s = self._settings.offsets_retention_check_ms / 1000
            schedule = self._schedules[name] = Schedule(self._loop.time() + random.uniform(0.5, 1) * interval_s)
            schedule.sessions_valid = not live  # without workers, the other members maintain the group already
        if not live:
            if schedule.workers:
                schedule.sessions_valid = False
                schedule.next_s = 0.0
            schedule.workers, schedule.coordinated = None, self._groups.is_cached(name)
        elif schedule.workers is not live:
            schedule.workers = live
            coordinated = self._workers.owns(name)
            if coordinated and not schedule.coordinated:
                schedule.sessions_valid = False
                schedule.next_s = 0.0
            schedule.coordinated = coordinated
        return schedule

    async def _check(self, name: str, for_request: bool) -> None:
        schedule = self._schedule(name)
        try:
            async with schedule.turn:
                if not for_request or self._may_have_expired(name):  # else the check before has done it
                    await self._maintain(name, schedule)
        except KafkaError as error:
            later = error.code is ErrorCode.UNSUPPORTED_VERSION  # only a later version can read the group
            if later:
                schedule.next_s = self._loop.time() + LATER_S
                schedule.expiry_s = math.inf
            log.log(logging.WARNING if later else logging.DEBUG, "Group %r is not maintained: %s", name, error.message)
        except Exception:
            log.exception("Group %r could not be maintained", name)

    async def _maintain(self, name: str, schedule: Schedule) -> None:
        began_s = self._loop.time()
        status = await self._read_status(name, schedule)
        left_ms = status.next_session_ms - status.now_ms - 1  # the server's time is rounded down
        schedule.expiry_s = began_s + left_ms / 1000 if status.next_session_ms > 0 else math.inf
        if status.version == b"0" and not status.has_offsets:
            schedule.missing += 1
            schedule.next_s = self._loop.time() + REFRESH_S
            if schedule.missing > 1:  # a group is listed just before it is created
                await self._groups.remove_from_list(name)
            return
        schedule.missing = 0
        offsets_due = self._loop.time() >= schedule.offsets_s
        if offsets_due:
            schedule.offsets_s = self._loop.time() + self._settings.offsets_retention_check_ms / 1000
        schedule.next_s = self._next_check_s(status, schedule)  # before any await: `_check_soon` may make it earlier
        if status.type and status.type not in GROUP_TYPES:
            raise later_group.of_type(status.type).error
        if status.expired:
            log.info("Group %r: the sessions of %d members have expired.", name, len(status.expired))
            await self._expire(name, status.expired)
        elif 0 < status.deadline_ms <= status.now_ms:
            await self._groups.step(name, Tick())
        await self._correct_list(name, status)
        # An empty share group stays, because its partitions have its progress.
        if offsets_due and status.type != "share":
            await self._delete_old_offsets(name, status)

    async def _expire(self, name: str, member_ids: tuple[str, ...]) -> None:
        """Remove members. If their transactions can be open, end them."""
        before = await self._groups.get(name)
        await self._groups.step(name, Expire(member_ids))
        after = await self._groups.get(name)
        if before is not None and after is not None:
            gone = [before.members[each] for each in before.members.keys() & set(member_ids) - after.members.keys()]
            await self._on_expired(name, [each.instance_id or str(each.id) for each in gone])

    async def _read_status(self, name: str, schedule: Schedule) -> GroupStatus:
        """Read what is due. After a pause, renew the sessions, and report no expired members."""
        keys = GroupKeys(self._settings.key_prefix, name)
        names = (keys.head, keys.sessions, keys.beats, keys.offsets, keys.pending_offsets)
        while True:
            self._groups.pauses.check()
            renew = not schedule.sessions_valid
            sent_s = self._loop.time()
            status = GroupStatus.of(await self._groups.run(name, "expired_members", names, (int(renew), OVERDUE_MS)))
            clock_ms = status.now_ms - self._loop.time() * 1000
            jumped = schedule.clock_ms is not None and abs(clock_ms - schedule.clock_ms) > CLOCK_JUMP_MS
            schedule.clock_ms = clock_ms
            slow = self._loop.time() - sent_s > LONG_S
            self._groups.pauses.check()
            if renew or (schedule.sessions_valid and not jumped and not slow):
                schedule.sessions_valid = True
                return status
            schedule.sessions_valid = False

    def _next_check_s(self, status: GroupStatus, schedule: Schedule) -> float:
        times = [ms for ms in (status.next_session_ms, status.deadline_ms) if ms > 0]
        left_s = min((ms - status.now_ms for ms in times), default=RECHECK_S * 1000) / 1000
        return min(self._loop.time() + min(left_s, RECHECK_S), schedule.offsets_s)

    async def _correct_list(self, name: str, status: GroupStatus) -> None:
        """Store the current summary if the list has an old one."""
        if status.version == b"0":
            text = summary(None)
        else:
            text = orjson.dumps({"type": status.type, "protocol_type": status.protocol_type, "phase": status.state})
        if self._groups.listed.summaries.get(name) != text and not status.expired:
            await self._groups.listed.update(name, text)

    # --- offsets ---------------------------------------------------------------------------------------------------

    async def _delete_old_offsets(self, name: str, status: GroupStatus) -> None:
        """Delete expired offsets (KIP-211), and then the group if nothing is left.

        The offsets of a group expire `offsets_retention_minutes` after it became empty. For consumers that assign
        partitions themselves, and for topics that no member reads, the time of the commit counts. The offsets of
        deleted topics expire at once.
        """
        group, version = await self._groups.get_versioned(name)
        if version != status.version:
            return  # just changed, perhaps by this check: nothing in it is old
        entries = await self._offsets.entries(name)
        empty = group is None or not group.members
        has_protocol = group is not None and bool(group.protocol_type)
        old_ms = status.now_ms - self._settings.offsets_retention_minutes * 60_000
        if group is not None and not empty and not (group.protocol_type in READING_PROTOCOLS and group.owners_known):
            return  # it is unknown which topics the members read
        expired = []
        for field, entry, committed in entries:
            time_ms = committed.commit_ms
            if empty and has_protocol:
                time_ms = max(time_ms, status.since_ms)
            unread = group is None or empty or not is_subscribed(group, partition_of(field).topic)
            if committed is NO_COMMIT or (time_ms <= old_ms and unread):
                expired += [field, entry]
        if expired and await self._offsets.delete_unchanged(name, version, expired) > 0:
            log.info("Group %r: %d committed offsets have expired.", name, len(expired) // 2)
        waits = group is not None and group.next_deadline_ms is not None
        if empty and not waits and status.state in ("", EMPTY) and len(expired) == 2 * len(entries):
            await self._groups.delete_unused(name, version)
