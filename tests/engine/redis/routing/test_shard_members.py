"""acks=all in a Redis Cluster waits for a replica that has stopped, but not for one that has moved or is forgotten."""

import asyncio
import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker import Producer
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.engine.redis import replicas_in_sync
from redbroker.engine.redis.discovery import ask_node
from redbroker.engine.redis.replicas import Replica
from redbroker.engine.redis.routing.shard_members import ShardMembers
from redbroker.engine.redis.topology import Master, Topology
from redbroker.engine.slots import SLOTS
from redbroker.engine.storage import Address, parse_address
from redbroker.settings.config import Settings
from tests.engine.redis.replicated import BINARIES, NEEDS_REDIS, SLOW_BINARIES, accepted, put, rejected
from tests.support.clusters import a_cluster
from tests.support.servers import Server, redis_binary, wait_until
from tests.support.waiting import until

NO_FAILOVERS = ("--cluster-node-timeout", "15000")  # none by a busy machine


class Topologies:
    """Replica counts from topologies. `a bc` is a master with two replicas; `c~` is not in sync yet."""

    def __init__(self) -> None:
        self._members = ShardMembers()

    def see(self, *shards: str, lost: str = "", empty: str = "", by: str = "abcdefg") -> list[int]:
        """The count of each master after a new topology, which is also reported `by` these masters.

        `lost` are dead masters, and `empty` is a shard without slots.
        """
        masters = []
        for number, shard in enumerate(shards):
            nodes = tuple(shard.replace("~", "").replace(" ", ""))
            replicas = tuple(Replica(None, (), loading=f"{node}~" in shard) for node in nodes[1:])
            masters.append(Master(Address("h", number), (), len(replicas), shard.count("~"), nodes, replicas))
        topology = Topology(
            cluster=True,
            masters=tuple(masters),
            dead_masters=tuple(lost),
            empty_shards=frozenset(map(frozenset, [*lost, empty])),
            lists_all_nodes=True,
        )
        asked_ids = [master.node_ids[0] for master in self._members.find_masters_to_ask(topology)]
        self._members.remove_departed({node_id: topology for node_id in asked_ids if node_id in by})
        self._members.add_listed(topology)
        return list(self._members.count_replicas(topology).values())


def test_a_count_rises_when_a_replica_is_in_sync_and_survives_a_failover() -> None:
    topologies = Topologies()
    assert topologies.see("a b", "d e") == [1, 1]
    assert topologies.see("a bc~", "d e") == [1, 1]
    assert topologies.see("a bc", "d e") == [2, 1]
    assert topologies.see("b", "d e", empty="ac") == [2, 1]  # as Redis 7.0 reports it
    assert topologies.see("b c", "e d", lost="a") == [2, 1]
    assert topologies.see("b c", "e d", empty="a") == [2, 1]  # it is back, and not yet a replica
    assert topologies.see("b a~c", "e d") == [2, 1]
    assert topologies.see("b", "e d", empty="ac") == [2, 1]  # from a server that does not know of its return yet


def test_a_replica_that_serves_a_master_without_slots_is_not_missing() -> None:
    topologies = Topologies()
    assert topologies.see("a bc") == [2]
    assert topologies.see("a b", empty="dc") == [1]
    assert topologies.see("a", empty="b") == [0]


def test_only_its_own_master_can_lower_a_count() -> None:
    topologies = Topologies()
    assert topologies.see("a bc") == [2]
    assert topologies.see("a b", by="") == [2]
    assert topologies.see("a b") == [1]


def test_all_replicas_of_a_new_master_count() -> None:
    topologies = Topologies()
    assert topologies.see("a b~") == [1]
    assert topologies.see("a b", "c d~") == [1, 1]


