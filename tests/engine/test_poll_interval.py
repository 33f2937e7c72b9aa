"""In a large cluster, each process polls less often."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.engine.groups import maintenance as groups
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata import workers
from redbroker.engine.metadata.list_copy import whole_list_s
from redbroker.engine.poll_interval import compute_interval_multiplier
from redbroker.engine.redis import subscriber
from redbroker.engine.redis.replica_counts import ReplicaCounts
from redbroker.engine.transactions import maintenance as transactions
from redbroker.settings.config import Settings
from tests.support.background import running
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def settings(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> Settings:
    """Without the stretch, polls would be frequent. With it, there are none."""
    monkeypatch.setattr(workers, "compute_interval_multiplier", lambda count: 10_000)
    monkeypatch.setattr(subscriber, "PING_S", 0.05)
    return Settings(storage_url=valkey.url, metadata_refresh_ms=100, worker_timeout_ms=60_000)


def test_only_hundreds_of_workers_wait_longer_and_not_without_limit() -> None:
    assert [compute_interval_multiplier(count) for count in (0, 250, 500, 1_000, 9_000)] == [1, 1, 2, 4, 4]
    assert whole_list_s(10_000, 1_000) == 16 * whole_list_s(10_000, 250)


async def test_notifications_replace_the_polls(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_engine(settings) as engine, running(engine.security.run):
        await engine.topics.create("orders", 1)
        await until(lambda: engine.topics._current_multiplier > 1)
        await asyncio.sleep(0.3)
        engine.changes.changed()
        await engine.changes.wait()
        calls: list[object] = []

        async def count(*arguments: object, **keywords: object) -> None:
            calls.append(arguments)

        monkeypatch.setattr(engine.topics, "reload", count)
        monkeypatch.setattr(engine.security, "load", count)
        monkeypatch.setattr(subscriber.MessageConnection, "write", lambda *arguments: calls.append(arguments))
        waiting = asyncio.create_task(engine.changes.wait())
        await asyncio.sleep(0.4)
        assert (calls, waiting.done()) == ([], False)
        for part in (engine.topics, engine.security, engine.changes):
            part.changed()
        await until(lambda: len(calls) == 2 and waiting.done())


async def test_the_lists_are_read_less_often(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in ((groups, "REFRESH_S"), (transactions, "REFRESH_S"), (transactions, "ROUND_S")):
        monkeypatch.setattr(module, name, 0.02)
    async with open_engine(settings.model_copy(update={"group_tend_ms": 20})) as engine:
        await engine.workers.register("127.0.0.1", 1)
        reads = [AsyncMock(return_value={}), AsyncMock(return_value={})]
        for part, read in zip((engine.groups, engine.transactions), reads, strict=True):
            monkeypatch.setattr(part, "refresh_list", read)
        await asyncio.sleep(0.3)
        assert max(read.call_count for read in reads) <= 1


async def test_the_masters_are_read_less_often_only_in_a_redis_cluster(settings: Settings) -> None:
    single = Mock(cluster=False, topology_check=AsyncMock())
    cluster = Mock(cluster=True, topology_check=AsyncMock())
    counts = [
        ReplicaCounts(each, MetaKeys("rb"), settings.model_copy(update={"replicas": 0}), Mock())
        for each in (single, cluster)
    ]
    counts[0].interval_multiplier = counts[1].interval_multiplier = lambda: 10_000
    async with running(counts[0].run), running(counts[1].run):
        await until(lambda: single.topology_check.poll.call_count >= 2)
    assert not cluster.topology_check.poll.called


async def test_a_worker_notices_with_its_heartbeat_that_redis_was_emptied(settings: Settings, valkey: Server) -> None:
    async with open_engine(settings) as engine:
        await engine.topics.create("orders", 1)
        await engine.workers.register("127.0.0.1", 1)
        await until(lambda: engine.topics._current_multiplier > 1)
        await asyncio.sleep(0.3)
        valkey.command("FLUSHALL")
        await until(lambda: engine.topics.losses or not engine.topics.all())
