"""The moves that `redbroker doctor` prints even out the memory of real masters."""

import asyncio
import os
import signal
import subprocess

import pytest

from redbroker.admin import sizing
from redbroker.app.wiring.engine import open_engine
from redbroker.settings.config import Settings
from tests.support.clusters import Cluster, is_moving
from tests.support.doctor_slots import (
    a_small_cluster,
    add_empty_master,
    assert_whole_and_writable,
    create_on,
    find,
    needs_redis,
    on_both_servers,
    paste,
    run_doctor,
)
from tests.support.quorum import a_quorum
from tests.support.servers import Server, wait_until

pytestmark = [pytest.mark.slow, needs_redis]

FULLER = "much fuller"
PAUSED = "no-failover is yes"
BATCHES = 30


def wait_for_logs(cluster: Cluster, counts: list[int]) -> None:
    """Wait until the masters have these numbers of logs, and memory in proportion."""

    def has_arrived() -> bool:
        logs = [len(node.command("KEYS", "*:log")) for node in cluster.nodes]
        sizes = [int(node.info("used_memory_dataset")) for node in cluster.nodes]
        return logs == counts and all(size < (count + 1) * 3_600_000 for size, count in zip(sizes, counts, strict=True))

    wait_until(has_arrived, what="the memory is even")


@on_both_servers
async def test_the_moves_even_out_a_cluster_and_then_fill_a_new_master(binary: str) -> None:
    with a_small_cluster(3, binary=binary) as cluster:
        async with open_engine(Settings(storage_url=cluster.url)) as engine:
            topics = [await create_on(engine, cluster.nodes[0], BATCHES)]
            assert not await find(cluster.url, FULLER)  # uneven, but tiny
            topics += [await create_on(engine, cluster.nodes[index], BATCHES) for index in [0] * 7 + [1, 1, 2, 2]]
            [finding] = await find(cluster.url, FULLER)
            assert (finding.level, finding.server) == ("advice", cluster.nodes[0].address)
            await paste(finding.fix)
            wait_for_logs(cluster, [4, 4, 4])
            assert not await find(cluster.url, FULLER)

            add_empty_master(cluster)
            [finding] = await find(cluster.url, FULLER)
            await paste(finding.fix)
            wait_for_logs(cluster, [3, 3, 3, 3])
            assert not await find(cluster.url, FULLER)
            for topic in topics:
                await assert_whole_and_writable(cluster, engine, topic, BATCHES)


async def test_no_advice_for_a_larger_master_or_during_an_atomic_move() -> None:
    with a_small_cluster(2) as cluster:
        large, small = cluster.nodes
        async with open_engine(Settings(storage_url=cluster.url)) as engine:
            for master in (large, large, large, large, small):
                await create_on(engine, master, BATCHES)
        large.command("CONFIG", "SET", "maxmemory", "256mb")
        assert not await find(cluster.url, FULLER)
        large.command("CONFIG", "SET", "maxmemory", "64mb", "rdb-key-save-delay", 60_000_000)
        [finding] = await find(cluster.url, FULLER)
        await paste(finding.fix.partition(" &&")[0])  # without the wait for its end
        try:
            wait_until(lambda: large.info("slot_migration_fork_in_progress") == "1")
            report = await run_doctor(cluster.url)
        finally:
            large.command("CLUSTER", "CANCELSLOTMIGRATIONS")
        assert report.code == 0 and FULLER not in report.out and " is open" not in report.out


@on_both_servers
async def test_a_new_master_gets_nothing_before_it_has_a_replica(binary: str) -> None:
    with a_small_cluster(1, replicas=1, binary=binary) as cluster:
        async with open_engine(Settings(storage_url=cluster.url)) as engine:
            for _ in range(4):
                await create_on(engine, cluster.nodes[0], BATCHES)
        master = add_empty_master(cluster)
        assert not await find(cluster.url, FULLER)
        replica = add_empty_master(cluster)
        replica.command("CLUSTER", "REPLICATE", master.command("CLUSTER", "MYID"))
        wait_until(lambda: replica.info("master_link_status") == "up")
        [finding] = await find(cluster.url, FULLER)
        assert "del-node" in finding.loses
        assert f"{replica.port} CONFIG SET cluster-replica-no-failover yes" in finding.fix
        await paste(finding.fix)
        assert len(replica.command("KEYS", "*:log")) == 2
        assert replica.command("CONFIG", "GET", "cluster-replica-no-failover")[1] == b"no"


