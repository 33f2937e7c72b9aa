"""Writes with acks=all continue when one of three copies fails, and no acknowledged record is lost.

The two shards are single servers with their replicas, or a Redis Cluster.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any
from unittest import mock

import pytest

from examples.clients import create_topic
from redbroker import Producer
from redbroker.engine.keys import copies_key
from redbroker.engine.redis.target import Access
from redbroker.engine.slots import key_slot
from redbroker.features.quorum.changes import newest_status
from redbroker.features.quorum.observer import EARLY_S, Observer
from redbroker.features.quorum.orders import Orders
from redbroker.features.quorum.rules.shard import Follow, Step
from redbroker.features.quorum.rules.state import QuorumState, Shard
from redbroker.features.quorum.shard_keeper import ShardKeeper, compute_rest_interval_s
from tests.support.background import running
from tests.support.clusters import Cluster
from tests.support.quorum import COPY_OPTIONS, COPY_TIMEOUT_MS, Quorum, a_quorum
from tests.support.repetitions import in_long
from tests.support.servers import Server, started, wait_until
from tests.support.transactional_clients import END, ConfluentKafka
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


STATE = b"rb:{failover:0}:state"
PARTITIONS = 4
AFTERWARDS = 20
"""So many records must be written after the failure."""
SLOWER_S = 4.0
"""How much longer a pause may be on a busy machine."""


@pytest.fixture(scope="module", params=["servers", *in_long("cluster")])
def quorum(request: pytest.FixtureRequest) -> Iterator[Quorum]:
    with a_quorum(shards=2, redis_cluster=request.param == "cluster") as quorum:
        for server in (server for shard in quorum.shards for server in shard):
            silent = ("CONFIG", "SET", "replica-serve-stale-data", "no")  # the voters must change it
            server.commands(silent, ("CLIENT", "KILL", "TYPE", "normal"))
        yield quorum


class Writer:
    """Sends one record after the other with acks=all, and measures the longest pause."""

    def __init__(self, producer: Producer) -> None:
        self.producer = producer
        self.sent = 0
        self.longest_s = 0.0

    async def write(self, records: int) -> None:
        for _ in range(records):
            started = time.monotonic()
            await self.producer.send("failover", b"%d" % self.sent, partition=0)
            self.sent += 1
            self.longest_s = max(self.longest_s, time.monotonic() - started)


def written(quorum: Quorum, command_error: Callable[[], Awaitable[object]]) -> Writer:
    """Write before, during and after a failure. Every record must be there, once."""
    before = stored(quorum)

    async def write() -> Writer:
        async with Producer(storage_url=quorum.url) as producer:
            writer = Writer(producer)
            await writer.write(5)
            writer.longest_s = 0.0
            failing = asyncio.ensure_future(command_error())
            while not failing.done():
                await writer.write(1)
            await writer.write(AFTERWARDS)
            return writer

    writer = asyncio.run(write())
    assert stored(quorum) == before + writer.sent
    return writer


def stored(quorum: Quorum) -> int:
    """The number of records that the master has."""
    return int(quorum.master(shard_of(quorum)).command("HGET", STATE, "next") or 0)


def shard_of(quorum: Quorum) -> int:
    """The shard of the records."""
    slot = key_slot(STATE)
    return next(
        index
        for index, shard in enumerate(quorum.state().shards)
        if any(first <= slot <= last for first, last in shard.slots)
    )


@pytest.mark.parametrize("failing", ["master", "replica"])
def test_writes_continue_after_a_copy_was_killed(quorum: Quorum, failing: str) -> None:
    quorum.heal()
    shard = shard_of(quorum)
    server = quorum.master(shard) if failing == "master" else quorum.replicas(shard)[0]
    writer = written(quorum, lambda: asyncio.to_thread(server.kill))
    assert writer.longest_s < 0.5 + SLOWER_S, "0.3 s on a quiet machine"
    before = stored(quorum)
    server.start()
    quorum.wait_in_sync()
    assert stored(quorum) == before


def test_writes_continue_while_a_master_is_silent(quorum: Quorum) -> None:
    quorum.heal()
    server = quorum.master(shard_of(quorum))
    writer = written(quorum, lambda: asyncio.to_thread(server.stop))
    assert writer.longest_s < COPY_TIMEOUT_MS / 1_000 + 0.5 + SLOWER_S
    before = stored(quorum)
    server.cont()
    wait_until(lambda: server.command("ROLE")[0] == b"slave", what="the old master follows the new one")
    quorum.wait_in_sync()
    assert stored(quorum) == before


@pytest.mark.parametrize("quorum", ["servers"], indirect=True, scope="module")
def test_a_new_leader_of_the_voters_keeps_the_master(quorum: Quorum) -> None:
    quorum.wait_in_sync()
    master = quorum.master()
    before = quorum.state().shards[0]

    def term() -> int:
        return int(master.command("HGET", copies_key(), "term"))

    old_term = term()
    leader = int(asyncio.run(newest_status(quorum.settings)).leader.partition(":")[0])
    voter = quorum.voters[leader - 1]
    voter.kill()
    wait_until(lambda: term() > old_term, what="another voter leads")
    voter.start()
    assert quorum.state().shards[0] == before


@pytest.mark.parametrize("quorum", ["servers"], indirect=True, scope="module")
def test_a_group_and_its_transactions_continue_when_masters_are_killed(quorum: Quorum) -> None:
    """A Kafka client copies records through a worker. Each copy and its committed offset are one transaction."""
    quorum.wait_in_sync()
    kills = {3: quorum.master(0), 6: quorum.master(1)}
    values = [f"{number:02}" for number in range(20)]
    worker = WorkerProcess(quorum.url)
    try:
        address = f"127.0.0.1:{worker.wait_ready()}"
        for topic in ("source", "copy"):
            create_topic(address, topic, PARTITIONS)
        with ConfluentKafka(address, "copier") as client:
            client.begin()
            for number, value in enumerate(values):
                client.send("source", {number % PARTITIONS: value})
            client.end(commit=True)
            client.subscribe("source", "copiers")
            for transaction in range(len(values) // 2):
                client.begin()
                for partition, offset, value in client.take(2):
                    client.send("copy", {partition: value})
                    client.add_offsets("source", {partition: offset + 1})
                if transaction in kills:
                    kills[transaction].kill()
                client.end(commit=True)
            client.begin()
            client.send("copy", dict.fromkeys(range(PARTITIONS), END))
            client.end(commit=True)
            copied = client.read("copy", PARTITIONS, committed=True)
        assert copied == {partition: values[partition::PARTITIONS] for partition in range(PARTITIONS)}
    finally:
        worker.stop()
        for server in kills.values():
            server.restart()


@pytest.mark.parametrize("quorum", ["cluster"], indirect=True, scope="module")
def test_the_copy_list_moves_if_its_slot_moves_to_another_master(quorum: Quorum) -> None:
    quorum.wait_in_sync()
    nodes = Cluster([server for shard in quorum.shards for server in shard], 2)
    slot = quorum.state().shards[0].slots[0][0]
    source = quorum.master(0)
    target = quorum.master(1)

    def lists(master: Server) -> set[int]:
        return {key_slot(key) for key in master.command("KEYS", "rb-copies*")}

    written(quorum, lambda: asyncio.to_thread(lambda: list(nodes.migrate_key_by_key(slot, target))))
    assert lists(source) == {quorum.state().shards[0].slots[0][0]} != {slot}
    assert lists(target) == {quorum.state().shards[1].slots[0][0]}
    wait_until(lambda: (slot, slot) in quorum.state().shards[1].slots, what="the voters note the new master")
    written(quorum, lambda: asyncio.to_thread(source.kill))
    source.start()


class StoredAtOnce:
    """A won term whose voters store each change at once."""

    term = 1
    ended = False

    def __init__(self, state: QuorumState) -> None:
        self.state = state

    async def change(self, change: Callable[[QuorumState], QuorumState | None]) -> bool:
        self.state = change(self.state) or self.state
        return True


async def test_a_slow_look_at_a_server_does_not_repeat_the_order_to_it(monkeypatch: pytest.MonkeyPatch) -> None:
    look = Observer._poll

    async def slow(*arguments: Any) -> None:
        await asyncio.sleep(0.2)  # each order closes the connection of the observer
        await look(*arguments)

    monkeypatch.setattr(Observer, "_poll", slow)
    follow = Orders.follow
    orders = []

    async def counted(*arguments: Any) -> None:
        orders.append(arguments)
        await follow(*arguments)

    monkeypatch.setattr(Orders, "follow", counted)
    with started([Server(*COPY_OPTIONS), Server(*COPY_OPTIONS)]) as servers:
        names = tuple(server.address for server in servers)
        shard = Shard(names[0], names, {names[0]: servers[0].info("run_id")})
        won_term = StoredAtOnce(QuorumState("c", {}, (shard,)))
        async with running(ShardKeeper(won_term, 0, Access(), 1.0).run):  # type: ignore[arg-type]
            await until(lambda: len(won_term.state.shards[0].in_sync) == 2)
            assert len(orders) <= 2


@pytest.mark.periodic_fault
async def test_a_shard_is_led_after_an_unexpected_error(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Otherwise this voter would lead, and do nothing."""
    down = "127.0.0.1:1"
    calls = 0

    def decide(*_: object, **__: object) -> list[Step]:
        nonlocal calls
        calls += 1
        if calls == 1:
            raise RuntimeError("unexpected")
        return []

    monkeypatch.setattr("redbroker.features.quorum.shard_keeper.decide", decide)
    won_term = StoredAtOnce(QuorumState("c", {}, (Shard(down, (down,), {}),)))
    async with running(ShardKeeper(won_term, 0, Access(), 0.1).run):  # type: ignore[arg-type]
        await until(lambda: calls > 1)
    assert "RuntimeError: unexpected" in caplog.text


