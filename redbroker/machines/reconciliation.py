"""How a member of a consumer group (KIP-848) gets from its current partitions to its target assignment.

    state                  the member                                              next state when
    stable                 has its whole target                                    the group's epoch increases
    unrevoked_partitions   must revoke partitions; it keeps its old epoch          it no longer owns them
    unreleased_partitions  has the group's epoch, and waits for partitions that    they are free
                           other members still have

A partition is assigned to its new member only after the old one has revoked it. So two members never read it at once. A
member that does not revoke within its rebalance timeout is removed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from redbroker.base.later_fields import later_fields
from redbroker.machines.assignors import NONE, Partition, Partitions
from redbroker.machines.group import LaterValue
from redbroker.machines.subscriptions import OWNER_END

STABLE = "stable"
UNREVOKED = "unrevoked_partitions"
UNRELEASED = "unreleased_partitions"

LEAVE = -1
LEAVE_STATIC = -2
"""Member epochs of KIP-848 in the last heartbeat: of any member, and of a static member that leaves temporarily."""


@dataclass(frozen=True, slots=True)
class ClassicClient:
    """What a consumer group stores about a member that uses the classic protocol.

    `rejoin_by_ms` and `sync_by_ms` are the deadlines for its next JoinGroup and SyncGroup.
    """

    session_timeout_ms: int
    protocols: tuple[tuple[str, bytes], ...]
    rejoin_by_ms: int | None = None
    sync_by_ms: int | None = None
    extra: Mapping[str, Any] = field(default_factory=dict)  # see later_fields.py


@dataclass(frozen=True, slots=True)
class Member:
    """One member. It may read `assigned`. It must revoke `revoking` and has not confirmed it yet.

    `since` is the epoch in which it got its partitions, except those in `later`, which have their own epoch.
    """

    id: str
    instance_id: str | None = None
    rack_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    rebalance_timeout_ms: int = -1
    session_timeout_ms: int = 0  # the group's
    assignor: str | None = None
    topics: tuple[str, ...] = ()
    pattern: str = ""
    epoch: int = 0
    previous_epoch: int = 0
    state: str = STABLE
    assigned: Partitions = NONE
    revoking: Partitions = NONE
    since: int = 0
    later: Mapping[Partition, int] = field(default_factory=dict)
    revoke_by_ms: int | None = None
    classic: ClassicClient | None = None
    principal: str = ""  # empty without ACLs
    extra: Mapping[str, Any] = field(default_factory=dict)  # see later_fields.py

    @property
    def nbytes(self) -> int:
        """The size of its subscription."""
        protocols = self.classic.protocols if self.classic else ()
        return len(self.pattern) + sum(map(len, self.topics)) + sum(len(name) + len(data) for name, data in protocols)

    @property
    def search(self) -> str:
        """The key of its pattern in the group's `matches`. Members with other permissions get other topics."""
        return f"{self.principal}{OWNER_END}{self.pattern}" if self.principal and self.pattern else self.pattern

    @property
    def held(self) -> Partitions:
        """The partitions that no other member can get yet."""
        return self.assigned | self.revoking

    @property
    def epochs(self) -> dict[Partition, int]:
        """The epoch in which it got each of its partitions."""
        return {**dict.fromkeys(self.held, self.since), **self.later}

    @property
    def away(self) -> bool:
        """Whether it is a static member that has left temporarily."""
        return self.epoch == LEAVE_STATIC

    @property
    def deadlines(self) -> list[int]:
        """Its deadlines to revoke partitions, to join again and to send SyncGroup, if it has to."""
        times = [self.revoke_by_ms]
        if self.classic:
            times = [self.classic.rejoin_by_ms, self.classic.sync_by_ms]
        return [due for due in times if due is not None]

    def not_before(self, due_ms: int) -> Member:
        """The member, with deadlines at or after `due_ms`."""

        def later(time_ms: int | None) -> int | None:
            return None if time_ms is None else max(time_ms, due_ms)

        if self.classic is None:
            return replace(self, revoke_by_ms=later(self.revoke_by_ms))
        classic = self.classic
        return replace(
            self,
            classic=replace(classic, rejoin_by_ms=later(classic.rejoin_by_ms), sync_by_ms=later(classic.sync_by_ms)),
        )

    def reconciled(self, epoch: int) -> bool:
        """Whether the member has its whole target of this epoch."""
        return self.state == STABLE and self.epoch == epoch


def advance(
    member: Member, target: Partitions, epoch: int, taken: Partitions, owned: Partitions | None, now_ms: int
) -> Member:
    """The member after a heartbeat; the same object if nothing changes.

    `target` belongs to the group's `epoch`. `taken` are the partitions of other members. `owned` are those that the
    member reports to have, or None.
    """
    if member.reconciled(epoch):
        return member
    if member.state == UNREVOKED:
        if still_owned(member.revoking, owned):
            return member
        return next_assignment(member, member.epoch + 1, target, epoch, taken, owned, now_ms)
    return next_assignment(member, member.epoch, target, epoch, taken, owned, now_ms)


