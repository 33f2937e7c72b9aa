"""Maintenance expires members, ends deadlines, and deletes old offsets, also in groups without any traffic.

Each worker maintains the groups that it coordinates. Without workers, each process maintains the groups that it uses.
Two processes that maintain the same group do no harm, because every change is a compare and set.

A session may only expire if the member could send a heartbeat. So every member gets a full session again if a worker
takes a group over, Redis did not respond, this process was paused, or the server's clock jumped. That happens once
after its last heartbeat, because dead members must go even if processes restart all the time. Other deadlines (to
join, to sync, to revoke partitions) are extended by the time of the pause: see `Groups.extend_deadlines`.

A check comes some milliseconds after the end of a session. A request in between waits for it: `Maintenance.catch_up`.
"""

import asyncio
import itertools
import logging
import math
import random
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson

from redbroker.base.background import TaskSet
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.periodic import repeat_after, shorten_to_tick
from redbroker.base.retry_topics import RETRY_TOPIC
from redbroker.base.types import split_into_chunks
from redbroker.base.units import format_count
from redbroker.engine.groups.group_list import encode_summary
from redbroker.engine.groups.group_types import GROUP_TYPES, get_owed_topics, is_subscribed
from redbroker.engine.groups.lag import find_owed_topics
from redbroker.engine.groups.offsets import NO_COMMIT, parse_partition_field
from redbroker.engine.groups.owed_topics import remove_owed_topics
from redbroker.engine.keys import GroupKeys
from redbroker.engine.metadata.workers import KEYS_AT_ONCE
from redbroker.engine.pauses import LONG_S
from redbroker.engine.rules import later_group
from redbroker.engine.rules.group import EMPTY, READING_PROTOCOLS, Expire, Tick

if TYPE_CHECKING:
    from redbroker.engine.groups.deleted_unread import DueCounter
    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.groups.lag import Lags
    from redbroker.engine.groups.offsets import Offsets, StoredEntry
    from redbroker.engine.metadata.rendezvous import Worker
    from redbroker.engine.metadata.workers import Workers
    from redbroker.engine.rules.group import Group
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

AT_ONCE = 50
"""Groups that are checked at the same time."""
CLOCK_JUMP_MS = 2_000
"""If the server's clock moves by more than this against ours between two checks, it has jumped."""
OVERDUE_MS = 5_000
"""If a session ended longer ago than this, no process has checked it: the member gets a full session."""
NEVER_OVERDUE_MS = 1 << 50
"""As `overdue_ms`: sessions that ended long ago have ended."""
REFRESH_S = 5.0
"""How often the list of groups is read. A large cluster multiplies this interval."""
STEP_S = 0.01
"""Deadlines within one step are checked together."""
UNREADABLE_RECHECK_S = 60.0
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
        """Decode a reply of expired_members.lua."""
        version, now_ms, group_type, protocol_type, state, since_ms, deadline_ms, has_offsets, next_ms, *expired = reply
        return cls(
            version=bytes(version),
            now_ms=now_ms,
            type=group_type.decode(),
            protocol_type=protocol_type.decode(),
            state=state.decode(),
            since_ms=since_ms,
            deadline_ms=deadline_ms,
            has_offsets=bool(has_offsets),
            next_session_ms=next_ms,
            expired=tuple(member_id.decode() for member_id in expired),
        )


async def load_status(groups: Groups, keys: GroupKeys, name: str, *, renew: bool, overdue_ms: int) -> GroupStatus:
    """Read the status of a group from Redis, including the members whose session has expired.

    With `renew`, the session timeout of all members starts again first. It also does for a member whose session ended
    more than `overdue_ms` ago, because then no process has watched the group. Either happens only once after the last
    heartbeat of a member.
    """
    script_keys = (keys.head, keys.sessions, keys.beats, keys.offsets, keys.pending_offsets)
    reply = await groups.run(name, "expired_members", script_keys, (int(renew), overdue_ms))
    return GroupStatus.of(reply)


