"""What all state machines of groups have in common.

    step(group, event, now_ms, settings) -> Step(group, response, wake, touched)

`group` is an immutable value, or None if there is no group. The engine stores `to_json()` by compare and set. A
response is a dataclass, a `KafkaError` (returned, not raised), None, or `Delayed`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from redbroker.machines.subscriptions import Catalogue, Visible

CONSUMER_PROTOCOL = "consumer"
"""The protocol type of consumers. Other clients of classic groups, as Kafka Connect, have their own."""
STREAMS_PROTOCOL = "streams"
READING_PROTOCOLS = (CONSUMER_PROTOCOL, STREAMS_PROTOCOL)
"""The protocol types of groups that know which topics their members read."""


class Session(NamedTuple):
    """What heartbeats and commits need to know about a member without loading its group.

    `epoch` is the member epoch (KIP-848). Members of classic groups have -1: the generation of the group counts.
    `expires`: the session can expire. It cannot while a request of the member is delayed.
    `reconciled`: the member has its whole assignment, so a heartbeat only needs to renew the session (KIP-848).
    `classic`: the member uses the classic protocol, so a wrong epoch is ILLEGAL_GENERATION.
    `keeps_deadline`: a change of this session does not renew it, because the member has left temporarily.
    """

    timeout_ms: int
    epoch: int = -1
    instance_id: str | None = None
    expires: bool = True
    reconciled: bool = True
    classic: bool = False
    keeps_deadline: bool = False


@dataclass(frozen=True, slots=True)
class Delayed:
    """There is no response yet: apply `event` after the next wake-up, or at `until_ms`.

    The engine sets `version` to that of the group: only later changes can wake the request.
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

    `group` is the same object if nothing changed, and None if there is no group. `wake`: delayed requests may have a
    response now. `touched` are the ids of members whose session is renewed, in addition to those whose own change has
    done that.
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
        """Return the group with earlier deadlines postponed to `due_ms`, because members could not have met them."""

    def to_json(self) -> dict[str, Any]:
        """Return the value to store. Its first key is `type`."""


@dataclass(frozen=True, slots=True)
class Tick:
    """A deadline has passed. Every other event also applies what is due."""


@dataclass(frozen=True, slots=True)
class Refresh:
    """Topics were created or deleted, or have more partitions. Returns None."""


@dataclass(frozen=True, slots=True)
class Expire:
    """The sessions of these members have expired."""

    member_ids: tuple[str, ...]
