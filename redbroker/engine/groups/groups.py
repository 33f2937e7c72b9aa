"""Groups live in Redis, so any worker can serve any group.

    JoinGroup, …   Groups.handle -> EventBatch -> state machine -> swap_group.lua -> response, wake-up
    Heartbeat      Groups.heartbeat -> member_heartbeat.lua, which does not load the group

The state machines in `engine/rules/` have the rules. This module loads a group, applies all waiting events as one
batch, and stores the result by compare and set: 200 members that join at once need a few writes. If two workers change
a group at the same time, one of them applies its events again to the other's result.

Each write stores the whole group, and each handler of a pod is a member. So the events of one process stay together.

A delayed request (JoinGroup until all members have joined, SyncGroup until the leader's) waits on the channel `wake`.
"""

import asyncio
import contextlib
import itertools
import logging
import random
import secrets
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.base.background import TaskSet
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition, check_group_id
from redbroker.engine.groups.errors import STORAGE_ERRORS
from redbroker.engine.groups.event_batch import CachedGroup, EventBatch, PendingEvent
from redbroker.engine.groups.group_list import GroupList, ListedGroup, encode_summary
from redbroker.engine.groups.group_types import pack, unpack, wrong_type_error
from redbroker.engine.keys import GroupKeys
from redbroker.engine.log.log import gather_results
from redbroker.engine.reports.activity import LIMITS
from redbroker.engine.rules import classic_group
from redbroker.engine.rules.assigned_group import AssignedGroup, HeartbeatResponse
from redbroker.engine.rules.consumer_group import ConsumerGroup, ConsumerHeartbeat
from redbroker.engine.rules.group import Delayed, Group, GroupContext, Refresh
from redbroker.engine.rules.later_group import LaterGroup
from redbroker.engine.rules.share_group import ShareGroup, ShareHeartbeat
from redbroker.engine.rules.subscriptions import Visible
from redbroker.engine.scripts import script
from redbroker.wire import consumer_protocol

if TYPE_CHECKING:
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.pauses import Pauses
    from redbroker.engine.rules.streams_groups.heartbeat import StreamsHeartbeat, StreamsResponse
    from redbroker.engine.shares.shares import Shares
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

BATCH_MAX = 200
"""Most events of one batch."""
ASSIGNED_MAX = 20_000
"""A member that joins or leaves leads to an assignment of all members. One batch assigns about so many."""
CACHED_MAX = 10_000
"""Most groups in the cache of this process."""
SWAP_ATTEMPTS = 30
"""How often a batch is applied again because another process has changed the group."""
SMALL_BATCH = 32
"""A batch of so many events is not divided after a lost race, because each part would write the whole group."""
UNDIVIDED_ATTEMPTS = 10
"""After so many attempts, a small batch is divided, too."""
STALE_MS = 300
"""If a batch reaches Redis later than this, the process or Redis was paused: it is applied again."""
STALE_ATTEMPTS = 3
"""After this many attempts, the batch is just slow: it is stored anyway."""
RECHECK_S = 5.0
"""How often a delayed request is applied again without a wake-up, because pub/sub may lose messages."""
BACKOFF_S = 0.002
"""The longest delay after a lost compare and set grows by this with each attempt."""
SPREAD_S = 0.01
"""Delayed requests with the same deadline wake up within this time, and not all at once."""

# Replies of swap_group.lua. The fourth one, -1, says that an expired member has sent a heartbeat meanwhile.
SWAPPED = 1
OTHER_CHANGE_FIRST = 0
TOO_LATE = -2

Events = list[PendingEvent]


def choose_batch_size(cached: CachedGroup) -> int:
    """Return how many of the waiting events of a group the next batch takes.

    Applying a batch blocks the event loop, so its work is limited: to `BATCH_MAX` events, and to about `ASSIGNED_MAX`
    assignments. Each member that joins or leaves causes a new assignment for every member.
    """
    member_count = len(cached.group.members) if isinstance(cached.group, AssignedGroup) else 0
    assignment_count = 0
    for event_count, pending in enumerate(itertools.islice(cached.events, BATCH_MAX), start=1):
        event = pending.event
        is_heartbeat = isinstance(event, ConsumerHeartbeat | ShareHeartbeat)
        joins_or_leaves = is_heartbeat and event.member_epoch <= 0
        if joins_or_leaves:
            assignment_count += member_count
        if assignment_count >= ASSIGNED_MAX:
            return event_count
    return min(len(cached.events), BATCH_MAX)


