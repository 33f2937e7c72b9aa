"""Consumer groups with members of both protocols: text scenarios, and which events wake other members."""

import os
from pathlib import Path

import pytest

from tests.engine.rules.consumer_scenarios import Play, play

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("consumer_*.txt"))


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_a_scenario_has_the_expected_results(path: Path) -> None:
    played = play(path)
    if os.environ.get("REDBROKER_REWRITE"):
        path.write_text(played)
    assert played == path.read_text()


def play_of(*lines: str) -> Play:
    play = Play()
    for line in lines:
        play.do(line)
    return play


CLASSIC = ("topics orders=2", "classic_join x orders", "wait 200", "wait 800", "classic_join x orders")
"""x is the only member of a classic group."""


def test_the_session_of_a_classic_member_is_reconciled_unless_it_must_join_again() -> None:
    play = play_of(*CLASSIC, "classic_sync x x=orders:0+orders:1", "join n orders")
    session = play.group.build_sessions()["x"]
    assert (session.timeout_ms, session.classic, session.reconciled) == (10_000, True, False)
    play.do("classic_join x orders")
    play.do("classic_sync x")
    assert play.group.build_sessions()["x"].reconciled
    assert not play.group.build_sessions()["n"].classic


@pytest.mark.parametrize(
    ("policy", "upgrades", "downgrades"),
    [
        ("bidirectional", True, True),
        ("upgrade", True, False),
        ("downgrade", False, True),
        ("disabled", False, False),
    ],
)
def test_the_migration_policy_allows_each_direction(policy: str, upgrades: bool, downgrades: bool) -> None:
    play = play_of(*CLASSIC)
    play.settings = play.settings.model_copy(update={"group_consumer_migration_policy": policy})
    response = play.do("join n orders")
    assert ("GROUP_ID_NOT_FOUND" in response) != upgrades
    if upgrades:
        play.do("leave n")
        assert (play.group.type == "classic") == downgrades


def test_a_change_of_the_protocol_wakes_a_delayed_join() -> None:
    play = play_of("topics orders=2")
    assert play.do("classic_join x orders") == "x: delayed"
    play.do("join n orders")
    assert play.woken
    assert play.do("classic_join x orders") == "x: joined generation 1 range leader none"


# --- wake-ups ----------------------------------------------------------------------------------------------------


SHARED = (
    "topics orders=4",
    "join a orders instance=pod-0",
    "apply a",
    "join b orders",
    "heartbeat a",
    "apply a",
    "heartbeat b",
    "apply b",
)
"""a and b have two partitions each, and are stable."""


@pytest.mark.parametrize(
    "line",
    [
        "join c orders",
        "leave b",
        "expire b",
        "subscribe b orders clicks",
        "topics orders=5",
        "topics clicks=1",
    ],
)
def test_a_new_target_wakes_the_group(line: str) -> None:
    play = play_of("topics orders=4 clicks=2", *SHARED[1:])
    before = play.group.epoch
    play.do(line)
    assert play.group.epoch > before
    assert play.woken


def test_a_revoked_partition_wakes_the_group_and_its_assignment_does_not() -> None:
    play = play_of(*SHARED[:4])
    assert play.woken  # b joined: a must revoke two partitions
    assert play.do("heartbeat a") == "a: epoch 1 reads orders:0,1, not reconciled"
    assert not play.woken  # a has not confirmed it yet
    assert play.do("heartbeat b") == "b: epoch 2, not reconciled"
    assert not play.woken
    play.do("apply a")
    assert play.woken
    assert play.do("heartbeat b") == "b: epoch 2 reads orders:2,3"
    assert not play.woken


def test_a_revocation_timeout_wakes_the_group() -> None:
    play = play_of(*SHARED[:5])
    play.do("wait 999")
    assert not play.woken
    play.do("wait 1")
    assert play.woken


@pytest.mark.parametrize(
    "line", ["heartbeat a", "apply b", "wait 500", "topics orders=4", "heartbeat b epoch=1", "leave unknown"]
)
def test_an_event_that_concerns_no_other_member_does_not_wake_the_group(line: str) -> None:
    play = play_of(*SHARED)
    before = play.group.epoch
    play.do(line)
    assert play.group.epoch == before
    assert not play.woken


def test_the_restart_of_a_static_member_does_not_wake_the_group() -> None:
    play = play_of(*SHARED)
    for line in ("away a", "heartbeat b", "join a2 orders instance=pod-0", "apply a2"):
        play.do(line)
        assert not play.woken
    assert play.group.epoch == 2


def test_the_first_member_does_not_wake_the_group() -> None:
    play = play_of("topics orders=4", "join a orders")
    assert not play.woken
