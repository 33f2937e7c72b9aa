"""A running system passes from Redis' elections to voters and back, while clients write with acks=all."""

import asyncio
import contextlib
import time
from collections.abc import Iterator
from typing import Any

import pytest

from redbroker import Consumer, Producer
from redbroker.base.errors import KafkaError
from redbroker.engine import assembly
from redbroker.engine.redis.target import Access
from redbroker.engine.slots import key_slot
from redbroker.engine.storage import StorageError
from redbroker.features.quorum.adoption import adopt, finish, go_back
from redbroker.features.quorum.won_term import VoterConnections
from redbroker.settings.config import Settings
from tests.support.clusters import a_cluster, a_master, a_sentinel
from tests.support.command import command
from tests.support.quorum import Quorum, Voter
from tests.support.repetitions import in_real_time
from tests.support.servers import Server, wait_until
from tests.support.waiting import stalls

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def processes() -> Iterator[list[Voter]]:
    started = [Voter() for _ in range(3)]
    try:
        for voter in started:
            voter.start(wait=False)
        for voter in started:
            voter.wait_ready()
        yield started
    finally:
        for voter in started:
            voter.close()


@pytest.fixture
def voters(processes: list[Voter]) -> Iterator[list[Voter]]:
    """Three voters that belong to no cluster."""
    yield processes
    asyncio.run(leave(processes))


async def leave(voters: list[Voter]) -> None:
    connections = VoterConnections(Access())

    async def ask(voter: Voter, *command: bytes | str | int) -> Any:
        for _ in range(20):  # on a busy machine, a reply can be late
            if (reply := await connections.ask(voter.address, *command)) is not None:
                return reply
        raise AssertionError(connections.errors)

    for voter in voters:
        cluster_id, number, *_ = await ask(voter, "STATUS")
        await ask(voter, "LEAVE", cluster_id, number)
    connections.close()


class Writer:
    """Sends one record after the other with acks=all, until the block ends or `stop` is called."""

    def __init__(self, name: str, url: str) -> None:
        self.name = name
        self.producer = Producer(storage_url=url)
        self.acked: list[bytes] = []
        self.longest_s = 0.0
        self._acked = asyncio.Event()

    async def __aenter__(self) -> Writer:
        await self.producer.__aenter__()
        self._task = asyncio.create_task(self._run())
        await self.wait_for_more()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def stop(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        await self.producer.close()

    async def _run(self) -> None:
        number = 0
        acked_s = time.monotonic()
        while True:
            value = f"{self.name} {number}".encode()
            with contextlib.suppress(KafkaError):
                await self.producer.send("moves", value, partition=0)
                self.acked.append(value)
                self._acked.set()
            number += 1
            now = time.monotonic()
            self.longest_s = max(self.longest_s, now - acked_s)
            acked_s = now

    async def wait_for_more(self, records: int = 20) -> None:
        """Return when so many more records are acknowledged."""
        async with asyncio.timeout(40):
            for _ in range(records):
                self._acked.clear()
                await self._acked.wait()


def master_of_records(quorum: Quorum) -> Server:
    """The server that has partition 0 of the topic."""
    slot = key_slot(b"{moves:0}")
    shards = quorum.state().shards
    [master] = [each.master for each in shards if any(first <= slot <= last for first, last in each.slots)]
    return next(server for server in quorum.shards[0] if server.address == master)


async def lost(url: str, *writers: Writer) -> set[bytes]:
    """The acknowledged records that are not in the topic."""
    missing = {value for writer in writers for value in writer.acked}
    async with Consumer("moves", storage_url=url, auto_offset_reset="earliest") as consumer:
        while missing:
            found = await consumer.getmany(1_000, timeout_ms=2_000)
            if not found:
                break
            missing -= {record.value for record in found}
    return missing


async def take_over(old: Settings, quorum: Quorum, *, excuse_stalls: bool) -> None:
    """Clients change from the old URL to the voters, which take over. Then the master is killed."""
    async with Writer("old", old.storage_url) as before:
        await adopt(old, quorum.settings, copies_min=1)
        async with stalls() as stalled_s, Writer("new", quorum.url) as writer:
            await before.wait_for_more()
            await before.stop()
            await finish(old, quorum.settings)
            master = await asyncio.to_thread(master_of_records, quorum)
            await asyncio.to_thread(master.kill)
            await writer.wait_for_more(100)
    assert await lost(quorum.url, before, writer) == set()
    excused_s = max(stalled_s, default=0) if excuse_stalls else 0
    assert writer.longest_s < 2 + excused_s


@pytest.mark.parametrize("excuse_stalls", [True, in_real_time("measures a pause", False)])
def test_voters_take_over_from_sentinel(voters: list[Voter], excuse_stalls: bool) -> None:
    with a_sentinel() as sentinels:
        quorum = Quorum([[sentinels.master, sentinels.replica]], voters, {})
        asyncio.run(take_over(Settings(storage_url=sentinels.url), quorum, excuse_stalls=excuse_stalls))
        assert sentinels.sentinel.command("SENTINEL", "MASTERS") == []


@pytest.mark.parametrize("excuse_stalls", [True, in_real_time("measures a pause", False)])
def test_voters_take_over_from_a_redis_cluster(voters: list[Voter], excuse_stalls: bool) -> None:
    with a_cluster(2, 1) as cluster:
        quorum = Quorum([cluster.nodes], voters, {})
        asyncio.run(take_over(Settings(storage_url=cluster.url), quorum, excuse_stalls=excuse_stalls))
        running = [node for node in cluster.nodes if node.process and node.process.poll() is None]
        assert len(running) == 3
        assert all(node.command("CONFIG", "GET", "cluster-replica-no-failover")[1] == b"yes" for node in running)


@pytest.fixture(scope="module")
def single() -> Iterator[list[Server]]:
    """A master and two replicas."""
    with a_master(2) as servers:
        yield servers


def rejection(voters: list[Voter], url: str) -> str:
    """The error of `adopt`. No voter has joined."""
    new = Quorum([], voters, {})
    with pytest.raises(StorageError) as raised:
        asyncio.run(adopt(Settings(storage_url=url), new.settings, copies_min=2))
    with pytest.raises(StorageError, match="belong to no cluster"):
        new.state()
    return str(raised.value)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("--replicaof 127.0.0.1 {replica}", "has replicas of its own"),
        ("--replicaof 127.0.0.1 {master} --replica-announce-port 7", "cannot be reached"),
        ("--replicaof 127.0.0.1 {master} --replica-announce-port {replica}", "under the same name"),
    ],
)
def test_a_replica_that_voters_could_not_lead_is_named(
    voters: list[Voter], single: list[Server], options: str, expected: str
) -> None:
    master, replica, _ = single
    with Server(*options.format(master=master.port, replica=replica.port).split()) as other:
        wait_until(lambda: other.info("master_link_status") == "up", what="it replicates")
        assert expected in rejection(voters, master.url)
    wait_until(lambda: (master.info("connected_slaves"), replica.info("connected_slaves")) == ("2", "0"))


