"""The orders of voters in a Redis Cluster whose master was killed just after it had handed over a slot."""

import asyncio
import re

import pytest

from redbroker.engine.keys import copies_key
from redbroker.engine.redis.target import Access
from redbroker.engine.slots import key_slot
from redbroker.engine.storage import parse_info
from redbroker.features.quorum.orders import Orders
from redbroker.features.quorum.rules.shard import Follow, Lead
from redbroker.features.quorum.rules.state import Shard
from tests.support.clusters import a_cluster
from tests.support.servers import Server, wait_until

pytestmark = pytest.mark.slow

OPTIONS = (
    *("--cluster-replica-no-failover", "yes", "--cluster-allow-replica-migration", "no"),
    *("--cluster-require-full-coverage", "no", "--cluster-node-timeout", "15000"),
)
KEY = b"b"  # the first of two masters has its slot


@pytest.fixture
def orders(monkeypatch: pytest.MonkeyPatch) -> Orders:
    monkeypatch.setattr("redbroker.features.quorum.orders.ORDER_S", 30)  # nothing repeats an order here
    return Orders(Access(), term=1, redis_cluster=True)


def read_current_epoch(node: Server) -> str:
    return parse_info(node.command("CLUSTER", "INFO"))["cluster_current_epoch"]


def read_owner_port(node: Server, slot: int) -> int | None:
    ranges = node.command("CLUSTER", "SLOTS")
    return next((master[1] for first, last, master, *_ in ranges if first <= slot <= last), None)


def test_a_promotion_that_deletes_the_keys_of_a_moved_slot_promotes_no_other_replica(orders: Orders) -> None:
    slot = key_slot(KEY)
    with a_cluster(2, 2, *OPTIONS) as cluster:
        source, successor, other = cluster.nodes[::2]
        target = cluster.nodes[1]
        source.command("CONFIG", "SET", "repl-ping-replica-period", 600)  # so both replicas keep the same offset
        assert source.commands(("SET", KEY, 1), ("WAIT", 2, 30_000), timeout_s=60)[-1] == 2
        # The replicas learn of the handover, but not that their master has deleted the key.
        source.commands(("ACL", "SETUSER", "default", "-psync", "-sync"), ("CLIENT", "KILL", "TYPE", "replica"))
        cluster.migrate_atomically(slot, target)
        wait_until(lambda: read_owner_port(successor, slot) == target.port)
        source.kill()
        assert successor.command("DBSIZE") == 1

        shard = Shard(master=successor.address, copies=(source.address, successor.address, other.address), in_sync={})
        order = Lead(successor.address, required=frozenset())
        asyncio.run(orders.lead(order, successor.info("run_id"), shard, copies_key(0)))

        wait_until(lambda: other.command("KEYS", "*") == [copies_key(0)], what="the other replica has the same keys")
        assert other.command("ROLE")[:3] == [b"slave", b"127.0.0.1", successor.port]


def test_a_master_becomes_a_replica_only_if_it_has_no_slots(orders: Orders) -> None:
    with a_cluster(2, 0, *OPTIONS) as cluster:
        former, master = cluster.nodes
        order = Follow(former.address, master.address)
        asyncio.run(orders.follow(order, former.info("run_id"), epoch=1, key=copies_key(0)))
        assert former.info("role") == "master"

        former.command("CLUSTER", "FLUSHSLOTS")
        asyncio.run(orders.follow(order, former.info("run_id"), epoch=1, key=copies_key(0)))
        assert former.command("ROLE")[:3] == [b"slave", b"127.0.0.1", master.port]


@pytest.mark.long
def test_slots_that_the_successor_has_missed_are_named_with_a_command_that_recovers_them(
    orders: Orders, caplog: pytest.LogCaptureFixture
) -> None:
    slot = key_slot(KEY)
    durable = ("--appendonly", "yes", "--appendfsync", "always", "--enable-debug-command", "local")
    with a_cluster(2, 1, *OPTIONS, *durable) as cluster:
        source, target, _, successor = cluster.nodes
        target.command("CLUSTER", "BUMPEPOCH")  # as the guide says: the move then needs no new epoch
        source.command("SET", KEY, "kept")
        wait_until(lambda: len({read_current_epoch(node) for node in cluster.nodes}) == 1)
        successor.command("DEBUG", "DROP-CLUSTER-PACKET-FILTER", -2)  # all of them
        cluster.migrate_atomically(slot, target)
        target.kill()
        successor.command("CLUSTER", "FAILOVER", "TAKEOVER")
        successor.command("DEBUG", "DROP-CLUSTER-PACKET-FILTER", -1)
        target.start()

        def follow() -> None:
            order = Follow(target.address, successor.address)
            asyncio.run(orders.follow(order, target.info("run_id"), epoch=1, key=copies_key(0)))

        wait_until(lambda: follow() or "Their partitions have stopped" in caplog.text)
        wait_until(lambda: read_owner_port(successor, slot) == target.port)
        target.command(*re.findall("`(.*)`", caplog.text)[0].split())
        wait_until(lambda: follow() or target.info("role") == "slave")
        wait_until(lambda: successor.command("GET", KEY) == b"kept")
