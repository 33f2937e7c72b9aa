"""One batch of events, applied to one group. There is no I/O here: `Groups` loads and stores the group.

PendingEvent   an event, and the future of its response
CachedGroup    a group as this process last saw it in Redis
EventBatch     the group after all events, their responses, and what to write
"""

import asyncio
import logging
from collections import deque
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.engine.groups.group_types import PackedMembers, find_partition_owners, step
from redbroker.engine.keys import GroupKeys
from redbroker.engine.rules.group import Delayed, Expire, Group, Session, Tick

if TYPE_CHECKING:
    from redbroker.engine.rules.group import GroupContext
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)


class PendingEvent:
    """One event of a group, and the future of its response."""

    __slots__ = ("event", "response")

    def __init__(self, event: Any, response: asyncio.Future[Any]) -> None:
        self.event = event
        self.response = response

    def complete(self, result: Any) -> None:
        """Resolve the future with a response, or fail it if `result` is an exception. Ignore a cancelled request."""
        if self.response.done():
            return
        if isinstance(result, Exception):
            self.response.set_exception(result)
            # If the request is cancelled before it reads the exception, asyncio would log it as never retrieved.
            self.response.exception()
        else:
            self.response.set_result(result)


class MemberIndex:
    """What Redis stores beside a group's value, so that heartbeats and commits need not load it.

    `sessions` has the session of each member, by member id. `static_members` has the member id of each instance id.
    `owners` has the member that owns each partition, as `find_partition_owners` returns it.

    `owners` is None if it is unknown what Redis has. While a classic group rebalances, Redis keeps the owners of the
    last stable generation, and members of that may have left.
    """

    __slots__ = ("owners", "sessions", "static_members")

    def __init__(self, group: Group | None, before: MemberIndex | None = None) -> None:
        """Build the index of a group, or an empty one if there is no group.

        While the group does not know who owns its partitions, as in a classic rebalance, the owners are taken from
        `before`, the previous index. Without that, they are None.
        """
        self.sessions: Mapping[str, Session] = {} if group is None else group.build_sessions()
        self.static_members = {
            session.instance_id: member_id
            for member_id, session in self.sessions.items()
            if session.instance_id is not None
        }
        self.owners: Mapping[str, str] | None
        if group is None:
            self.owners = {}
        elif group.owners_known:
            self.owners = find_partition_owners(group)
        else:
            self.owners = before.owners if before else None


class CachedGroup:
    """A group as this process last saw it in Redis. `version` is None if it is unknown, b"0" if there is no group.

    `events` wait to be applied. `packed` caches the JSON of each member.

    `paused_ms` is for how long requests may have been unable to arrive, because this process or Redis was paused. The
    next batch of events postpones the deadlines of the group, so that members get that time again.
    """

    __slots__ = (
        "_clock_offset_ms",
        "_loop",
        "busy",
        "events",
        "group",
        "index",
        "keys",
        "name",
        "packed",
        "paused_ms",
        "version",
    )

    def __init__(self, name: str, keys: GroupKeys, loop: asyncio.AbstractEventLoop) -> None:
        self.name = name
        self.keys = keys
        self._loop = loop
        self.version: bytes | None = None
        self.group: Group | None = None
        self.index = MemberIndex(None)
        self.packed: PackedMembers = {}
        self.events: deque[PendingEvent] = deque()
        self.busy = False  # True while a task applies `events`
        self.paused_ms = 0
        self._clock_offset_ms = 0.0  # the server's clock minus that of the event loop

    def set_clock(self, server_ms: int) -> None:
        """Remember how far the Redis server's clock is from ours, because all times in a group are its times."""
        self._clock_offset_ms = server_ms - self._loop.time() * 1000

    def now_ms(self) -> int:
        """Return the current time of the Redis server, estimated from its last reply."""
        return int(self._clock_offset_ms + self._loop.time() * 1000)

    def record_pause(self, duration_ms: float) -> None:
        """Record that requests could not arrive for a while. The next batch moves deadlines by the longest pause."""
        self.paused_ms = max(self.paused_ms, int(duration_ms))

    def update(self, version: bytes, group: Group | None, index: MemberIndex | None = None) -> None:
        """Cache the version and the group that Redis has. Without an `index`, build one from the group."""
        self.version = version
        self.group = group
        self.index = index or MemberIndex(group)

    @property
    def has_deadline(self) -> bool:
        """Whether the group waits for something until a deadline."""
        return self.group is not None and self.group.next_deadline_ms is not None


