"""The list says that writes have stopped exactly if they fail, and keeps a loss after its witness has ended."""

import asyncio
import re
from collections.abc import Iterator

import pytest

from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.problem_list import load_problems
from redbroker.admin.reports.problem_rows import Problem
from redbroker.admin.reports.problems import storage_state
from redbroker.admin.reports.problems.storage_state import count_following_replicas
from redbroker.admin.reports.services import load_service_map
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
from redbroker.engine.log.log import Append
from redbroker.engine.log.survey import LogSurvey
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.slots import key_slot
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.clusters import Cluster, a_cluster
from tests.support.command import own_process
from tests.support.quorum import Quorum, a_quorum
from tests.support.servers import Server, started, wait_until
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def pair() -> Iterator[list[Server]]:
    master = Server()
    with started([master, Server("--replicaof", f"127.0.0.1 {master.port}")]) as servers:
        wait_until(lambda: "state=online" in master.info("slave0"))
        yield servers


@pytest.fixture
def quorum() -> Iterator[Quorum]:
    with a_quorum() as running:
        yield running


async def wait_for(engine: Engine, *expected: str) -> list[Problem]:
    """Return the list as soon as it has exactly these problems, each given as `severity kind`."""
    problems: list[Problem] = []

    async def has_expected() -> bool:
        problems[:] = await load_problems(engine, ADMIN_EXTENSIONS, LogSurvey(engine.log, engine.status))
        return tuple(f"{problem['severity']} {problem['kind']}" for problem in problems) == expected

    try:
        await until(has_expected)
    except TimeoutError:
        pytest.fail(f"the list is {problems}")
    return problems


async def can_write(engine: Engine, topic: Topic) -> bool:
    append = Append.of(topic, 0, build_batch([Record(0, 1_000, None, b"order")]))
    [result] = await engine.log.append([append], acks=-1, timeout_ms=3_000)
    return not isinstance(result, KafkaError)


async def follow(engine: Engine, fix: str) -> str:
    result = await asyncio.to_thread(own_process, *fix.split()[1:], "--storage", engine.settings.storage_url)
    assert result.code in (0, 3), result.err
    return result.out


async def kill_after_snapshot(engine: Engine, master: Server) -> tuple[Topic, list[str]]:
    """Kill a master whose snapshot has one of two records. Return their topic, and the commands in the remedy."""
    orders = await engine.topics.create("orders", 1)
    await until(lambda: can_write(engine, orders))
    master.command("SAVE")
    assert await can_write(engine, orders)
    master.kill()
    problems = await load_problems(engine, ADMIN_EXTENSIONS, LogSurvey(engine.log, engine.status))
    [problem] = [problem for problem in problems if problem["kind"] == "redis_down"]
    return orders, re.findall("`(.*?)`", problem["remedy"])


async def assert_nothing_lost(engine: Engine, orders: Topic, new_master: Server, old_master: Server) -> None:
    await until(lambda: old_master.info("role") == "slave" and old_master.info("master_link_status") == "up")
    assert new_master.command("XLEN", "rb:{orders:0}:log") == 2
    await until(lambda: can_write(engine, orders))
    assert new_master.command("XLEN", "rb:{orders:0}:log") > 2
    await wait_for(engine)


@pytest.mark.parametrize("names_replica", [True, False], ids=["both in the URL", "only the master"])
async def test_the_remedy_for_a_master_without_its_file_keeps_all_records(
    pair: list[Server], names_replica: bool
) -> None:
    master, replica = pair
    both = Settings(storage_url=f"{master.url},{replica.address}")
    async with open_engine(both if names_replica else Settings(storage_url=master.url)) as engine:
        orders, (promote, option) = await kill_after_snapshot(engine, master)
        replica.command(*promote.split())
        master.options = tuple(option.replace("HOST PORT", f"127.0.0.1 {replica.port}").split())
        master.start()
        if names_replica:
            await assert_nothing_lost(engine, orders, replica, master)
        else:
            assert not await can_write(engine, orders)
            async with open_engine(both) as restarted:
                await assert_nothing_lost(restarted, orders, replica, master)


@pytest.fixture
def two_shards() -> Iterator[Cluster]:
    """One master is no majority, so no replica takes over by itself."""
    with a_cluster(2, 1, "--cluster-node-timeout", "5000", "--cluster-require-full-coverage", "no") as cluster:
        yield cluster


async def test_the_remedy_for_a_master_without_its_file_keeps_all_records_in_a_cluster(two_shards: Cluster) -> None:
    master = two_shards.master_of(key_slot(b"{orders:0}"))
    replica = two_shards.replica_of(master)
    async with open_engine(Settings(storage_url=two_shards.url)) as engine:
        orders, [promote] = await kill_after_snapshot(engine, master)
        replica.command(*promote.split())
        master.start()
        await assert_nothing_lost(engine, orders, replica, master)


async def test_a_start_without_that_promotion_loses_the_records_of_the_replica(pair: list[Server]) -> None:
    master, replica = pair
    async with open_engine(Settings(storage_url=master.url)) as engine:
        await kill_after_snapshot(engine, master)
        master.start()
        await until(lambda: replica.command("XLEN", "rb:{orders:0}:log") == 1)