def next_assignment(
    member: Member, at: int, target: Partitions, epoch: int, taken: Partitions, owned: Partitions | None, now_ms: int
) -> Member:
    """The next assignment of a member at epoch `at`. It revokes first, then gets free partitions, then waits."""
    keep = member.assigned & target
    revoke = member.assigned - target
    if revoke and still_owned(revoke, owned):
        return replace(
            member,
            state=UNREVOKED,
            epoch=at,
            previous_epoch=member.previous_epoch if at == member.epoch else member.epoch,
            assigned=keep,
            revoking=revoke,
            revoke_by_ms=now_ms + member.rebalance_timeout_ms,
        )
    assigned = target - (taken - keep)
    later = {each: since for each, since in member.later.items() if each in keep}
    if epoch != member.since:
        later |= dict.fromkeys(assigned - keep, epoch)
    moved = replace(
        member,
        state=UNRELEASED if (target - keep) & taken else STABLE,
        epoch=epoch,
        previous_epoch=member.previous_epoch if epoch == member.epoch else member.epoch,
        assigned=assigned,
        revoking=NONE,
        since=member.since if keep else epoch,
        later=later if keep else {},
        revoke_by_ms=None,
    )
    return member if moved == member else moved


def unsubscribe(member: Member, topics: frozenset[str], now_ms: int) -> Member:
    """If a member is revoking partitions, it also revokes those of topics that it no longer subscribes to."""
    gone = frozenset(each for each in member.assigned if each[0] not in topics)
    if member.state != UNREVOKED or not gone:
        return member
    return replace(
        member,
        assigned=member.assigned - gone,
        revoking=member.revoking | gone,
        revoke_by_ms=now_ms + member.rebalance_timeout_ms,
    )


def still_owned(revoked: Partitions, owned: Partitions | None) -> bool:
    """Whether the member may still read revoked partitions. Without a report, it may read all of them."""
    return bool(revoked) if owned is None else bool(revoked & owned)


def partitions_to_json(partitions: Partitions) -> dict[str, list[int]]:
    """`{topic id: [partition, …]}`, in order."""
    by_topic: dict[str, list[int]] = {}
    for topic, number in sorted(partitions):
        by_topic.setdefault(topic, []).append(number)
    return by_topic


def partitions_from_json(value: dict[str, list[int]]) -> Partitions:
    """Read `partitions_to_json`."""
    return frozenset((topic, number) for topic, numbers in value.items() for number in numbers)


def member_to_json(member: Member) -> dict[str, Any]:
    """The fields that differ from their defaults; bytes as Latin-1 text."""
    value: dict[str, Any] = {}
    for name, default in DEFAULTS.items():
        given = getattr(member, name)
        if given == default:
            continue
        if isinstance(given, frozenset):
            given = partitions_to_json(given)
        elif name == "later":
            given = [[epoch, partitions_to_json(partitions)] for epoch, partitions in by_epoch(given).items()]
        elif isinstance(given, ClassicClient):
            given = {
                "session_timeout_ms": given.session_timeout_ms,
                "protocols": [[name, data.decode("latin-1")] for name, data in given.protocols],
                "rejoin_by_ms": given.rejoin_by_ms,
                "sync_by_ms": given.sync_by_ms,
                **given.extra,
            }
        value[name] = given
    value.update(member.extra)
    return value


def by_epoch(epochs: Mapping[Partition, int]) -> dict[int, Partitions]:
    """The partitions of each epoch."""
    return {
        epoch: frozenset(each for each, its in epochs.items() if its == epoch) for epoch in sorted({*epochs.values()})
    }


def member_from_json(member_id: str, value: dict[str, Any]) -> Member:
    """Read `member_to_json`; older versions wrote no `since`. Raises LaterValue for an unknown state."""
    if value.get("state", STABLE) not in STATES:
        raise LaterValue(f"the member state {value['state']}")
    extra = later_fields(value, DEFAULTS.keys())
    known = {"since": value.get("epoch", 0), **value}
    for name in extra:
        del known[name]
    if "later" in known:
        known["later"] = {
            each: epoch for epoch, partitions, *_ in known["later"] for each in partitions_from_json(partitions)
        }
    for name in ("assigned", "revoking"):
        if name in known:
            known[name] = partitions_from_json(known[name])
    if "topics" in known:
        known["topics"] = tuple(known["topics"])
    if known.get("classic"):
        classic = known["classic"]
        protocols = tuple((name, data.encode("latin-1")) for name, data, *_ in classic["protocols"])
        known["classic"] = ClassicClient(
            classic["session_timeout_ms"],
            protocols,
            classic.get("rejoin_by_ms"),
            classic.get("sync_by_ms"),
            later_fields(classic, CLASSIC_FIELDS),
        )
    return Member(member_id, **known, extra=extra)


STATES = (STABLE, UNREVOKED, UNRELEASED)
DEFAULTS: dict[str, Any] = {name: getattr(Member(""), name) for name in Member.__slots__ if name not in ("id", "extra")}
CLASSIC_FIELDS = frozenset(ClassicClient.__slots__) - {"extra"}
