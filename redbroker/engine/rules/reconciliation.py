"""How a member of a consumer group (KIP-848) gets from its current partitions to its target assignment.

    state                  the member                                              next state when
    stable                 has its whole target                                    the group's epoch increases
    unrevoked_partitions   must revoke partitions; it keeps its old epoch          it no longer owns them
    unreleased_partitions  has the group's epoch, and waits for partitions that    they are free
                           other members still have

A partition is assigned to its new member only after the old one has revoked it. So two members never read it at once. A
member that does not revoke within its rebalance timeout is removed.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from redbroker.base.later_fields import extract_unknown_fields
from redbroker.engine.rules.assignors import NO_PARTITIONS, Partition, Partitions
from redbroker.engine.rules.group import LaterValue
from redbroker.engine.rules.member_label import MemberLabel, label_from_json, label_to_json
from redbroker.engine.rules.subscriptions import PRINCIPAL_END

STABLE = "stable"
UNREVOKED = "unrevoked_partitions"
UNRELEASED = "unreleased_partitions"

JOIN = 0
"""The member epoch in the heartbeat with which a member joins."""
LEAVE = -1
LEAVE_STATIC = -2
"""Member epochs of KIP-848 in the last heartbeat: of any member, and of a static member that leaves temporarily."""
UNCHANGED_TIMEOUT = -1
"""The rebalance timeout in a heartbeat that does not change it."""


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
    """A member of a consumer group or share group.

    It may read the partitions in `assigned`. It must give up those in `revoking`, and has not confirmed that yet.
    `since` is the epoch in which it got its partitions. Partitions that it got in a later epoch are in `later`, each
    with that epoch. `classic` is set if the member uses the classic protocol.
    """

    id: str
    instance_id: str | None = None
    rack_id: str | None = None
    client_id: str = ""
    client_host: str = ""
    rebalance_timeout_ms: int = -1
    session_timeout_ms: int = 0  # 0: that of the group
    assignor: str | None = None
    topics: tuple[str, ...] = ()
    pattern: str = ""
    epoch: int = 0
    previous_epoch: int = 0
    state: str = STABLE
    assigned: Partitions = NO_PARTITIONS
    revoking: Partitions = NO_PARTITIONS
    since: int = 0
    later: Mapping[Partition, int] = field(default_factory=dict)
    revoke_by_ms: int | None = None
    classic: ClassicClient | None = None
    principal: str = ""  # empty without ACLs
    label: MemberLabel | None = None
    extra: Mapping[str, Any] = field(default_factory=dict)  # see later_fields.py

    @property
    def nbytes(self) -> int:
        """The size of its subscription: the pattern, the topic names, and the protocols of a classic member."""
        size = len(self.pattern) + sum(map(len, self.topics))
        if self.classic:
            size += sum(len(name) + len(metadata) for name, metadata in self.classic.protocols)
        return size

    @property
    def search_key(self) -> str:
        """The key of its pattern in the group's `matches`, or "" if it has no pattern.

        With ACLs, the key begins with the principal, because members with other permissions get other topics.
        """
        if self.principal and self.pattern:
            return f"{self.principal}{PRINCIPAL_END}{self.pattern}"
        return self.pattern

    @property
    def held(self) -> Partitions:
        """The partitions that the member has or is still revoking. No other member can get them yet."""
        return self.assigned | self.revoking

    @property
    def epochs(self) -> dict[Partition, int]:
        """The epoch in which it got each of its partitions."""
        return {**dict.fromkeys(self.held, self.since), **self.later}

    @property
    def is_away(self) -> bool:
        """Whether it is a static member that has left temporarily."""
        return self.epoch == LEAVE_STATIC

    @property
    def deadlines(self) -> list[int]:
        """The deadlines that it must meet: to revoke partitions or, for a classic member, to join again and to sync."""
        deadlines_ms = [self.classic.rejoin_by_ms, self.classic.sync_by_ms] if self.classic else [self.revoke_by_ms]
        return [deadline_ms for deadline_ms in deadlines_ms if deadline_ms is not None]

    def postpone_deadlines(self, due_ms: int) -> Member:
        """Return the member with earlier deadlines postponed to `due_ms`."""

        def postpone(deadline_ms: int | None) -> int | None:
            return None if deadline_ms is None else max(deadline_ms, due_ms)

        if self.classic is None:
            return replace(self, revoke_by_ms=postpone(self.revoke_by_ms))
        classic = replace(
            self.classic, rejoin_by_ms=postpone(self.classic.rejoin_by_ms), sync_by_ms=postpone(self.classic.sync_by_ms)
        )
        return replace(self, classic=classic)

    def reconciled(self, epoch: int) -> bool:
        """Return whether the member is at this epoch, and has exactly the partitions of its target assignment."""
        return self.state == STABLE and self.epoch == epoch


def advance(
    member: Member,
    target: Partitions,
    *,
    target_epoch: int,
    held_by_others: Partitions,
    owned: Partitions | None,
    now_ms: int,
) -> Member:
    """Move a member one step towards `target`, the partitions that it should have, and return the member.

    The member first revokes what is not in its target, and does not reach `target_epoch` before it has confirmed that.
    Then it gets the partitions that no other member has or is still revoking (`held_by_others`), and waits for the
    rest. If nothing changes, the same object is returned.

    `owned` are the partitions that the member reports to have, or None if its heartbeat has no report.
    """
    if member.reconciled(target_epoch):
        return member
    if member.state == UNREVOKED and may_still_own(member.revoking, owned):
        return member
    to_revoke = member.assigned - target
    if may_still_own(to_revoke, owned):
        return begin_revocation(member, to_revoke, now_ms)
    return assign_free_partitions(member, target, target_epoch, held_by_others)


def begin_revocation(member: Member, to_revoke: Partitions, now_ms: int) -> Member:
    """Return the member, which must now revoke these partitions within its rebalance timeout.

    It keeps its epoch, unless it has just confirmed an earlier revocation: then the epoch increases by one.
    """
    if member.state == UNREVOKED:
        member = replace(member, epoch=member.epoch + 1, previous_epoch=member.epoch)
    return replace(
        member,
        state=UNREVOKED,
        assigned=member.assigned - to_revoke,
        revoking=to_revoke,
        revoke_by_ms=now_ms + member.rebalance_timeout_ms,
    )


def assign_free_partitions(member: Member, target: Partitions, target_epoch: int, held_by_others: Partitions) -> Member:
    """Return the member at `target_epoch`, with all partitions of its target that it has or that are free.

    If other members still have some partitions of its target, its state is UNRELEASED, and otherwise STABLE. If nothing
    changes, the same object is returned.
    """
    kept = member.assigned & target
    unreleased = (target - kept) & held_by_others
    assigned = target - unreleased
    # Record when the member got each partition: in the epoch `since`, unless the partition has an entry in `later`.
    if kept:
        since = member.since
        later = {partition: epoch for partition, epoch in member.later.items() if partition in kept}
        if target_epoch != since:
            later |= dict.fromkeys(assigned - kept, target_epoch)
    else:
        since = target_epoch
        later = {}
    updated = replace(
        member,
        state=UNRELEASED if unreleased else STABLE,
        epoch=target_epoch,
        previous_epoch=member.previous_epoch if target_epoch == member.epoch else member.epoch,
        assigned=assigned,
        revoking=NO_PARTITIONS,
        since=since,
        later=later,
        revoke_by_ms=None,
    )
    return member if updated == member else updated


def revoke_unsubscribed(member: Member, subscribed_ids: frozenset[str], now_ms: int) -> Member:
    """Let a member that is already revoking partitions also revoke those of topics that it no longer subscribes to.

    Returns the member with a new deadline for the revocation. A member that is not revoking, or has no such partitions,
    is returned unchanged.
    """
    unsubscribed = frozenset((topic_id, index) for topic_id, index in member.assigned if topic_id not in subscribed_ids)
    if member.state != UNREVOKED or not unsubscribed:
        return member
    return replace(
        member,
        assigned=member.assigned - unsubscribed,
        revoking=member.revoking | unsubscribed,
        revoke_by_ms=now_ms + member.rebalance_timeout_ms,
    )


def may_still_own(revoked: Partitions, owned: Partitions | None) -> bool:
    """Return whether a member may still be reading any of the partitions in `revoked`.

    `owned` are the partitions that the member reports to have. If it is None, the member has sent no report, and must
    be assumed to read them all.
    """
    return bool(revoked) if owned is None else bool(revoked & owned)


def partitions_to_json(partitions: Partitions) -> dict[str, list[int]]:
    """Return partitions as `{topic id: [partition, …]}`, sorted."""
    by_topic: dict[str, list[int]] = {}
    for topic, partition in sorted(partitions):
        by_topic.setdefault(topic, []).append(partition)
    return by_topic


def partitions_from_json(value: dict[str, list[int]]) -> Partitions:
    """Return the set of (topic id, partition) in `{topic id: [partition, …]}`."""
    partitions: list[Partition] = []
    for topic_id, indexes in value.items():
        partitions.extend((topic_id, index) for index in indexes)
    return frozenset(partitions)


def member_to_json(member: Member) -> dict[str, Any]:
    """Return the value to store for a member: the fields that differ from their defaults, without its id."""
    stored: dict[str, Any] = {}
    for name, default in DEFAULTS.items():
        value = getattr(member, name)
        if value == default:
            continue
        if isinstance(value, frozenset):
            stored[name] = partitions_to_json(value)
        elif name == "later":
            stored[name] = epochs_to_json(value)
        elif isinstance(value, ClassicClient):
            stored[name] = classic_client_to_json(value)
        elif isinstance(value, MemberLabel):
            stored[name] = label_to_json(value, member.id)
        else:
            stored[name] = value
    stored.update(member.extra)
    return stored


def epochs_to_json(epochs: Mapping[Partition, int]) -> list[list[Any]]:
    """Return the epoch of each partition as `[[epoch, {topic id: [partition, …]}], …]`, sorted by epoch."""
    stored = []
    for epoch in sorted(set(epochs.values())):
        partitions = frozenset(partition for partition in epochs if epochs[partition] == epoch)
        stored.append([epoch, partitions_to_json(partitions)])
    return stored


def epochs_from_json(stored: list[list[Any]]) -> dict[Partition, int]:
    """Return the epoch of each partition from the value that `epochs_to_json` has returned."""
    epochs: dict[Partition, int] = {}
    for epoch, partitions, *_ in stored:  # a later version may append items
        epochs.update(dict.fromkeys(partitions_from_json(partitions), epoch))
    return epochs


def classic_client_to_json(classic: ClassicClient) -> dict[str, Any]:
    """Return the value to store for the classic part of a member. Bytes become Latin-1 strings."""
    return {
        "session_timeout_ms": classic.session_timeout_ms,
        "protocols": [[name, metadata.decode("latin-1")] for name, metadata in classic.protocols],
        "rejoin_by_ms": classic.rejoin_by_ms,
        "sync_by_ms": classic.sync_by_ms,
        **classic.extra,
    }


def classic_client_from_json(stored: Mapping[str, Any]) -> ClassicClient:
    """Build the classic part of a member from the value that `classic_client_to_json` has returned."""
    return ClassicClient(
        session_timeout_ms=stored["session_timeout_ms"],
        protocols=tuple((name, metadata.encode("latin-1")) for name, metadata, *_ in stored["protocols"]),
        rejoin_by_ms=stored.get("rejoin_by_ms"),
        sync_by_ms=stored.get("sync_by_ms"),
        extra=extract_unknown_fields(stored, CLASSIC_FIELDS),
    )


def member_from_json(member_id: str, value: dict[str, Any]) -> Member:
    """Build a member from the value that `member_to_json` has returned. Raises LaterValue for an unknown state."""
    if value.get("state", STABLE) not in STATES:
        raise LaterValue(f"the member state {value['state']}")
    extra = extract_unknown_fields(value, DEFAULTS.keys())  # those of a later version, kept to be stored again
    fields = {"since": value.get("epoch", 0), **value}  # a stored member can lack `since`
    for name in extra:
        del fields[name]
    if "later" in fields:
        fields["later"] = epochs_from_json(fields["later"])
    for name in ("assigned", "revoking"):
        if name in fields:
            fields[name] = partitions_from_json(fields[name])
    if "topics" in fields:
        fields["topics"] = tuple(fields["topics"])
    if fields.get("classic"):
        fields["classic"] = classic_client_from_json(fields["classic"])
    if fields.get("label"):
        fields["label"] = label_from_json(fields["label"], member_id)
    return Member(member_id, **fields, extra=extra)


STATES = (STABLE, UNREVOKED, UNRELEASED)
DEFAULTS: dict[str, Any] = {name: getattr(Member(""), name) for name in Member.__slots__ if name not in ("id", "extra")}
CLASSIC_FIELDS = frozenset(ClassicClient.__slots__) - {"extra"}


def get_label(member: object) -> MemberLabel | None:
    """Return the label of a member of any type of group, or None if it has none."""
    return member.label if isinstance(member, Member) else None
