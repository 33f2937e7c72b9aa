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

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules.classic_types import (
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
from redbroker.engine.rules.group import Delayed, Expire, Step, Tick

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
"""If a deadline is overdue by more than this, Redis or all workers were down. Then the timeout begins again."""
INITIAL_DELAY_MS = 200
"""By default, an empty group waits this long for a member that it expects."""
QUIET_GAPS = 10
"""By default, a new group is complete if no member has joined for this many times the average gap between them."""
JOINING_MS = 4
"""For the average gap between joins, the members count as having needed at least this long to join."""

Event = JoinGroup | SyncGroup | Heartbeat | LeaveGroup | Tick | Expire


def step(group: ClassicGroup | None, event: Event, now_ms: int, settings: Settings) -> Step:
    """Apply an event to a classic group, or to None if there is none. Deadlines that have passed are applied first.

    The class of each event documents its responses.
    """
    transition = _Transition(group, now_ms, settings)
    transition.apply_deadlines()
    handler = HANDLERS[type(event)]
    response = handler(transition, event)
    touched = frozenset(transition.touched & transition.members.keys())
    return Step(transition.build_group(), response, transition.wake, touched)


class _Transition:
    """A group while one event changes it. It has the fields of `ClassicGroup`, but mutable.

    `changed` says that the group must be stored. `wake` says that requests which wait for their response should be
    applied again. `touched` are the ids of the members whose sessions are renewed.

    A group can have many members, so `members` and `pending` are shared with the `original` group until `copy_on_write`
    copies them.
    """

    def __init__(self, group: ClassicGroup | None, now_ms: int, settings: Settings) -> None:
        self.original = group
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

    def build_group(self) -> ClassicGroup | None:
        """Return the group after the event: the original object if nothing has changed."""
        if not self.changed:
            return self.original
        return ClassicGroup(
            state=self.state,
            generation=self.generation,
            protocol_type=self.protocol_type,
            protocol=self.protocol,
            leader=self.leader,
            members=self.members,
            pending=self.pending,
            deadline_ms=self.deadline_ms,
            remaining_ms=self.remaining_ms,
            expected=self.expected,
            since_ms=self.since_ms,
            nbytes=self.nbytes,
            common=self.common,
            extra=self.extra,
        )

    # --- basics --------------------------------------------------------------------------------------------------

    def copy_on_write(self) -> None:
        """Mark the group as changed. The first call copies `members` and `pending`, so the original stays intact."""
        if not self.copied:
            self.members = dict(self.members)
            self.pending = dict(self.pending)
            self.copied = True
        self.changed = True

    def edit_members(self) -> dict[str, Member]:
        """Return `members` as a dict that may be changed, and mark the group as changed."""
        self.copy_on_write()
        return self.members  # type: ignore[return-value]

    def edit_pending(self) -> dict[str, int]:
        """Return `pending` as a dict that may be changed, and mark the group as changed."""
        self.copy_on_write()
        return self.pending  # type: ignore[return-value]

    @property
    def in_initial_delay(self) -> bool:
        """Whether the group was empty, and still waits for more members before its first generation."""
        return self.remaining_ms is not None

    def put_member(self, member: Member) -> None:
        self.edit_members()[member.id] = member

    def enter_state(self, state: str) -> None:
        self.state = state
        self.since_ms = self.now_ms
        self.changed = True

    def find_static_id(self, instance_id: str) -> str | None:
        """Return the member id of the static member with this group.instance.id, or None."""
        for member in self.members.values():
            if member.instance_id == instance_id:
                return member.id
        return None

    def check_member(self, member_id: str, instance_id: str | None) -> ErrorCode | None:
        """Return None if these ids belong to a member, or else the error for its request."""
        if instance_id is not None:
            static_id = self.find_static_id(instance_id)
            if static_id is None:
                return ErrorCode.UNKNOWN_MEMBER_ID
            if static_id != member_id:
                return ErrorCode.FENCED_INSTANCE_ID
        return None if member_id in self.members else ErrorCode.UNKNOWN_MEMBER_ID

    @property
    def initial_delay_ms(self) -> int:
        """How much longer a group that was empty waits for more members, from now on.

        The setting group_initial_rebalance_delay_ms decides if it is set. Otherwise:

        * The group waits `INITIAL_DELAY_MS` while it expects more members: a client has received a member id and has
          not joined with it yet (`pending`), or the group has fewer members than before it became empty (`expected`).
        * It does not wait if it has as many members as before, or if it is new and has only one.
        * A new group with several members waits `QUIET_GAPS` times the average gap between their joins. That is not
          long if many join at the same time.
        """
        delay_ms = self.settings.group_initial_rebalance_delay_ms
        if delay_ms is not None:
            return delay_ms
        if self.pending or len(self.members) < self.expected:
            return INITIAL_DELAY_MS
        if self.expected or len(self.members) == 1:
            return 0
        joining_ms = max(self.now_ms - self.since_ms, JOINING_MS)
        return min(QUIET_GAPS * joining_ms // len(self.members), INITIAL_DELAY_MS)

    @property
    def rebalance_timeout_ms(self) -> int:
        """The longest rebalance timeout of all members."""
        return max((member.rebalance_timeout_ms for member in self.members.values()), default=0)

    @property
    def all_joined(self) -> bool:
        """Whether each member has sent JoinGroup in this rebalance, and no new client has yet to join.

        `pending` has the new clients: they have received an id with MEMBER_ID_REQUIRED, and must join again with it.
        """
        return not self.pending and all(member.joined for member in self.members.values())

    def find_common_protocols(self) -> frozenset[str]:
        """Return the names of the protocols that every member supports, and cache them. The group must have members."""
        if self.common is None:
            first, *others = {collect_protocol_names(member.protocols) for member in self.members.values()}
            self.common = first.intersection(*others)
        return self.common

    def is_compatible(self, event: JoinGroup) -> bool:
        """Return whether a joining member has the group's protocol type, and a protocol that all members support."""
        names = collect_protocol_names(event.protocols)
        if not self.members:
            return bool(event.protocol_type and names)
        return event.protocol_type == self.protocol_type and not names.isdisjoint(self.find_common_protocols())

    def choose_protocol(self) -> str:
        """Return the protocol for the next generation, by a vote of the members.

        Each member votes for the protocol that it prefers among those that all members support.
        """
        common_protocols = self.find_common_protocols()
        votes: Counter[str] = Counter()
        for member in self.members.values():
            favourite = next(name for name, _ in member.protocols if name in common_protocols)
            votes[favourite] += 1
        winner, _ = votes.most_common(1)[0]
        return winner

    # --- time ----------------------------------------------------------------------------------------------------

    def apply_deadlines(self) -> None:
        """Remove the expired ids of clients that never joined, and act on the group's deadline if it has passed.

        If the deadline is long overdue, Redis or all workers were down, and the members could not meet it. Then the
        members get the whole timeout again. They also do if the clock was set back.
        """
        if self.pending and min(self.pending.values()) <= self.now_ms:
            expired_ids = [member_id for member_id, until_ms in self.pending.items() if until_ms <= self.now_ms]
            for member_id in expired_ids:
                self.expire_pending(member_id)
        if self.deadline_ms is None:
            return
        overdue_ms = self.now_ms - self.deadline_ms
        clock_was_set_back = self.now_ms < self.since_ms - OVERDUE_MS
        if overdue_ms > OVERDUE_MS or clock_was_set_back:
            timeout_ms = self.initial_delay_ms if self.in_initial_delay else self.rebalance_timeout_ms
            self.deadline_ms = self.now_ms + timeout_ms
            self.since_ms = min(self.since_ms, self.now_ms)
            self.changed = True
            self.wake = True
        elif overdue_ms >= 0:
            self.handle_deadline()

    def handle_deadline(self) -> None:
        """Act on the deadline, which has passed.

        In PreparingRebalance, the initial delay or the time to join is over: complete the rebalance. Otherwise the time
        to send SyncGroup is over: remove the members that have not, and begin a rebalance if there were any.
        """
        if self.state == PREPARING:
            self.complete_rebalance()
            return
        self.deadline_ms = None
        self.changed = True
        unsynced_ids = [member.id for member in self.members.values() if member.unsynced]
        for member_id in unsynced_ids:
            self.remove_member(member_id)
        if unsynced_ids:
            self.prepare_rebalance()

    # --- states --------------------------------------------------------------------------------------------------

    def rebalance(self) -> None:
        """Begin a rebalance, or complete the current one if all members have joined."""
        if self.state == PREPARING:
            self.complete_if_all_joined()
        else:
            self.prepare_rebalance()

    def prepare_rebalance(self) -> None:
        """Enter PreparingRebalance, in which the group waits until all members have joined.

        A group that was empty waits for the initial delay instead, so that more members can join.
        """
        if self.state == COMPLETING:  # the generation is abandoned, so no member waits for its assignment any more
            for member in list(self.members.values()):
                self.put_member(replace(member, assignment=b"", syncing=False))
        for member in list(self.members.values()):
            if member.unsynced:
                self.put_member(replace(member, unsynced=False))
        was_empty = self.state == EMPTY
        self.enter_state(PREPARING)
        self.wake = True
        self.deadline_ms = None
        self.remaining_ms = None
        if was_empty:
            self.remaining_ms = self.rebalance_timeout_ms  # the initial delay can be extended by this much in all
            self.deadline_ms = self.now_ms
            self.extend_initial_delay()
        elif self.all_joined:
            self.complete_rebalance()
        else:
            self.deadline_ms = self.now_ms + self.rebalance_timeout_ms

    def extend_initial_delay(self) -> None:
        """Restart the initial delay, in which a group that was empty waits for more members.

        All extensions together cannot exceed the rebalance timeout: `remaining_ms` is how much of it is left after the
        deadline. If the new deadline is not in the future, complete the rebalance at once.
        """
        assert self.deadline_ms is not None
        assert self.remaining_ms is not None
        latest_deadline_ms = self.deadline_ms + self.remaining_ms
        self.deadline_ms = min(self.now_ms + self.initial_delay_ms, latest_deadline_ms)
        self.remaining_ms = latest_deadline_ms - self.deadline_ms
        self.changed = True
        if self.deadline_ms <= self.now_ms:
            self.complete_rebalance()

    def complete_if_all_joined(self) -> None:
        """Complete the rebalance if all members have joined and the initial delay is over."""
        if self.state == PREPARING and not self.in_initial_delay and self.all_joined:
            self.complete_rebalance()

    def complete_rebalance(self) -> None:
        """Begin a new generation, and enter CompletingRebalance, or Empty if no member is left.

        Members that have not joined are removed, except static ones. If only such static members are left, the
        rebalance continues with a new deadline.
        """
        self.changed = True
        self.wake = True
        for member in list(self.members.values()):
            if not member.joined and member.instance_id is None:
                self.remove_member(member.id)
        joined_ids = [member.id for member in self.members.values() if member.joined]
        if self.members and not joined_ids:  # static members can join until their sessions expire
            self.deadline_ms = self.now_ms + self.rebalance_timeout_ms
            self.remaining_ms = None
            return
        # The clock ensures that generations do not repeat if a failover loses the group.
        lowest_generation = (self.now_ms - GENERATION_ZERO_MS) // 1000
        self.generation = max(self.generation + 1, lowest_generation)
        self.deadline_ms = None
        self.remaining_ms = None
        if not self.members:
            self.protocol = None
            self.leader = None
            self.enter_state(EMPTY)
            return
        self.expected = 0  # the group has members again, so its earlier size no longer matters
        if self.leader not in joined_ids:
            self.leader = joined_ids[0]
        self.protocol = self.choose_protocol()
        for member in list(self.members.values()):
            self.put_member(replace(member, joined=False, new=False, unsynced=True))
        self.touched.update(self.members)
        self.deadline_ms = self.now_ms + self.rebalance_timeout_ms
        self.enter_state(COMPLETING)

    # --- members -------------------------------------------------------------------------------------------------

    def add_member(self, event: JoinGroup, member_id: str) -> None:
        """Add a new member that has sent JoinGroup, and begin or continue a rebalance.

        If the group was empty and still waits for more members, extend this initial delay instead.
        """
        if not self.members:
            self.protocol_type = event.protocol_type
        self.edit_pending().pop(member_id, None)
        names = collect_protocol_names(event.protocols)
        # Update the cache of the protocols that all members support.
        if self.members:
            self.common = self.find_common_protocols() & names
        else:
            self.common = names
        self.nbytes += count_bytes(event.protocols)
        member = Member(
            id=member_id,
            instance_id=event.instance_id,
            client_id=event.client_id,
            client_host=event.client_host,
            session_timeout_ms=event.session_timeout_ms,
            rebalance_timeout_ms=get_rebalance_timeout_ms(event),
            protocols=event.protocols,
            joined=True,
            new=True,
        )
        self.put_member(member)
        self.leader = self.leader or member_id
        self.touched.add(member_id)
        if self.in_initial_delay:
            self.extend_initial_delay()
        else:
            self.rebalance()

    def update_member(self, event: JoinGroup, member_id: str) -> None:
        """Mark a member as joined, and take over the timeouts and protocols of its JoinGroup."""
        before = self.members[member_id]
        after = replace(
            before,
            session_timeout_ms=event.session_timeout_ms,
            rebalance_timeout_ms=get_rebalance_timeout_ms(event),
            protocols=event.protocols,
            joined=True,
        )
        if after != before:
            self.nbytes += count_bytes(after.protocols) - count_bytes(before.protocols)
            if after.protocols != before.protocols:
                self.common = None  # clears the cache of the protocols that all members support
            self.put_member(after)

    def remove_member(self, member_id: str) -> None:
        """Remove a member, and wake the requests that wait. If it was the leader, the first other member becomes that.

        The group remembers its size before the removal in `expected`. If the group becomes empty, its next rebalance
        waits briefly until this many members have joined.
        """
        if not self.in_initial_delay:
            self.expected = max(self.expected, len(self.members))
        member = self.edit_members().pop(member_id)
        self.nbytes -= count_bytes(member.protocols)
        self.common = None  # clears the cache of the protocols that all members support
        self.wake = True
        if self.leader == member_id:
            self.leader = next(iter(self.members), None)

    def expire_pending(self, member_id: str) -> None:
        """Forget a member id that a client has received with MEMBER_ID_REQUIRED, and has not joined with in time.

        If a rebalance waited only for this client, complete it.
        """
        del self.edit_pending()[member_id]
        if self.state == PREPARING and self.all_joined:
            self.complete_rebalance()

    # --- JoinGroup -----------------------------------------------------------------------------------------------

    def join(self, event: JoinGroup) -> JoinGroupResponse | Delayed:
        """Handle JoinGroup: check the request and the limits of the group, then let the member join."""
        if event.delayed:  # the request was checked before it began to wait
            return self.resume_delayed_join(event)
        settings = self.settings
        shortest_ms = settings.group_min_session_timeout_ms
        longest_ms = settings.group_max_session_timeout_ms
        if not shortest_ms <= event.session_timeout_ms <= longest_ms:
            return reject_join(event, ErrorCode.INVALID_SESSION_TIMEOUT)
        if count_bytes(event.protocols) > settings.group_member_bytes_max:
            return reject_join(event, ErrorCode.INVALID_REQUEST)
        if self.original is None and event.member_id:  # the group does not exist, so it cannot know the id
            return reject_join(event, ErrorCode.UNKNOWN_MEMBER_ID)
        if not self.has_room(event):
            if event.member_id in self.members:
                self.remove_member(event.member_id)
            self.forget_pending(event.member_id)
            return JoinGroupResponse(ErrorCode.GROUP_MAX_SIZE_REACHED, member_id="")
        if not self.is_compatible(event):
            return reject_join(event, ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
        return self.join_with_id(event) if event.member_id else self.join_without_id(event)

    def forget_pending(self, member_id: str) -> None:
        """Forget a member id if a client has received it with MEMBER_ID_REQUIRED, and has not joined with it yet."""
        if member_id in self.pending:
            del self.edit_pending()[member_id]

    def has_room(self, event: JoinGroup) -> bool:
        """Return whether the group stays within its limits of members and bytes if it accepts this JoinGroup."""
        size_max = self.settings.group_max_size
        if not event.member_id and len(self.pending) >= size_max:  # too many ids are handed out and not yet used
            return False
        existing_member = self.members.get(event.member_id)
        is_full = len(self.members) >= size_max
        if is_full and self.state == PREPARING:
            # Only members that have joined count, because the others may never come back.
            joined_count = sum(member.joined for member in self.members.values())
            has_joined = existing_member is not None and existing_member.joined
            if joined_count >= size_max and not has_joined:
                return False
        elif is_full and self.state != EMPTY and existing_member is None:
            return False
        replaced_bytes = count_bytes(existing_member.protocols) if existing_member else 0
        return self.nbytes - replaced_bytes + count_bytes(event.protocols) <= self.settings.group_bytes_max

    def join_without_id(self, event: JoinGroup) -> JoinGroupResponse | Delayed:
        """Handle a JoinGroup without a member id: that of a new member, or of a static one that has restarted.

        From v4 on, a member that is not static only receives its id, with MEMBER_ID_REQUIRED, and must join again.
        """
        member_id = event.new_member_id
        if event.instance_id is not None:
            static_id = self.find_static_id(event.instance_id)
            if static_id is not None:
                return self.replace_static(event, static_id)
            self.add_member(event, member_id)
        elif event.known_id_required:
            self.edit_pending()[member_id] = self.now_ms + event.session_timeout_ms
            if self.in_initial_delay:
                self.extend_initial_delay()
            return JoinGroupResponse(ErrorCode.MEMBER_ID_REQUIRED, member_id)
        else:
            self.add_member(event, member_id)
        return self.respond_or_delay(event, member_id)

    def resume_delayed_join(self, event: JoinGroup) -> JoinGroupResponse | Delayed:
        """Handle a JoinGroup again that has waited for the other members: respond, or let it wait longer.

        If another rebalance has begun meanwhile, the member joins that one.
        """
        if error := self.check_member(event.member_id, event.instance_id):
            return reject_join(event, error)
        if self.state == PREPARING and not self.members[event.member_id].joined:
            self.update_member(event, event.member_id)
            self.complete_if_all_joined()
        return self.respond_or_delay(event, event.member_id)

    def join_with_id(self, event: JoinGroup) -> JoinGroupResponse | Delayed:
        """Handle a JoinGroup with a member id: one that MEMBER_ID_REQUIRED has returned, or that of a member.

        Outside a rebalance, a member with unchanged protocols only receives the current generation. But the leader of
        a Stable group always begins a rebalance: that is how it asks for a new assignment.
        """
        member_id = event.member_id
        if member_id in self.pending:  # a new member, which has received this id with MEMBER_ID_REQUIRED
            if event.instance_id is not None and self.find_static_id(event.instance_id) is not None:
                return reject_join(event, ErrorCode.FENCED_INSTANCE_ID)
            self.add_member(event, member_id)
            return self.respond_or_delay(event, member_id)
        if error := self.check_member(member_id, event.instance_id):
            return reject_join(event, error)
        has_same_protocols = self.members[member_id].protocols == event.protocols
        is_stable_leader = self.state == STABLE and self.leader == member_id
        if self.state == PREPARING or not has_same_protocols or is_stable_leader:
            self.update_member(event, member_id)
            self.rebalance()
        return self.respond_or_delay(event, member_id)

    def replace_static(self, event: JoinGroup, old_id: str) -> JoinGroupResponse | Delayed:
        """Give a static member that has restarted a new member id, and return the response to its JoinGroup.

        A Stable group stays Stable, and the member keeps its assignment, unless the group's protocol would change.
        """
        member_id = event.new_member_id
        was_leader = self.leader == old_id
        old_leader = self.leader
        restarted = replace(
            self.members[old_id],
            id=member_id,
            client_id=event.client_id,
            client_host=event.client_host,
            joined=False,
            new=False,
            syncing=False,
        )
        # The member keeps its position: the order of the members decides which one becomes the leader.
        members = [restarted if member.id == old_id else member for member in self.members.values()]
        self.members = {member.id: member for member in members}
        if was_leader:
            self.leader = member_id
        self.wake = True
        self.touched.add(member_id)
        self.update_member(event, member_id)
        if self.state == STABLE and self.choose_protocol() == self.protocol:
            self.put_member(replace(self.members[member_id], joined=False))
            if event.skip_supported:  # from v9 on, the response can say that the leader must not assign
                response = self.build_join_response(member_id, with_members=was_leader)
                return replace(response, skip_assignment=was_leader)
            # Before v9, a member assigns if the response names it as the leader. So the response names the leader's
            # id from before the restart, which is never the member's new id.
            response = self.build_join_response(member_id, with_members=False)
            return replace(response, leader=old_leader or "")
        self.rebalance()
        return self.respond_or_delay(event, member_id)

    def respond_or_delay(self, event: JoinGroup, member_id: str) -> JoinGroupResponse | Delayed:
        """Return the response to an accepted JoinGroup, or `Delayed` while the group waits for other members."""
        if self.state != PREPARING:
            must_assign = self.state == COMPLETING and self.leader == member_id
            return self.build_join_response(member_id, with_members=must_assign)
        assert self.deadline_ms is not None
        return Delayed(self.deadline_ms, replace(event, member_id=member_id, delayed=True))

    def build_join_response(self, member_id: str, *, with_members: bool) -> JoinGroupResponse:
        """Return a successful response with the current generation. `with_members` adds all members, for the leader."""
        members = self.members.values() if with_members else ()
        return JoinGroupResponse(
            error=ErrorCode.NONE,
            member_id=member_id,
            generation=self.generation,
            protocol_type=self.protocol_type,
            protocol=self.protocol,
            leader=self.leader or "",
            skip_assignment=False,
            members=tuple((member.id, member.instance_id, member.get_metadata(self.protocol)) for member in members),
        )

    # --- SyncGroup, Heartbeat, LeaveGroup, Expire ----------------------------------------------------------------

    def sync(self, event: SyncGroup) -> SyncGroupResponse | Delayed | KafkaError:
        """Handle SyncGroup: return the member's assignment, or `Delayed` until the leader has sent all assignments."""
        if error := self.check_member(event.member_id, event.instance_id):
            return KafkaError(error)
        if event.generation != self.generation:
            return KafkaError(ErrorCode.ILLEGAL_GENERATION)
        if event.protocol_type not in (None, self.protocol_type) or event.protocol not in (None, self.protocol):
            return KafkaError(ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
        if self.state == PREPARING:
            return KafkaError(ErrorCode.REBALANCE_IN_PROGRESS)
        if count_bytes(event.assignments) > self.settings.group_bytes_max:
            return KafkaError(ErrorCode.UNKNOWN_SERVER_ERROR, "The assignment exceeds group_bytes_max.")
        member = self.members[event.member_id]
        if self.state == COMPLETING and self.leader == member.id:
            self.store_assignments(dict(event.assignments))
        elif self.state == COMPLETING:  # a follower must wait for the leader's SyncGroup
            if member.unsynced or not member.syncing:
                self.put_member(replace(member, unsynced=False, syncing=True))
            assert self.deadline_ms is not None
            return Delayed(self.deadline_ms, event)
        # The group is Stable now. Look the member up again, because `store_assignments` replaces it.
        if self.members[member.id].unsynced:
            self.put_member(replace(self.members[member.id], unsynced=False))
            self.clear_deadline_if_synced()
        assert self.protocol is not None
        return SyncGroupResponse(self.protocol_type, self.protocol, self.members[member.id].assignment)

    def store_assignments(self, assignments: dict[str, bytes]) -> None:
        """Store the assignments that the leader has sent, enter Stable, and wake the members that wait for them.

        A member that is missing in `assignments` gets an empty assignment.
        """
        for member in list(self.members.values()):
            if member.syncing:
                self.touched.add(member.id)
            self.put_member(replace(member, assignment=assignments.get(member.id, b""), syncing=False))
        self.enter_state(STABLE)
        self.wake = True
        self.clear_deadline_if_synced()

    def clear_deadline_if_synced(self) -> None:
        """Remove the deadline if all members have sent SyncGroup."""
        if not any(member.unsynced for member in self.members.values()):
            self.deadline_ms = None

    def heartbeat(self, event: Heartbeat) -> KafkaError | None:
        """Handle Heartbeat: renew the session. Returns REBALANCE_IN_PROGRESS if the member must join again."""
        if error := self.check_member(event.member_id, event.instance_id):
            return KafkaError(error)
        if event.generation != self.generation:
            return KafkaError(ErrorCode.ILLEGAL_GENERATION)
        self.touched.add(event.member_id)
        return KafkaError(ErrorCode.REBALANCE_IN_PROGRESS) if self.state == PREPARING else None

    def leave(self, event: LeaveGroup) -> LeaveGroupResponse:
        """Handle LeaveGroup: remove the members, and rebalance if at least one has left."""
        errors = tuple(self.leave_one(leaver) for leaver in event.leavers)
        if ErrorCode.NONE in errors and self.state != EMPTY:
            self.rebalance()
        return LeaveGroupResponse(errors)

    def leave_one(self, leaver: Leave) -> ErrorCode:
        """Remove one member of a LeaveGroup request, and return NONE or the error for it.

        A static member may be named by its instance id alone. A client that has received a member id, but has not
        joined with it yet (`pending`), can leave, too.
        """
        member_id: str | None = leaver.member_id
        if not member_id and leaver.instance_id is not None:
            member_id = self.find_static_id(leaver.instance_id)
        if not member_id:
            return ErrorCode.UNKNOWN_MEMBER_ID
        if member_id in self.pending:
            del self.edit_pending()[member_id]
            return ErrorCode.NONE
        if error := self.check_member(member_id, leaver.instance_id):
            return error
        self.remove_member(member_id)
        return ErrorCode.NONE

    def expire(self, event: Expire) -> None:
        """Remove members whose sessions have expired, and rebalance.

        A member stays if it waits for the response to a request, because it sends no heartbeats meanwhile. The
        exception is a member that waits in its first JoinGroup.
        """
        existing_ids = [member_id for member_id in event.member_ids if member_id in self.members]
        expired_ids = [member_id for member_id in existing_ids if self.members[member_id].expires]
        if not expired_ids:
            return
        for member_id in expired_ids:
            self.remove_member(member_id)
        if self.state != PREPARING:
            self.prepare_rebalance()
        elif self.all_joined:
            self.complete_rebalance()

    def ignore_tick(self, event: Tick) -> None:
        """Do nothing: `step` applies the deadlines before every event."""


HANDLERS: dict[type[Any], Callable[[_Transition, Any], Any]] = {
    JoinGroup: _Transition.join,
    SyncGroup: _Transition.sync,
    Heartbeat: _Transition.heartbeat,
    LeaveGroup: _Transition.leave,
    Expire: _Transition.expire,
    Tick: _Transition.ignore_tick,
}


def get_rebalance_timeout_ms(event: JoinGroup) -> int:
    """Return the rebalance timeout of a JoinGroup. v0 has none (-1), so its session timeout applies."""
    return event.rebalance_timeout_ms if event.rebalance_timeout_ms >= 0 else event.session_timeout_ms


def reject_join(event: JoinGroup, error: ErrorCode) -> JoinGroupResponse:
    """Return a response to JoinGroup with this error."""
    return JoinGroupResponse(error, event.member_id)


def collect_protocol_names(protocols: Protocols) -> frozenset[str]:
    """Return the names of these protocols, without their metadata."""
    return frozenset([name for name, _ in protocols])


def count_bytes(pairs: Iterable[tuple[str, bytes]]) -> int:
    """Return the total length of all names and values: the size of protocols or of assignments."""
    return sum(len(name) + len(value) for name, value in pairs)
