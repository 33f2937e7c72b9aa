"""The state machine of the classic protocol: JoinGroup, SyncGroup, Heartbeat, LeaveGroup.

    Empty -- a member joins --> PreparingRebalance -- all joined, or deadline --> CompletingRebalance
                                  ^      ^                                          |          |
              joins, leaves,      |      +-- joins, leaves, expires, no SyncGroup --+     leader's SyncGroup
              expires, changes    +---------------------- Stable <-----------------------------+

What a member's request does in each state (`rebalance`: the group enters PreparingRebalance):

                          PreparingRebalance         CompletingRebalance            Stable
    JoinGroup, new        is delayed                 rebalance                      rebalance
    JoinGroup, changed    is delayed                 rebalance                      rebalance
    JoinGroup, the same   is delayed                 returns the generation         the same; the leader's: rebalance
    SyncGroup             REBALANCE_IN_PROGRESS      is delayed until the leader's  returns the assignment
    Heartbeat             REBALANCE_IN_PROGRESS      renews the session             renews the session
    LeaveGroup, expiry    may complete it            rebalance                      rebalance

At the deadline, members that have not joined are removed, except static ones. A static member that restarts with the
same subscription gets its assignment again, and the group stays Stable.

The rules are those of Kafka 4. Three more are needed because any worker can serve any group:

* A generation is at least the seconds since 2026. So generations do not repeat if a failover loses the group.
* If a deadline is long overdue, Redis or all workers were down, and members could not meet it: it begins again. So it
  does if the clock was set back.
* A delayed request is applied again with the same event, so every event must be idempotent.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.machines.classic_types import (
    COMPLETING,
    EMPTY,
    PREPARING,
    STABLE,
    ClassicGroup,
    Heartbeat,
    JoinGroup,
    JoinGroupResponse,
    Leave,
    LeaveGroup,
    LeaveGroupResponse,
    Member,
    Protocols,
    SyncGroup,
    SyncGroupResponse,
)
from redbroker.machines.group import Delayed, Expire, Step, Tick

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

__all__ = [
    "COMPLETING", "EMPTY", "INITIAL_DELAY_MS", "PREPARING", "STABLE", "ClassicGroup", "Event", "Heartbeat",
    "JoinGroup", "JoinGroupResponse", "Leave", "LeaveGroup", "LeaveGroupResponse", "Member", "SyncGroup",
    "SyncGroupResponse", "step",
]  # fmt: skip

GENERATION_ZERO_MS = 1_767_225_600_000
"""2026-01-01: the lowest generation is the seconds since then. It stays below 2^31 until 2094."""
OVERDUE_MS = 5_000
"""If a deadline is overdue by more than this, no worker checked it."""
INITIAL_DELAY_MS = 200
"""By default, an empty group waits this long for a member that it expects."""
QUIET_GAPS = 10
"""By default, a new group is complete if no member has joined for this many times the average gap between them."""
JOINING_MS = 4
"""This calculation assumes that the members needed at least this long to join."""

Event = JoinGroup | SyncGroup | Heartbeat | LeaveGroup | Tick | Expire


def step(group: ClassicGroup | None, event: Event, now_ms: int, settings: Settings) -> Step:
    """Apply an event to a group, or to None if there is none. Each event's class documents its responses."""
    transition = _Transition(group, now_ms, settings)
    transition.tick()
    response = HANDLERS[type(event)](transition, event)
    touched = frozenset(transition.touched & transition.members.keys())
    return Step(transition.result(), response, transition.wake, touched)