class EventBatch:
    """The result of applying a batch of events to a group. The constructor applies them.

    `before` is the group before the events, and `group` the one after them. `wake` is True if delayed requests should
    be applied again. Send the responses with `complete`, after the group is stored.
    """

    def __init__(
        self, cached: CachedGroup, events: Sequence[PendingEvent], settings: Settings, context: GroupContext
    ) -> None:
        self.before = cached.group
        self.version = cached.version or b"0"
        self.group = cached.group
        self.now_ms = cached.now_ms()
        self._paused_ms = cached.paused_ms
        self._events = list(events)
        self._responses: list[Any] = [None] * len(events)
        self._renewed_members: set[str] = set()  # the members whose sessions the events renew
        self.wake = False
        if self._paused_ms and self.group is not None:
            self.group = self.group.postpone_deadlines(self.now_ms + self._paused_ms)
        self._apply_all(settings, context)
        self._index_before = cached.index
        self.index = cached.index
        if self.changed:
            self.index = MemberIndex(self.group, cached.index)

    @property
    def changed(self) -> bool:
        """Whether there is something to write."""
        return self.group is not self.before or bool(self._renewed_members)

    def _apply_all(self, settings: Settings, context: GroupContext) -> None:
        """Apply the events in order, and keep their responses.

        A response is `Delayed` if its request waits for other members, as JoinGroup does. A later event can end that
        wait, which is called waking. So after a waking event, the earlier events that still wait are applied again.
        """
        positions = list(range(len(self._events)))
        while positions:
            last_waking_position = -1  # none so far
            for position in positions:
                response = self._responses[position]
                event = response.event if isinstance(response, Delayed) else self._events[position].event
                if self._apply(position, event, settings, context):
                    last_waking_position = position
            if last_waking_position >= 0:
                self.wake = True
            positions = [
                position for position in range(last_waking_position) if isinstance(self._responses[position], Delayed)
            ]

    def _apply(self, position: int, event: Any, settings: Settings, context: GroupContext) -> bool:
        """Apply one event, and keep its response at `position`. Return True if it wakes delayed requests.

        If the state machine fails, the group stays as it is, and the exception is logged and becomes the response.
        """
        try:
            result = step(self.group, event, self.now_ms, settings, context)
        except Exception as unexpected:
            log.exception("%s failed in the state machine of a group", type(event).__name__)
            self._responses[position] = unexpected
            return False
        self.group = result.group
        self._responses[position] = result.response
        self._renewed_members |= result.touched
        return result.wake

    def complete(self, cached: CachedGroup) -> None:
        """Send the response of each event. Call it only after the group is stored.

        A `Delayed` response, whose request waits for other members, gets the version that was stored. The request then
        sleeps until the group has a later version.

        This batch has already postponed the deadlines by `cached.paused_ms`, so that is reset to 0, unless a longer
        pause was recorded meanwhile.
        """
        version = int(cached.version or 0)
        if cached.paused_ms <= self._paused_ms:
            cached.paused_ms = 0
        for pending, response in zip(self._events, self._responses, strict=True):
            if isinstance(response, Delayed):
                response = Delayed(response.until_ms, response.event, version)
            pending.complete(response)

    # --- what to write ---------------------------------------------------------------------------------------------

    @property
    def expiries(self) -> list[PendingEvent]:
        """The events of the batch that remove members whose session has expired."""
        return [pending for pending in self._events if isinstance(pending.event, Expire)]

    @property
    def _is_abandoned(self) -> bool:
        """Whether the batch removes the last members because they are silent, although a stop would make them leave."""
        if self.index.sessions or not all(isinstance(pending.event, Expire | Tick) for pending in self._events):
            return False
        return not all(session.may_expire_after_stop for session in self._index_before.sessions.values())

    def build_changes(self) -> dict[str, Any]:
        """Return the argument `changes` of swap_group.lua: how the keys beside the group's value must change.

        These keys hold the sessions, static members and partition owners, so that heartbeats and commits need not load
        the group. Only the differences that the batch has made are written. The members in "watch" get a new session
        deadline, and those in "unwatch" lose theirs. "owners_anew" replaces all owners, because the stored ones are
        unknown.
        """
        group = self.group
        before = self._index_before
        after = self.index
        expired_ids: list[str] = []
        for expiry in self.expiries:
            expired_ids += expiry.event.member_ids
        if group is None:
            return {"expired": expired_ids}

        changed_sessions = {
            member_id: session
            for member_id, session in after.sessions.items()
            if before.sessions.get(member_id) != session
        }
        renewed_ids = {
            member_id
            for member_id, session in changed_sessions.items()
            if is_session_renewed(before.sessions.get(member_id), session)
        }
        renewed_ids |= self._renewed_members & after.sessions.keys()
        renewed_sessions = {member_id: after.sessions[member_id] for member_id in renewed_ids}

        # A session can change in fields that are not stored. Then there is nothing to write.
        sessions_to_write = {}
        for member_id, session in changed_sessions.items():
            encoded = encode_session(session)
            if member_id not in before.sessions or encoded != encode_session(before.sessions[member_id]):
                sessions_to_write[member_id] = encoded

        owners_before = before.owners or {}
        owners_after = after.owners or {}
        return {
            "head": build_head(group),
            "static": find_changed_entries(before.static_members, after.static_members),
            "static_gone": find_removed_keys(before.static_members, after.static_members),
            "sessions": sessions_to_write,
            "gone": find_removed_keys(before.sessions, after.sessions),
            "watch": {
                member_id: session.timeout_ms
                for member_id, session in renewed_sessions.items()
                if session.expires and not session.keeps_deadline
            },
            "unwatch": [member_id for member_id, session in renewed_sessions.items() if not session.expires],
            "expired": expired_ids,
            "abandoned": self._is_abandoned,
            "owners_anew": before.owners is None and after.owners is not None,
            "owners": find_changed_entries(owners_before, owners_after),
            "owners_gone": find_removed_keys(owners_before, owners_after),
        }


