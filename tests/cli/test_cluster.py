"""`redbroker cluster` on real voters and servers."""

import asyncio
import contextlib
import json
import shutil
import signal
import subprocess
from collections.abc import Iterator

import pytest

from redbroker.engine.redis.queries import ask
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import parse_address
from redbroker.features.quorum import overview
from redbroker.features.quorum.health import Health, assess_health
from redbroker.features.quorum.overview import Copy, Overview
from redbroker.features.quorum.rules.report import QuorumReport
from tests.support.command import REDBROKER, Result, command
from tests.support.console import running_console
from tests.support.notes import noted
from tests.support.quorum import COPY_OPTIONS, Quorum, Voter, a_quorum
from tests.support.servers import Server, started, wait_until

pytestmark = pytest.mark.slow


def copy_list(epoch: int) -> tuple[str | int, ...]:
    """A command that gives a server the copy list of other voters."""
    return "EVAL", "redis.call('HSET', KEYS[1], 'epoch', ARGV[1], 'term', 1, 'step', 1)", 1, "rb-copies", epoch


@pytest.fixture(scope="module")
def quorum() -> Iterator[Quorum]:
    with a_quorum() as running:
        yield running


def cluster(quorum: Quorum, *words: str) -> Result:
    """Run a command, which must succeed."""
    result = command("cluster", *words, "--storage", quorum.url)
    assert result.code == 0, result.err
    return result


def refusal(quorum: Quorum, *words: str) -> str:
    """Run a command, which must change nothing. Returns its only line."""
    before = quorum.state()
    result = command("cluster", *words, "--storage", quorum.url)
    assert result.code == 1 and result.err.count("\n") == 1
    assert quorum.state() == before
    return result.err


def test_status_shows_who_leads_and_what_is_missing(quorum: Quorum) -> None:
    seen = cluster(quorum, "status", "--format", "json").json
    assert seen["leader"] in (1, 2, 3)
    assert [copy["state"] for copy in seen["shards"][0]["copies"]].count("in sync") == 2
    assert "leader, term" in cluster(quorum, "status").out
    replica = quorum.replicas()[0]
    replica.kill()
    try:
        result = command("cluster", "status", "--storage", quorum.url)
        assert result.code == 3
        assert f"writes continue, but {replica.address} is not in sync" in result.out
        with running_console(quorum.url) as site:
            page = site.text("/")
        assert f"Writes continue, but {replica.address} is not in sync" in page
        assert replica.address in page.partition("Copies and voters")[2]
    finally:
        replica.start()
        quorum.wait_in_sync()


def test_status_does_not_promise_writes_that_wait(quorum: Quorum) -> None:
    """The voters notice the missing replicas a moment later."""

    def seen(master: str, replica: bool) -> Health:
        copies = Copy("a:1", True, master == "master", master), Copy("b:1", False, replica, "")
        return assess_health(Overview(QuorumReport(quorum.state(), {}, {}), (copies,)))

    assert seen("master", replica=True).code == 3  # no voter leads
    assert seen("master", replica=False) == (4, "writes with acks=all to shard 0 wait: 1 of 2 copies in sync", True)
    assert seen("becomes the master", replica=True) == (4, "shard 0 waits for its new master", True)
    master = quorum.master()
    copy = overview._describe_replica("b:1", True, b"role:slave\r\n", master.command("INFO", "replication"))
    assert copy == Copy("b:1", False, False, "is not connected to the master")


def test_a_copy_is_added_promoted_and_removed(quorum: Quorum) -> None:
    user = ("ACL", "SETUSER", "shop", "on", ">secret")
    with Server(*COPY_OPTIONS) as new:
        for server in quorum.shards[0]:
            server.command(*user)
        assert "lacks Redis users that" in refusal(quorum, "add-copy", "0", new.address)
        new.command(*user)
        cluster(quorum, "add-copy", "0", new.address)
        assert "is already a copy" in refusal(quorum, "add-copy", "0", new.address)
        quorum.wait_in_sync()
        old = quorum.master()
        new.command("ACL", "DELUSER", "shop")
        assert "has: shop." in refusal(quorum, "lead", "0", new.address)
        new.command(*user)
        cluster(quorum, "lead", "0", new.address)
        assert new.info("role") == "master"
        assert quorum.state().shards[0].master == new.address
        assert "first redbroker cluster lead" in refusal(quorum, "remove-copy", "0", new.address)
        cluster(quorum, "lead", "0", old.address)
        cluster(quorum, "remove-copy", "0", new.address)
        assert new.address.encode() not in old.command("HGET", "rb-copies", "required")
    cluster(quorum, "copies-min", "2")
    assert noted(old) == [
        f"add copy 0 {new.address}",
        f"select master 0 {new.address}",
        f"select master 0 {old.address}",
        f"remove copy 0 {new.address}",
        "set copies-min 2",
    ]
    assert not [each for each in quorum.state().events if f"{old.address} does not respond" in each.text]
    assert not [voter for voter in quorum.voters if "does not reach this process" in voter.log()]