def test_a_system_that_voters_cannot_lead_is_rejected(voters: list[Voter], single: list[Server]) -> None:
    master, replica, _ = single
    master.command("ACL", "SETUSER", "managed", "on", ">m", "~*", "&*", "+@all", "-replicaof")
    assert "only database 0" in rejection(voters, f"{master.url}/3")
    assert "is a replica" in rejection(voters, replica.url)
    assert "A managed Redis selects its masters itself" in rejection(voters, f"redis://managed:m@{master.address}")
    assert "has voters already" in rejection(voters, "redis+voters://127.0.0.1:1")


def test_sentinels_that_disagree_are_named(voters: list[Voter]) -> None:
    with a_sentinel() as one, a_sentinel() as two:
        url = f"redis+sentinel://{one.sentinel.address},{two.sentinel.address}/mymaster"
        error = rejection(voters, url)
    assert "The Sentinels disagree" in error
    assert f"{two.sentinel.address} names {two.master.address}" in error


def test_voters_that_have_a_cluster_are_rejected(voters: list[Voter], single: list[Server]) -> None:
    old = Settings(storage_url=single[0].url)
    new = Quorum([single], voters, {}).settings
    adopted = asyncio.run(adopt(old, new, copies_min=2))
    assert asyncio.run(adopt(old, new, copies_min=2)).cluster_id == adopted.cluster_id, "it can be repeated"
    with a_master(1) as (other, _), pytest.raises(StorageError, match="is a voter of another cluster"):
        asyncio.run(adopt(Settings(storage_url=other.url), new, copies_min=2))


def test_a_sender_that_ignores_the_voters_is_refused_only_while_they_select_the_master(
    voters: list[Voter], single: list[Server], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("redbroker_storage_disposable")
    old = Settings(storage_url=single[0].url)
    quorum = Quorum([single], voters, {})

    async def start_sender(url: str) -> None:
        monkeypatch.setattr(assembly, "ACCEPTED_URLS", set())
        async with Producer(url):
            pass

    async def adopt_and_go_back() -> None:
        await adopt(old, quorum.settings, copies_min=1)
        await asyncio.to_thread(quorum.wait_in_sync)
        await start_sender(single[0].url)
        await finish(old, quorum.settings)
        await start_sender(quorum.url)
        with pytest.raises(StorageError, match=r"set storage_url to redis\+voters://"):
            await start_sender(single[0].url)
        await go_back(old, quorum.settings)
        await start_sender(single[0].url)

    asyncio.run(adopt_and_go_back())


def test_the_command_prints_the_next_step(voters: list[Voter], single: list[Server]) -> None:
    master = single[0]
    words = ("cluster", "adopt", master.url, "--voters", ",".join(voter.address for voter in voters))
    assert f"REDBROKER_STORAGE_URL={Quorum([], voters, {}).url}" in command(*words).out
    quorum = Quorum([single], voters, {})
    quorum.wait_in_sync()
    status = ("cluster", "status", "--storage", quorum.url)
    assert "Redis still selects the masters" in command(*status).out.replace("\n", " ")
    single[1].kill()
    assert "wait: 2 of 3 copies in sync" in command(*status).out
    single[1].start()
    finished = command(*words, "--finish").out
    assert f"The master: {master.address}. First move its role" in finished
    assert command(*words, "--finish").out == finished, "it can be repeated"
    assert f"REDBROKER_STORAGE_URL={master.url}" in command(*words, "--back").out
    assert Quorum([], voters, {}).state().elections_by_redis
    assert command(*words, "--back", "--finish").code == 2