def build_head(group: Group) -> dict[str, str]:
    """Return the fields of the hash `head` that describe a group."""
    return {
        "type": group.type,
        "phase": group.state,
        "epoch": str(group.epoch),
        "protocol_type": group.protocol_type,
        "deadline": str(group.next_deadline_ms or 0),
    }


def find_changed_entries(before: Mapping[str, str], after: Mapping[str, str]) -> dict[str, str]:
    """Return the entries of `after` that are new, or have another value than in `before`."""
    return {key: value for key, value in after.items() if before.get(key) != value}


def find_removed_keys(before: Mapping[str, object], after: Mapping[str, object]) -> list[str]:
    """Return the keys of `before` that `after` does not have."""
    return [key for key in before if key not in after]


def is_session_renewed(before: Session | None, after: Session) -> bool:
    """Return whether the session timeout of a member starts again when its session changes from `before` to `after`.

    It does for a new member, a longer timeout, a new epoch, or a change in how the session expires. A rebalance alone
    renews nothing, because the member may be dead. Neither does a shorter timeout: the member learns its new heartbeat
    interval only from its next heartbeat.
    """
    if before is None or after.timeout_ms > before.timeout_ms:
        return True
    return any(getattr(before, name) != getattr(after, name) for name in ("epoch", "expires", "keeps_deadline"))


def encode_session(session: Session) -> str:
    """Encode a session for the Lua scripts: `<timeout ms> <epoch> <flags>`, then the instance id if there is one.

    The flag `n` says that the next heartbeat needs a full response, and `c` that the member uses the classic protocol.
    `-` stands for no flags.
    """
    flags = ""
    if not session.reconciled:
        flags += "n"
    if session.classic:
        flags += "c"
    fields = [str(session.timeout_ms), str(session.epoch), flags or "-"]
    if session.instance_id is not None:
        fields.append(session.instance_id)
    return " ".join(fields)
