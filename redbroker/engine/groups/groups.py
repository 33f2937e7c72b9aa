"""Groups live in Redis, so any worker can serve any group.

    JoinGroup, …   Groups.handle -> EventBatch -> state machine -> swap_group.lua -> response, wake-up
    Heartbeat      Groups.heartbeat -> member_heartbeat.lua, which does not load the group

The state machines in `redbroker/machines/` have the rules. This module loads a group, applies all waiting events as one
batch, and stores the result by compare and set: 200 members that join at once need a few writes. If two workers change
a group at the same time, one of them applies its events again to the other's result.

A delayed request (JoinGroup until all members have joined, SyncGroup until the leader's) waits on the channel `wake`.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import random
import secrets
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeVar

import orjson

from redbroker.base.background import Tasks
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.groups.errors import STORAGE_ERRORS, check_group_id
from redbroker.engine.groups.event_batch import CachedGroup, EventBatch, PendingEvent
from redbroker.engine.groups.group_list import GroupList, ListedGroup, summary
from redbroker.engine.groups.group_types import pack, unpack, wrong_type
from redbroker.engine.groups.pauses import Pauses
from redbroker.engine.keys import GroupKeys
from redbroker.engine.log.log import values
from redbroker.engine.scripts import script
from redbroker.engine.shares.activity import LIMITS
from redbroker.machines.assigned_group import AssignedGroup, HeartbeatResponse
from redbroker.machines.classic_group import ClassicGroup
from redbroker.machines.consumer_group import ConsumerHeartbeat
from redbroker.machines.group import Delayed, Group, GroupContext, Refresh
from redbroker.machines.later_group import LaterGroup
from redbroker.machines.share_group import ShareGroup, ShareHeartbeat
from redbroker.machines.subscriptions import Visible
from redbroker.wire.consumer_protocol import read_assignment, read_subscription, write_assignment

if TYPE_CHECKING:
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.shares.shares import Shares
    from redbroker.engine.storage import Storage
    from redbroker.machines.streams.heartbeat import StreamsHeartbeat, StreamsResponse
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

BATCH_MAX = 200
"""Most events of one batch."""
ASSIGNED_MAX = 20_000
"""A member that joins or leaves leads to an assignment of all members. One batch assigns about so many."""
CACHED_MAX = 10_000
"""Most groups in the cache of this process."""
SWAP_ATTEMPTS = 30
STALE_MS = 300
"""If a batch reaches Redis later than this, the process or Redis was paused: it is applied again."""
STALE_ATTEMPTS = 3
"""After this many attempts, the batch is just slow: it is stored anyway."""
RECHECK_S = 5.0
"""How often a delayed request is applied again without a wake-up, because pub/sub may lose messages."""
BACKOFF_S = 0.002
SPREAD_S = 0.01

T = TypeVar("T")
Events = list[PendingEvent]


def batch_size(cached: CachedGroup) -> int:
    """How many of the waiting events the next batch has. It blocks the event loop, so it must be short."""
    members = len(cached.group.members) if isinstance(cached.group, AssignedGroup) else 0
    assigned = 0
    for count, pending in enumerate(itertools.islice(cached.events, BATCH_MAX), 1):
        if isinstance(pending.event, ConsumerHeartbeat | ShareHeartbeat) and pending.event.member_epoch <= 0:
            assigned += members
        if assigned >= ASSIGNED_MAX:
            return count
    return min(len(cached.events), BATCH_MAX)


class Groups:
    """The groups of one key space: `engine.groups`.

    `Maintenance` sets three callbacks. `on_unavailable` is called with a group's name if Redis did not respond for it.
    `on_change` is called after this process changed a group, with True if it created it. Requests that
    depend on the members of groups await `catch_up` first, which removes those that have just expired.
    """

    def __init__(
        self,
        storage: Storage,
        notifications: Notifications,
        settings: Settings,
        durability: Durability,
        topics: Topics,
        shares: Shares,
    ) -> None:
        self._storage = storage
        self._notifications = notifications
        self._settings = settings
        self._durability = durability
        self._topics = topics
        self._shares = shares
        self._loop = asyncio.get_running_loop()
        self._cache: dict[str, CachedGroup] = {}
        self._tasks = Tasks()
        self._context = GroupContext(topics.all(), read_subscription, read_assignment, write_assignment)
        self._topics_seen: dict[str, int] = {}  # the version of the topics that each consumer group was last given
        self.settings_of = topics.configs.group_settings
        self.listed = GroupList(storage, settings)
        self.rebalances: dict[str, int] = {}  # for metrics: generations and group epochs that this process began
        self.on_unavailable: Callable[[str], None] = lambda name: None
        self.on_change: Callable[[str, bool], None] = lambda name, created: None
        self.catch_up: Callable[[Iterable[str]], Awaitable[None]] = lambda names: asyncio.sleep(0)
        self.pauses = Pauses()

    def limit_patterns(self, visible: Visible) -> None:
        """Assign only visible topics to members that subscribe to a pattern. Call it again when permissions change."""
        self._context = replace(self._context, visible=visible)
        self._topics_seen.clear()

    # --- requests ------------------------------------------------------------------------------------------------

    async def handle(self, name: str, event: Any) -> Any:
        """Apply an event to a group and return the response, or raise its KafkaError. Delayed requests wait here.

        It may be cancelled at any time: the event stays applied, and the client's next request finds its result.
        """
        await self.catch_up([name])
        response = await self.step(name, event)
        while isinstance(response, Delayed):
            cached = self._cached(name)
            left_s = max(0.0, (response.until_ms - cached.now_ms()) / 1000)
            left_s += random.uniform(0, min(SPREAD_S, left_s / 10))
            await self._notifications.wait({cached.keys.wake: response.version}, 1, min(left_s, RECHECK_S))
            response = await self.step(name, response.event)
        return response

    async def step(self, name: str, event: Any) -> Any:
        """Like `handle`, but returns `Delayed` instead of waiting."""
        cached = self._cached(name)
        pending = PendingEvent(event, self._loop.create_future())
        cached.events.append(pending)
        if not cached.busy:
            cached.busy = True
            self._tasks.start(self._run(cached))
        return await pending.response

    async def heartbeat(
        self, name: str, member_id: str, epoch: int, instance_id: str | None = None, *, protocol: str = "classic"
    ) -> bool:
        """Renew a member's session, without loading the group. `epoch` is the generation or the member epoch.

        `protocol` is that of the request: a group type. Returns False if the member uses another one, or
        if it needs a full response: then call `handle`. Raises UNKNOWN_MEMBER_ID, ILLEGAL_GENERATION,
        FENCED_INSTANCE_ID, REBALANCE_IN_PROGRESS.
        """
        keys = self._cached(name).keys
        instance = "" if instance_id is None else f"={instance_id}"
        names = (keys.head, keys.sessions, keys.beats)
        args = (member_id, epoch, instance, protocol)
        return bool(await self.run(name, "member_heartbeat", names, args))

    async def consumer_heartbeat(self, name: str, heartbeat: ConsumerHeartbeat) -> HeartbeatResponse:
        """Handle a ConsumerGroupHeartbeat (KIP-848). One small script is enough if there is nothing new."""
        return await self._member_heartbeat(name, heartbeat, "consumer", heartbeat.instance_id)

    async def share_heartbeat(self, name: str, heartbeat: ShareHeartbeat) -> HeartbeatResponse:
        """Handle a ShareGroupHeartbeat (KIP-932), like `consumer_heartbeat`."""
        if heartbeat.member_epoch == 0 and isinstance(await self.get(name), ClassicGroup):
            raise wrong_type("share")  # it may only have offsets, so that `handle` does not find it
        return await self._member_heartbeat(name, heartbeat, "share")

    async def streams_heartbeat(self, name: str, heartbeat: StreamsHeartbeat) -> StreamsResponse:
        """Handle a StreamsGroupHeartbeat (KIP-1071). Outdated topics would take the tasks from all members."""
        if heartbeat.member_epoch > 0:
            member = heartbeat.member_id, heartbeat.member_epoch, heartbeat.instance_id
            await self.heartbeat(name, *member, protocol="streams")
        if heartbeat.member_epoch >= 0:
            await self._topics.reload()
        response: StreamsResponse = await self.handle(name, heartbeat)
        return response

    async def _member_heartbeat(
        self, name: str, heartbeat: ConsumerHeartbeat | ShareHeartbeat, protocol: str, instance_id: str | None = None
    ) -> HeartbeatResponse:
        if heartbeat.member_epoch > 0:
            await self._refresh_topics(name)
            member = heartbeat.member_id, heartbeat.member_epoch, instance_id
            stable = await self.heartbeat(name, *member, protocol=protocol)
            if stable and heartbeat.plain:
                return HeartbeatResponse(heartbeat.member_id, heartbeat.member_epoch)
        if heartbeat.subscribes:
            await self._topics.reload()
        response: HeartbeatResponse = await self.handle(name, heartbeat)
        return response

    async def _refresh_topics(self, name: str) -> None:
        """Apply changed topics to a consumer group: its assignment depends on them."""
        if self._topics_seen.get(name) != self._topics.version:
            await self._topics.reload()
            version = self._topics.version  # the event may miss later changes
            await self.handle(name, Refresh())
            self._topics_seen[name] = version

    def version(self, name: str) -> int:
        """The latest change of a group that this process knows, for `wait_for_change`."""
        cached = self._cached(name)
        return max(int(cached.version or 0), self._notifications.counter(cached.keys.wake))

    async def wait_for_change(self, name: str, version: int, timeout_s: float) -> bool:
        """True after a change later than `version` that may concern other members; False at the timeout.

        It may return True too early.
        """
        return await self._notifications.wait({self._cached(name).keys.wake: version}, 1, timeout_s)

    # --- reading and deleting ------------------------------------------------------------------------------------

    async def get(self, name: str) -> Group | None:
        """The group as it is in Redis, or None. A group that only has offsets is an empty classic group.

        Raises UNSUPPORTED_VERSION if only a later version can read it.
        """
        return (await self.get_versioned(name))[0]

    async def get_versioned(self, name: str) -> tuple[Group | None, bytes]:
        """The group and its version, for scripts that write only if the group is unchanged."""
        cached = self._cached(name)
        offsets_only = await self._translated(name, self._load(cached))
        if isinstance(cached.group, LaterGroup):
            raise cached.group.error
        group = ClassicGroup() if cached.group is None and offsets_only else cached.group
        return group, cached.version or b"0"

    async def describe(self, names: Collection[str]) -> list[Group | KafkaError | None]:
        """`get` for many groups; a group whose Redis master does not respond has an error."""
        await self.catch_up(names)
        return await values(map(self.get, names))

    async def delete(self, names: Sequence[str]) -> list[KafkaError | None]:
        """Delete empty groups and their offsets. Returns NON_EMPTY_GROUP, GROUP_ID_NOT_FOUND or None for each."""

        async def delete(name: str) -> None:
            group = await self.get(name)
            if isinstance(group, ShareGroup) and not group.members:
                read_topics = [topic for topic in map(self._topics.get, group.read_topics) if topic]
                await self._shares.forget(name, read_topics)
            await self._delete(name, 0, b"")

        await self.catch_up(names)
        return await values(map(delete, names))

    async def delete_unused(self, name: str, version: bytes) -> None:
        """Delete a group that has neither members nor offsets, if its version is still this one."""
        await self._delete(name, 1, version)

    async def _delete(self, name: str, unused: int, version: bytes) -> None:
        keys = self._cached(name).keys
        names = (
            keys.state,
            keys.head,
            keys.sessions,
            keys.beats,
            keys.assignment,
            keys.offsets,
            keys.wake,
            keys.pending_offsets,
            keys.offset_transactions,
            *keys.activity(*LIMITS),
        )
        if await self.write(name, "delete_group", names, (unused, version)):
            await self.remove_from_list(name)

    async def list(self, types: Collection[str] = (), states: Collection[str] = ()) -> list[ListedGroup]:
        """Every group, also those that only have offsets. The filters are those of ListGroups."""
        await self.catch_up(self.listed.summaries)
        listed = [ListedGroup.read(name, text) for name, text in (await self.listed.read()).items()]
        types = {each.lower() for each in types}
        states = {each.lower() for each in states}
        return [
            each
            for each in listed
            if (not types or each.type in types) and (not states or each.state.lower() in states)
        ]

    # --- for maintenance -------------------------------------------------------------------------------------------

    async def refresh_list(self) -> None:
        """Read the list of groups, and add those that this process knows if they are missing but still exist."""
        await self.listed.refresh()
        listed = self.listed.summaries
        self.rebalances = {name: count for name, count in self.rebalances.items() if name in listed}
        self._topics_seen = {name: version for name, version in self._topics_seen.items() if name in listed}
        missing = [each for name, each in self._cache.items() if each.group is not None and name not in listed]
        await asyncio.gather(*map(self._list_again, missing))

    async def _list_again(self, cached: CachedGroup) -> None:
        with contextlib.suppress(KafkaError):  # Redis does not respond, or the list is full: tried again later
            await self._load(cached)
            if cached.group is not None:
                self.listed.summaries.pop(cached.name, None)  # `update` may have set it, but only `add` lists a group
                await self.listed.add(cached.name, cached.group)

    async def remove_from_list(self, name: str) -> None:
        """Remove a deleted group from the list and from the metrics."""
        self.rebalances.pop(name, None)
        await self.listed.remove(name)

    def extend_deadlines(self, by_ms: int) -> None:
        """This process was paused: members get that time again to join, to sync and to revoke partitions."""
        for cached in self._cache.values():
            if cached.has_deadline:
                cached.paused(by_ms)

    def is_cached(self, name: str) -> bool:
        """Whether this process has used a group lately."""
        return name in self._cache

    # --- load, apply, compare and set --------------------------------------------------------------------------------

    def _cached(self, name: str) -> CachedGroup:
        cached = self._cache.get(name)
        if cached is None:
            check_group_id(name)
            if len(self._cache) >= CACHED_MAX:
                for old in [old for old, each in self._cache.items() if not each.busy][: CACHED_MAX // 4]:
                    del self._cache[old]
            cached = self._cache[name] = CachedGroup(name, GroupKeys(self._settings.key_prefix, name), self._loop)
        return cached

    async def _run(self, cached: CachedGroup) -> None:
        """Apply the waiting events of a group until there are none."""
        while cached.events:
            events = [cached.events.popleft() for _ in range(batch_size(cached))]
            events = [pending for pending in events if not pending.response.done()]
            try:
                await self._translated(cached.name, self._apply(cached, events))
            except KafkaError as error:
                for pending in events:
                    pending.complete(error)
            except asyncio.CancelledError:
                for pending in [*events, *cached.events]:
                    pending.complete(KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, "This worker is stopping."))
                raise
            except Exception as unexpected:
                log.exception("Group %r: applying events failed", cached.name)
                for pending in events:
                    pending.complete(unexpected)
        cached.busy = False

    async def _apply(self, cached: CachedGroup, events: Events) -> None:
        """Apply events and store the group; again, until no other process has changed it meanwhile."""
        self._topics.check_lost()
        for attempt in range(SWAP_ATTEMPTS):
            fresh = cached.version is None or attempt > 1  # during a pause, others have changed the group again
            if fresh:
                await self._load(cached)
            if cached.group is None:
                await self._topics.confirm()
            self.pauses.check()  # before the events are applied
            batch = EventBatch(cached, events, self.settings_of(cached.name), self._context)
            if not batch.changed:
                if not fresh:
                    await self._load(cached)  # the responses are right only if the cached group was up to date
                if cached.version == batch.version:
                    batch.complete(cached)
                    return
            elif await self._store(cached, batch, events, check_time=attempt < STALE_ATTEMPTS):
                batch.complete(cached)
                return
            else:
                # A smaller batch is faster. Otherwise, a process with many events might always lose the race.
                half = max(1, len(events) // 2)
                cached.events.extendleft(reversed(events[half:]))
                del events[half:]
                await asyncio.sleep(random.uniform(0, BACKOFF_S * min(attempt, 10)))
        raise KafkaError(
            ErrorCode.COORDINATOR_NOT_AVAILABLE, f"Too many processes change group {cached.name!r} at the same time."
        )

    async def _store(self, cached: CachedGroup, batch: EventBatch, events: Events, *, check_time: bool) -> bool:
        """Store the group if it is unchanged in Redis. `check_time`: and if the batch is not late for a deadline."""
        if batch.before is None:
            await self.listed.add(cached.name, batch.group)  # first: no group may exist without maintenance
        keys = cached.keys
        token = secrets.token_hex(6)
        swapped, version, now_ms, value = await self._storage.run(
            script("swap_group"),
            (keys.state, keys.head, keys.sessions, keys.beats, keys.assignment, keys.wake),
            (
                batch.version,
                token,
                pack(batch.group, cached.packed),
                int(batch.wake),
                batch.now_ms + STALE_MS if check_time and cached.has_deadline else 0,
                orjson.dumps(batch.changes()),
            ),
        )
        cached.set_clock(now_ms)
        if swapped == 1:
            cached.update(bytes(version), batch.group, batch.index)
            if batch.wake:
                self._notifications.announce(keys.wake, 0, int(version))
            self._count_change(cached, batch)
        elif swapped == 0:
            cached.update(bytes(version), unpack(value))
        elif swapped == -2:
            cached.paused(now_ms - batch.now_ms)
        else:  # a member whose session had expired has sent a heartbeat: `Maintenance` checks again later
            for pending in batch.expiries:
                pending.complete(None)
            events[:] = [pending for pending in events if pending not in batch.expiries]
        return bool(swapped == 1)

    def _count_change(self, cached: CachedGroup, batch: EventBatch) -> None:
        """Update the metrics and the list of groups."""
        before = batch.before
        after = batch.group
        if after is not None and after.epoch > (0 if before is None else before.epoch):
            self.rebalances[cached.name] = self.rebalances.get(cached.name, 0) + 1
        self.on_change(cached.name, before is None)
        text = summary(after)
        if self.listed.summaries.get(cached.name) != text:
            # Nothing waits for this. If it fails, `Maintenance` corrects the list.
            self.listed.update(cached.name, text).add_done_callback(lambda done: done.cancelled() or done.exception())

    async def _load(self, cached: CachedGroup) -> bool:
        """Read a group unless the cached one is up to date. True if there are offsets but no group."""
        keys = cached.keys
        began_s = self._loop.time()
        known = cached.version or b""
        version, now_ms, offsets_only, value = await self._storage.run(
            script("load_group"),
            (keys.state, keys.head, keys.offsets, keys.pending_offsets, *keys.earlier_state),
            (known,),
        )
        cached.set_clock(now_ms)
        took_ms = (self._loop.time() - began_s) * 1000
        if took_ms > STALE_MS:
            cached.paused(took_ms)
        if version == known and cached.version is None:  # dropped from the cache meanwhile, and Redis sent no value
            return await self._load(cached)
        if version not in (known, cached.version):
            cached.update(bytes(version), unpack(value))
        return bool(offsets_only)

    # --- storage -----------------------------------------------------------------------------------------------------

    def run(self, name: str, operation: str, keys: tuple[bytes, ...], args: Sequence[Any]) -> Awaitable[Any]:
        """Run a script for a group. Raises COORDINATOR_NOT_AVAILABLE if Redis does not respond or was emptied."""
        self._topics.check_lost(ErrorCode.COORDINATOR_NOT_AVAILABLE)
        return self._translated(name, self._storage.run(script(operation), keys, args), is_script=True)

    def write(self, name: str, operation: str, keys: tuple[bytes, ...], args: Sequence[Any]) -> Awaitable[Any]:
        """Like `run`, and waits until as many copies have the change as acks=all requires."""
        self._topics.check_lost(ErrorCode.COORDINATOR_NOT_AVAILABLE)
        return self._translated(name, self._durability.write(self._storage, operation, keys, args))

    async def _translated(self, name: str, result: Awaitable[T], *, is_script: bool = False) -> T:
        """The result, with storage errors as COORDINATOR_NOT_AVAILABLE.

        `is_script`: it is one call. If that is slow, Redis was paused, and members get the time again.
        """
        began_s = self._loop.time()
        try:
            found = await result
        except KafkaError as error:
            if error.code not in STORAGE_ERRORS:
                raise
            if cached := self._cache.get(name):
                cached.version = None  # it is unknown what Redis has
                cached.paused((self._loop.time() - began_s) * 1000)
            self.on_unavailable(name)
            raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, error.message) from error
        took_ms = (self._loop.time() - began_s) * 1000
        if is_script and took_ms > STALE_MS and (cached := self._cache.get(name)) and cached.has_deadline:
            cached.paused(took_ms)
        return found

    async def close(self) -> None:
        """Stop applying events."""
        await self._tasks.stop()
