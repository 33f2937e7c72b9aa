"""Work that a group has passed stays on the list after its process has ended, until it is repaired or accepted."""

import asyncio
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Literal

import pytest

from redbroker import Connection, Producer, RedBroker, tumbling
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.dismissals import store_dismissal
from redbroker.admin.reports.problem_rows import Problem, select_pressing
from redbroker.admin.reports.services import load_service_map
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules.skipped_events import Ledger
from tests.admin.reports.test_dead_letters import bury, dismiss, failure_of
from tests.support.command import own_process
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

DAY_MS = 86_400_000


@dataclass
class Paid:
    type: Literal["paid"] = "paid"


@dataclass
class Returned:
    type: Literal["returned"] = "returned"


@pytest.fixture
async def connection(valkey: Server) -> AsyncIterator[Connection]:
    async with Connection(valkey.url) as connection:
        await connection.engine.topics.create("orders", 1)
        yield connection


def days_ago(days: float) -> int:
    return int(time.time() * 1000 - days * DAY_MS)


async def find(connection: Connection, **permissions: Any) -> list[Problem]:
    service_map = await load_service_map(connection.engine, ADMIN_EXTENSIONS, ReportRequest(**permissions))
    return select_pressing(service_map["problems"])


async def accept(connection: Connection, problem: Problem, *, always: bool = False) -> None:
    await store_dismissal(connection.engine, problem["id"], [problem], always=always)
    assert await find(connection) == []


async def send(connection: Connection, value: bytes, time_ms: int | None = None, key: bytes | None = b"ann") -> None:
    async with Producer(connection) as producer:
        await producer.send("orders", value, key=key, timestamp_ms=time_ms)


async def run(app: RedBroker, connection: Connection, end_offset: int) -> None:
    """Run an app until the group `shop` has committed an offset."""

    async def has_committed() -> bool:
        commits = await connection.engine.offsets.fetch("shop")
        return any(commit.offset == end_offset for commit in commits.values())

    async with app:
        await until(has_committed)


async def test_dead_letters_blame_only_their_source_and_name_a_group_that_is_gone(connection: Connection) -> None:
    await connection.engine.topics.create("refunds", 1)
    await connection.engine.offsets.commit("shop", [Commit("orders", 0, 0), Commit("refunds", 0, 0)])
    await connection.engine.offsets.commit("search", [Commit("orders", 0, 0)])
    await bury(connection, "parked", "shop", "gone")
    [problem] = await find(connection)
    assert problem["readers"] == [{"group": "gone", "topic": "orders"}, {"group": "shop", "topic": "orders"}]
    links = (await load_service_map(connection.engine, ADMIN_EXTENSIONS, ReportRequest()))["links"]
    assert [(link["group"], link["topic"]) for link in links if link["problem"]] == [("shop", "orders")]
    assert "orders" not in str(await find(connection, sees_topic=lambda name: name != "orders"))
    await dismiss(connection, "parked", 0, 1)
    assert await find(connection) == []


async def test_the_oldest_open_dead_letter_gives_the_beginning_and_the_time_left(connection: Connection) -> None:
    await connection.engine.topics.configure("orders", {"retention.ms": DAY_MS})
    await connection.engine.topics.create("parked", 1, configs={"retention.ms": str(30 * DAY_MS)})
    times_ms = [days_ago(27.5), days_ago(1)]
    async with Producer(connection) as producer:
        for time_ms in times_ms:
            await producer.send("parked", b"x", headers=failure_of("shop"), timestamp_ms=time_ms)
    [problem] = await find(connection)
    assert (problem["count"], problem["since_ms"]) == (2, times_ms[0])
    assert "Retention deletes the oldest in 2 d" in problem["effect"]
    await dismiss(connection, "parked", 0)
    [problem] = await find(connection)
    assert (problem["count"], problem["since_ms"]) == (1, times_ms[1])
    assert "Retention" not in problem["effect"]


async def test_dead_letters_that_a_group_consumes_can_be_accepted_for_always(connection: Connection) -> None:
    await bury(connection, "parked", "shop")
    await accept(connection, *await find(connection))
    await bury(connection, "parked", "shop")
    await connection.engine.offsets.commit("tickets", [Commit("parked", 0, 2)])
    [problem] = await find(connection)
    assert "left to group tickets, dismiss this problem with --always" in problem["remedy"]
    assert "--set retention.ms=31d" in problem["remedy"]
    await accept(connection, problem, always=True)
    await bury(connection, "parked", "shop")
    assert await find(connection) == []


