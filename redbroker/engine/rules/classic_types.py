"""The events, the responses and the group of the classic protocol. `classic_group` has the rules.

`protocols` and `assignment` contain bytes that only clients decode.
"""

from base64 import b64decode, b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from redbroker.base.errors import ErrorCode
from redbroker.base.later_fields import extract_unknown_fields
from redbroker.engine.rules.group import EMPTY as EMPTY
from redbroker.engine.rules.group import LaterValue, Session
from redbroker.engine.rules.topic_readers import TopicReaders, readers_from_json, readers_to_json

PREPARING = "PreparingRebalance"
COMPLETING = "CompletingRebalance"
STABLE = "Stable"

NEW_MEMBER_JOIN_MS = 300_000
"""The session of a new member while its first JoinGroup is delayed: it cannot send heartbeats yet. Kafka's value."""

Protocols = tuple[tuple[str, bytes], ...]
"""(protocol name, subscription bytes) in the member's order of preference."""

# --- events and responses ----------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class JoinGroup:
    """A member joins, or joins again. The response is `JoinGroupResponse` or `Delayed`.

    `new_member_id` is a random id, which the member gets if it has none.
    `rebalance_timeout_ms` is -1 in v0. Then the session timeout applies.
    `known_id_required` (from v4 on): a new member first receives its id with MEMBER_ID_REQUIRED, and joins again with
    it.
    `skip_supported` (from v9 on): the client understands `skip_assignment` in the response.
    `delayed`: the request has waited for other members, and is now applied again.
    """

    member_id: str
    new_member_id: str
    instance_id: str | None
    client_id: str
    client_host: str
    session_timeout_ms: int
    rebalance_timeout_ms: int
    protocol_type: str
    protocols: Protocols
    known_id_required: bool = True
    skip_supported: bool = False
    delayed: bool = False


@dataclass(frozen=True, slots=True)
class JoinGroupResponse:
    """The response to JoinGroup. `members` are (member id, instance id, metadata), only for the leader."""

    error: ErrorCode
    member_id: str
    generation: int = -1
    protocol_type: str | None = None
    protocol: str | None = None
    leader: str = ""
    skip_assignment: bool = False
    members: tuple[tuple[str, str | None, bytes], ...] = ()


@dataclass(frozen=True, slots=True)
class SyncGroup:
    """A member requests its assignment; the leader sends those of all members.

    Returns `SyncGroupResponse`, `Delayed` or a KafkaError. `protocol_type` and `protocol` are None before v5.
    """

    member_id: str
    generation: int
    instance_id: str | None = None
    protocol_type: str | None = None
    protocol: str | None = None
    assignments: tuple[tuple[str, bytes], ...] = ()


@dataclass(frozen=True, slots=True)
class SyncGroupResponse:
    """The response to SyncGroup."""

    protocol_type: str
    protocol: str
    assignment: bytes


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """Renews a session. Returns None or a KafkaError. `Groups.heartbeat` does this without loading the group."""

    member_id: str
    generation: int
    instance_id: str | None = None


@dataclass(frozen=True, slots=True)
class Leave:
    """One member that leaves. If an admin client removes a static member, `member_id` is empty."""

    member_id: str
    instance_id: str | None = None


@dataclass(frozen=True, slots=True)
class LeaveGroup:
    """Members leave. Returns `LeaveGroupResponse`."""

    leavers: tuple[Leave, ...]


@dataclass(frozen=True, slots=True)
class LeaveGroupResponse:
    """The response to LeaveGroup: an error or NONE for each member, in order."""

    errors: tuple[ErrorCode, ...]


# --- the group ----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Member:
    """A member of a classic group.

    `joined`: it has sent JoinGroup in the current rebalance, and waits for the response.
    `new`: this JoinGroup is its first one.
    `unsynced`: it has not sent SyncGroup in this generation.
    `syncing`: it has sent SyncGroup, and waits until the leader has sent the assignments.
    """

    id: str
    instance_id: str | None
    client_id: str
    client_host: str
    session_timeout_ms: int
    rebalance_timeout_ms: int
    protocols: Protocols
    assignment: bytes = b""
    joined: bool = False
    new: bool = False
    unsynced: bool = False
    syncing: bool = False
    extra: Mapping[str, Any] = field(default_factory=dict)  # see later_fields.py

    @property
    def expires(self) -> bool:
        """Whether the member's session can expire.

        It cannot while the member waits for the response to JoinGroup or SyncGroup, because it sends no heartbeats
        then. But a new member in its first JoinGroup can expire, after `NEW_MEMBER_JOIN_MS`.
        """
        return self.new or not (self.joined or self.syncing)

    @property
    def session(self) -> Session:
        """Its session: what heartbeats and commits need to know without loading the group."""
        timeout_ms = NEW_MEMBER_JOIN_MS if self.new else self.session_timeout_ms
        return Session(timeout_ms, instance_id=self.instance_id, expires=self.expires, classic=True)

    def get_metadata(self, protocol: str | None) -> bytes:
        """Return the metadata that the member has sent for this protocol, or b"" if it does not support it."""
        for name, metadata in self.protocols:
            if name == protocol:
                return metadata
        return b""

    def to_json(self) -> dict[str, Any]:
        """Return the value to store: bytes in base64, and only the flags that are set."""
        value: dict[str, Any] = {
            "instance_id": self.instance_id,
            "client_id": self.client_id,
            "client_host": self.client_host,
            "session_timeout_ms": self.session_timeout_ms,
            "rebalance_timeout_ms": self.rebalance_timeout_ms,
            "protocols": [[name, b64encode(data).decode()] for name, data in self.protocols],
            "assignment": b64encode(self.assignment).decode(),
            **self.extra,
        }
        return value | {flag: True for flag in FLAGS if getattr(self, flag)}

    @classmethod
    def from_json(cls, member_id: str, value: Mapping[str, Any]) -> Member:
        """Build a member from the value that `to_json` has returned."""
        # `*_` ignores items that a later version may append.
        protocols = tuple((name, b64decode(metadata)) for name, metadata, *_ in value["protocols"])
        flags = {flag: True for flag in FLAGS if value.get(flag)}
        return cls(
            id=member_id,
            instance_id=value["instance_id"],
            client_id=value["client_id"],
            client_host=value["client_host"],
            session_timeout_ms=value["session_timeout_ms"],
            rebalance_timeout_ms=value["rebalance_timeout_ms"],
            protocols=protocols,
            assignment=b64decode(value["assignment"]),
            **flags,
            extra=extract_unknown_fields(value, MEMBER_FIELDS),
        )