async def test_a_lost_replica_is_critical_while_any_topic_needs_it(pair: list[Server]) -> None:
    master, replica = pair
    async with open_engine(Settings(storage_url=master.url)) as engine:
        orders = await engine.topics.create("orders", 1)
        clicks = await engine.topics.create("clicks", 1, {"min.insync.replicas": 1})
        payments = await engine.topics.create("payments", 1, {"min.insync.replicas": 2})
        await wait_for(engine)
        replica.kill()
        [problem] = await wait_for(engine, "critical replica_missing")
        assert problem["sentence"] == f"Writes have stopped: Redis at {master.address} lacks 1 replica"
        assert "except those to topic clicks" in problem["effect"]
        assert not await can_write(engine, orders)
        assert await can_write(engine, clicks)
        report = await follow(engine, "redbroker doctor")
        assert "if they were removed" in report
        assert "replicas are connected" not in report

        await follow(engine, problem["fix"])
        await engine.topics.reload()
        [problem] = await wait_for(engine, "critical replica_missing")
        assert problem["sentence"].startswith("Writes to topic payments have stopped")
        assert await can_write(engine, orders)
        assert not await can_write(engine, payments)

        await follow(engine, problem["fix"])
        await wait_for(engine, "warning replica_missing")
        assert await can_write(engine, engine.topics.all()["payments"])
        replica.start()
        await wait_for(engine)


async def test_a_replica_is_not_missing_before_its_first_acknowledgement(pair: list[Server]) -> None:
    async with open_engine(Settings(storage_url=pair[0].url, replicas=1, min_insync_replicas=1)) as engine:
        [master] = (await storage_state.load_storage_state(engine, ADMIN_EXTENSIONS)).masters
        assert master.copies.in_sync == 2


async def test_a_frozen_replica_is_missing(pair: list[Server]) -> None:
    master, replica = pair
    async with open_engine(Settings(storage_url=master.url)) as engine:
        orders = await engine.topics.create("orders", 1)
        replica.stop()
        [problem] = await wait_for(engine, "critical replica_missing")
        assert problem["since_ms"] is not None
        assert not await can_write(engine, orders)
        assert problem["sentence"] in await follow(engine, "redbroker doctor")
        replica.cont()
        await wait_for(engine)


async def test_a_promoted_replica_lacks_one_of_its_own(pair: list[Server]) -> None:
    master, replica = pair
    async with open_engine(Settings(storage_url=master.url)) as engine:
        orders = await engine.topics.create("orders", 1)
        assert await can_write(engine, orders)
    master.kill()
    replica.command("REPLICAOF", "NO", "ONE")
    async with open_engine(Settings(storage_url=replica.url)) as engine:
        await wait_for(engine, "critical replica_missing")
        assert not await can_write(engine, orders)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ("online,offset=9,lag=2", (1, None)),
        ("online,offset=9,lag=3", (0, 3)),
        ("online,offset=0,lag=0", (0, None)),
        ("wait_bgsave,offset=0,lag=0", (0, None)),
    ],
)
def test_a_replica_counts_only_while_it_acknowledges(fields: str, expected: tuple[int, int | None]) -> None:
    info = {"slave0": f"ip=127.0.0.1,port=1,state={fields}", "master_repl_offset": "9"}
    assert count_following_replicas(info) == expected


async def test_with_voters_a_lost_copy_is_critical_only_if_writes_need_it(quorum: Quorum) -> None:
    async with open_engine(Settings(storage_url=quorum.url)) as engine:
        orders = await engine.topics.create("orders", 1)
        first, second = await asyncio.to_thread(quorum.replicas)
        first.kill()
        await wait_for(engine, "warning voters")
        await until(lambda: can_write(engine, orders))
        payments = await engine.topics.create("payments", 1, {"min.insync.replicas": 3})
        await wait_for(engine, "critical replica_missing", "warning voters")
        assert not await can_write(engine, payments)
        second.kill()
        await wait_for(engine, "critical voters")


async def test_an_emptied_redis_is_listed_until_that_is_accepted() -> None:
    with Server() as server:
        for _ in range(2):
            async with open_engine(Settings(storage_url=server.url)) as engine:
                await engine.topics.create("orders", 1)
                await engine.topics.reload()
                server.command("FLUSHALL")
                await engine.topics.reload()
            async with open_engine(Settings(storage_url=server.url)) as engine:
                [problem] = await wait_for(engine, "critical redis_lost_data")
                assert problem["since_ms"] is not None
                await follow(engine, "redbroker doctor --dismiss redis_lost_data")
                await wait_for(engine, "dismissed redis_lost_data")


async def test_neither_a_log_that_opens_late_nor_the_deletion_of_all_topics_is_a_loss() -> None:
    with Server() as server:
        async with open_engine(Settings(storage_url=server.url)) as engine:
            orders = await engine.topics.create("orders", 1)
            server.command("DEL", *server.command("KEYS", "*{orders:0}*"))
            assert await can_write(engine, orders)
            await wait_for(engine)
            await engine.topics.delete("orders")
            await engine.topics.reload()
            await wait_for(engine)


async def test_a_master_that_hangs_is_named_and_a_pause_costs_no_map() -> None:
    with Server() as server:
        async with open_engine(Settings(storage_url=server.url)) as engine:
            await engine.topics.create("orders", 1)
            server.stop()
            await wait_for(engine, "critical redis_down", "unknown unknown")
            asyncio.get_running_loop().call_later(storage_state.WAIT_S + 0.2, server.cont)
            service_map = await load_service_map(engine, ADMIN_EXTENSIONS, ReportRequest())
            assert [topic["name"] for topic in service_map["topics"]] == ["orders"]