def test_a_copy_with_the_data_of_other_voters_stops_nothing(quorum: Quorum) -> None:
    quorum.wait_in_sync()
    copy, other = quorum.replicas()
    copy.commands(("MULTI",), ("REPLICAOF", "NO", "ONE"), copy_list(500), ("EXEC",))
    fix = f"remove-copy 0 {copy.address}"
    wait_until(lambda: any(fix in voter.log() for voter in quorum.voters), what="a voter reports it")
    cluster(quorum, "remove-copy", "0", copy.address)
    # The replica may not have the new copy list yet.
    wait_until(lambda: f"is {other.address}" in refusal(quorum, "add-copy", "0", f"localhost:{other.port}"))
    cluster(quorum, "add-copy", "0", copy.address, "--overwrite")
    quorum.wait_in_sync()
    assert quorum.state().shards[0].epoch == 501


def test_an_emptied_voter_is_removed_and_added_again(quorum: Quorum) -> None:
    voter = quorum.voters[2]
    voter.kill()
    (voter.directory / "voter.json").unlink()
    voter.start()
    seen = command("cluster", "status", "--storage", quorum.url)
    assert seen.code == 3 and "disk was emptied" in seen.out
    assert f"remove-voter {voter.address}" in command("doctor", "--storage", quorum.url).out
    assert "first redbroker cluster remove-voter" in refusal(quorum, "add-voter", voter.address)
    assert "odd number" in cluster(quorum, "remove-voter", voter.address).out
    cluster(quorum, "add-voter", voter.address)
    assert list(quorum.state().voters) == [1, 2, 4], "an old number is never used again"
    assert noted(quorum.master())[-2:] == [f"remove voter {voter.address}", f"add voter {voter.address}"]
    wait_until(lambda: command("cluster", "status", "--storage", quorum.url).code == 0)


def test_a_voter_that_has_lost_an_election_with_a_higher_term_takes_part_again(quorum: Quorum) -> None:
    """As after a pause, or if two candidates start at once. It rejects the leader, whom the others still accept."""

    def report() -> QuorumReport:
        return asyncio.run(overview.read_overview(quorum.settings)).report

    wait_until(lambda: report().leader, what="a voter leads")
    before = report()
    number, address = next(each for each in before.state.voters.items() if each[0] != before.leader)
    vote = ("VOTE", before.state.cluster_id, number, before.term + 50, f"{number}:lost", 0)
    [(granted, *_)] = asyncio.run(ask(parse_address(address), Access(), vote))
    assert granted
    wait_until(
        lambda: [each.entry.term >= before.term + 50 for each in report().voters.values()] == [True] * 3,
        what="all voters store the state of a new leader",
    )
    wait_until(lambda: command("cluster", "status", "--storage", quorum.url).code == 0)


def test_a_voter_is_not_removed_if_too_few_remain(quorum: Quorum) -> None:
    down, other = quorum.voters[:2]
    down.kill()
    try:
        assert f"first start or remove {down.address}" in refusal(quorum, "remove-voter", other.address)
    finally:
        down.start()


@pytest.mark.parametrize(
    "words, sentence",
    [
        (["lead", "0", "127.0.0.1:1"], "Shard 0 has no copy 127.0.0.1:1"),
        (["lead", "7", "127.0.0.1:1"], "There is no shard 7"),
        (["add-copy", "0", "127.0.0.1:1"], "does not reply"),
        (["add-voter", "127.0.0.1:1"], "does not reply"),
        (["remove-voter", "127.0.0.1:1"], "is no voter of this cluster"),
        (["copies-min", "4"], "Shard 0 has 3 copies in sync"),
    ],
)
def test_a_wrong_command_changes_nothing(quorum: Quorum, words: list[str], sentence: str) -> None:
    quorum.wait_in_sync()
    assert sentence in refusal(quorum, *words)


def test_other_storages_have_no_voters() -> None:
    for storage in ("embedded:", "redis://127.0.0.1:1"):
        result = command("cluster", "status", "--storage", storage)
        assert result.code == 1 and "has no voters. fix:" in result.err
    assert "only database 0" in command("cluster", "status", "--storage", "redis+voters://127.0.0.1:1/1").err


def test_a_voter_in_place_of_a_redis_server_is_named(quorum: Quorum) -> None:
    result = command("topic", "list", "--storage", quorum.url.replace("redis+voters", "redis"))
    assert result.code == 1
    assert "this is a voter of RedBroker, no Redis server. fix: use redis+voters://" in result.err