def test_only_more_than_ten_shards_rest_and_not_longer_than_the_timeout_allows() -> None:
    assert [compute_rest_interval_s(shards, 2.0) for shards in (1, 10, 20, 50, 100)] == [0.1, 0.1, 0.2, 0.5, 0.5]
    assert [compute_rest_interval_s(100, copy_timeout_s) for copy_timeout_s in (0.2, 1.0, 10.0)] == [0.1, 0.25, 1.0]


@contextlib.asynccontextmanager
async def a_resting_shard(copy_timeout_s: float) -> AsyncIterator[tuple[list[Server], ShardKeeper]]:
    """Three copies in sync, the master first, and their keeper. It rests for a quarter of `copy_timeout_s`."""
    with started([Server(*COPY_OPTIONS) for _ in range(3)]) as servers:
        names = tuple(server.address for server in servers)
        shard = Shard(names[0], names, {names[0]: servers[0].info("run_id")})
        won_term = StoredAtOnce(QuorumState("c", {}, (shard,)))
        with mock.patch("redbroker.features.quorum.shard_keeper.BUSY_SHARDS", 1e-9):
            keeper = ShardKeeper(won_term, 0, Access(), copy_timeout_s)  # type: ignore[arg-type]
        async with running(keeper.run):
            await until(lambda: len(keeper._shard.in_sync) == 3 and keeper._is_resting)
            await asyncio.sleep(0.3)  # the last short pause
            yield servers, keeper


