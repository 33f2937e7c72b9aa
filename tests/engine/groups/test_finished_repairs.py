"""A finished repair stays for its time, and never runs again. One that waits is never lost."""

import asyncio

import pytest

from redbroker import Connection, RedBroker
from redbroker.admin.dead_letters.reruns import plan_rerun, rerun
from redbroker.admin.over_redis import OverRedis
from redbroker.app.handlers.commit import finished_retries
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.retry_topics import choose_retry_topic, format_group_retry_topic, is_rerun_topic
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.maintenance import Maintenance, load_status
from redbroker.engine.groups.owed_topics import remove_owed_topics
from redbroker.engine.keys import GroupKeys
from tests.support.engines import records_in
from tests.support.servers import Server

REPAIRS = "orders.billing.retry-0"


async def serve(url: str, *orders: str) -> list[str]:
    """Send orders, run the group for longer than finished retries stay, and return what it has handled."""
    app = RedBroker(url)
    handled = list[str]()

    @app.topic("orders", value=str, partitions=1).subscribe(group="billing")
    async def bill(order: str) -> None:
        handled.append(order)

    async with app:
        for order in orders:
            await app.send("orders", order)
        await asyncio.sleep(3 * finished_retries.PURGE_S)
    return sorted(handled)


async def repair(connection: Connection, offset: int) -> None:
    cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)
    await cluster.reload_topics()
    plan = await plan_rerun(cluster, "billing", cluster.get_topics()["orders"], 0, offset)
    await rerun(cluster, connection, plan)


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("loss", ["delete group", "delete offsets", "expire"])
async def test_a_group_without_offsets_runs_only_the_repairs_that_wait(valkey: Server, loss: str) -> None:
    await serve(valkey.url, "tea", "milk")
    async with Connection(valkey.url) as connection:
        engine = connection.engine
        await repair(connection, 0)
        assert await serve(valkey.url) == ["tea"]
        await repair(connection, 1)
        assert await records_in(engine, REPAIRS) == 2
        partitions = [TopicPartition("orders", 0), TopicPartition(REPAIRS, 0)]
        if loss == "delete group":
            assert await engine.groups.delete(["billing"]) == [None]
        elif loss == "delete offsets":
            assert await engine.offsets.delete("billing", partitions) == [None, None]
        else:
            await remove_owed_topics(engine.groups, "billing", ["orders"])  # as if only 0.12.0 had run it
            maintenance = Maintenance(engine.groups, engine.offsets, engine.workers, engine.settings, None, engine.lags)
            keys = GroupKeys(engine.settings.key_prefix, "billing")
            status = await load_status(engine.groups, keys, "billing", renew=False, overdue_ms=0)
            await maintenance._delete_old_offsets("billing", status._replace(now_ms=status.now_ms + 8 * 86_400_000))
        assert await engine.offsets.fetch("billing") == {}
    assert await serve(valkey.url) == ["milk", "milk", "tea"]


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize(("retention_ms", "kept_count"), [(60_000, 0), (3_600_000, 1), (-1, 1)])
async def test_a_finished_repair_stays_as_long_as_its_original_can(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, retention_ms: int, kept_count: int
) -> None:
    monkeypatch.setattr(finished_retries, "DEAD_LETTER_RETENTION_MS", 0)
    await serve(valkey.url, "tea")
    async with Connection(valkey.url) as connection:
        await repair(connection, 0)
        await connection.engine.topics.configure("orders", {"retention.ms": retention_ms})
        assert await serve(valkey.url) == ["tea"]
        assert await records_in(connection.engine, REPAIRS) == kept_count


@pytest.mark.parametrize("topic", ["orders.eu", "o" * 240])
def test_only_its_own_topics_have_the_repairs_of_a_group(topic: str) -> None:
    assert is_rerun_topic(choose_retry_topic(topic, "billing", 0), "billing", [topic])
    assert is_rerun_topic(format_group_retry_topic(topic, "billing", 0), "billing", [topic])
    assert not is_rerun_topic(choose_retry_topic(topic, "billing", 1), "billing", [topic])
    assert not is_rerun_topic(choose_retry_topic(topic, "billing", 0), "eu.billing", [topic, "orders"])
