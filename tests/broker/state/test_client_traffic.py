"""What a worker reports about its Kafka clients."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from redbroker.app.wiring.engine import open_in_memory
from redbroker.broker.session import ANONYMOUS
from redbroker.broker.state.client_traffic import USER_CLIENTS_MAX, ClientTraffic
from redbroker.broker.state.connection_state import ConnectionState
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.reports.service_reports import Flow, ServiceReport, load_reports
from redbroker.settings.config import Settings

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.fixture
async def engine() -> AsyncIterator[Engine]:
    loop = asyncio.get_running_loop()
    async with open_in_memory(Settings(), lambda: 1_700_000_000_000 + int(loop.time() * 1000)) as engine:
        yield engine


@pytest.fixture
async def traffic(engine: Engine) -> AsyncIterator[ClientTraffic]:
    await engine.topics.ensure("orders")
    traffic = ClientTraffic(engine)
    task = asyncio.create_task(traffic.run())
    yield traffic
    task.cancel()


async def load(engine: Engine) -> dict[str, ServiceReport]:
    reports = await load_reports(engine.activity, "processes")
    return {seen.report.service: seen.report for seen in reports}


async def test_a_client_runs_while_it_is_connected(engine: Engine, traffic: ClientTraffic) -> None:
    client = ConnectionState()
    written = traffic.begin_writing(client, "User:shop", "rdkafka")
    for second in range(60):
        written["orders"] += 10
        traffic.count_commits(
            client, "User:shop", "rdkafka", "billing", [Commit("orders", 0, 900 + 4 * second, -1, "")]
        )
        await asyncio.sleep(1)
    reports = await load(engine)
    assert reports["shop"].rates == {Flow("orders"): pytest.approx(10, rel=0.1)}
    assert reports["billing"].rates == {Flow("orders", "billing"): pytest.approx(4, rel=0.1)}

    await asyncio.sleep(60)
    assert not (await load(engine))["shop"].has_stopped
    client.note_lost(by_client=True)
    await asyncio.sleep(10)
    assert (await load(engine))["shop"].has_stopped


async def test_the_sdk_and_too_many_names_are_left_out(engine: Engine, traffic: ClientTraffic) -> None:
    sdk = ConnectionState()
    sdk.is_sdk = True
    traffic.begin_writing(sdk, "User:shop", "web")["orders"] += 1
    for number in range(USER_CLIENTS_MAX + 5):
        traffic.begin_writing(ConnectionState(), ANONYMOUS, f"{number}th")["orders"] += 1
    traffic.begin_writing(ConnectionState(), "User:bank", "")["orders"] += 1
    await asyncio.sleep(8)
    assert (await load(engine)).keys() == {"bank", *(f"{number}th" for number in range(USER_CLIENTS_MAX))}