async def test_a_resting_shard_is_left_alone_until_its_master_is_killed() -> None:
    """Then the new master is the replica that has the most data now, not at the last look."""
    async with a_resting_shard(copy_timeout_s=4e6) as ((master, *replicas), keeper):
        ahead, behind = sorted(replicas, key=lambda server: server.address)  # of equal ones, the last is elected
        looks = master.info("cmdstat_hmget")
        await asyncio.sleep(0.5)
        assert master.info("cmdstat_hmget") == looks
        behind.command("REPLICAOF", "127.0.0.1", 1)
        master.commands(("SET", "new", 1), ("WAIT", 1, 4_000))
        master.kill()
        await until(lambda: keeper._shard.epoch == 2)
        assert keeper._shard.master == ahead.address
        await until(lambda: keeper._is_resting)  # also while the old master is down
        assert behind.command("ROLE")[2] == ahead.port


@pytest.mark.parametrize("hanging", [0, *in_long(1)], ids=["master", "replica"])
async def test_a_rest_does_not_count_as_silence(hanging: int) -> None:
    async with a_resting_shard(copy_timeout_s=2.0) as (servers, keeper):
        observer = keeper._observers[servers[hanging].address]
        clock = asyncio.get_running_loop().time
        async with asyncio.timeout(60):
            while True:  # until the server hangs soon after a look, with all that the master had at this look
                before, looked_s = observer.get_observation(2.0), ((clock() + EARLY_S) // 0.5 + 1) * 0.5
                await until(lambda before=before: observer.get_observation(2.0) is not before)
                servers[0].commands(("SET", "new", 1), ("WAIT", 2, 4_000))
                if keeper._is_resting and looked_s - EARLY_S <= clock() < looked_s + 0.2:
                    break
        servers[hanging].stop()
        await until(lambda: not keeper._is_resting)
        await until(lambda: servers[hanging].address not in keeper._shard.in_sync)
        assert 2.15 < clock() - looked_s < 2.5 + SLOWER_S


def hold_in_handshake(master: Server, replica: Server) -> None:
    """Let a replica connect again without a name, and stop the master before it has replied to REPLCONF."""
    log_path = replica.directory / "log"
    pong_count = log_path.read_text().count("replied to PING")
    master.stop()
    replica.commands(("CONFIG", "SET", "replica-announce-ip", ""), ("CLIENT", "KILL", "TYPE", "master"))
    wait_until(lambda: replica.command("ROLE")[3] == b"handshake", what="the replica has sent PING")
    replica.stop()
    master.cont()
    for _ in range(3):  # each takes a round of its event loop: it accepts the connection, reads, and replies
        master.command("PING")
    master.stop()
    replica.cont()
    wait_until(lambda: log_path.read_text().count("replied to PING") > pong_count, what="it has sent REPLCONF")


@pytest.mark.parametrize("redis_cluster", [False, True])
def test_a_copy_gets_its_name_only_after_the_handshake_with_its_master(redis_cluster: bool) -> None:
    with a_quorum(2, 1, 1, 2, redis_cluster=redis_cluster) as quorum:
        master = quorum.master()
        [replica] = quorum.replicas()
        [voter] = quorum.voters
        voter.kill()
        hold_in_handshake(master, replica)
        orders = Orders(Access(), term=1, redis_cluster=redis_cluster)
        order = Follow(replica.address, master.address)
        key = copies_key(0 if redis_cluster else None)
        with contextlib.suppress(TimeoutError):  # in a Redis Cluster, the order also asks the master
            asyncio.run(orders.follow(order, replica.info("run_id"), epoch=1, key=key))
        master.cont()
        wait_until(lambda: replica.info("master_link_status") == "up", what="the handshake ends")

        voter.start()
        wait_until(lambda: replica.command("CONFIG", "GET", "replica-announce-ip")[1] == b"127.0.0.1", what="its name")
