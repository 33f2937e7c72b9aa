"""Members of the classic protocol in a consumer group: checks of their requests, static members, and deadlines."""

from dataclasses import replace
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules.classic_group import Heartbeat, JoinGroup, Leave, LeaveGroup, SyncGroup
from tests.engine.rules.consumer_scenarios import Play

JOIN = JoinGroup("", "y", None, "", "", 10_000, 1_000, "consumer", (("range", b"orders|"),), known_id_required=False)
STICKY = (("sticky", b"orders|"),)


@pytest.fixture
def play() -> Play:
    """The static classic member x has joined with generation 2, and waits for a partition of n. Three members fit."""
    play = Play()
    for line in ("topics orders=2", "join n orders timeout=600000", "classic_join x orders instance=pod-0"):
        play.do(line)
    return play


def send(play: Play, event: Any) -> str:
    """Apply an event, and return the name of its error code."""
    response = play.step(event)
    code = response.code if isinstance(response, KafkaError) else getattr(response, "error", ErrorCode.NONE)
    return code.name


@pytest.mark.parametrize(
    ("event", "error", "members"),
    [
        (JOIN, "NONE", "nxy"),
        (replace(JOIN, known_id_required=True), "MEMBER_ID_REQUIRED", "nx"),
        (replace(JOIN, known_id_required=True, member_id="z"), "NONE", "nxz"),
        (replace(JOIN, known_id_required=True, instance_id="pod-1"), "NONE", "nxy"),
        (replace(JOIN, instance_id="pod-0"), "NONE", "ny"),
        (replace(JOIN, instance_id="pod-0", member_id="z"), "FENCED_INSTANCE_ID", "nx"),
        (replace(JOIN, instance_id="pod-1", member_id="x"), "UNKNOWN_MEMBER_ID", "nx"),
        (replace(JOIN, session_timeout_ms=999), "INVALID_SESSION_TIMEOUT", "nx"),
        (replace(JOIN, protocols=(("range", bytes(300_000)),)), "INVALID_REQUEST", "nx"),
        (replace(JOIN, protocol_type="connect"), "INCONSISTENT_GROUP_PROTOCOL", "nx"),
        (replace(JOIN, protocols=STICKY), "INCONSISTENT_GROUP_PROTOCOL", "nx"),
        (replace(JOIN, protocols=STICKY, member_id="x"), "NONE", "nx"),
        (SyncGroup("x", 2, "pod-0", "consumer", "range"), "NONE", "nx"),
        (SyncGroup("x", 1), "ILLEGAL_GENERATION", "nx"),
        (SyncGroup("x", 2, protocol_type="connect"), "INCONSISTENT_GROUP_PROTOCOL", "nx"),
        (SyncGroup("x", 2, protocol="sticky"), "INCONSISTENT_GROUP_PROTOCOL", "nx"),
        (Heartbeat("x", 2), "NONE", "nx"),
        (Heartbeat("x", 1), "ILLEGAL_GENERATION", "nx"),
        (Heartbeat("n", 1), "UNKNOWN_MEMBER_ID", "nx"),
    ],
)
def test_only_a_valid_request_is_accepted(play: Play, event: Any, error: str, members: str) -> None:
    assert send(play, event) == error
    assert sorted(play.group.members) == list(members)


def test_a_full_group_accepts_only_its_members_and_their_restarts(play: Play) -> None:
    play.step(JOIN)
    assert send(play, replace(JOIN, new_member_id="z")) == "GROUP_MAX_SIZE_REACHED"
    for member_id in "xy":
        assert send(play, replace(JOIN, member_id=member_id)) == "NONE"
    play.settings = play.settings.model_copy(update={"group_consumer_max_size": 2})
    assert send(play, replace(JOIN, new_member_id="z", instance_id="pod-0")) == "NONE"
    play.do("join upgraded orders instance=pod-0")
    assert sorted(play.group.members) == ["n", "upgraded", "y"]


def test_a_static_member_can_be_removed_by_its_instance_id_alone(play: Play) -> None:
    response = play.step(LeaveGroup((Leave("z", "pod-0"), Leave("", "pod-1"), Leave("", "pod-0"))))
    assert response.errors == (ErrorCode.FENCED_INSTANCE_ID, ErrorCode.UNKNOWN_MEMBER_ID, ErrorCode.NONE)
    assert list(play.group.members) == ["n"]


def test_a_member_must_join_again_when_its_partition_is_free_or_the_target_changes(play: Play) -> None:
    play.do("heartbeat n")
    assert play.do("classic_heartbeat x") == "x: ok"
    play.do("apply n")
    assert play.do("classic_heartbeat x") == "x: REBALANCE_IN_PROGRESS"
    assert play.do("classic_sync x") == "x: reads nothing"
    play.step(JOIN)
    assert play.do("classic_sync x") == "x: REBALANCE_IN_PROGRESS"


def test_a_deadline_that_no_worker_checked_begins_again(play: Play) -> None:
    play.do("wait 60000")
    play.do("wait 999")
    assert "x" in play.group.members
    play.do("wait 1")
    assert "x" not in play.group.members


def test_the_metadata_of_a_member_counts_for_the_size_of_the_group(play: Play) -> None:
    assert play.group.members["x"].nbytes > play.group.members["n"].nbytes
