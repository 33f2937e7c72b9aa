"""Failovers of Sentinel and Redis Cluster with three copies: how long clients pause, and what can be lost."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.settings.config import Settings
from tests.engine.redis.replicated import accepted
from tests.support.clusters import a_cluster, a_master
from tests.support.sentinels import watched
from tests.support.servers import wait_until
from tests.system.faults.history import read_history
from tests.system.faults.nemesis import Nemesis
from tests.system.faults.run import ALL, Plan, run
from tests.system.faults.scenarios import ALWAYS, TOPIC, Writer, judged

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]

CLIENTS = ("confluent-writes", "sdk-writes", "jobs-writes", "confluent-reads", "sdk-reads", "sdk-members")
AFTER_PROMOTION_S = 5.0
PLANNED_S = 3.0


def pauses(history: Path, since: float, until: float) -> dict[str, float]:
    """The longest time between these two in which a client had no success in one of its partitions."""
    times = defaultdict(list)
    for op in read_history(history):
        if op["type"] == "ok" and op["f"] in ("send", "poll", "acquire") and op["by"] != "final":
            times[op["by"].rpartition("-")[0], op.get("log")].append(op["at"])
    longest: dict[str, float] = defaultdict(float)
    for (client, _), found in times.items():
        within = [since, *(at for at in found if since < at < until), until]
        longest[client] = max(longest[client], *(round(b - a, 1) for a, b in pairwise(within)))
    return dict(longest)


@pytest.mark.flaky(reruns=1, reason="measures pauses")
@pytest.mark.parametrize("sentinel", [True, False], ids=["sentinel", "cluster"])
def test_with_two_of_three_copies_all_clients_continue_after_a_failover(tmp_path: Path, sentinel: bool) -> None:
    def faults(nemesis: Nemesis, plan: Plan) -> None:
        world = nemesis.world
        slot = nemesis.world.slot(ALL, 0)
        nemesis.any_slot = lambda: slot  # type: ignore[method-assign]
        nemesis.history.add("planned", "ok")
        nemesis.round(["failover"])
        time.sleep(PLANNED_S + 2)
        nemesis.history.add("master-killed", "ok")
        masters = world.masters()
        world.storage.master_of(slot).kill()
        wait_until(lambda: set(world.masters()) - set(masters), 60, "a replica is promoted")
        nemesis.history.add("promoted", "ok")
        time.sleep(AFTER_PROMOTION_S + 2)
        nemesis.history.add("over", "ok")  # the old master never comes back

    plan = Plan(spare=True, sentinel=sentinel, workers=1, partitions=2, rate=30, quiet_s=1.0, clients=CLIENTS)
    outcome = run(plan, tmp_path / "history.jsonl", faults)
    assert outcome.valid, (outcome.verdict.findings, outcome.codes)
    at = {op["f"]: op["at"] for op in read_history(outcome.history)}
    planned = pauses(outcome.history, at["planned"], at["master-killed"])
    promoted = pauses(outcome.history, at["promoted"], at["over"])
    print(f"planned: {planned}\nafter the promotion: {promoted}")
    assert set(planned) == set(CLIENTS)
    assert max(planned.values()) < PLANNED_S
    assert max(promoted.values()) < AFTER_PROMOTION_S


async def pause_of(url: str, failover: Callable[[], object], min_insync: int | None = None) -> float:
    """The time from the start of a failover to the next acknowledgement after it."""
    async with open_engine(Settings(storage_url=url, min_insync_replicas=min_insync)) as engine:
        await accepted(engine)
        began = time.monotonic()
        failover()
        await accepted(engine)
        print(f"pause: {time.monotonic() - began:.1f} s")
        return time.monotonic() - began


@pytest.mark.flaky(reruns=1, reason="measures a pause")
async def test_all_copies_continue_soon_if_the_old_master_gets_replicaof() -> None:
    with watched() as copies:

        def failover() -> None:
            copies.failover().command("REPLICAOF", "127.0.0.1", copies.master_of().port)

        assert await pause_of(copies.url, failover) < PLANNED_S


@pytest.mark.flaky(reruns=1, reason="measures a pause")
async def test_all_copies_continue_soon_after_cluster_failover() -> None:
    with a_cluster(1, 2) as cluster:
        assert await pause_of(cluster.url, lambda: cluster.failover(0)) < PLANNED_S


@pytest.mark.flaky(reruns=1, reason="measures a pause")
@pytest.mark.parametrize(("replicas", "min_insync"), [(1, None), (2, 2)])
async def test_writes_continue_soon_after_the_command_failover(replicas: int, min_insync: int | None) -> None:
    with a_master(replicas) as servers:

        def failover() -> None:
            servers[0].command("FAILOVER")
            wait_until(lambda: servers[0].command("ROLE")[0] == b"slave", what="failover")

        url = "redis://" + ",".join(each.address for each in servers)
        assert await pause_of(url, failover, min_insync) < PLANNED_S


async def test_sentinel_failover_under_load_loses_nothing_with_two_of_three_copies(tmp_path: Path) -> None:
    """The old master and one replica still run for a moment. They are two copies, but the wrong ones."""
    path = tmp_path / "history.jsonl"
    with watched() as copies:
        async with open_engine(Settings(storage_url=copies.url, min_insync_replicas=2)) as engine:
            topic = await engine.topics.create(TOPIC, 1)
            writer = Writer(path, "w", engine.new_producer_id())
            await writer.burst(engine, topic, 5, -1)
            failover = asyncio.create_task(asyncio.to_thread(copies.failover))
            while not failover.done():
                await writer.burst(engine, topic, 5, -1)
            await failover
        verdict = await judged(copies.master_of().url, path)
    assert verdict.counts["acknowledged"] > 10
    assert verdict.fatal() == {}


def test_a_master_that_returns_during_its_failover_acknowledges_nothing(tmp_path: Path) -> None:
    """One replica still follows it. The promoted one has left if the cut fell between their acknowledgements."""

    def faults(nemesis: Nemesis, plan: Plan) -> None:
        for _ in range(6):
            old = nemesis.master()
            nemesis.round(["isolate-master"])
            if nemesis.skipped:
                pytest.skip(nemesis.skipped["isolate-master"])
            time.sleep(plan.between_s)
            if nemesis.master() is not old:
                old.command("REPLICAOF", "127.0.0.1", nemesis.master().port)
            nemesis.world.heal()
            time.sleep(plan.between_s)

    clients = ("engine-writes", "engine-writes", "sdk-writes", "sdk-reads")
    plan = Plan(spare=True, sentinel=True, held_s=(2.15, 2.25), quiet_s=2, workers=1, clients=clients)
    assert run(plan, tmp_path / "history.jsonl", faults).verdict.fatal() == {}


@pytest.mark.parametrize(
    ("min_insync", "holder_fails", "lost"),
    [(2, True, 20), (2, False, 0), (None, True, 0)],
    ids=["two copies fail", "the replica with the records is reachable", "all copies are required"],
)
async def test_what_is_lost_if_the_master_fails_while_a_replica_is_behind(
    tmp_path: Path, min_insync: int | None, holder_fails: bool, lost: int
) -> None:
    path = tmp_path / "history.jsonl"
    with watched(*ALWAYS) as copies:
        master, holder, behind = copies.nodes
        async with open_engine(Settings(storage_url=copies.url, min_insync_replicas=min_insync)) as engine:
            topic = await engine.topics.create(TOPIC, 1)
            writer = Writer(path, "w", engine.new_producer_id())
            await writer.burst(engine, topic, 20, -1)
            behind.kill()
            await writer.burst(engine, topic, 20, -1)
            for server in (master, holder) if holder_fails else (master,):
                server.kill()
        behind.start()
        wait_until(lambda: copies.master_of() is not master, 60, "a replica is promoted")
        assert copies.master_of() is (behind if holder_fails else holder)
        verdict = await judged(copies.master_of().url, path)
    assert verdict.counts["acknowledged"] == (40 if min_insync else 20)
    assert verdict.fatal().get("lost-write", 0) == lost
