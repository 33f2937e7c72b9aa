"""A group that only a later version can read: it has another type, or a state that this version does not know.

It stays as it is. Only requests for this group fail.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError, make_later_version_error
from redbroker.engine.rules.classic_types import CLASSIC_REQUESTS, JoinGroup
from redbroker.engine.rules.group import Expire, Refresh, Session, Step, Tick


@dataclass(frozen=True, slots=True)
class LaterGroup:
    """A stand-in for a stored group that only a later version of RedBroker can read.

    `unknown` says what this version does not know, for error messages: for example "the type connect".
    """

    type: str
    unknown: str
    other_type: bool
    """Whether its type is unknown, and not only a state. Then no request of this version can be meant for it."""
    state: str = "Unknown"
    epoch: int = 0
    protocol_type: str = ""
    members: Mapping[str, Any] = field(default_factory=dict)
    next_deadline_ms: None = None
    owners_known: bool = False

    def build_sessions(self) -> Mapping[str, Session]:
        """Return no sessions: this version cannot know them. Those in Redis stay there."""
        return {}

    def postpone_deadlines(self, due_ms: int) -> LaterGroup:
        """Return the group unchanged, because its deadlines are unknown."""
        return self

    def to_json(self) -> dict[str, Any]:
        """Raise `error`: this stand-in must never replace the stored group."""
        raise self.error

    @property
    def error(self) -> KafkaError:
        """The error for a request that reads, changes or deletes this group."""
        return make_later_version_error(f"The group has {self.unknown}")


def build_unknown_type_group(name: str) -> LaterGroup:
    """Return a stand-in for a group whose type this version does not know."""
    return LaterGroup(name, f"the type {name}", other_type=True)


def step(group: LaterGroup, event: Any) -> Step:
    """Reject an event for a group that only a later version of RedBroker can read.

    If only a state of the group is unknown, the client has reached the correct group. It gets a retriable error, and
    tries again until this worker is updated. If the type of the group is unknown, the request cannot be meant for it,
    and gets the error for a group of the wrong type. `Refresh` is ignored.
    """
    if isinstance(event, Refresh):
        return Step(group)
    if isinstance(event, Tick | Expire):
        return Step(group, group.error)
    if not group.other_type:
        code = ErrorCode.COORDINATOR_NOT_AVAILABLE
    elif isinstance(event, JoinGroup):
        code = ErrorCode.INCONSISTENT_GROUP_PROTOCOL
    elif isinstance(event, CLASSIC_REQUESTS):
        code = ErrorCode.UNKNOWN_MEMBER_ID
    else:
        code = ErrorCode.GROUP_ID_NOT_FOUND
    return Step(group, KafkaError(code, group.error.message))