def test_lost_masters_count_as_replicas_where_there_are_fewest() -> None:
    assert Topologies().see("a", "c d", "e f", lost="b") == [1, 1, 1]
    assert Topologies().see("a b", "c d", "e f", lost="ghi") == [2, 2, 2]
    assert Topologies().see("a b", "c d", "e f", lost="g") == [1, 1, 1]  # it is unknown which master it will follow
    assert Topologies().see("a bc", "d", "e f", lost="gh") == [2, 1, 1]
    topologies = Topologies()
    assert topologies.see("a b", "c") == [1, 0]
    assert topologies.see("a b", "c", lost="d") == [1, 0]  # a new master that died before it had slots


@pytest.mark.parametrize(("later", "count"), [("a b~", 1), ("a", 0)])
def test_a_master_that_was_lost_before_the_start_counts_unless_it_is_forgotten(later: str, count: int) -> None:
    topologies = Topologies()
    assert topologies.see("a", lost="b") == [1]
    assert topologies.see(later) == [count]


@given(st.lists(st.tuples(st.sampled_from(["promote", "return", "move", "forget"]), st.sampled_from("abcdefg"))))
def test_the_counts_are_those_of_the_real_shards(steps: list[tuple[str, str]]) -> None:
    shards = [list("abcd"), list("efg")]  # the master is the first
    dead = set()
    topologies = Topologies()
    topologies.see("abcd", "efg")
    for action, node in steps:
        own, other = shards if node in shards[0] else reversed(shards)
        if node not in own[1:]:
            continue
        if action == "return":
            dead.discard(node)
        elif action == "forget":
            own.remove(node)
            dead.discard(node)
        elif action == "move" and node not in dead:
            own.remove(node)
            other.append(node)
        elif action == "promote" and node not in dead:
            dead.add(own[0])
            own.remove(node)
            own.insert(0, node)
        reported = ["".join(member for member in shard if member not in dead) for shard in shards]
        assert topologies.see(*reported, lost="".join(dead)) == [len(shard) - 1 for shard in shards]


# --- real servers -------------------------------------------------------------------------------------------------


def read_id(node: Server) -> bytes:
    return node.command("CLUSTER", "MYID")


@pytest.mark.slow
@pytest.mark.parametrize("binary", SLOW_BINARIES)
@pytest.mark.parametrize("mishap", ["kill", "stop"])
async def test_a_replica_that_has_stopped_is_awaited_until_the_cluster_forgets_it(binary: str, mishap: str) -> None:
    with a_cluster(1, 1, binary=binary) as cluster:
        master, replica = cluster.nodes
        replica_id = read_id(replica)
        async with open_engine(Settings(storage_url=master.url, metadata_refresh_ms=100)) as engine:
            await accepted(engine)
            getattr(replica, mishap)()
            await until(lambda: b"fail" in master.command("CLUSTER", "NODES"))
            await engine.storage.masters.refresh()
            assert await rejected(engine)
            master.command("CLUSTER", "FORGET", replica_id)
            await accepted(engine)
        replica.kill()


@pytest.mark.slow
@pytest.mark.parametrize("binary", BINARIES)
async def test_a_replica_that_has_missed_a_failover_is_still_awaited(binary: str) -> None:
    with a_cluster(1, 2, *NO_FAILOVERS, binary=binary) as cluster:
        master, successor, crashed = cluster.nodes
        crashed_id = read_id(crashed)
        async with open_engine(Settings(storage_url=master.url, metadata_refresh_ms=100)) as engine:
            await accepted(engine)
            crashed.kill()
            successor.command("CLUSTER", "FAILOVER", "TAKEOVER")
            for node in (master, successor):
                await until(lambda: node.command("CLUSTER", "NODES").count(b"slave") == 2)  # noqa: B023
            await until(lambda: master.info("master_link_status") == "up")
            await engine.storage.masters.refresh()
            assert engine.durability.replicas(0) == 2
            for node in (master, successor):
                node.command("CLUSTER", "FORGET", crashed_id)
            await accepted(engine)


