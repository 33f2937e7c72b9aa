"""A request for all keys takes them, or says that it has not. The referees are the calls and the dead letters."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from redbroker import Admin, Connection, RedBroker, Retry, TopicPartition
from redbroker.admin.groups import load_snapshot
from redbroker.admin.key_requests import list_open_parts, plan_key_request, request_and_wait
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import KafkaError
from redbroker.engine.reports.key_requests import Action
from tests.admin.reports.problems.test_left_behind import find
from tests.admin.reports.test_dead_letters import count
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

KEY_COUNT = 120


@pytest.fixture
async def connection(valkey: Server) -> AsyncIterator[Connection]:
    async with Connection(valkey.url) as connection:
        yield connection


class Shop:
    """The processes of a service in which each key fails."""

    def __init__(self, connection: Connection, retry: Retry | None = None) -> None:
        self.connection = connection
        self.cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)
        self.retry = retry
        self.tried: set[int] = set()

    def build(self) -> RedBroker:
        app = RedBroker(self.connection, service_name="shop")

        @app.topic("orders", key=str, value=int, partitions=4).subscribe(group="billing", retry=self.retry)
        async def bill(number: int) -> None:
            await asyncio.sleep(0.05)
            self.tried.add(number)
            raise KeyError(number)

        return app

    async def fail_all(self, app: RedBroker) -> None:
        await asyncio.sleep(10)
        await asyncio.gather(*(app.send("orders", number, key=f"k{number}") for number in range(KEY_COUNT)))
        await asyncio.sleep(30)

    async def request_all(self, action: Action) -> bool:
        """Return whether the command says that all is done."""
        try:
            plan = await plan_key_request(self.cluster, "billing", action)
        except KafkaError as error:
            assert "whose process has stopped" in error.message
            return False
        return not list_open_parts(await request_and_wait(self.cluster, "billing", plan.request, stall_s=62))


@pytest.mark.parametrize("after_s", [0, 2, 8])
@pytest.mark.parametrize("action", ["give-up", "try-now"])
async def test_no_key_is_left_in_silence_while_another_process_takes_over(
    connection: Connection, action: Action, after_s: float
) -> None:
    shop = Shop(connection, Retry(attempts=5, backoff_s="1h") if action == "try-now" else None)
    async with shop.build() as app:
        async with shop.build():
            await shop.fail_all(app)
        await asyncio.sleep(after_s)
        shop.tried.clear()
        if not await shop.request_all(action):
            await asyncio.sleep(30)
            assert await shop.request_all(action)
        assert len(shop.tried) == KEY_COUNT
        assert await count(connection) == ({("billing.dlq", "billing"): KEY_COUNT} if action == "give-up" else {})


async def test_a_key_keeps_its_error_while_its_service_is_stopped(connection: Connection) -> None:
    shop = Shop(connection)
    async with shop.build() as app:
        await shop.fail_all(app)
    for wait_s in (1, 700):
        await asyncio.sleep(wait_s)
        snapshot = await load_snapshot(shop.cluster, "billing")
        assert snapshot["waiting_key_count"] == KEY_COUNT
        assert "KeyError" in str(snapshot["waiting_keys"][0]["error"])
        [problem] = [problem for problem in await find(connection) if problem["kind"] == "waiting_keys"]
        assert "KeyError" in problem["effect"]


async def test_a_group_that_is_moved_back_has_no_old_errors(connection: Connection) -> None:
    shop = Shop(connection)
    async with shop.build() as app:
        await shop.fail_all(app)
    await asyncio.sleep(700)
    async with Admin(connection) as admin:
        await admin.seek("billing", {TopicPartition("orders", number): 0 for number in range(4)})
    assert not (await load_snapshot(shop.cluster, "billing"))["waiting_keys"]