def build_shop(url: str, declared: Any, *handled: Any) -> RedBroker:
    app = RedBroker(url, service_name="shop")
    group = app.topic("orders", key=str, value=declared).group("shop")

    async def handle(event: Any) -> None: ...

    for event_type in handled:
        group.on(event_type)(handle)
    return app


async def test_unexpected_events_are_a_problem_until_they_are_resent(valkey: Server, connection: Connection) -> None:
    sent_ms = days_ago(0)
    await send(connection, b'{"type": "returned"}', sent_ms)
    await run(build_shop(valkey.url, Paid, Paid), connection, 1)
    [problem] = await find(connection)
    assert (problem["id"], problem["count"], problem["since_ms"]) == ("unexpected_events:shop", 1, sent_ms)
    assert await find(connection, sees_topic=lambda _: False) == []

    async def has_ended() -> bool:
        return not await find(connection)

    async with build_shop(valkey.url, Paid | Returned, Paid, Returned):
        await asyncio.to_thread(own_process, *problem["fix"].split()[1:], "--yes", "--storage", valkey.url)
        await until(has_ended)


async def test_deleted_events_stay_listed_and_declared_ones_never_are(valkey: Server, connection: Connection) -> None:
    await send(connection, b'{"type": "returned"}')
    await run(build_shop(valkey.url, Paid | Returned, Paid), connection, 1)
    assert await find(connection) == []
    await send(connection, b'{"type": "lost"}')
    await run(build_shop(valkey.url, Paid | Returned, Paid), connection, 2)
    await connection.engine.log.trim([(connection.engine.topics.all()["orders"], 0, 2)])
    [problem] = await find(connection)
    assert problem["effect"].endswith("1 event of orders: 'lost'. They have been deleted from the topic since.")
    assert not problem["fix"]
    await accept(connection, problem)


async def test_undecodable_records_add_up_over_restarts(valkey: Server, connection: Connection) -> None:
    async def handle(number: int) -> None: ...

    for count in (1, 2):
        app = RedBroker(valkey.url)
        app.topic("orders", value=int).subscribe(group="shop", undecodable="skip")(handle)
        await send(connection, b"no number")
        await run(app, connection, count)
        [problem] = await find(connection)
        assert (problem["id"], problem["count"]) == ("skipped_records:shop", count)
        await accept(connection, problem)


def build_stream(url: str, grace: str = "0s", late: str | None = None) -> RedBroker:
    app = RedBroker(url, service_name="shop", application_id="shop")
    orders = app.stream("orders", key=str, value=int, on_failure="skip")
    orders.group_by_key().windowed_by(tumbling("1h", grace=grace), late=late).count()
    return app


async def test_a_stream_lists_late_and_failed_records_over_restarts(valkey: Server, connection: Connection) -> None:
    for count in (1, 2):
        await send(connection, b"1")
        await send(connection, b"1", days_ago(1))
        await send(connection, b"no number")
        await run(build_stream(valkey.url), connection, 3 * count)
        counts = {problem["id"]: problem["count"] for problem in await find(connection)}
        assert counts == {"late_records:shop": count, "skipped_records:shop": count}


@pytest.mark.parametrize("remedy", [{"grace": "2d"}, {"late": "late-orders"}])
async def test_records_that_are_kept_or_have_no_key_are_no_loss(
    valkey: Server, connection: Connection, remedy: dict[str, str]
) -> None:
    await send(connection, b"1")
    await send(connection, b"1", days_ago(1))
    await send(connection, b"1", key=None)
    await run(build_stream(valkey.url, **remedy), connection, 3)
    assert await find(connection) == []


@pytest.mark.parametrize(("ages_days", "counts"), [([8], []), ([12, 6], [2]), ([90, 1], [1])])
async def test_a_count_ends_after_a_week_without_more(
    connection: Connection, ages_days: list[int], counts: list[int]
) -> None:
    ledger = Ledger()
    for age_days in ages_days:
        ledger.count_drops("late", 1, days_ago(age_days))
    await connection.engine.offsets.commit("shop", [Commit("orders", 0, 0, metadata=ledger.encode())])
    assert [problem["count"] for problem in await find(connection)] == counts