class _Transition:
    """A group while one event changes it. It has the fields of `ClassicGroup`, but mutable.

    `members` and `pending` are those of the group before, until `change` copies them: a group can have many members.
    """

    def __init__(self, group: ClassicGroup | None, now_ms: int, settings: Settings) -> None:
        self.before = group
        self.now_ms = now_ms
        self.settings = settings
        base = group or ClassicGroup(since_ms=now_ms)
        self.state = base.state
        self.generation = base.generation
        self.since_ms = base.since_ms
        self.protocol_type = base.protocol_type
        self.protocol = base.protocol
        self.leader = base.leader
        self.members = base.members
        self.pending = base.pending
        self.deadline_ms = base.deadline_ms
        self.remaining_ms = base.remaining_ms
        self.expected = base.expected
        self.nbytes = base.nbytes
        self.common = base.common
        self.extra = base.extra
        self.changed = False
        self.wake = False
        self.copied = False
        self.touched: set[str] = set()

    def result(self) -> ClassicGroup | None:
        """The group after the event; the same object if nothing changed."""
        if not self.changed:
            return self.before
        return ClassicGroup(
            self.state,
            self.generation,
            self.protocol_type,
            self.protocol,
            self.leader,
            self.members,
            self.pending,
            self.deadline_ms,
            self.remaining_ms,
            self.expected,
            self.since_ms,
            self.nbytes,
            self.common,
            self.extra,
        )

    # --- basics --------------------------------------------------------------------------------------------------

    def change(self) -> tuple[dict[str, Member], dict[str, int]]:
        """Return `members` and `pending`, to be changed."""
        if not self.copied:
            self.members = dict(self.members)
            self.pending = dict(self.pending)
            self.copied = True
        self.changed = True
        return self.members, self.pending  # type: ignore[return-value]

    def put(self, member: Member) -> None:
        self.change()[0][member.id] = member

    def enter(self, state: str) -> None:
        self.state = state
        self.since_ms = self.now_ms
        self.changed = True

    def static_id(self, instance_id: str) -> str | None:
        """The member id of a static member."""
        return next((each.id for each in self.members.values() if each.instance_id == instance_id), None)

    def unknown(self, member_id: str, instance_id: str | None) -> ErrorCode | None:
        """The error if this is not a member."""
        if instance_id is not None:
            owner = self.static_id(instance_id)
            if owner is not None and owner != member_id:
                return ErrorCode.FENCED_INSTANCE_ID
            if owner is None:
                return ErrorCode.UNKNOWN_MEMBER_ID
        return None if member_id in self.members else ErrorCode.UNKNOWN_MEMBER_ID

    @property
    def initial_delay_ms(self) -> int:
        """How much longer an empty group waits for more members, from now on.

        By default, it does not wait if it has as many members as before. A new group expects only clients that have
        requested an id. When they have joined, it waits for `QUIET_GAPS`: not long if many join at the same time.
        """
        delay_ms = self.settings.group_initial_rebalance_delay_ms
        if delay_ms is not None:
            return delay_ms
        if self.pending or len(self.members) < self.expected:
            return INITIAL_DELAY_MS
        if self.expected or len(self.members) == 1:
            return 0
        took_ms = max(self.now_ms - self.since_ms, JOINING_MS)
        return min(QUIET_GAPS * took_ms // len(self.members), INITIAL_DELAY_MS)

    @property
    def rebalance_timeout_ms(self) -> int:
        return max((member.rebalance_timeout_ms for member in self.members.values()), default=0)

    @property
    def all_joined(self) -> bool:
        return not self.pending and all(member.joined for member in self.members.values())

    def candidates(self) -> frozenset[str]:
        """The protocols that every member supports."""
        if self.common is None:
            first, *others = {names_of(member.protocols) for member in self.members.values()}
            self.common = first.intersection(*others)
        return self.common

    def supports(self, event: JoinGroup) -> bool:
        """Whether all members have a protocol in common with this one."""
        names = names_of(event.protocols)
        if not self.members:
            return bool(event.protocol_type and names)
        return event.protocol_type == self.protocol_type and not names.isdisjoint(self.candidates())

    def vote(self) -> str:
        """The protocol of the next generation. Each member votes for its first protocol that all members support."""
        candidates = self.candidates()
        votes = Counter(
            next(name for name, _ in member.protocols if name in candidates) for member in self.members.values()
        )
        return votes.most_common(1)[0][0]

    # --- time ----------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Apply what is due."""
        if self.pending and min(self.pending.values()) <= self.now_ms:
            for member_id in [each for each, until_ms in self.pending.items() if until_ms <= self.now_ms]:
                self.drop_pending(member_id)
        if self.deadline_ms is None:
            return
        overdue_ms = self.now_ms - self.deadline_ms
        if overdue_ms > OVERDUE_MS or self.now_ms < self.since_ms - OVERDUE_MS:
            first = self.remaining_ms is not None
            span_ms = self.initial_delay_ms if first else self.rebalance_timeout_ms
            self.deadline_ms = self.now_ms + span_ms
            self.since_ms = min(self.since_ms, self.now_ms)
            self.changed = True
            self.wake = True
        elif overdue_ms >= 0:
            self.deadline_passed()

    def deadline_passed(self) -> None:
        """End the initial delay, the time to join, or the time to send SyncGroup."""
        if self.state == PREPARING:
            self.complete()
            return
        self.deadline_ms = None
        self.changed = True
        late = [member.id for member in self.members.values() if member.unsynced]
        for member_id in late:
            self.remove(member_id)
        if late:
            self.prepare()

    # --- states --------------------------------------------------------------------------------------------------

    def rebalance(self) -> None:
        """Begin a rebalance, or complete the current one if all members have joined."""
        if self.state == PREPARING:
            self.maybe_complete()
        else:
            self.prepare()

    def prepare(self) -> None:
        """Wait until all members have joined. An empty group waits for the initial delay, so that more can join."""
        if self.state == COMPLETING:
            for member in list(self.members.values()):
                self.put(replace(member, assignment=b"", syncing=False))
        for member in list(self.members.values()):
            if member.unsynced:
                self.put(replace(member, unsynced=False))
        first = self.state == EMPTY
        self.enter(PREPARING)
        self.wake = True
        self.deadline_ms = None
        self.remaining_ms = None
        if first:
            self.remaining_ms = self.rebalance_timeout_ms
            self.deadline_ms = self.now_ms
            self.wait_for_more()
        elif self.all_joined:
            self.complete()
        else:
            self.deadline_ms = self.now_ms + self.rebalance_timeout_ms

    def wait_for_more(self) -> None:
        """Begin the initial delay again, within the rebalance timeout."""
        assert self.deadline_ms is not None
        assert self.remaining_ms is not None
        last_ms = self.deadline_ms + self.remaining_ms
        self.deadline_ms = min(self.now_ms + self.initial_delay_ms, last_ms)
        self.remaining_ms = last_ms - self.deadline_ms
        self.changed = True
        if self.deadline_ms <= self.now_ms:
            self.complete()

    def maybe_complete(self) -> None:
        """Complete the rebalance if all members have joined and the initial delay is over."""
        if self.state == PREPARING and self.remaining_ms is None and self.all_joined:
            self.complete()

    def complete(self) -> None:
        """Begin a new generation with the members that have joined. Without any, the group is empty."""
        self.changed = True
        self.wake = True
        for member in list(self.members.values()):
            if not member.joined and member.instance_id is None:
                self.remove(member.id)
        joined = [member.id for member in self.members.values() if member.joined]
        if self.members and not joined:  # static members can join until their sessions expire
            self.deadline_ms = self.now_ms + self.rebalance_timeout_ms
            self.remaining_ms = None
            return
        self.generation = max(self.generation + 1, (self.now_ms - GENERATION_ZERO_MS) // 1000)
        self.deadline_ms = None
        self.remaining_ms = None
        if not self.members:
            self.protocol = None
            self.leader = None
            self.enter(EMPTY)
            return
        self.expected = 0
        if self.leader not in joined:
            self.leader = joined[0]
        self.protocol = self.vote()
        for member in list(self.members.values()):
            self.put(replace(member, joined=False, new=False, unsynced=True))
        self.touched.update(self.members)
        self.deadline_ms = self.now_ms + self.rebalance_timeout_ms
        self.enter(COMPLETING)

    # --- members -------------------------------------------------------------------------------------------------

    def add(self, event: JoinGroup, member_id: str) -> None:
        """Add a member; its JoinGroup is delayed."""
        if not self.members:
            self.protocol_type = event.protocol_type
        self.change()[1].pop(member_id, None)
        names = names_of(event.protocols)
        self.common = self.candidates() & names if self.members else names
        self.nbytes += weight(event.protocols)
        self.put(
            Member(
                member_id,
                event.instance_id,
                event.client_id,
                event.client_host,
                event.session_timeout_ms,
                rebalance_timeout(event),
                event.protocols,
                joined=True,
                new=True,
            )
        )
        self.leader = self.leader or member_id
        self.touched.add(member_id)
        if self.remaining_ms is None:
            self.rebalance()
        else:
            self.wait_for_more()

    def update(self, event: JoinGroup, member_id: str) -> None:
        """A member joins again, perhaps with other metadata; its JoinGroup is delayed."""
        before = self.members[member_id]
        after = replace(
            before,
            session_timeout_ms=event.session_timeout_ms,
            rebalance_timeout_ms=rebalance_timeout(event),
            protocols=event.protocols,
            joined=True,
        )
        if after != before:
            self.nbytes += weight(after.protocols) - weight(before.protocols)
            if after.protocols != before.protocols:
                self.common = None
            self.put(after)

    def remove(self, member_id: str) -> None:
        """Remove a member; its delayed requests get a response."""
        if self.remaining_ms is None:
            self.expected = max(self.expected, len(self.members))
        self.nbytes -= weight(self.change()[0].pop(member_id).protocols)
        self.common = None
        self.wake = True
        if self.leader == member_id:
            self.leader = next(iter(self.members), None)

    def drop_pending(self, member_id: str) -> None:
        """Remove an id that MEMBER_ID_REQUIRED returned and that has expired."""
        del self.change()[1][member_id]
        if self.state == PREPARING and self.all_joined:
            self.complete()

    # --- JoinGroup -----------------------------------------------------------------------------------------------

    def join(self, event: JoinGroup) -> JoinGroupResponse | Delayed:
        if event.delayed:
            return self.join_again(event)
        settings = self.settings
        shortest_ms = settings.group_min_session_timeout_ms
        longest_ms = settings.group_max_session_timeout_ms
        if not shortest_ms <= event.session_timeout_ms <= longest_ms:
            return rejected(event, ErrorCode.INVALID_SESSION_TIMEOUT)
        if weight(event.protocols) > settings.group_member_bytes_max:
            return rejected(event, ErrorCode.INVALID_REQUEST)
        if self.before is None and event.member_id:
            return rejected(event, ErrorCode.UNKNOWN_MEMBER_ID)
        if not self.has_room(event):
            if event.member_id in self.members:
                self.remove(event.member_id)
            self.forget_pending(event.member_id)
            return JoinGroupResponse(ErrorCode.GROUP_MAX_SIZE_REACHED, "")
        if not self.supports(event):
            return rejected(event, ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
        return self.join_known(event) if event.member_id else self.join_new(event)

    def forget_pending(self, member_id: str) -> None:
        if member_id in self.pending:
            del self.change()[1][member_id]

    def has_room(self, event: JoinGroup) -> bool:
        """Whether the group stays within the maximum number of members and bytes of metadata."""
        most = self.settings.group_max_size
        if not event.member_id and len(self.pending) >= most:
            return False
        known = self.members.get(event.member_id)
        if self.state == PREPARING and len(self.members) >= most:
            joined = sum(member.joined for member in self.members.values())
            if joined >= most and not (known and known.joined):
                return False
        elif self.state != EMPTY and known is None and len(self.members) >= most:
            return False
        replaced = weight(known.protocols) if known else 0
        return self.nbytes - replaced + weight(event.protocols) <= self.settings.group_bytes_max

    def join_new(self, event: JoinGroup) -> JoinGroupResponse | Delayed:
        member_id = event.new_member_id
        if event.instance_id is not None:
            owner = self.static_id(event.instance_id)
            if owner is not None:
                return self.replace_static(event, owner)
            self.add(event, member_id)
        elif event.known_id_required:
            self.change()[1][member_id] = self.now_ms + event.session_timeout_ms
            if self.remaining_ms is not None:
                self.wait_for_more()
            return JoinGroupResponse(ErrorCode.MEMBER_ID_REQUIRED, member_id)
        else:
            self.add(event, member_id)
        return self.placed(event, member_id)

    def join_again(self, event: JoinGroup) -> JoinGroupResponse | Delayed:
        """Apply a delayed request again. If another rebalance has begun, the member joins that one."""
        if error := self.unknown(event.member_id, event.instance_id):
            return rejected(event, error)
        if self.state == PREPARING and not self.members[event.member_id].joined:
            self.update(event, event.member_id)
            self.maybe_complete()
        return self.placed(event, event.member_id)

    def join_known(self, event: JoinGroup) -> JoinGroupResponse | Delayed:
        member_id = event.member_id
        if member_id in self.pending:
            if event.instance_id is not None and self.static_id(event.instance_id) is not None:
                return rejected(event, ErrorCode.FENCED_INSTANCE_ID)
            self.add(event, member_id)
            return self.placed(event, member_id)
        if error := self.unknown(member_id, event.instance_id):
            return rejected(event, error)
        same = self.members[member_id].protocols == event.protocols
        leads = self.state == STABLE and self.leader == member_id
        if self.state == PREPARING or not same or leads:
            self.update(event, member_id)
            self.rebalance()
        return self.placed(event, member_id)

    def replace_static(self, event: JoinGroup, owner: str) -> JoinGroupResponse | Delayed:
        """A static member has restarted: replace its old member id."""
        member_id = event.new_member_id
        led = self.leader == owner
        leader_before = self.leader
        # At the same place: the order of the members decides which one becomes the leader.
        self.members = {
            (member_id if each.id == owner else each.id): replace(
                each,
                id=member_id,
                client_id=event.client_id,
                client_host=event.client_host,
                joined=False,
                new=False,
                syncing=False,
            )
            if each.id == owner
            else each
            for each in self.members.values()
        }
        self.leader = member_id if led else self.leader
        self.wake = True
        self.touched.add(member_id)
        self.update(event, member_id)
        if self.state == STABLE and self.vote() == self.protocol:
            self.put(replace(self.members[member_id], joined=False))
            if event.skip_supported:
                return replace(self.info(member_id, leads=led), skip_assignment=led)
            # Before v9, a leader would assign again if it knew that it is the leader: it gets its old id.
            return replace(self.info(member_id, leads=False), leader=leader_before or "")
        self.rebalance()
        return self.placed(event, member_id)

    def placed(self, event: JoinGroup, member_id: str) -> JoinGroupResponse | Delayed:
        """The response to a member of the group: delayed until the rebalance is complete."""
        if self.state != PREPARING:
            return self.info(member_id, leads=self.state == COMPLETING and self.leader == member_id)
        assert self.deadline_ms is not None
        return Delayed(self.deadline_ms, replace(event, member_id=member_id, delayed=True))

    def info(self, member_id: str, *, leads: bool) -> JoinGroupResponse:
        """The response with the current generation."""
        members = self.members.values() if leads else ()
        return JoinGroupResponse(
            ErrorCode.NONE,
            member_id,
            self.generation,
            self.protocol_type,
            self.protocol,
            self.leader or "",
            False,
            tuple((each.id, each.instance_id, each.metadata(self.protocol)) for each in members),
        )

    # --- SyncGroup, Heartbeat, LeaveGroup, Expire ----------------------------------------------------------------

    def sync(self, event: SyncGroup) -> SyncGroupResponse | Delayed | KafkaError:
        if error := self.unknown(event.member_id, event.instance_id):
            return KafkaError(error)
        if event.generation != self.generation:
            return KafkaError(ErrorCode.ILLEGAL_GENERATION)
        if event.protocol_type not in (None, self.protocol_type) or event.protocol not in (None, self.protocol):
            return KafkaError(ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
        if self.state == PREPARING:
            return KafkaError(ErrorCode.REBALANCE_IN_PROGRESS)
        if weight(event.assignments) > self.settings.group_bytes_max:
            return KafkaError(ErrorCode.UNKNOWN_SERVER_ERROR, "The assignment exceeds group_bytes_max.")
        member = self.members[event.member_id]
        if self.state == COMPLETING and self.leader == member.id:
            self.assign(dict(event.assignments))
        elif self.state == COMPLETING:
            if member.unsynced or not member.syncing:
                self.put(replace(member, unsynced=False, syncing=True))
            assert self.deadline_ms is not None
            return Delayed(self.deadline_ms, event)
        if self.members[member.id].unsynced:
            self.put(replace(self.members[member.id], unsynced=False))
            self.all_synced()
        assert self.protocol is not None
        return SyncGroupResponse(self.protocol_type, self.protocol, self.members[member.id].assignment)

    def assign(self, assignments: dict[str, bytes]) -> None:
        """Store the leader's assignment: the generation is stable. A member may get nothing."""
        for member in list(self.members.values()):
            if member.syncing:
                self.touched.add(member.id)
            self.put(replace(member, assignment=assignments.get(member.id, b""), syncing=False))
        self.enter(STABLE)
        self.wake = True
        self.all_synced()

    def all_synced(self) -> None:
        """Remove the deadline if all members have sent SyncGroup."""
        if not any(member.unsynced for member in self.members.values()):
            self.deadline_ms = None

    def heartbeat(self, event: Heartbeat) -> KafkaError | None:
        if error := self.unknown(event.member_id, event.instance_id):
            return KafkaError(error)
        if event.generation != self.generation:
            return KafkaError(ErrorCode.ILLEGAL_GENERATION)
        self.touched.add(event.member_id)
        return KafkaError(ErrorCode.REBALANCE_IN_PROGRESS) if self.state == PREPARING else None

    def leave(self, event: LeaveGroup) -> LeaveGroupResponse:
        errors = tuple(self.leave_one(each) for each in event.leavers)
        if ErrorCode.NONE in errors and self.state != EMPTY:
            self.rebalance()
        return LeaveGroupResponse(errors)

    def leave_one(self, leaver: Leave) -> ErrorCode:
        member_id: str | None = leaver.member_id
        if not member_id and leaver.instance_id is not None:
            member_id = self.static_id(leaver.instance_id)
        if not member_id:
            return ErrorCode.UNKNOWN_MEMBER_ID
        if member_id in self.pending:
            del self.change()[1][member_id]
            return ErrorCode.NONE
        if error := self.unknown(member_id, leaver.instance_id):
            return error
        self.remove(member_id)
        return ErrorCode.NONE

    def expire(self, event: Expire) -> None:
        """Remove members whose sessions have expired, except those with a delayed request."""
        gone = [each for each in event.member_ids if each in self.members and self.members[each].expires]
        for member_id in gone:
            self.remove(member_id)
        if not gone:
            return
        if self.state != PREPARING:
            self.prepare()
        elif self.all_joined:
            self.complete()

    def nothing(self, event: Tick) -> None:
        """`tick` has applied it already."""


HANDLERS: dict[type[Any], Callable[[_Transition, Any], Any]] = {
    JoinGroup: _Transition.join,
    SyncGroup: _Transition.sync,
    Heartbeat: _Transition.heartbeat,
    LeaveGroup: _Transition.leave,
    Expire: _Transition.expire,
    Tick: _Transition.nothing,
}


def rebalance_timeout(event: JoinGroup) -> int:
    """Before v1, it is the session timeout."""
    return event.rebalance_timeout_ms if event.rebalance_timeout_ms >= 0 else event.session_timeout_ms


def rejected(event: JoinGroup, error: ErrorCode) -> JoinGroupResponse:
    """A response with an error."""
    return JoinGroupResponse(error, event.member_id)


def names_of(protocols: Protocols) -> frozenset[str]:
    """The names of protocols."""
    return frozenset([name for name, _ in protocols])


def weight(pairs: Iterable[tuple[str, bytes]]) -> int:
    """The number of bytes of all names and values."""
    return sum(len(name) + len(value) for name, value in pairs)
