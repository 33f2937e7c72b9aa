"""The table of group types."""

from dataclasses import replace
from typing import Any

import orjson
import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.groups.group_types import PackedMembers, pack, step, unpack
from redbroker.engine.rules.classic_group import ClassicGroup, Heartbeat, JoinGroup, Leave, LeaveGroup
from redbroker.engine.rules.consumer_group import ConsumerGroup, ConsumerHeartbeat
from redbroker.engine.rules.group import Group, GroupContext, Refresh
from redbroker.engine.rules.share_group import ShareGroup, ShareHeartbeat
from redbroker.engine.rules.streams_groups.heartbeat import StreamsHeartbeat
from redbroker.engine.rules.streams_groups.topology import Topology
from redbroker.settings.config import Settings
from redbroker.wire.consumer_protocol import read_assignment, read_subscription, write_assignment

CONTEXT = GroupContext({}, read_subscription, read_assignment, write_assignment)
JOIN_CLASSIC = JoinGroup("", "a", None, "c", "h", 10_000, 10_000, "consumer", (("range", b""),), False)
JOIN_CONSUMER = ConsumerHeartbeat("a", 0, topics=())
JOIN_SHARE = ShareHeartbeat("a", 0, topics=())


def apply(group: Group | None, event: Any) -> tuple[str | None, Any]:
    """Return the type of the group after the event, and the response or its error."""
    result = step(group, event, 0, Settings(), CONTEXT)
    response = result.response.code if isinstance(result.response, KafkaError) else result.response
    return result.group and result.group.type, response


@pytest.mark.parametrize("group", [ClassicGroup(), ConsumerGroup(), ShareGroup(), None])
def test_a_stored_group_is_read_by_its_type(group: Group | None) -> None:
    assert unpack(pack(group, {})) == group


def test_only_changed_members_are_packed_again() -> None:
    packed: PackedMembers = {}
    group: Group | None = None
    events = [replace(JOIN_CLASSIC, new_member_id=name) for name in "abc"]
    for event in (*events, replace(JOIN_CLASSIC, member_id="a"), LeaveGroup((Leave("b"),)), JOIN_CONSUMER):
        group = step(group, event, 0, Settings(), CONTEXT).group
        before = dict(packed)
        assert group is not None
        value = pack(group, packed)
        assert value == pack(group, {})
        assert unpack(value) == group
        assert packed.keys() == group.members.keys()
        unchanged = [name for name, known in before.items() if group.members.get(name) is known[0]]
        assert all(packed[name] is before[name] for name in unchanged)


@pytest.mark.parametrize(
    ("event", "types"),
    [
        (JOIN_CLASSIC, ("classic", "classic", "classic", "share")),
        (JOIN_CONSUMER, ("consumer", "consumer", "consumer", "share")),
        (JOIN_SHARE, ("share", "classic", "consumer", "share")),
        (Refresh(), (None, "classic", "consumer", "share")),
    ],
)
def test_only_empty_classic_and_consumer_groups_change_their_type(event: Any, types: tuple[str | None, ...]) -> None:
    groups = (None, ClassicGroup(), ConsumerGroup(), ShareGroup())
    assert tuple(apply(group, event)[0] for group in groups) == types


@pytest.mark.parametrize(
    ("value", "joined", "unknown"),
    [
        ({"type": "connect"}, ErrorCode.INCONSISTENT_GROUP_PROTOCOL, "the type connect"),
        (ClassicGroup().to_json() | {"phase": "Paused"}, ErrorCode.COORDINATOR_NOT_AVAILABLE, "the state Paused"),
        (
            ConsumerGroup().to_json() | {"members": {"a": {"state": "warming_up"}}},
            ErrorCode.COORDINATOR_NOT_AVAILABLE,
            "the member state warming_up",
        ),
        (ClassicGroup().to_json() | {"members": None}, ErrorCode.COORDINATOR_NOT_AVAILABLE, "an unknown form"),
        ([1], ErrorCode.COORDINATOR_NOT_AVAILABLE, "an unknown form"),
    ],
)
def test_a_group_that_only_a_later_version_can_read_stays_as_it_is(value: Any, joined: ErrorCode, unknown: str) -> None:
    group = unpack(orjson.dumps(value))
    assert group is not None
    for event in (JOIN_CLASSIC, JOIN_CONSUMER, JOIN_SHARE, Heartbeat("a", 1), LeaveGroup((Leave("a"),))):
        result = step(group, event, 0, Settings(), CONTEXT)
        assert result.group is group
        assert f"The group has {unknown}, which only a later version of RedBroker knows" in result.response.message
    assert apply(group, JOIN_CLASSIC)[1] is joined
    assert step(group, Refresh(), 0, Settings(), CONTEXT).response is None


@pytest.mark.parametrize(
    "join",
    [
        replace(JOIN_CONSUMER, topics=("x" * 900,)),
        replace(JOIN_CONSUMER, pattern="x" * 900),
        replace(JOIN_SHARE, topics=("x" * 900,)),
        StreamsHeartbeat("a", 0, topology=Topology(0, ()), tags={"zone": "x" * 900}),
        StreamsHeartbeat("a", 0, topology=Topology(0, ()), offsets={("0", number): 1 for number in range(43)}),
    ],
)
def test_no_group_grows_beyond_group_bytes_max(join: Any) -> None:
    settings = Settings(group_bytes_max=2_000)
    group = None
    for name in "abc":
        result = step(group, replace(join, member_id=name), 0, settings, CONTEXT)
        group = result.group
    assert result.response.code is ErrorCode.GROUP_MAX_SIZE_REACHED
    assert result.group.members.keys() == {"a", "b"}
    again = step(group, join, 0, Settings(group_bytes_max=1_024), CONTEXT)
    assert not isinstance(again.response, KafkaError), "a group that is too large already continues"