def test_a_copy_that_is_not_in_sync_becomes_the_master_only_on_request() -> None:
    with a_quorum(copies=2, voters=1, copies_min=1) as quorum:
        master = quorum.master()
        (replica,) = quorum.replicas()
        assert master.commands(("SET", "old", "1"), ("WAIT", 1, 5_000))[-1] == 1
        replica.kill()
        wait_until(lambda: len(quorum.state().shards[0].in_sync) == 1)
        assert "nothing needs to be lost" in refusal(quorum, "elect", "0", replica.address, "--accept-loss")
        master.kill()
        replica.start()
        shutil.rmtree(master.directory / "appendonlydir")  # its disk is lost
        master.start()
        result = command("cluster", "elect", "0", replica.address, "--storage", quorum.url)
        assert result.code == 2 and "--accept-loss" in result.err
        cluster(quorum, "elect", "0", replica.address, "--accept-loss")
        assert replica.info("role") == "master"
        assert noted(replica) == [f"select master and accept loss 0 {replica.address}"]
        assert replica.command("GET", "old") == b"1"
        replica.command(*copy_list(500))  # as in a backup of a cluster that has other voters
        master.kill()
        replica.restart()
        status = ("cluster", "status", "--storage", quorum.url)
        wait_until(lambda: "has the data of other voters" in command(*status).out.replace("\n", " "))
        cluster(quorum, "elect", "0", replica.address, "--accept-loss")
        assert quorum.state().shards[0].epoch == 501


def test_an_adoption_has_a_name() -> None:
    with parts() as ((_, _, master), (voter, _)):
        master.command("CONFIG", "SET", "appendonly", "yes")
        for flags, step in (([], "begin"), (["--finish"], "finish"), (["--back"], "back")):
            result = command("cluster", "adopt", master.url, "--voters", voter.address, "--copies-min", "1", *flags)
            assert result.code == 0, result.err
            assert noted(master) == [f"adopt {step}"]


@contextlib.contextmanager
def parts() -> Iterator[tuple[list[Server], list[Voter]]]:
    """Servers and voters without a cluster."""
    voters = [Voter() for _ in range(2)]
    try:
        with started([Server(*COPY_OPTIONS), Server(*COPY_OPTIONS), Server()]) as servers:
            for voter in voters:
                voter.start()
            yield servers, voters
    finally:
        for voter in voters:
            voter.close()


def test_init_deletes_no_data_by_surprise() -> None:
    with parts() as ((empty, other, full), voters):

        def init(*copies: Server) -> Result:
            named = ",".join(copy.address for copy in copies)
            return command("cluster", "init", "--voters", voters[0].address, "--shard", named)

        full.command("SET", "precious", "1")
        assert f"fix: name {full.address} first" in init(empty, full).err
        other.commands(("REPLICAOF", "NO", "ONE"), ("SET", "else", "1"))
        assert f"--overwrite {other.address}" in init(full, other).err
        assert "is named twice" in init(full, full).err
        no_server = command("cluster", "init", "--voters", voters[0].address, "--shard", voters[1].address)
        assert "rejects INFO" in no_server.err
        no_voter = command("cluster", "init", "--voters", full.address, "--shard", empty.address)
        assert f"{full.address} is no voter" in no_voter.err
        interrupted = ("JOIN", "interrupted", 1, "")
        asyncio.run(ask(parse_address(voters[0].address), Access(), interrupted, timeout_s=5))
        result = init(full, empty)
        assert result.code == 0
        assert f"{full.address}: it starts as a master" in result.out
        assert "exists already" in init(full, empty).out, "an interrupted init can be repeated"
        assert noted(full) == [f"create cluster {voters[0].address}"]
        assert "is a voter of another cluster" in init(other, empty).err
        wait_until(lambda: empty.command("GET", "precious") == b"1")
        again = ["cluster", "init", "--voters", voters[1].address, "--shard", f"{full.address},{empty.address}"]
        assert "--new-voters" in command(*again).err
        voters[0].kill()
        assert command(*again, "--new-voters").code == 0
        wait_until(lambda: full.command("HGET", "rb-copies", "epoch") == b"2")


@pytest.mark.long
def test_a_watched_status_prints_a_json_line_for_each_look(quorum: Quorum) -> None:
    words = [*REDBROKER, "cluster", "status", "--watch", "--every", "0.1", "--format", "json", "--storage", quorum.url]
    with subprocess.Popen(words, stdout=subprocess.PIPE) as watching:
        assert watching.stdout
        try:
            looks = [json.loads(watching.stdout.readline()) for _ in range(2)]
        finally:
            watching.send_signal(signal.SIGINT)
    single_look = json.loads(cluster(quorum, "status", "--format", "json").out)
    assert [look.keys() for look in looks] == [single_look.keys()] * 2
