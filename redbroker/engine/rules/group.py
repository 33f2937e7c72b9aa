"""What all state machines of groups have in common.

    step(group, event, now_ms, settings) -> Step(group, response, wake, touched)

`group` is an immutable value, or None if there is no group. The engine stores `to_json()` by compare and set. A
response is a dataclass, a `KafkaError` (returned, not raised), None, or `Delayed`.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple, Protocol

from redbroker.engine.rules.subscriptions import Catalogue, Visible

CONSUMER_PROTOCOL = "consumer"
"""The protocol type of consumers. Other clients of classic groups, as Kafka Connect, have their own."""
STREAMS_PROTOCOL = "streams"
READING_PROTOCOLS = (CONSUMER_PROTOCOL, STREAMS_PROTOCOL)
"""The protocol types of groups that know which topics their members read."""
EMPTY = "Empty"
"""The state of a group without members."""


class TypedEvent:
    """An event that requires a group of `group_type`, and creates one if there is none. Others apply to any group."""

    __slots__ = ()
    group_type: ClassVar[str]


class Session(NamedTuple):
    """What heartbeats and commits need to know about a member without loading its group.

    `epoch` is the member epoch (KIP-848). It is -1 in a classic group, where the generation of the group is checked
    instead.
    `expires` is False while the session cannot expire, because a request of the member waits for its response.
    `reconciled`: the member has its whole assignment, so a heartbeat only needs to renew the session (KIP-848).
    `classic`: the member uses the classic protocol, so a wrong epoch is ILLEGAL_GENERATION.
    `keeps_deadline`: the member is static and has left temporarily. Storing its changed session does not renew it.
    """

    timeout_ms: int
    epoch: int = -1
    instance_id: str | None = None
    expires: bool = True
    reconciled: bool = True
    classic: bool = False
    keeps_deadline: bool = False

    @property
    def may_expire_after_stop(self) -> bool:
        """Whether it also expires if the member is closed in order. A static classic member sends no LeaveGroup."""
        return self.keeps_deadline or (self.classic and self.instance_id is not None)


@dataclass(frozen=True, slots=True)
class Delayed:
    """The result for a request that must wait for its response, such as JoinGroup during a rebalance.

    The engine applies `event` again when a change of the group wakes the request, or at `until_ms`. It sets `version`
    to the current version of the group, so that only later changes wake the request.
    """

    until_ms: int
    event: Any
    version: int = 0


@dataclass(frozen=True, slots=True)
class GroupContext:
    """What a state machine needs besides its group: all topics, and functions for the bytes of classic consumers.

    `read_subscription` returns an object with `version`, `topics`, `owned` and `rack`. Partitions are (topic name,
    partition). The functions raise ValueError for invalid bytes.
    `visible` limits the topics that patterns match to those that a principal may see. Only workers that check ACLs
    have it.
    """

    catalogue: Catalogue
    read_subscription: Callable[[bytes], Any]
    read_assignment: Callable[[bytes], Iterable[tuple[str, int]]]
    write_assignment: Callable[[Sequence[tuple[str, int]], int], bytes]
    visible: Visible | None = None


@dataclass(frozen=True, slots=True)
class Step:
    """The result of an event.

    `group` is the same object if nothing changed, and None if there is no group. `wake` is True if requests that wait
    for their response (`Delayed`) should be applied again. `touched` are the ids of members whose session must be
    renewed. The engine also renews some sessions by itself, for example that of a new member, or one with a new epoch.
    """

    group: Any
    response: Any = None
    wake: bool = False
    touched: frozenset[str] = frozenset()


class LaterValue(ValueError):
    """A stored group has a value that only a later version knows. The message names it: "the state Paused"."""


class Group(Protocol):
    """What the engine needs to know about any group."""

    @property
    def type(self) -> str:
        """`classic`, `consumer`, `share` or `streams`."""

    @property
    def state(self) -> str:
        """Kafka's name of the state: Empty, PreparingRebalance, CompletingRebalance, Stable, Assigning, Reconciling."""

    @property
    def epoch(self) -> int:
        """The generation of a classic group, or the group epoch of a consumer group."""

    @property
    def protocol_type(self) -> str:
        """`consumer`, `connect`, …; empty if the group never had a member."""

    @property
    def members(self) -> Mapping[str, Any]:
        """The members by member id."""

    @property
    def owners_known(self) -> bool:
        """Whether the members' assignments are complete. They are not while a classic group rebalances."""

    def build_sessions(self) -> Mapping[str, Session]:
        """Return the session of each member, by member id."""

    @property
    def next_deadline_ms(self) -> int | None:
        """The earliest time at which `Tick` would change something."""

    def postpone_deadlines(self, due_ms: int) -> Group:
        """Return the group with each deadline before `due_ms` moved to `due_ms`.

        This is for deadlines that the members had no chance to meet.
        """

    def to_json(self) -> dict[str, Any]:
        """Return the value to store. Its first key is `type`."""


@dataclass(frozen=True, slots=True)
class Tick:
    """The event that a deadline has passed. It only applies the due deadlines, which every other event does first."""


@dataclass(frozen=True, slots=True)
class Refresh:
    """The event that topics were created or deleted, or have more partitions. Its response is None."""


@dataclass(frozen=True, slots=True)
class Expire:
    """The sessions of these members have expired."""

    member_ids: tuple[str, ...]
