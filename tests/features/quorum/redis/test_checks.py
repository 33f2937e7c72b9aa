"""Rules about voters and about the servers whose masters they select."""

import asyncio
import itertools

import pytest

from redbroker.engine.redis import exposure
from redbroker.engine.redis.inspection import check_quorum
from redbroker.features.quorum.redis.checks import check_copies, check_copy, check_new_copy, check_nodes, check_voters
from redbroker.features.quorum.rules.report import SILENT_MS_MAX, QuorumReport, VoterStatus
from redbroker.features.quorum.rules.state import QuorumState, Shard
from redbroker.features.quorum.rules.voter import Entry
from tests.support.quorum import Quorum
from tests.support.storages import opened

pytestmark = pytest.mark.slow


VOTERS = {1: "a:6400", 2: "b:6400", 3: "c:6400"}
COPIES = ("a:1", "b:1", "c:1")
SHARD = Shard("a:1", COPIES, dict.fromkeys(COPIES, "run id"))
INFO = {"redis_version": "7.0.15", "role": "slave"}


def sentences(findings: object) -> list[tuple[str, str, str]]:
    return [(each.level, each.server, each.sentence) for each in findings]  # type: ignore[attr-defined]


def a_state(voters: dict[int, str] = VOTERS, shard: Shard = SHARD, **fields: bool) -> QuorumState:
    return QuorumState("c", voters, (shard,), **fields)  # type: ignore[arg-type]


def test_settings_of_a_copy() -> None:
    names = ("cluster-replica-no-failover", "repl-diskless-load", "repl-backlog-size")
    wrong = dict(zip(names, ("no", "flush-before-load", "1048576"), strict=True))
    right = dict(zip(names, ("yes", "disabled", "67108864"), strict=True))
    assert check_copy("a:1", INFO, wrong, None) == []
    assert check_copy("a:1", INFO, right, a_state()) == []
    assert sentences(check_copy("a:1", INFO, wrong, a_state(redis_cluster=True))) == [
        ("risk", "a:1", "cluster-replica-no-failover is no"),
        ("note", "a:1", "redis 7.0.15 confirms writes before its own file has them"),
        ("note", "a:1", "repl-diskless-load is flush-before-load"),
        ("note", "a:1", "repl-backlog-size is 1 MB"),
    ]
    assert [finding.sentence for finding in check_new_copy("a:1", INFO | {"role": "master"}, wrong)] == [
        "it starts as a master",
        "repl-diskless-load is flush-before-load",
        "repl-backlog-size is 1 MB",
    ]
    valkey = {"redis_version": "7.2.4", "server_name": "valkey"}
    assert check_copy("a:1", valkey, right, a_state(redis_cluster=True)) == []


def a_report(voters: dict[int, str], silent_ms: dict[int, int]) -> QuorumReport:
    replies = {voter: VoterStatus("c", voter, 7, "1:x", each, Entry()) for voter, each in silent_ms.items()}
    return QuorumReport(a_state(voters), replies, dict.fromkeys(voters.keys() - replies.keys(), "no answer"))


@pytest.mark.parametrize(
    ("voters", "silent_ms", "found"),
    [
        (VOTERS, {1: 0, 2: 0, 3: 0}, []),
        (VOTERS, {1: 0, 2: 0}, ["voter 3 is missing (no answer)"]),
        (VOTERS, {1: 0, 2: 0, 3: SILENT_MS_MAX}, ["voter 3 does not accept the changes of voter 1"]),
        (
            VOTERS,
            {1: 0},
            [
                "1 of 3 voters respond, and none leads",
                "voter 2 is missing (no answer)",
                "voter 3 is missing (no answer)",
            ],
        ),
        (VOTERS | {4: "d:1"}, {1: 0, 2: 0, 3: 0, 4: 0}, ["there are 4 voters"]),
        (VOTERS | {2: "a:1"}, {1: 0, 2: 0, 3: 0}, ["2 of 3 voters are on the host a"]),
    ],
)
def test_voters(voters: dict[int, str], silent_ms: dict[int, int], found: list[str]) -> None:
    assert [finding.sentence for finding in check_voters(a_report(voters, silent_ms))] == found


@pytest.mark.parametrize("voter_count", [3, 5])
def test_a_node_is_reported_if_the_other_voters_are_no_majority(voter_count: int) -> None:
    for node_names in itertools.product(["a", "b", "c", ""], repeat=voter_count):
        survivors = {node: [name for name in node_names if name != node] for node in "abc"}
        fatal_nodes = {node for node, names in survivors.items() if len(names) < voter_count / 2}
        assert {finding.sentence[-1] for finding in check_nodes(node_names, voter_count)} == fatal_nodes


def test_copies() -> None:
    well: dict[str, float | str] = dict.fromkeys(COPIES, 0.5)
    assert list(check_copies(a_state(), well)) == []
    [clock] = check_copies(a_state(), well | {"b:1": 60.5})
    assert (clock.server, clock.sentence) == ("b:1", "its clock differs by 60 s from those of the other copies")
    [missing] = check_copies(a_state(), well | {"b:1": "no answer"})
    assert (missing.level, missing.loses) == ("note", "acks=all stops if another copy fails")
    stopped = list(check_copies(a_state(), well | {"b:1": "no answer", "c:1": "no answer"}))
    assert (stopped[0].level, stopped[0].sentence) == ("risk", "1 copy in sync, and acks=all needs 2")
    assert stopped[0].fix.startswith("start the missing copies")
    new = Shard("a:1", tuple(well), {"a:1": ""})
    assert next(iter(check_copies(a_state(shard=new), well))).fix == "wait: the copies receive the data now"
    two = Shard("a:1", ("a:1", "a:2"), {"a:1": "", "a:2": ""})
    few = check_copies(a_state(shard=two), dict.fromkeys(two.copies, 0))
    assert [finding.sentence for finding in few] == ["it has 2 copies", "all copies are on the host a"]


def test_real_voters_are_asked(quorum: Quorum, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also whether they accept anyone; that matters only on other machines."""
    quorum.voters[0].kill()
    quorum.replicas()[0].kill()
    monkeypatch.setattr(exposure, "is_loopback", lambda host: False)

    async def check() -> list[str]:
        async with opened(quorum.url) as storage:
            findings = (*await check_quorum(storage), *await exposure.check_exposure(storage, storage.settings))
        return [f"{finding.server} {finding.sentence}" for finding in findings]

    found = "\n".join(asyncio.run(check()))
    assert "voter 1 is missing (Connection refused)" in found
    assert "is not in sync (it does not respond: Connection refused)" in found
    assert f"{quorum.voters[1].address} this voter accepts clients without a password" in found
