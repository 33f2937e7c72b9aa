"""Inboxes, repairs and traces follow a rename, until the old name runs again."""

import asyncio
from typing import Any

import pytest

from redbroker import Connection, RedBroker
from redbroker.admin.groups import delete_groups
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.renames import load_all_renames
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import KafkaError
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.interface import require_redis
from tests.admin.renaming.test_moving import rename
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


async def create_group(connection: Connection, name: str) -> OverRedis:
    await connection.engine.topics.ensure("orders", 1)
    await connection.engine.offsets.commit(name, [Commit("orders", 0, 0)])
    return OverRedis(require_redis(connection.engine), ADMIN_EXTENSIONS)


async def load_new_names(connection: Connection) -> dict[str, str]:
    return {row["old"]: row["new"] for row in await connection.engine.load_renames()}


async def test_renames_lead_to_the_newest_name_while_that_group_exists(valkey: Server) -> None:
    async with Connection(valkey.url) as connection:
        cluster = await create_group(connection, "a")
        await rename(connection, "a", "b")
        await rename(connection, "b", "c")
        await delete_groups(cluster, ["a", "b"])
        assert await load_new_names(connection) == {"a": "c", "b": "c"}
        await rename(connection, "c", "a")
        assert await load_new_names(connection) == {"b": "a", "c": "a"}
        await delete_groups(cluster, ["a"])
        await create_group(connection, "a")
        assert await load_new_names(connection) == {}


@pytest.mark.parametrize("formerly", [False, "new"])
async def test_a_service_with_the_old_name_is_refused_until_it_says_what_it_means(
    valkey: Server, formerly: Any
) -> None:
    handled: list[str] = []

    def build_app(**options: Any) -> RedBroker:
        app = RedBroker(valkey.url)
        app.topic("orders", value=str, partitions=1).subscribe(group="old", **options)(handled.append)
        return app

    async with Connection(valkey.url) as connection:
        cluster = await create_group(connection, "old")
        await rename(connection, "old", "new")
        async with build_app() as app:
            await app.send("orders", "x")
            await until(lambda: f"formerly={formerly!r}" in str(app.health()["failure"]))
        assert (handled, await load_new_names(connection)) == ([], {"old": "new"})
        async with build_app(formerly=formerly):
            await until(lambda: handled)
            await asyncio.sleep(1)
        assert await load_new_names(connection) == ({"new": "old"} if formerly else {})
        await delete_groups(cluster, ["old"])
        assert await load_new_names(connection) == {}


async def test_a_rename_needs_the_offsets_and_shows_no_hidden_group(valkey: Server) -> None:
    async with Connection(valkey.url) as connection:
        cluster = await create_group(connection, "old")
        with pytest.raises(KafkaError, match="lacks the offsets"):
            await cluster.store_rename("old", "new")
        await rename(connection, "old", "new")
        request = ReportRequest(sees_group=lambda name: name == "old", allows=lambda *_: False)
        assert await load_all_renames(cluster.engine, request) == [{"old": "old", "new": "", "topic": "orders"}]
        assert await load_all_renames(cluster.engine, request._replace(sees_group=lambda _: False)) == []


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_service_that_handles_nothing_ends_the_rename_for_good(valkey: Server, is_deleted: bool) -> None:
    async def run_service() -> None:
        app = RedBroker(valkey.url)

        @app.topic("orders", value=str, partitions=1).subscribe(group="old", formerly=False)
        async def handle(value: str) -> None: ...

        async with app:
            await asyncio.sleep(10)

    async with Connection(valkey.url) as connection:
        cluster = await create_group(connection, "old")
        await run_service()
        await rename(connection, "old", "new")
        if is_deleted:
            await delete_groups(cluster, ["old"])
        assert await load_new_names(connection) == {"old": "new"}
        await run_service()
        assert await load_new_names(connection) == {}