async def gather_events(cached: CachedGroup) -> None:
    """Wait until an iteration of the event loop adds no event to a group, or a small batch is complete.

    Requests that have shared a reload of the topics continue one in each iteration. They should share a write, too.
    """
    count = 0
    while count < len(cached.events) < SMALL_BATCH:
        count = len(cached.events)
        await asyncio.sleep(0)


def take_events(cached: CachedGroup, count_max: int = BATCH_MAX) -> Events:
    """Remove the next batch from the waiting events of a group, and return those whose requests were not cancelled."""
    count = min(choose_batch_size(cached), count_max)
    events = [cached.events.popleft() for _ in range(count)]
    return [pending for pending in events if not pending.response.done()]


def choose_retry_size(cached: CachedGroup, failed_size: int, attempt: int) -> int:
    """Return the most events of the next attempt, after a batch of `failed_size` events was not stored.

    A smaller batch is faster. Without halving, a process with many events might always lose the race, or be too late.
    """
    is_too_slow = attempt >= UNDIVIDED_ATTEMPTS or cached.paused_ms > 0
    size_min = 1 if is_too_slow else SMALL_BATCH
    return max(failed_size // 2, size_min)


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
        pauses: Pauses,
        before_deleting_offsets: Callable[[str, Collection[TopicPartition] | None], Awaitable[None]],
        after_forgetting: Callable[[str, Collection[str] | None], Awaitable[None]],
    ) -> None:
        self._storage = storage
        self._notifications = notifications
        self._settings = settings
        self._durability = durability
        self._topics = topics
        self._shares = shares
        self._loop = asyncio.get_running_loop()
        self._cache: dict[str, CachedGroup] = {}
        self._tasks = TaskSet()
        self._context = GroupContext(
            topics.all(),
            read_subscription=consumer_protocol.read_subscription,
            read_assignment=consumer_protocol.read_assignment,
            write_assignment=consumer_protocol.write_assignment,
        )
        self._topics_seen: dict[str, int] = {}  # the version of the topics that each consumer group was last given
        self.settings_of = topics.configs.group_settings
        self.group_list = GroupList(storage, settings)
        self.rebalances: dict[str, int] = {}  # for metrics: generations and group epochs that this process began
        self.on_unavailable: Callable[[str], None] = lambda name: None
        self.on_change: Callable[[str, bool], None] = lambda name, created: None
        self.catch_up: Callable[[Iterable[str]], Awaitable[None]] = lambda names: asyncio.sleep(0)
        self.before_deleting_offsets = before_deleting_offsets
        """Awaited with a group and the partitions whose offsets it is about to lose. None stands for all."""
        self.after_forgetting = after_forgetting
        """Awaited with a group and the topics in which a user has deleted all its offsets. None stands for all."""
        self.pauses = pauses

    def limit_patterns(self, visible: Visible) -> None:
        """Assign only visible topics to members that subscribe to a pattern. Call it again when permissions change."""
        self._context = replace(self._context, visible=visible)
        self._topics_seen.clear()

    # --- requests ------------------------------------------------------------------------------------------------

    async def handle(self, name: str, event: Any) -> Any:
        """Apply an event to a group and return the response, or raise its KafkaError. Delayed requests wait here.

        A request such as JoinGroup gets the response `Delayed` until the other members are ready. It is then applied
        again when the group changes, at its deadline, or after `RECHECK_S`.

        The call may be cancelled at any time: the event stays applied, and the client's next request finds its result.
        """
        await self.catch_up([name])  # removes members whose session has just expired
        response = await self.step(name, event)
        while isinstance(response, Delayed):
            cached = self._get_cached(name)
            left_s = max(0.0, (response.until_ms - cached.now_ms()) / 1000)
            # The jitter keeps requests with the same deadline from waking up all at once.
            left_s += random.uniform(0, min(SPREAD_S, left_s / 10))
            await self._notifications.wait(
                {cached.keys.wake: response.version}, required_growth=1, timeout_s=min(left_s, RECHECK_S)
            )
            response = await self.step(name, response.event)
        return response

    async def step(self, name: str, event: Any) -> Any:
        """Queue an event for the group's next batch, and return its response or raise its KafkaError.

        If the request must wait for other members, the response is `Delayed`. Use `handle` to wait for the final one.
        """
        cached = self._get_cached(name)
        pending = PendingEvent(event, self._loop.create_future())
        cached.events.append(pending)
        if not cached.busy:
            cached.busy = True
            self._tasks.start(self._apply_waiting_events(cached))
        return await pending.response

    async def heartbeat(
        self, name: str, member_id: str, epoch: int, instance_id: str | None = None, *, protocol: str = "classic"
    ) -> bool:
        """Renew a member's session, without loading the group. `epoch` is the generation or the member epoch.

        Return True if the member needs nothing more. Return False if the caller must pass the request to `handle`: the
        member needs a full response, or it joined with another protocol than `protocol` (classic, consumer, share or
        streams).

        Raises UNKNOWN_MEMBER_ID, ILLEGAL_GENERATION, FENCED_INSTANCE_ID, REBALANCE_IN_PROGRESS.
        """
        keys = self._get_cached(name).keys
        # The `=` lets the script distinguish an empty instance id from none.
        instance_argument = "" if instance_id is None else f"={instance_id}"
        script_keys = (keys.head, keys.sessions, keys.beats)
        args = (member_id, epoch, instance_argument, protocol)
        return bool(await self.run(name, "member_heartbeat", script_keys, args))

    async def consumer_heartbeat(self, name: str, heartbeat: ConsumerHeartbeat) -> HeartbeatResponse:
        """Handle a ConsumerGroupHeartbeat (KIP-848). One small script is enough if there is nothing new."""
        return await self._handle_member_heartbeat(name, heartbeat, "consumer", heartbeat.instance_id)

    async def share_heartbeat(self, name: str, heartbeat: ShareHeartbeat) -> HeartbeatResponse:
        """Handle a ShareGroupHeartbeat (KIP-932). Raise GROUP_ID_NOT_FOUND if a member joins a classic group."""
        # Epoch 0 joins. `handle` cannot make this check: it does not see a classic group that only has offsets.
        if heartbeat.member_epoch == 0 and isinstance(await self.get(name), classic_group.ClassicGroup):
            raise wrong_type_error("share")
        return await self._handle_member_heartbeat(name, heartbeat, "share")

    async def streams_heartbeat(self, name: str, heartbeat: StreamsHeartbeat) -> StreamsResponse:
        """Handle a StreamsGroupHeartbeat (KIP-1071).

        An epoch of 0 joins the group, a positive one also renews the session, and a negative one leaves. Unless the
        member leaves, the topics are reloaded first, because an assignment from outdated topics would take the tasks
        from all members.
        """
        if heartbeat.member_epoch > 0:
            await self.heartbeat(
                name, heartbeat.member_id, heartbeat.member_epoch, heartbeat.instance_id, protocol="streams"
            )
        if heartbeat.member_epoch >= 0:
            await self._topics.reload()
        response: StreamsResponse = await self.handle(name, heartbeat)
        return response

    async def _handle_member_heartbeat(
        self, name: str, heartbeat: ConsumerHeartbeat | ShareHeartbeat, protocol: str, instance_id: str | None = None
    ) -> HeartbeatResponse:
        """Handle the heartbeat of a member of a consumer or share group.

        If the member is up to date and reports nothing new, only its session is renewed. Otherwise the heartbeat goes
        through the state machine. An epoch of 0 joins the group, and a negative one leaves it.
        """
        if heartbeat.member_epoch > 0:
            await self._refresh_topics(name)
            is_up_to_date = await self.heartbeat(
                name, heartbeat.member_id, heartbeat.member_epoch, instance_id, protocol=protocol
            )
            if is_up_to_date and heartbeat.only_renews_session:
                return HeartbeatResponse(heartbeat.member_id, heartbeat.member_epoch)
        if heartbeat.subscribes:
            await self._topics.reload()
        response: HeartbeatResponse = await self.handle(name, heartbeat)
        return response

    async def _refresh_topics(self, name: str) -> None:
        """Let a group update its assignment, if the topics have changed since this process last did that for it."""
        if self._topics_seen.get(name) != self._topics.version:
            await self._topics.reload()
            version = self._topics.version  # read it first: the topics can change again during `Refresh`
            await self.handle(name, Refresh())
            self._topics_seen[name] = version

    def version(self, name: str) -> int:
        """Return the latest version of a group that this process knows, for `wait_for_change`."""
        cached = self._get_cached(name)
        return max(int(cached.version or 0), self._notifications.get_counter(cached.keys.wake))

    async def wait_for_change(self, name: str, version: int, timeout_s: float) -> bool:
        """Wait for a change after `version` that may concern other members. Return False at the timeout.

        It can also return True without a change, so the caller must check the group.
        """
        return await self._notifications.wait(
            {self._get_cached(name).keys.wake: version}, required_growth=1, timeout_s=timeout_s
        )

    # --- reading and deleting ------------------------------------------------------------------------------------

    async def get(self, name: str) -> Group | None:
        """Load a group from Redis, or return None. A group that only has offsets is an empty classic group.

        Raises UNSUPPORTED_VERSION if only a later version can read it.
        """
        group, _ = await self.get_versioned(name)
        return group

    async def get_versioned(self, name: str) -> tuple[Group | None, bytes]:
        """Load a group as `get` does, and return it with its version: b"0" if it has no stored value.

        The version is for scripts that write only if the group is unchanged.
        """
        cached = self._get_cached(name)
        offsets_only = await self._await_storage(name, self._load(cached))
        if isinstance(cached.group, LaterGroup):
            raise cached.group.error
        group = classic_group.ClassicGroup() if cached.group is None and offsets_only else cached.group
        return group, cached.version or b"0"

    async def describe(self, names: Collection[str]) -> list[Group | KafkaError | None]:
        """Load several groups, after removing members that have just expired.

        Each result is a group, None if there is none, or an error, for example if its Redis master does not respond.
        """
        await self.catch_up(names)
        return await gather_results(map(self.get, names))

    async def list_read_topics(self, name: str) -> set[str]:
        """Return the topics that the members of a consumer group have subscribed to by name."""
        await self.catch_up([name])
        group = await self.get(name)
        members = group.members.values() if isinstance(group, ConsumerGroup) else ()
        return {topic for member in members for topic in member.topics}

    async def delete(self, names: Sequence[str]) -> list[KafkaError | None]:
        """Delete empty groups and their offsets. Returns NON_EMPTY_GROUP, GROUP_ID_NOT_FOUND or None for each."""

        async def delete_one(name: str) -> None:
            group = await self.get(name)
            if isinstance(group, ShareGroup) and not group.members:
                read_topics = [topic for topic in map(self._topics.get, group.read_topics) if topic]
                # Its progress is stored with the partitions, not with the group.
                await self._shares.forget(name, read_topics)
            elif group is not None and not isinstance(group, LaterGroup) and not group.members:
                await self.before_deleting_offsets(name, None)
            await self._delete(name)  # raises if the group has members, or does not exist
            await self.after_forgetting(name, None)

        await self.catch_up(names)
        return await gather_results(map(delete_one, names))

    async def delete_unused(self, name: str, version: bytes) -> None:
        """Delete a group that has neither members nor offsets, if its version is still this one."""
        await self._delete(name, only_unused=True, version=version)

    async def _delete(self, name: str, *, only_unused: bool = False, version: bytes = b"") -> None:
        """Delete the keys of a group without members, and remove it from the list.

        With `only_unused`, do nothing if it has offsets, or if its version is no longer `version`.
        """
        keys = self._get_cached(name).keys
        script_keys = (
            keys.state,
            keys.head,
            keys.sessions,
            keys.beats,
            keys.assignment,
            keys.offsets,
            keys.wake,
            keys.pending_offsets,
            keys.done,
            keys.offset_transactions,
            keys.limits,
            keys.presence,
            *keys.activity(*LIMITS),
        )
        if await self.write(name, "delete_group", script_keys, (int(only_unused), version)):
            await self.remove_from_list(name)

    async def list(self, types: Collection[str] = (), states: Collection[str] = ()) -> list[ListedGroup]:
        """Return every group, also those that only have offsets. An empty filter matches all, as in ListGroups."""
        await self.catch_up(self.group_list.summaries)
        summaries = await self.group_list.read()
        groups = [ListedGroup.from_summary(name, stored) for name, stored in summaries.items()]
        types = {group_type.lower() for group_type in types}
        states = {state.lower() for state in states}
        if types:
            groups = [group for group in groups if group.type in types]
        if states:
            groups = [group for group in groups if group.state.lower() in states]
        return groups

    # --- for maintenance -------------------------------------------------------------------------------------------

    async def refresh_list(self) -> None:
        """Read the list of groups again, and forget the groups that no longer exist.

        If a group in the cache of this process is missing from the list but still exists in Redis, list it again.
        """
        await self.group_list.refresh()
        listed = self.group_list.summaries
        self.rebalances = {name: count for name, count in self.rebalances.items() if name in listed}
        self._topics_seen = {name: version for name, version in self._topics_seen.items() if name in listed}
        missing = [cached for name, cached in self._cache.items() if cached.group is not None and name not in listed]
        await asyncio.gather(*map(self._list_again, missing))
        for name in self._cache.keys() - listed.keys():
            cached = self._cache[name]
            if cached.group is None and not cached.busy:
                del self._cache[name]

    async def _list_again(self, cached: CachedGroup) -> None:
        """Add a cached group that is missing in the list, if Redis still has the group. Ignore a KafkaError."""
        with contextlib.suppress(KafkaError):  # Redis does not respond, or the list is full: tried again later
            await self._load(cached)
            if cached.group is not None:
                # `add` writes nothing if the local copy has the summary, and `update` may have put it there meanwhile.
                self.group_list.summaries.pop(cached.name, None)
                await self.group_list.add(cached.name, cached.group)

    async def remove_from_list(self, name: str) -> None:
        """Remove a deleted group from the list and from the metrics."""
        self.rebalances.pop(name, None)
        await self.group_list.remove(name)

    def extend_deadlines(self, by_ms: int) -> None:
        """Record a pause of this process, so that members get that time again to join, sync and revoke partitions."""
        for cached in self._cache.values():
            if cached.has_deadline:
                cached.record_pause(by_ms)

    def is_cached(self, name: str) -> bool:
        """Return whether this process has used a group lately."""
        return name in self._cache

    @contextlib.contextmanager
    def only_looking(self) -> Iterator[None]:
        """Forget the groups that are first loaded in this block.

        Without workers, this process would otherwise maintain them from now on, and let their offsets expire.
        """
        used_names = set(self._cache)
        try:
            yield
        finally:
            for name in self._cache.keys() - used_names:
                self.forget(name)

    def forget(self, name: str) -> None:
        """Drop a group from the cache, unless events are being applied to it."""
        if name in self._cache and not self._cache[name].busy:
            del self._cache[name]

    # --- load, apply, compare and set --------------------------------------------------------------------------------

    def _get_cached(self, name: str) -> CachedGroup:
        """Return the cache entry of a group, and create it if necessary. Raise INVALID_GROUP_ID for a wrong name."""
        cached = self._cache.get(name)
        if cached is None:
            check_group_id(name)
            if len(self._cache) >= CACHED_MAX:
                self._evict_idle_groups()
            cached = CachedGroup(name, GroupKeys(self._settings.key_prefix, name), self._loop)
            self._cache[name] = cached
        return cached

    def _evict_idle_groups(self) -> None:
        """Drop up to a quarter of the cache: the oldest entries that have no events being applied."""
        idle_names = [name for name, cached in self._cache.items() if not cached.busy]
        for name in idle_names[: CACHED_MAX // 4]:
            del self._cache[name]

    async def _apply_waiting_events(self, cached: CachedGroup) -> None:
        """Apply the waiting events of a group, batch by batch, until there are none. An error fails a whole batch."""
        while cached.events:
            events: Events = []
            try:
                await gather_events(cached)
                events = take_events(cached)
                await self._await_storage(cached.name, self._apply(cached, events))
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
        """Apply events, store the group, and send the responses. Repeat that if another process was faster.

        If storing fails, the list `events` changes: it gets events that have arrived meanwhile, or gives some back.
        Raises COORDINATOR_NOT_AVAILABLE after `SWAP_ATTEMPTS` attempts.
        """
        self._topics.check_lost()  # raises if Redis is known to have lost its data
        for attempt in range(SWAP_ATTEMPTS):
            # A failed store returns the current group, so the second attempt needs no load. Later attempts follow a
            # backoff, during which other processes have probably changed the group again.
            just_loaded = cached.version is None or attempt > 1
            if just_loaded:
                await self._load(cached)
            if cached.group is None:
                await self._topics.confirm()  # raises if the group is missing because Redis has lost its data
            self.pauses.check()  # if this process was paused, the batch must postpone the deadlines
            batch = EventBatch(cached, events, self.settings_of(cached.name), self._context)
            if not batch.changed:
                if not just_loaded:
                    await self._load(cached)  # the responses are correct only if the cached group was up to date
                if cached.version == batch.version:
                    batch.complete(cached)
                    return
            elif await self._store(cached, batch, events, check_time=attempt < STALE_ATTEMPTS):
                batch.complete(cached)
                return
            else:
                await asyncio.sleep(random.uniform(0, BACKOFF_S * min(attempt, 10)))
                # Put the events back, and take the next batch anew: it may be smaller, or include new events.
                cached.events.extendleft(reversed(events))
                events[:] = take_events(cached, choose_retry_size(cached, len(events), attempt))
        raise KafkaError(
            ErrorCode.COORDINATOR_NOT_AVAILABLE, f"Too many processes change group {cached.name!r} at the same time."
        )

    async def _store(self, cached: CachedGroup, batch: EventBatch, events: Events, *, check_time: bool) -> bool:
        """Store the result of a batch if the group is unchanged in Redis. Return whether it was stored.

        With `check_time`, Redis also rejects the batch if the group has a deadline and the batch arrives more than
        `STALE_MS` late, because members may have been unable to send requests meanwhile.

        After a rejection, this prepares the next attempt: it caches the newer group, records the pause, or removes the
        expiries from `events`.
        """
        if batch.before is None:
            # List a new group before it is stored, because `Maintenance` only finds listed groups.
            await self.group_list.add(cached.name, batch.group)
        keys = cached.keys
        token = secrets.token_hex(6)  # lets the script recognize this call if it is sent twice
        until_ms = batch.now_ms + STALE_MS if check_time and cached.has_deadline else 0  # 0: no limit
        outcome, version, now_ms, value = await self._storage.run(
            script("swap_group"),
            (keys.state, keys.head, keys.sessions, keys.beats, keys.assignment, keys.wake),
            (
                batch.version,
                token,
                pack(batch.group, cached.packed),
                int(batch.wake),
                until_ms,
                orjson.dumps(batch.build_changes()),
            ),
        )
        cached.set_clock(now_ms)
        if outcome == SWAPPED:
            cached.update(bytes(version), batch.group, batch.index)
            if batch.wake:
                self._notifications.notify_locally(keys.wake, 0, int(version))
            self._record_change(cached, batch)
        elif outcome == OTHER_CHANGE_FIRST:
            cached.update(bytes(version), unpack(value))
        elif outcome == TOO_LATE:
            cached.record_pause(now_ms - batch.now_ms)
        else:  # a member whose session had expired has sent a heartbeat: `Maintenance` checks again later
            for pending in batch.expiries:
                pending.complete(None)
            events[:] = [pending for pending in events if pending not in batch.expiries]
        return bool(outcome == SWAPPED)

    def _record_change(self, cached: CachedGroup, batch: EventBatch) -> None:
        """Count a rebalance if the group's epoch has grown, call `on_change`, and update the list of groups."""
        before = batch.before
        after = batch.group
        epoch_before = 0 if before is None else before.epoch
        if after is not None and after.epoch > epoch_before:
            self.rebalances[cached.name] = self.rebalances.get(cached.name, 0) + 1
        created = before is None
        self.on_change(cached.name, created)
        new_summary = encode_summary(after)
        # The local copy of the list can be old, so it never saves the write of a new state.
        has_new_state = not created and encode_summary(before) != new_summary
        if has_new_state or self.group_list.summaries.get(cached.name) != new_summary:
            # Nothing waits for this, and an error is discarded: `Maintenance` corrects the list.
            update = self.group_list.update(cached.name, new_summary)
            update.add_done_callback(lambda done: done.cancelled() or done.exception())

    async def _load(self, cached: CachedGroup) -> bool:
        """Bring a cached group up to date with Redis. Return True if there are offsets but no group.

        A slow reply is recorded as a pause, which moves the group's deadlines.
        """
        keys = cached.keys
        began_s = self._loop.time()
        sent_version = cached.version or b""
        version, now_ms, offsets_only, value = await self._storage.run(
            script("load_group"),
            (keys.state, keys.head, keys.offsets, keys.pending_offsets, *keys.earlier_state),
            (sent_version,),
        )
        cached.set_clock(now_ms)
        took_ms = (self._loop.time() - began_s) * 1000
        if took_ms > STALE_MS:
            cached.record_pause(took_ms)
        if version == sent_version and cached.version is None:
            # Redis sent no value, because the cache was up to date. But an error has invalidated the cache meanwhile.
            return await self._load(cached)
        if version not in (sent_version, cached.version):
            cached.update(bytes(version), unpack(value))
        return bool(offsets_only)

    # --- storage -----------------------------------------------------------------------------------------------------

    def run(self, name: str, operation: str, keys: tuple[bytes, ...], args: Sequence[Any]) -> Awaitable[Any]:
        """Run a script for a group. Raises COORDINATOR_NOT_AVAILABLE if Redis does not respond or was emptied."""
        self._topics.check_lost(ErrorCode.COORDINATOR_NOT_AVAILABLE)
        return self._await_storage(name, self._storage.run(script(operation), keys, args), is_script=True)

    def write(self, name: str, operation: str, keys: tuple[bytes, ...], args: Sequence[Any]) -> Awaitable[Any]:
        """Run a script for a group, and wait until as many copies have the change as acks=all requires.

        Raises COORDINATOR_NOT_AVAILABLE if Redis does not respond or was emptied.
        """
        self._topics.check_lost(ErrorCode.COORDINATOR_NOT_AVAILABLE)
        return self._await_storage(name, self._durability.write(self._storage, operation, keys, args))

    async def _await_storage[T](self, name: str, call: Awaitable[T], *, is_script: bool = False) -> T:
        """Await a call to Redis for a group, and raise storage errors as COORDINATOR_NOT_AVAILABLE.

        While Redis is unavailable, members cannot reach their group. So after such an error, the wait is recorded as a
        pause, which postpones the deadlines of the group. The cached version is dropped, and `on_unavailable` is
        called.

        Pass `is_script` if `call` is a single script. That is normally fast, so a slow success counts as a pause, too.
        """
        began_s = self._loop.time()
        try:
            result = await call
        except KafkaError as error:
            if error.code not in STORAGE_ERRORS:
                raise
            if cached := self._cache.get(name):
                cached.version = None  # it is unknown what Redis has
                cached.record_pause((self._loop.time() - began_s) * 1000)
            self.on_unavailable(name)
            raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, error.message) from error
        took_ms = (self._loop.time() - began_s) * 1000
        if is_script and took_ms > STALE_MS:
            cached = self._cache.get(name)
            if cached and cached.has_deadline:
                cached.record_pause(took_ms)
        return result

    async def close(self) -> None:
        """Stop applying events."""
        await self._tasks.stop()
