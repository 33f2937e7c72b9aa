"""What a seek says about records that are gone, and when it says nothing."""

import time

import pytest

from redbroker.admin.group_plans import plan_seek
from redbroker.admin.moments import format_zoned_time
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.positions import Position
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from tests.support.engines import engine_on
from tests.support.servers import Server
from tests.support.unread import DAY_S, commit, put

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

ASK_FOR_DELETED = [*map(Position.parse, ["start", "0", "9", "-15"]), Position("shift", -15)]
ASK_FOR_STORED = [*map(Position.parse, ["end", "10", "-5", "-0"]), Position("shift", -5), Position("shift", 5)]


async def test_a_seek_warns_only_if_it_asks_for_deleted_records(valkey: Server) -> None:
    async with engine_on(valkey) as engine:
        cluster = OverRedis(engine, ADMIN_EXTENSIONS)
        topic = await engine.topics.create("orders", 2)
        await put(engine, topic, 10, age_s=20 * DAY_S)
        await put(engine, topic, 10, age_s=2 * DAY_S)
        await put(engine, topic, 10, age_s=20 * DAY_S, partition=1)
        await commit(engine, 20)
        await commit(engine, 10, partition=1)

        async def list_warnings(position: Position, *selectors: str) -> list[str]:
            return (await plan_seek(cluster, "billing", position, selectors)).warnings

        old_time = Position("time", round((time.time() - 30 * DAY_S) * 1000))
        recent_time = Position("time", round((time.time() - DAY_S) * 1000))
        for position in (old_time, *ASK_FOR_DELETED):
            assert await list_warnings(position) == []  # also before the creation of the topic

        await cluster.delete_records(topic, {0: 10})
        [(_, oldest_ms, _)] = await engine.log.find_time([(topic, 0, 0)])  # type: ignore[misc]
        for position in (old_time, *ASK_FOR_DELETED):
            [warning] = await list_warnings(position)
            assert (
                f"deleted up to 10 records from before {format_zoned_time(oldest_ms)}. The group gets only" in warning
            )
            assert await list_warnings(position, "orders:1") == []
        for position in (recent_time, *ASK_FOR_STORED):
            assert await list_warnings(position) == []

        await cluster.delete_records(topic, {0: 20})
        [warning] = await list_warnings(Position("start"))
        assert "deleted up to 20 records. The group gets only" in warning
