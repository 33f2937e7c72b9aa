"""One batch of events, applied to one group. There is no I/O here: `Groups` loads and stores the group.

PendingEvent   an event, and the future of its response
CachedGroup    a group as this process last saw it in Redis
EventBatch     the group after all events, their responses, and what to write
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.engine.groups.group_types import PackedMembers, owners_of, step
from redbroker.engine.keys import GroupKeys
from redbroker.machines.group import Delayed, Expire, Group, Session

if TYPE_CHECKING:
    from redbroker.machines.group import GroupContext
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)


class PendingEvent:
    """One event of a group, and the future of its response."""

    __slots__ = ("event", "response")

    def __init__(self, event: Any, response: asyncio.Future[Any]) -> None:
        self.event = event
        self.response = response

    def complete(self, result: Any) -> None:
        """Set the response, or raise it if it is an exception. A cancelled request is ignored."""
        if self.response.done():
            return
        if isinstance(result, Exception):
            self.response.set_exception(result)
            self.response.exception()  # marks it as retrieved: the request may be cancelled by now
        else:
            self.response.set_result(result)


class MemberIndex:
    """What Redis stores beside a group's value, so that heartbeats and commits need not load it.

    `owners` is None if it is unknown what Redis has. While a classic group rebalances, Redis keeps the owners of the
    last stable generation, and members of that may have left.
    """

    __slots__ = ("owners", "sessions", "statics")

    def __init__(self, group: Group | None, before: MemberIndex | None = None) -> None:
        self.sessions: Mapping[str, Session] = {} if group is None else group.sessions()
        self.statics = {each.instance_id: name for name, each in self.sessions.items() if each.instance_id is not None}
        self.owners: Mapping[str, str] | None
        if group is None:
            self.owners = {}
        elif group.owners_known:
            self.owners = owners_of(group)
        else:
            self.owners = before.owners if before else None


class CachedGroup:
    """A group as this process last saw it in Redis. `version` is None if it is unknown, b"0" if there is no group.

    `paused_ms`: for this long, requests may have been unable to arrive, because this process or Redis was paused. The
    next batch moves the group's deadlines by it.
    """

    __slots__ = (
        "_clock_ms",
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
        self.busy = False
        self.paused_ms = 0
        self._clock_ms = 0.0

    def set_clock(self, server_ms: int) -> None:
        """Store the time of the Redis server: all times in a group are its times."""
        self._clock_ms = server_ms - self._loop.time() * 1000

    def now_ms(self) -> int:
        """The time of the Redis server."""
        return int(self._clock_ms + self._loop.time() * 1000)

    def paused(self, for_ms: float) -> None:
        """Record a pause; the longest one counts."""
        self.paused_ms = max(self.paused_ms, int(for_ms))

    def update(self, version: bytes, group: Group | None, index: MemberIndex | None = None) -> None:
        """Store what Redis has."""
        self.version = version
        self.group = group
        self.index = index or MemberIndex(group)

    @property
    def has_deadline(self) -> bool:
        """Whether the group waits for something until a deadline."""
        return self.group is not None and self.group.next_deadline_ms is not None


class EventBatch:
    """What a batch of events makes of a group. Send the responses with `complete`, after the group is stored."""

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
        self._touched: set[str] = set()
        self.wake = False
        if self._paused_ms and self.group is not None:
            self.group = self.group.not_before(self.now_ms + self._paused_ms)
        self._apply_all(settings, context)
        self._index_before = self.index = cached.index
        if self.changed:
            self.index = MemberIndex(self.group, cached.index)

    @property
    def changed(self) -> bool:
        """Whether there is something to write."""
        return self.group is not self.before or bool(self._touched)

    def _apply_all(self, settings: Settings, context: GroupContext) -> None:
        """Apply the events in order. If one wakes delayed requests, apply the earlier ones again."""
        places = list(range(len(self._events)))
        while places:
            last_wake = -1
            for place in places:
                response = self._responses[place]
                event = response.event if isinstance(response, Delayed) else self._events[place].event
                if self._apply(place, event, settings, context):
                    last_wake = place
            self.wake = self.wake or last_wake >= 0
            places = [place for place in range(last_wake) if isinstance(self._responses[place], Delayed)]

    def _apply(self, place: int, event: Any, settings: Settings, context: GroupContext) -> bool:
        """Apply one event; if the state machine fails, the group stays as it is. True if it wakes delayed requests."""
        try:
            result = step(self.group, event, self.now_ms, settings, context)
        except Exception as unexpected:
            log.exception("%s failed in the state machine of a group", type(event).__name__)
            self._responses[place] = unexpected
            return False
        self.group = result.group
        self._responses[place] = result.response
        self._touched |= result.touched
        return result.wake

    def complete(self, cached: CachedGroup) -> None:
        """Send the responses: the group is stored."""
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
        """The `Expire` events of the batch."""
        return [pending for pending in self._events if isinstance(pending.event, Expire)]

    def changes(self) -> dict[str, Any]:
        """The `changes` of swap_group.lua: only what differs from before."""
        group = self.group
        before = self._index_before
        after = self.index
        expired = [member_id for expiry in self.expiries for member_id in expiry.event.member_ids]
        if group is None:
            return {"expired": expired}
        changed = {name for name, each in after.sessions.items() if before.sessions.get(name) != each}
        renewed = {name for name in changed if begins_again(before.sessions.get(name), after.sessions[name])}
        renewed |= self._touched & after.sessions.keys()
        owners_before = before.owners or {}
        owners = after.owners or {}
        return {
            "head": {
                "type": group.type,
                "phase": group.state,
                "epoch": str(group.epoch),
                "protocol_type": group.protocol_type,
                "deadline": str(group.next_deadline_ms or 0),
            },
            "static": {key: name for key, name in after.statics.items() if before.statics.get(key) != name},
            "static_gone": [key for key in before.statics if key not in after.statics],
            "sessions": {
                name: text
                for name in changed
                for text in (session_text(after.sessions[name]),)
                if name not in before.sessions or text != session_text(before.sessions[name])
            },
            "gone": [name for name in before.sessions if name not in after.sessions],
            "watch": {
                name: after.sessions[name].timeout_ms
                for name in renewed
                if after.sessions[name].expires and not after.sessions[name].keeps_deadline
            },
            "unwatch": [name for name in renewed if not after.sessions[name].expires],
            "expired": expired,
            "owners_anew": before.owners is None and after.owners is not None,
            "owners": {key: owner for key, owner in owners.items() if owners_before.get(key) != owner},
            "owners_gone": [key for key in owners_before if key not in owners],
        }


def begins_again(before: Session | None, after: Session) -> bool:
    """Whether a change of the group renews the session of a member. A rebalance does not, as the member may be dead.

    A shorter timeout applies from the member's next heartbeat on, because only then it learns the new interval.
    """
    if before is None or after.timeout_ms > before.timeout_ms:
        return True
    return any(getattr(before, name) != getattr(after, name) for name in ("epoch", "expires", "keeps_deadline"))


def session_text(session: Session) -> str:
    """A session as the Lua scripts read it."""
    flags = ("" if session.reconciled else "n") + ("c" if session.classic else "")
    words = [str(session.timeout_ms), str(session.epoch), flags or "-"]
    return " ".join(words if session.instance_id is None else [*words, session.instance_id])