async def require_empty(groups: Groups, settings: Settings, name: str) -> None:
    """Raise NON_EMPTY_GROUP if a group has members. Call it before changing offsets, which members would overwrite.

    Members whose session has ended are removed first, because without workers, no other process may have done that.
    """
    group = await groups.get(name)
    if group is None or not group.members:
        return
    keys = GroupKeys(settings.key_prefix, name)
    status = await load_status(groups, keys, name, renew=False, overdue_ms=NEVER_OVERDUE_MS)
    await groups.step(name, Expire(status.expired))
    group = await groups.get(name)
    if group is not None and group.members:
        count = len(group.members)
        session_ms = max(session.timeout_ms for session in group.build_sessions().values())
        raise KafkaError(
            ErrorCode.NON_EMPTY_GROUP,
            f"Group {name} has {count} member{'' if count == 1 else 's'}. Fix: stop its processes first."
            f" If they were killed, repeat this after their session timeout, {session_ms / 1000:g} s.",
        )


class Schedule:
    """When to check one group, and whether this process has to (`coordinated`).

    `sessions_valid` is False if members may have been unable to send heartbeats, for example because Redis did not
    respond. The next check then gives every member a new session instead of expiring it.
    """

    __slots__ = (
        "check_lock",
        "clock_offset_ms",
        "coordinated",
        "expiry_s",
        "next_check_s",
        "not_found_count",
        "offsets_check_s",
        "sessions_valid",
        "workers",
    )

    def __init__(self, offsets_check_s: float) -> None:
        self.workers: Sequence[Worker] | None = None  # the live workers that `coordinated` was computed from
        self.coordinated = False
        self.sessions_valid = False
        self.next_check_s = 0.0  # the loop time of the next check; 0 is always due
        self.expiry_s = math.inf  # no session ends earlier, as far as this process knows
        self.check_lock = asyncio.Lock()  # one check at a time
        self.offsets_check_s = offsets_check_s  # when to look for old offsets
        self.clock_offset_ms: float | None = None  # the server's clock minus this process's
        self.not_found_count = 0  # checks in a row that did not find the group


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
        lags: Lags,
        build_counter: Callable[[], DueCounter | None] = lambda: None,
    ) -> None:
        self._on_expired = on_expired
        self.build_counter = build_counter
        self._groups = groups
        self._offsets = offsets
        self._lags = lags
        self._workers = workers
        self._settings = settings
        self._loop = asyncio.get_running_loop()
        self._schedules: dict[str, Schedule] = {}
        self._refresh_s = 0.0
        self._tasks = TaskSet()
        groups.on_unavailable = self._schedule_renewal
        groups.on_change = self._check_soon
        groups.catch_up = self.catch_up
        groups.pauses.on_long_pause = self._handle_long_pause

    def _schedule_renewal(self, name: str) -> None:
        """Let the next round check a group and renew its sessions, because heartbeats may have failed."""
        if schedule := self._schedules.get(name):
            schedule.sessions_valid = False
            schedule.next_check_s = 0.0
            schedule.expiry_s = math.inf

    def _check_soon(self, name: str, created: bool) -> None:
        """Check a group earlier, because this process has changed it and it may have an earlier deadline now.

        If this process has just `created` the group, its sessions are new, so the first check need not renew them.
        """
        if created:
            self._get_schedule(name).sessions_valid = True
        if schedule := self._schedules.get(name):
            schedule.next_check_s = min(schedule.next_check_s, self._loop.time() + self._settings.group_tend_ms / 1000)
            schedule.expiry_s = min(schedule.expiry_s, self._loop.time() + SESSION_S_MIN)

    def _handle_long_pause(self, seconds: float) -> None:
        """Extend all deadlines and sessions after the event loop did not run, because heartbeats may be waiting."""
        self._groups.extend_deadlines(int(seconds * 1000))
        for name in self._schedules:
            self._schedule_renewal(name)

    async def run(self) -> None:
        """Check groups every `group_tend_ms`, and each group at its next deadline. Never returns."""
        try:
            await repeat_after("The check of groups", self.run_round, self._until_next_round)
        finally:
            self._tasks.cancel()

    async def check_unwatched(self, on_error: Callable[[KafkaError], None]) -> None:
        """Remove the dead members of groups that no process watches. Their offsets stay.

        First find the groups with ended sessions, which changes nothing. Then wait `OVERDUE_MS`: if such a session is
        still there, no process watches it. But Redis may just have been away. So the session starts once more, and its
        member is removed only if that has already happened since its last heartbeat.
        """
        names = [group.name for group in await self._groups.list() if group.state != EMPTY]
        with_expired = []
        for name in names:
            try:
                if await self._find_expired(name, NEVER_OVERDUE_MS):
                    with_expired.append(name)
            except KafkaError as error:
                on_error(error)
        if with_expired:
            await asyncio.sleep(OVERDUE_MS / 1000)  # a process that watches the group acts meanwhile
        for name in with_expired:
            try:
                await self._expire_overdue(name)
            except KafkaError as error:
                on_error(error)

    async def _find_expired(self, name: str, overdue_ms: int) -> tuple[str, ...]:
        """Return the members whose session has ended. One that ended over `overdue_ms` ago first starts once more."""
        keys = GroupKeys(self._settings.key_prefix, name)
        status = await load_status(self._groups, keys, name, renew=False, overdue_ms=overdue_ms)
        return status.expired

    async def _expire_overdue(self, name: str) -> None:
        """Remove the members of a group whose session has ended, without beginning to maintain this group."""
        if expired_ids := await self._find_expired(name, OVERDUE_MS):
            is_used = self._groups.is_cached(name)
            try:
                await self.expire(name, expired_ids)
            finally:
                if not is_used:  # or this process would maintain the group from now on, and let its offsets expire
                    self._groups.forget(name)

    async def catch_up(self, names: Iterable[str]) -> None:
        """Remove the members of these groups whose session has just ended, so that a request does not see them.

        This checks only the groups that this process coordinates. It waits at most `LONG_S` for the checks; after that,
        they continue in the background.
        """
        if names_to_check := [name for name in names if self._may_have_expired(name)]:
            checking = self._tasks.start(self._check_all(names_to_check, for_request=True))
            await asyncio.wait([checking], timeout=LONG_S)

    def _may_have_expired(self, name: str) -> bool:
        """Return whether this process coordinates a group in which a session may have ended by now."""
        schedule = self._schedules.get(name)
        return schedule is not None and schedule.expiry_s <= self._loop.time() and self._get_schedule(name).coordinated

    async def _until_next_round(self) -> None:
        """Sleep for `group_tend_ms`. Meanwhile, check each group whose next check becomes due."""
        began_s = self._loop.time()
        end_s = began_s + shorten_to_tick(self._settings.group_tend_ms / 1000)
        upcoming = sorted(
            (schedule.next_check_s, name)
            for name, schedule in self._schedules.items()
            if began_s < schedule.next_check_s < end_s
        )
        # Checks within the same `STEP_S` run together, at its end.
        for step, checks in itertools.groupby(upcoming, key=lambda check: math.ceil(check[0] / STEP_S)):
            await asyncio.sleep(step * STEP_S - self._loop.time())
            await self._check_all([name for _, name in checks if self._schedules[name].coordinated])
        await asyncio.sleep(end_s - self._loop.time())

    async def run_round(self) -> None:
        """Check every group that is due. Read the list of groups first, if it is time for that."""
        self._groups.pauses.check()
        now_s = self._loop.time()
        if now_s >= self._refresh_s:
            await self._groups.refresh_list()
            self._refresh_s = now_s + REFRESH_S * self._workers.interval_multiplier() * random.uniform(0.8, 1.2)
            listed = self._groups.group_list.summaries
            self._schedules = {name: schedule for name, schedule in self._schedules.items() if name in listed}
        due_names: list[str] = []
        for index, chunk in enumerate(split_into_chunks([*self._groups.group_list.summaries], KEYS_AT_ONCE)):
            if index > 0:
                await asyncio.sleep(0)  # let other tasks run
            due_names += (name for name in chunk if self._is_due(name, now_s))
        await self._check_all(due_names)

    async def _check_all(self, names: Sequence[str], *, for_request: bool = False) -> None:
        """Check these groups, `AT_ONCE` at a time.

        With `for_request`, a request waits for this, so only groups in which a session may have ended are checked.
        """
        for chunk in split_into_chunks(names, AT_ONCE):
            await asyncio.gather(*(self._check(name, for_request) for name in chunk))

    # --- one group -----------------------------------------------------------------------------------------------

    def _is_due(self, name: str, now_s: float) -> bool:
        """Return whether this process coordinates a group, and its next check is due."""
        schedule = self._get_schedule(name)
        return schedule.coordinated and now_s >= schedule.next_check_s

    def _get_schedule(self, name: str) -> Schedule:
        """Return the schedule of a group, with `coordinated` up to date. Create it if there is none.

        If this process has just taken the group over, the group is due at once, and its sessions will be renewed.
        """
        schedule = self._schedules.get(name)
        live_workers = self._workers.live()
        if schedule is None:
            interval_s = self._settings.offsets_retention_check_ms / 1000
            schedule = Schedule(offsets_check_s=self._loop.time() + random.uniform(0.5, 1) * interval_s)
            # Without workers, the processes of the other members have watched the sessions, so they need no renewal.
            schedule.sessions_valid = not live_workers
            self._schedules[name] = schedule
        if not live_workers:
            if schedule.workers:  # the last worker has just left
                schedule.sessions_valid = False
                schedule.next_check_s = 0.0
            schedule.workers = None
            # Without workers, each process maintains the groups that it uses.
            schedule.coordinated = self._groups.is_cached(name)
        elif schedule.workers is not live_workers:  # the workers have changed, so compute the coordinator again
            schedule.workers = live_workers
            coordinated = self._workers.owns(name)
            if coordinated and not schedule.coordinated:
                schedule.sessions_valid = False
                schedule.next_check_s = 0.0
            schedule.coordinated = coordinated
        return schedule

    async def _check(self, name: str, for_request: bool) -> None:
        """Maintain one group, after any check of it that is running. Log errors instead of raising them.

        With `for_request`, a request only needs expired members to be removed. Then nothing is done if no session can
        have ended, for example because the check that held the lock has just removed them.
        """
        schedule = self._get_schedule(name)
        try:
            async with schedule.check_lock:
                if not for_request or self._may_have_expired(name):
                    await self._maintain(name, schedule)
        except KafkaError as error:
            level = logging.DEBUG
            if error.code is ErrorCode.UNSUPPORTED_VERSION:  # only a later version can read the group
                level = logging.WARNING
                schedule.next_check_s = self._loop.time() + UNREADABLE_RECHECK_S
                schedule.expiry_s = math.inf
            log.log(level, "Group %r is not maintained: %s", name, error.message)
        except Exception:
            log.exception("Group %r could not be maintained", name)

    async def _maintain(self, name: str, schedule: Schedule) -> None:
        """Do what is due in one group, and schedule its next check.

        That is: remove expired members, end a deadline or correct the group's entry in the list, and delete old
        offsets. A group that two checks in a row do not find is removed from the list.
        """
        began_s = self._loop.time()
        status = await self._read_status(name, schedule)
        # From `expiry_s` on, requests for this group first wait for a check: see `catch_up`.
        left_ms = status.next_session_ms - status.now_ms - 1  # the server's time is rounded down
        schedule.expiry_s = began_s + left_ms / 1000 if status.next_session_ms > 0 else math.inf
        has_stored_value = status.version != b"0"
        if not has_stored_value and not status.has_offsets:
            schedule.not_found_count += 1
            schedule.next_check_s = self._loop.time() + REFRESH_S
            if schedule.not_found_count > 1:  # once is normal: a group is listed just before it is created
                await self._groups.remove_from_list(name)
            return
        schedule.not_found_count = 0
        offsets_due = self._loop.time() >= schedule.offsets_check_s
        if offsets_due:
            schedule.offsets_check_s = self._loop.time() + self._settings.offsets_retention_check_ms / 1000
        # Set this before any await, because `_check_soon` may make it earlier.
        schedule.next_check_s = self._compute_next_check_s(status, schedule)
        if status.type and status.type not in GROUP_TYPES:  # a later version of RedBroker has created it
            raise later_group.build_unknown_type_group(status.type).error
        if status.expired:
            log.info("Group %r: %s expired.", name, format_count(len(status.expired), "session"))
            await self.expire(name, status.expired)
        elif 0 < status.deadline_ms <= status.now_ms:
            await self._groups.step(name, Tick())
        else:  # after a change, `status` is outdated, and the change itself has updated the list
            await self._correct_list(name, status)
        # A share group has no offsets, but must not be deleted as unused: its progress is stored with the partitions.
        if offsets_due and status.type != "share":
            await self._delete_old_offsets(name, status)

    async def expire(self, name: str, member_ids: tuple[str, ...]) -> None:
        """Remove expired members, and pass those that are gone to `on_expired`, which ends their transactions."""
        before = await self._groups.get(name)
        await self._groups.step(name, Expire(member_ids))
        after = await self._groups.get(name)
        if before is not None and after is not None:
            removed_ids = before.members.keys() & (set(member_ids) - after.members.keys())
            removed_members = [before.members[member_id] for member_id in removed_ids]
            await self._on_expired(name, [member.instance_id or str(member.id) for member in removed_members])

    async def _read_status(self, name: str, schedule: Schedule) -> GroupStatus:
        """Read the status of a group, including the members whose session has expired.

        A session may only expire if its member could send heartbeats. So unless `schedule.sessions_valid`, all sessions
        are renewed with the read. If a read without renewal was slow, or this process was paused, or the clock of the
        server has jumped, its result is discarded, and it is repeated with a renewal.
        """
        keys = GroupKeys(self._settings.key_prefix, name)
        while True:
            self._groups.pauses.check()
            renew = not schedule.sessions_valid
            sent_s = self._loop.time()
            status = await load_status(self._groups, keys, name, renew=renew, overdue_ms=OVERDUE_MS)
            clock_offset_ms = status.now_ms - self._loop.time() * 1000
            clock_jumped = (
                schedule.clock_offset_ms is not None and abs(clock_offset_ms - schedule.clock_offset_ms) > CLOCK_JUMP_MS
            )
            schedule.clock_offset_ms = clock_offset_ms
            was_slow = self._loop.time() - sent_s > LONG_S
            self._groups.pauses.check()  # after a long pause, this clears `schedule.sessions_valid`
            was_undisturbed = schedule.sessions_valid and not clock_jumped and not was_slow
            if renew or was_undisturbed:
                schedule.sessions_valid = True
                return status
            schedule.sessions_valid = False

    def _compute_next_check_s(self, status: GroupStatus, schedule: Schedule) -> float:
        """Return the loop time of the next check: when a session ends, a deadline passes, or offsets are due."""
        deadlines_ms = [time_ms for time_ms in (status.next_session_ms, status.deadline_ms) if time_ms > 0]
        left_s = RECHECK_S
        if deadlines_ms:
            left_s = min(left_s, (min(deadlines_ms) - status.now_ms) / 1000)
        return min(self._loop.time() + left_s, schedule.offsets_check_s)

    async def _correct_list(self, name: str, status: GroupStatus) -> None:
        """Update the entry of a group in the list of groups if it differs from `status`."""
        if status.version == b"0":  # the group only has offsets
            current_summary = encode_summary(None)
        else:
            current_summary = orjson.dumps(
                {"type": status.type, "protocol_type": status.protocol_type, "phase": status.state}
            )
        if self._groups.group_list.summaries.get(name) != current_summary:
            await self._groups.group_list.update(name, current_summary)

    # --- offsets ---------------------------------------------------------------------------------------------------

    async def _delete_old_offsets(self, name: str, status: GroupStatus) -> None:
        """Delete expired offsets (KIP-211), and then the group if nothing is left.

        The offsets of a group expire `offsets_retention_minutes` after it became empty. For consumers that assign
        partitions themselves, and for topics that no member reads, the time of the commit counts. The offsets of
        deleted topics expire at once. Those of topics that the group owes, and of its retries, never do.
        """
        group, version = await self._groups.get_versioned(name)
        if version != status.version:
            return  # just changed, perhaps by this check: nothing in it is old
        entries = await self._offsets.load_entries(name)
        is_empty = group is None or not group.members
        has_protocol = group is not None and bool(group.protocol_type)
        cutoff_ms = status.now_ms - self._settings.offsets_retention_minutes * 60_000
        if group is not None and not is_empty:
            are_subscriptions_known = group.protocol_type in READING_PROTOCOLS and group.owners_known
            if not are_subscriptions_known:
                return  # the members may read any of the topics

        old_entries = []
        for stored in entries:
            last_used_ms = stored.committed.commit_ms
            if is_empty and has_protocol:  # it has had members, and is empty since `status.since_ms`
                last_used_ms = max(last_used_ms, status.since_ms)
            is_unread = group is None or is_empty or not is_subscribed(group, stored.topic)
            if stored.committed is NO_COMMIT or (last_used_ms <= cutoff_ms and is_unread):
                old_entries.append(stored)
        if entries and not old_entries:
            return
        owed_topics = await self._load_owed_topics(name, group)
        expired_entries = [stored for stored in old_entries if not _must_stay(stored, owed_topics)]
        if expired_entries:
            await self._expire_offsets(name, version, expired_entries)

        has_deadline = group is not None and group.next_deadline_ms is not None
        needs_nothing = len(expired_entries) == len(entries) and not owed_topics
        if is_empty and not has_deadline and status.state in ("", EMPTY) and needs_nothing:
            await self._groups.delete_unused(name, version)
        else:  # without its offsets, the group would owe all records of a topic that it has left
            await remove_owed_topics(self._groups, name, {stored.topic for stored in expired_entries} - owed_topics)

    async def _load_owed_topics(self, name: str, group: Group | None) -> set[str]:
        """Return the topics that the handlers or streams of a group still have to handle."""
        if not get_owed_topics(group):
            return set()
        [group_lag] = await self._lags.read([name])
        return find_owed_topics(value_or_raise(group_lag))

    async def _expire_offsets(self, name: str, version: bytes, entries: Sequence[StoredEntry]) -> None:
        """Delete expired offsets, and store how many records still waited for the group after them.

        The lag ends with the offsets, so this count is what shows the loss later. Nothing is deleted if the group no
        longer has this `version`, and an offset stays if it was committed again.
        """
        partitions = {parse_partition_field(stored.field) for stored in entries}
        fields_and_entries = [part for stored in entries for part in (stored.field, stored.entry)]
        counter = self.build_counter()
        due_ranges = await counter.count_due(name, partitions) if counter else {}
        deleted_count = await self._offsets.delete_unchanged(name, version, fields_and_entries)
        if deleted_count > 0:
            log.info("Group %r: %d committed offsets have expired.", name, deleted_count)
        if counter and deleted_count == len(partitions):  # otherwise a consumer has just come back
            for partition, due in due_ranges.items():
                await counter.store(partition, [due], due.end)


def _must_stay(stored: StoredEntry, owed_topics: Collection[str]) -> bool:
    """Return whether an offset is in a topic that its group owes, or in a retry topic of a group that owes any."""
    if stored.committed is NO_COMMIT or not owed_topics:
        return False
    return stored.topic in owed_topics or RETRY_TOPIC.fullmatch(stored.topic) is not None
