"""A dismissal lasts until more of the same happens, and the advice for a reader that has ended fits that reader."""

import asyncio
import time
from collections.abc import AsyncIterator

import pytest

from redbroker import Connection
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.service_facts import load_service_facts
from redbroker.admin.reports.services import build_service_map, load_service_map
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine.keys import GroupKeys
from redbroker.engine.reports.service_reports import Flow, ServiceReport, store_report
from tests.admin.reports.problems import test_left_behind as shop
from tests.engine.groups import test_due as search
from tests.support.command import Result, own_process
from tests.support.crashes import plant_crashes
from tests.support.servers import Server
from tests.support.unread import commit, fall_behind, join

pytestmark = pytest.mark.slow


@pytest.fixture
async def connection(valkey: Server) -> AsyncIterator[Connection]:
    async with Connection(valkey.url) as connection:
        yield connection


async def run(valkey: Server, line: str) -> Result:
    return await asyncio.to_thread(own_process, *line.split(), "--storage", valkey.url)


async def list_problems(connection: Connection) -> list[str]:
    service_map = await load_service_map(connection.engine, ADMIN_EXTENSIONS, ReportRequest())
    return [f"{problem['severity']} {problem['id']}" for problem in service_map["problems"]]


@pytest.mark.parametrize(("option", "next_stop"), [("", "warning"), ("--always", "dismissed")])
async def test_a_dismissed_stop_hides_no_crash(
    valkey: Server, connection: Connection, option: str, next_stop: str
) -> None:
    await search.fill(connection.engine)
    await run(valkey, f"doctor --dismiss stopped:search {option}")
    assert await list_problems(connection) == ["dismissed stopped:search"]
    await search.start(connection.engine, 1, "orders", service="search")
    await search.stop(connection.engine, 1, "orders")
    assert await list_problems(connection) == [f"{next_stop} stopped:search"]
    await plant_crashes(connection.engine, "search", Flow("orders", "search"))
    assert await list_problems(connection) == ["critical crashed:search"]


async def test_a_dismissal_ends_when_a_group_without_members_has_read(valkey: Server, connection: Connection) -> None:
    await fall_behind(connection.engine, configs={})
    await run(valkey, "doctor --dismiss stopped:billing")
    assert await list_problems(connection) == ["dismissed stopped:billing"]
    await commit(connection.engine, 20)
    assert await list_problems(connection) == ["warning stopped:billing"]


async def test_a_known_lag_is_dismissed_for_the_day(valkey: Server, connection: Connection) -> None:
    await fall_behind(connection.engine, configs={})
    await join(connection.engine)
    await run(valkey, "doctor --dismiss behind:billing")
    await commit(connection.engine, 20)
    assert await list_problems(connection) == ["dismissed behind:billing"]
    facts = await load_service_facts(connection.engine, ADMIN_EXTENSIONS)
    tomorrow = facts._replace(now_ms=facts.now_ms + 86_400_000)
    [problem] = build_service_map(tomorrow, [], ReportRequest())["problems"]
    assert problem["severity"] == "warning"


async def test_a_dismissal_is_undone_and_wrong_ones_are_refused(valkey: Server, connection: Connection) -> None:
    await search.fill(connection.engine)
    assert "stopped:search" in (await run(valkey, "doctor --dismiss stopped:serach")).err
    assert "add --dismiss" in (await run(valkey, "doctor --always")).err
    assert "is not dismissed" in (await run(valkey, "doctor --restore stopped:search")).err
    assert "redbroker doctor --restore stopped:search" in (await run(valkey, "doctor --dismiss stopped:search")).out
    await run(valkey, "doctor --restore stopped:search")
    assert await list_problems(connection) == ["warning stopped:search"]


async def test_a_look_that_was_never_closed_comes_after_an_older_crash(valkey: Server, connection: Connection) -> None:
    await fall_behind(connection.engine, configs={})
    await plant_crashes(connection.engine, "billing", Flow("orders", "billing"))
    await join(connection.engine, "ann-debug")
    valkey.command("ZADD", GroupKeys("rb", "ann-debug").beats, 1, "ann")
    assert await list_problems(connection) == ["critical crashed:billing", "warning crashed:ann-debug"]


@pytest.mark.parametrize(("process", "kind"), [("host:1", "behind"), ("host:2", "crashed")])
async def test_a_member_with_a_renewed_session_lives_if_its_process_reports(
    valkey: Server, connection: Connection, process: str, kind: str
) -> None:
    await search.fill(connection.engine)
    await search.start(connection.engine, 1, "orders")
    await store_report(connection.engine.activity, "id", ServiceReport("shop", "sdk", process, {}))
    valkey.command("ZADD", GroupKeys("rb", "search").beats, f"{int(time.time() + 600)}000.5", "1-orders")
    assert [problem["kind"] for problem in await shop.find(connection)] == [kind]


async def test_the_command_for_a_retired_stream_application_works(valkey: Server, connection: Connection) -> None:
    await connection.engine.topics.create("orders", 1)
    await shop.send(connection, b"1")
    await shop.run(shop.build_stream(valkey.url), connection, 1)
    await shop.send(connection, b"1", shop.days_ago(1))
    [problem] = await shop.find(connection)
    assert not problem["fix"]
    assert (await run(valkey, problem["remedy"].split("`")[1].removeprefix("redbroker ") + " --yes")).code == 0
    assert await list_problems(connection) == []