@pytest.mark.slow
@NEEDS_REDIS
async def test_a_crashed_replica_is_awaited_although_another_master_does_not_know_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with a_cluster(2, 1, *NO_FAILOVERS, binary=redis_binary()) as cluster:
        master, other_master, replica, _ = cluster.nodes
        replica_id = read_id(replica)
        other_address = parse_address(other_master.address)
        async with open_engine(Settings(storage_url=master.url)) as engine:
            access = engine.storage.target.access
            monkeypatch.setattr(engine.storage.masters, "_find_masters", lambda _: ask_node(other_address, access))
            replica.kill()
            other_master.command("CLUSTER", "FORGET", replica_id)  # later servers would pass this on
            await engine.storage.masters.refresh()
            assert engine.durability.replicas(0) == 1
            master.command("CLUSTER", "FORGET", replica_id)
            await until(lambda: engine.durability.replicas(0) == 0, 30)


@pytest.mark.slow
async def test_a_send_that_waits_for_a_replica_continues_when_that_is_removed() -> None:
    with a_cluster(1, 1, *NO_FAILOVERS) as cluster:
        master, replica = cluster.nodes
        replica_id = read_id(replica)
        patient = {"storage_timeout_ms": 100_000, "request_timeout_ms": 100_000, "metadata_refresh_ms": 100_000}
        async with Producer(master.url, **patient) as producer:
            await producer.send("orders", b"first", partition=0)
            replica.stop()
            waiting = asyncio.ensure_future(producer.send("orders", b"second", partition=0))
            with contextlib.suppress(TimeoutError):  # on a busy machine, the master may know by then that it lags
                await asyncio.wait_for(asyncio.shield(waiting), 0.5)
            assert not waiting.done()
            master.command("CLUSTER", "FORGET", replica_id)
            replica.kill()
            assert (await asyncio.wait_for(waiting, 20)).offset == 1
        assert master.command("XLEN", "rb:{orders:0}:log") == 2


@pytest.mark.slow
@pytest.mark.parametrize("replicas", [None, 1])
async def test_a_deleted_replica_is_not_taken_for_a_promoted_one(
    replicas: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replicas_in_sync, "PROMOTED_S", 600)
    with a_cluster(1, 2, *NO_FAILOVERS) as cluster:
        *others, deleted = cluster.nodes
        async with open_engine(Settings(storage_url=others[0].url, replicas=replicas)) as engine:
            await accepted(engine)
            for node in others:  # as `redis-cli --cluster del-node` does it
                node.command("CLUSTER", "FORGET", read_id(deleted))
            deleted.command("CLUSTER", "RESET", "SOFT")
            await accepted(engine)


@pytest.mark.slow
@pytest.mark.parametrize("binary", BINARIES)
async def test_a_replica_that_changes_its_master_counts_for_neither_until_it_has_its_copy(binary: str) -> None:
    with a_cluster(2, 1, *NO_FAILOVERS, binary=binary, slots=[range(1, SLOTS), [0]]) as cluster:
        new_master, _, _, replica = cluster.nodes
        async with open_engine(Settings(storage_url=new_master.url, metadata_refresh_ms=100)) as engine:
            await accepted(engine)
            new_master.command("CONFIG", "SET", "repl-diskless-sync-delay", "600")
            replica.command("CLUSTER", "REPLICATE", read_id(new_master))
            await until(lambda: len(new_master.command("CLUSTER", "REPLICAS", read_id(new_master))) == 2, 30)
            await until(lambda: engine.durability.replicas(0) == 0, 30)
            assert engine.durability.replicas(1) == 1
            assert await put(engine) is ErrorCode.NONE
            new_master.command("CONFIG", "SET", "repl-diskless-sync-delay", "0")
            await until(lambda: engine.durability.replicas(1) == 2, 30)
            await accepted(engine)
            replica.kill()
            await asyncio.to_thread(wait_until, lambda: new_master.info("connected_slaves") == "1")
            assert await rejected(engine)
