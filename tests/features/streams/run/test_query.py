"""Queries of stores: from the app, from another process without a topology, and without a server."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import pytest

from redbroker import RedBroker, WindowedKey, hopping, session, sliding, tumbling
from redbroker.base.errors import KafkaError
from redbroker.features.streams.plan.windows import Windows
from redbroker.features.streams.run.operators.process import KeyContext
from redbroker.wire.partitioner import choose_partition
from tests.support.servers import Server
from tests.support.streams import until_settled

pytestmark = pytest.mark.slow


S = timedelta(seconds=1)


@dataclass
class User:
    name: str


def shop(storage: str | None = None) -> RedBroker:
    app = RedBroker(storage, application_id="shop")
    orders = app.stream("orders", partitions=4)
    orders.group_by_key().aggregate(lambda: 0, lambda order, total: total + order["cents"], store="spend")
    app.table("users", value=User, partitions=2)
    return app


async def test_a_process_without_topology_reads_what_others_have_stored(valkey: Server) -> None:
    async with shop(valkey.url) as app, RedBroker(valkey.url, application_id="shop") as other:
        for number in range(50):
            await app.send("orders", {"cents": number}, key=f"u{number % 25}")
        await app.send("users", User("Ann"), key="u1")
        await until_settled(app)
        expected = {f"u{number}": 25 + 2 * number for number in range(25)}
        for each in (app, other):
            spend = each.query("spend")
            assert await spend.get("u3") == 31
            assert await spend.get("u99") is None
            assert await spend.get_many([*expected, "u99"]) == expected
            assert {key: value async for key, value in spend.items()} == expected
        assert await app.query("users").get("u1") == User("Ann")
        assert await other.query("users").get("u1") == {"name": "Ann"}
        with pytest.raises(KafkaError, match=r"shop has no store 'spent' for queries; did you mean spend\?"):
            await other.query("spent").get("u1")
    async with RedBroker(valkey.url, application_id="shup") as other:
        with pytest.raises(KafkaError, match=r"No stream application 'shup' has run; did you mean shop\?"):
            await other.query("spend").get("u1")


async def test_the_state_of_a_function_is_read() -> None:
    app = RedBroker(application_id="shop")

    def collect(value: str, ctx: KeyContext) -> None:
        ctx.state = [*(ctx.state or []), value]

    app.stream("orders").process(collect, store="seen")
    async with app.test() as t:
        await t.send("orders", "tea", key="u1")
        await t.send("orders", "milk", key="u1")
        assert await app.query("seen").get("u1") == ["tea", "milk"]
        assert [each async for each in app.query("seen").items()] == [("u1", ["tea", "milk"])]


async def test_a_key_in_a_partition_of_the_clients_choice_is_found() -> None:
    app = shop()
    async with app.test() as t:
        elsewhere = (choose_partition(b"u1", 4) + 1) % 4
        await app.send_bytes("orders", b'{"cents": 7}', key=b"u1", partition=elsewhere)
        await t.settle()
        assert await app.query("spend").get("u1") == 7
        assert await app.query("spend").get_many(["u1", "u2"]) == {"u1": 7}
        assert [each async for each in app.query("spend").items()] == [("u1", 7)]


@pytest.mark.parametrize(
    "windows",
    [tumbling(S, grace="0s"), hopping(2 * S, S, grace="0s"), sliding(S, grace="0s"), session(S, grace="0s")],
    ids=str,
)
@pytest.mark.virtual_time
async def test_a_query_returns_the_windows_that_the_operation_has_put_out(windows: Windows) -> None:
    app = RedBroker(application_id="shop")
    visits = app.stream("visits", partitions=2, timestamp=lambda visit: visit)
    app.topic("counts", key=WindowedKey, value=int)
    counts = visits.group_by_key().windowed_by(windows, retention=timedelta(days=1)).count(store="visits")
    counts.to("counts")
    async with app.test() as t:
        for ms in (1_000, 1_500, 3_000, 9_000, 9_100):
            for key in ("u1", "u2", "u3"):
                await t.send("visits", ms, key=key)
        latest = {record.key: record.value for record in await t.records("counts")}
        expected = {key: count for key, count in latest.items() if count is not None}
        query = app.query("visits")
        assert {key: count async for key, count in query.items()} == expected
        assert await query.get_many(expected) == expected
        of_key = {key: count for key, count in expected.items() if key.key == "u1"}
        assert len(of_key) >= 3
        assert await query.windows("u1") == of_key
        assert list(await query.windows("u1")) == sorted(of_key)
        assert await query.windows("u1", 2_000, 9_000) == {
            key: count for key, count in of_key.items() if 2_000 <= key.start_ms <= 9_000
        }
        assert await query.get(WindowedKey("u1", 7, 1_007)) is None
        with pytest.raises(TypeError, match="Its keys are windows"):
            await query.get("u1")


async def test_the_results_of_closed_windows_are_read_by_another_process(valkey: Server) -> None:
    app, other = (RedBroker(valkey.url, application_id="visits") for _ in range(2))
    visits = app.stream("visits", partitions=2).group_by_key().windowed_by(tumbling(S, grace="0s")).final().count()
    visits.to_table(store="closed")
    closed = other.query("closed")  # before the app has a connection, as in a module of a web service
    async with app, other:
        for ms in (0, 1, 5000):
            await app.send("visits", 1, key="u1", timestamp_ms=ms)
        await until_settled(app)
        assert await closed.get(WindowedKey("u1", 0, 1000)) == 2
        assert [each async for each in closed.items()] == [(WindowedKey("u1", 0, 1000), 2)]
        with pytest.raises(TypeError, match="not str"):
            await closed.get("u1")


def test_blocking_queries_in_a_synchronous_test_and_its_handlers() -> None:
    app = shop()
    app.stream("clicks").group_by_key().windowed_by(tumbling("1d", grace="0s")).count(store="days")
    spend = app.query("spend").blocking
    answers = []

    @app.topic("requests", value=str).subscribe(group="answers")
    def answer(user: str) -> None:
        answers.append(spend.get(user))

    with app.test() as t:
        t.send("orders", {"cents": 5}, key="u1")
        t.send("clicks", 1, key="u1", timestamp_ms=0)
        t.send("requests", "u1")
        assert answers == [5]
        assert spend.get_many(user for user in ("u1", "u2")) == {"u1": 5}
        assert spend.get_each(["u2", "u1"]) == [None, 5]
        days = app.query("days").blocking
        assert days.windows("u1") == dict(days.items()) == {WindowedKey("u1", 0, 86_400_000): 1}
        assert days.windows("u1", first_ms=1) == {}


async def test_blocking_queries_start_a_reader_that_does_not_run(valkey: Server) -> None:
    expected = {f"u{number}": number for number in range(5_000)}  # more than a page in each partition
    async with shop(valkey.url) as app:
        await asyncio.gather(*(app.send("orders", {"cents": cents}, key=user) for user, cents in expected.items()))
        await until_settled(app)
        with pytest.raises(RuntimeError, match="`await` the call"):
            app.query("spend").blocking.get("u1")
        assert await asyncio.to_thread(app.query("spend").blocking.get, "u1") == 1
    reader = RedBroker(valkey.url, application_id="shop")
    items = reader.query("spend").blocking.items()
    first_item = await asyncio.to_thread(next, items)
    async with reader:  # the reader moves to this event loop in the middle of the iteration
        assert dict([first_item, *await asyncio.to_thread(list, items)]) == expected


async def test_a_table_of_final_windows_says_how_to_read_it() -> None:
    app = RedBroker(application_id="shop")
    visits = app.stream("visits", partitions=1, timestamp=lambda ms: ms)
    visits.group_by_key().windowed_by(tumbling("1s", grace="0s")).final().count(store="open").to_table(store="closed")
    async with app.test() as t:
        for ms in (1_000, 1_500, 3_000):
            await t.send("visits", ms, key="u1")
        query = app.query("closed")
        with pytest.raises(TypeError, match=r"Fix: use get\(WindowedKey\(key, start_ms, end_ms\)\) .* or items"):
            await query.windows("u1")
        window = WindowedKey("u1", 1_000, 2_000)
        assert await query.get(window) == 2
        assert [item async for item in query.items()] == [(window, 2)]
        assert await app.query("open").windows("u1") == {WindowedKey("u1", 3_000, 4_000): 1}