@pytest.mark.parametrize("ending", ["Ctrl-C", "cancel"])
async def test_failovers_stay_paused_until_a_second_paste_has_moved_the_slots(ending: str) -> None:
    with a_small_cluster(2, replicas=1) as cluster:
        source, target, _, replica = cluster.nodes
        async with open_engine(Settings(storage_url=cluster.url)) as engine:
            for _ in range(4):
                await create_on(engine, source, BATCHES)
        [finding] = await find(cluster.url, FULLER)
        source.command("CONFIG", "SET", "rdb-key-save-delay", 60_000_000)
        shell = await asyncio.create_subprocess_shell(finding.fix, stdout=subprocess.PIPE, start_new_session=True)
        try:
            wait_until(lambda: source.info("slot_migration_fork_in_progress") == "1")
            if ending == "Ctrl-C":
                os.killpg(shell.pid, signal.SIGINT)
            [pause] = await find(cluster.url, PAUSED)
            assert "redis-cli" not in pause.fix
        finally:
            source.command("CLUSTER", "CANCELSLOTMIGRATIONS")
        output, _ = await shell.communicate()
        assert shell.returncode != 0 and b"STILL PAUSED" in output
        assert ending == "Ctrl-C" or b"NOT moved" in output
        assert replica.command("CONFIG", "GET", "cluster-replica-no-failover")[1] == b"yes"

        source.command("CONFIG", "SET", "rdb-key-save-delay", 0)
        wait_until(lambda: not is_moving(source) and not is_moving(target))
        await paste(finding.fix)
        assert len(replica.command("KEYS", "*:log")) == 2
        assert not await find(cluster.url, PAUSED)


@on_both_servers
async def test_an_earlier_pause_outlasts_a_move_and_has_its_own_commands(binary: str) -> None:
    with a_small_cluster(2, replicas=1, binary=binary) as cluster:
        source, _, _, replica = cluster.nodes
        async with open_engine(Settings(storage_url=cluster.url)) as engine:
            for _ in range(4):
                await create_on(engine, source, BATCHES)
        replica.command("CONFIG", "SET", "cluster-replica-no-failover", "yes")
        [finding] = await find(cluster.url, FULLER)
        await paste(finding.fix)
        [pause] = await find(cluster.url, PAUSED)
        assert (pause.level, pause.server) == ("advice", replica.address)
        await paste(pause.fix)
        assert replica.command("CONFIG", "GET", "cluster-replica-no-failover")[1] == b"no"


async def test_a_managed_service_gets_no_commands_and_no_slot_that_is_too_large(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with a_small_cluster(2, "--rename-command", "CONFIG", "") as cluster:
        async with open_engine(Settings(storage_url=cluster.url)) as engine:
            for _ in range(4):
                await create_on(engine, cluster.nodes[0], BATCHES)
        [finding] = await find(cluster.url, FULLER)
        assert finding.fix.startswith("if your provider lets you assign slots, move slot ")
        monkeypatch.setattr(sizing, "MOVABLE_BYTES_MAX", 1_000_000)
        assert not await find(cluster.url, FULLER)
        findings = await find(cluster.url, "too much to move")
        assert {finding.level for finding in findings} == {"advice"} and "ElastiCache" in findings[0].loses


@pytest.mark.long
@pytest.mark.parametrize("redis_cluster", [False, True])
def test_voters_get_no_moves_and_keep_their_setting(redis_cluster: bool) -> None:
    async def fill_and_ask_doctor(full: Server) -> None:
        async with open_engine(quorum.settings) as engine:
            for _ in range(4):
                await create_on(engine, full, BATCHES)
        findings = await find(quorum.url, FULLER)
        assert len(findings) == int(redis_cluster)
        assert not any("redis-cli" in finding.fix for finding in findings)
        assert not await find(quorum.url, PAUSED)

    with a_quorum(3, 2, 3, 2, "--maxmemory", "64mb", redis_cluster=redis_cluster) as quorum:
        asyncio.run(fill_and_ask_doctor(quorum.master(0)))