FLAGS = ("joined", "new", "unsynced", "syncing")
_BLANK_MEMBER = Member(
    id="", instance_id=None, client_id="", client_host="", session_timeout_ms=0, rebalance_timeout_ms=0, protocols=()
)
MEMBER_FIELDS = _BLANK_MEMBER.to_json().keys() | set(FLAGS)


@dataclass(frozen=True, slots=True)
class ClassicGroup:
    """A classic group.

    `pending`: the ids that clients have got with MEMBER_ID_REQUIRED and not joined with yet, and when each expires.
    `deadline_ms`: the end of the time to join (in PreparingRebalance) or to send SyncGroup (later).
    `remaining_ms`: by how much the initial rebalance delay can still be extended; None outside this delay.
    `expected`: how many members the group had before the current rebalance, or before it became empty. Its stored name
    is `grown`.
    `since_ms`: when the state began.
    `nbytes`: the size of the protocols of all members.
    `common`: the names of the protocols that all members support. It is not stored; None if it is not known.
    """

    state: str = EMPTY
    generation: int = 0
    protocol_type: str = ""
    protocol: str | None = None
    leader: str | None = None
    members: Mapping[str, Member] = field(default_factory=dict)
    pending: Mapping[str, int] = field(default_factory=dict)
    deadline_ms: int | None = None
    remaining_ms: int | None = None
    expected: int = 0
    since_ms: int = 0
    nbytes: int = 0
    common: frozenset[str] | None = field(default=None, compare=False, repr=False)
    readers: TopicReaders = field(default_factory=dict)
    extra: Mapping[str, Any] = field(default_factory=dict)  # see later_fields.py

    @property
    def type(self) -> str:
        """Always `classic`."""
        return "classic"

    @property
    def epoch(self) -> int:
        """The generation."""
        return self.generation

    @property
    def next_deadline_ms(self) -> int | None:
        """The earliest time at which `Tick` would change something."""
        deadlines_ms = [*self.pending.values()]
        if self.deadline_ms is not None:
            deadlines_ms.append(self.deadline_ms)
        return min(deadlines_ms, default=None)

    def postpone_deadlines(self, due_ms: int) -> ClassicGroup:
        """Return the group with earlier deadlines postponed to `due_ms`.

        The initial rebalance delay (`remaining_ms` is set) is not postponed, because its end removes no member.
        """
        next_ms = self.next_deadline_ms
        if next_ms is None or next_ms >= due_ms:
            return self
        deadline_ms = self.deadline_ms
        if deadline_ms is not None and self.remaining_ms is None:
            deadline_ms = max(deadline_ms, due_ms)
        pending = {member_id: max(until_ms, due_ms) for member_id, until_ms in self.pending.items()}
        return replace(self, deadline_ms=deadline_ms, pending=pending)

    @property
    def owners_known(self) -> bool:
        """Whether the members' assignments are complete. They are not during a rebalance."""
        return self.state not in (PREPARING, COMPLETING)

    def build_sessions(self) -> Mapping[str, Session]:
        """Return the session of each member, by member id."""
        return {member_id: member.session for member_id, member in self.members.items()}

    def to_json(self) -> dict[str, Any]:
        """Return the value to store. It begins with the fields that people look for."""
        return {
            "type": self.type,
            "phase": self.state,
            "generation": self.generation,
            "protocol_type": self.protocol_type,
            "protocol": self.protocol,
            "leader": self.leader,
            "since_ms": self.since_ms,
            **readers_to_json(self.readers),
            "deadline_ms": self.deadline_ms,
            "remaining_ms": self.remaining_ms,
            "grown": self.expected,
            "nbytes": self.nbytes,
            "pending": dict(self.pending),
            "members": {member_id: member.to_json() for member_id, member in self.members.items()},
            **self.extra,
        }

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> ClassicGroup:
        """Build a group from the value that `to_json` has returned. Raises LaterValue for an unknown state."""
        if value["phase"] not in STATES:
            raise LaterValue(f"the state {value['phase']}")
        members = {member_id: Member.from_json(member_id, stored) for member_id, stored in value["members"].items()}
        fields = {name: value[name] for name in VERBATIM_FIELDS if name in value}
        fields["readers"] = readers_from_json(value.get("readers", ()))
        extra = extract_unknown_fields(value, GROUP_FIELDS)
        # "phase" and "grown" are the stored names of `state` and `expected`.
        return cls(state=value["phase"], members=members, expected=int(value["grown"]), extra=extra, **fields)


STATES = (EMPTY, PREPARING, COMPLETING, STABLE)
GROUP_FIELDS = ClassicGroup().to_json().keys() | {"readers"}
VERBATIM_FIELDS = GROUP_FIELDS - {"type", "phase", "members", "grown", "readers"}
"""The fields of `ClassicGroup` that are stored under their own name, without a conversion."""


CLASSIC_REQUESTS = (JoinGroup, SyncGroup, Heartbeat, LeaveGroup)
