"""Topologies whose tasks would send to themselves: a stream sees each table as of its time, from a backlog too."""

import random
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

import orjson
import pytest

from redbroker import Connection, RedBroker, session, sliding, tumbling
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.positions import Position
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import KafkaError
from redbroker.features.streams.admin.reset import delete_application, reset_application
from redbroker.features.streams.declare.topology import find_plan
from redbroker.features.streams.plan.cutting import list_uncertain_topics
from redbroker.features.streams.run.operators import foreign_key
from redbroker.features.streams.run.operators.copy_sink import CopySink
from redbroker.features.streams.state.records import Records
from tests.support.servers import Server
from tests.support.streams import until_settled

pytestmark = pytest.mark.slow


START_MS = 1_700_000_000_000
KEYS = [f"k{number}" for number in range(5)]
Rows = dict[str, int]


def refer(value: int) -> str | None:
    return KEYS[value % 6] if value % 6 < len(KEYS) else None


def pair(left: int, right: int | None) -> int:
    return (31 * left + 17 * (-1 if right is None else right)) % 1009


def join_rows(left: Rows, right: Rows, how: str = "inner") -> Rows:
    partners = {key: right.get(refer(value) or "") for key, value in left.items()}
    return {key: pair(left[key], partner) for key, partner in partners.items() if partner is not None or how == "left"}


def count_rows(rows: Rows) -> Rows:
    return Counter(group for group in map(refer, rows.values()) if group)


def keep_odd(rows: Rows) -> Rows:
    return {key: value for key, value in rows.items() if value % 2}


def count_groups(table: Any) -> Any:
    return table.group_by(refer).count().filter(lambda count: count > 0)


class Shape(NamedTuple):
    """A table that is made of two others, and the same query over two dicts."""

    build: Callable[[Any, Any], Any]
    query: Callable[[Rows, Rows], Rows]


SHAPES = {
    "inner": Shape(lambda a, b: a.join(b, pair, on=refer), join_rows),
    "left": Shape(lambda a, b: a.join(b, pair, on=refer, how="left"), lambda a, b: join_rows(a, b, "left")),
    "itself": Shape(lambda a, b: a.join(a, pair, on=refer), lambda a, b: join_rows(a, a)),
    "filtered": Shape(
        lambda a, b: a.filter(lambda value: value % 2).join(b, pair, on=refer), lambda a, b: join_rows(keep_odd(a), b)
    ),
    "chain": Shape(
        lambda a, b: a.join(b, pair, on=refer).join(a, pair, on=refer, how="left"),
        lambda a, b: join_rows(join_rows(a, b), a, "left"),
    ),
    "regrouped": Shape(lambda a, b: count_groups(a.join(b, pair, on=refer)), lambda a, b: count_rows(join_rows(a, b))),
    "with its groups": Shape(
        lambda a, b: a.join(count_groups(a), pair, how="left"),
        lambda a, b: {key: pair(value, count_rows(a).get(key)) for key, value in a.items()},
    ),
}


class Event(NamedTuple):
    topic: str
    key: str
    value: int | None
    time_ms: int


def draw_events(seed: int) -> list[Event]:
    """Return changes of `a` and `b`, and `clicks`, in the order of time. Many have the same time."""
    generator = random.Random(seed)
    events = []
    time_ms = START_MS
    for number in range(90):
        time_ms += generator.choice([0, 0, 1, 1000, 100_000])
        topic = generator.choice(["a", "b", "clicks"])
        value = number if topic == "clicks" else generator.choice([None, *range(8)])
        events.append(Event(topic, generator.choice(KEYS), value, time_ms))
    return events


def get_rows(events: list[Event], topic: str, time_ms: int) -> Rows:
    latest = {event.key: event.value for event in events if event.topic == topic and event.time_ms <= time_ms}
    return {key: value for key, value in latest.items() if value is not None}


async def run_backlog(app: RedBroker, events: list[Event]) -> dict[int, Any]:
    """Process events as a backlog, and return the row that each click has got."""
    async with app.test() as t:
        async with t.backlog():
            for topic, key, value, time_ms in events:
                data = None if value is None else orjson.dumps(value)
                await app.send_bytes(topic, data, key=key.encode(), timestamp_ms=time_ms)
        return dict(map(orjson.loads, await t.sent("seen")))


def attach(click: int, row: Any) -> list[Any]:
    return [click, row]


def build_lookup(shape: str, partitions: int = 3, storage: str | None = None) -> RedBroker:
    app = RedBroker(storage, application_id="shop")
    table = SHAPES[shape].build(app.table("a", partitions=partitions), app.table("b", partitions=2))
    app.stream("clicks", partitions=partitions).join(table, attach, how="left").to("seen")
    return app


def look_up_clicks(shape: str, events: list[Event]) -> dict[Any, Any]:
    seen = {}
    for topic, key, click, time_ms in events:
        if topic == "clicks":
            seen[click] = SHAPES[shape].query(get_rows(events, "a", time_ms), get_rows(events, "b", time_ms)).get(key)
    return seen


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("shape", SHAPES)
async def test_a_stream_sees_a_table_as_of_its_time(shape: str, seed: int, caplog: pytest.LogCaptureFixture) -> None:
    events = draw_events(seed)
    assert await run_backlog(build_lookup(shape, partitions=1 + seed), events) == look_up_clicks(shape, events)
    assert "In a replay" not in caplog.text


async def test_a_stream_waits_for_changes_that_are_sent_in_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(foreign_key, "PART_BYTES", 1)
    monkeypatch.setattr(foreign_key, "PAGE", 1)
    monkeypatch.setattr("redbroker.app.testing.app_test.SETTLE_S", 60.0)  # such small chunks need hundreds of commits
    events = [Event("a", key, 0, START_MS) for key in KEYS]
    for number in range(1, 30):
        events.append(Event("b", refer(0) or "", number, START_MS + number))
        events.append(Event("clicks", KEYS[number % 5], number, START_MS + number))
    assert await run_backlog(build_lookup("inner"), events) == look_up_clicks("inner", events)


@pytest.mark.parametrize(
    ("options", "rows"), [({}, [12, 12]), ({"history": "1h"}, [11, 12]), ({"ttl": "10s"}, [12, None])]
)
async def test_the_copy_of_a_table_has_its_history_and_ttl(options: dict[str, Any], rows: list[int | None]) -> None:
    app = RedBroker(application_id="shop")
    table = app.table("a", partitions=1, **options).map(lambda value: {value + 10})
    clicks = app.stream("clicks", partitions=1).join(table, lambda click, row: click, how="left")
    clicks.select_key(lambda click: "k1").join(table, lambda click, row: [click, row and min(row)], how="left").to(
        "seen"
    )
    events = [
        Event("a", "k1", 1, START_MS),
        Event("a", "k1", 2, START_MS + 2000),
        Event("clicks", "k0", 9, START_MS + 3000),
        Event("clicks", "k0", 0, START_MS + 1000),
        Event("clicks", "k0", 1, START_MS + 20_000),
    ]
    seen = await run_backlog(app, events)
    assert [seen[0], seen[1]] == rows
    assert "table_lookup-2-copy" in str(app.topology.describe())


async def test_a_row_leaves_a_join_by_foreign_key_when_it_expires() -> None:
    app = RedBroker(application_id="shop", max_partition_fetch_bytes=1 << 20)
    joined = app.table("a", partitions=1, ttl="10s").join(app.table("b", partitions=1), pair, on=refer)
    app.stream("clicks", partitions=1).join(joined, attach, how="left").to("seen")
    events = [
        Event("b", "k0", 1, START_MS),
        Event("a", "k1", 0, START_MS),
        Event("clicks", "k1", 0, START_MS + 5000),
        Event("clicks", "k1", 1, START_MS + 15_000),
        Event("a", "k2", 0, START_MS + 20_000),
    ]
    assert await run_backlog(app, events) == {0: pair(0, 1), 1: None}


async def test_a_stream_is_joined_with_its_own_count() -> None:
    app = RedBroker(application_id="shop")
    clicks = app.stream("clicks", partitions=3)
    clicks.join(clicks.group_by(refer).count(), attach, how="left").to("seen")
    events = [event for event in draw_events(0) if event.topic == "clicks"]
    expected = {}
    for _, key, click, time_ms in events:
        counted = [event for event in events if event.time_ms <= time_ms and refer(event.value or 0) == key]
        expected[click] = len(counted) or None
    assert await run_backlog(app, events) == expected


def test_tables_alone_get_no_copies_and_declared_names_stay() -> None:
    app = RedBroker(application_id="shop")
    joined = app.table("a").join(app.table("b"), pair, on=refer, store="joined")
    joined.to("results")
    assert "copy" not in str(app.topology.describe())
    declared_names = {node.name for node in app.topology.nodes}

    app.stream("clicks").join(joined, attach, name="attach")
    assert "foreign-join-1-copy" in str(app.topology.describe())
    app.stream("clicks").to_table()
    names = {operation.name for operation in app.topology.describe().operations()}
    copy_names = {f"foreign-join-1-copy{suffix}" for suffix in ("-number", "-sink", "-source", "")}
    assert names - declared_names == {"clicks-source", "attach", "table-1", *copy_names}
    assert list_uncertain_topics(find_plan(app.topology)) == []


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("shape", ["inner", "left"])
async def test_a_response_that_overtakes_the_copy_is_not_lost(
    shape: str, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = CopySink.process

    async def send_as_later(sink: CopySink, records: Records) -> None:
        await send(sink, records._replace(now_ms=[now_ms + 300_000 for now_ms in records.now_ms]))

    monkeypatch.setattr(CopySink, "process", send_as_later)
    events = [event for event in draw_events(seed) if event.topic != "clicks"]
    end_ms = events[-1].time_ms + 600_000
    events += [Event("clicks", key, number, end_ms) for number, key in enumerate(KEYS)]
    assert await run_backlog(build_lookup(shape), events) == look_up_clicks(shape, events)


async def test_a_join_that_fails_behind_a_copy_makes_a_dead_letter() -> None:
    app = RedBroker(application_id="shop")
    orders = app.table("a", partitions=2, dlq="failed")
    joined = orders.join(app.table("b", partitions=2, dlq="failed"), lambda left, right: right // left, on=refer)
    app.stream("clicks", partitions=2).join(joined, attach).to("seen")
    async with app.test() as t:
        await t.send("b", 12, key="k0")
        await t.send("a", 0, key="wrong")
        await t.send("a", 6, key="right")
        await t.send("clicks", 1, key="right")
        assert await t.sent("seen") == [b"[1,2]"]
        [dead_letter] = await t.records("failed")
        assert (dead_letter.key, dead_letter.value) == (b"wrong", b"0")


# --- stored state ------------------------------------------------------------------------------------------------


def build_shop(url: str, *, has_lookup: bool = True, store: str = "counts") -> RedBroker:
    app = RedBroker(url, application_id="shop")
    counts = app.stream("a", partitions=1).group_by_key().count(store=store)
    joined = counts.join(app.table("b", partitions=1), pair, on=refer, store="joined", name="partners")
    if has_lookup:
        app.stream("clicks", partitions=1).join(joined, attach).to("seen")
    return app


async def change_partner(app: RedBroker, value: int) -> bool:
    """Run the app, and check that a stored row follows its partner. Return whether the app has a copy."""
    async with app:
        if value == 1:
            await app.send("a", 0, key="k0")
        await app.send("b", value, key="k1")
        await until_settled(app)
        assert await app.query("joined").get("k0") == pair(1, value)
        return "partners-copy" in str(app.topology.stored)


async def test_an_app_with_state_gets_its_copies_after_a_reset(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    assert not await change_partner(build_shop(valkey.url, has_lookup=False), 1)
    assert "In a replay" not in caplog.text
    app = build_shop(valkey.url)
    assert "partners-copy" in str(app.topology.describe())
    assert not await change_partner(app, 2)
    assert "In a replay, records of shop-partners-response, " in caplog.text
    assert "Lag has the same effect." in caplog.text
    assert (
        "join or merge partners in a task that cannot wait for them. Fix: `redbroker streams reset shop`" in caplog.text
    )

    caplog.clear()
    async with Connection(valkey.url) as connection:
        await reset_application(OverRedis(connection.engine, ADMIN_EXTENSIONS), "shop", Position("start"))
    assert await change_partner(app, 3)
    assert "In a replay" not in caplog.text
    async with Connection(valkey.url) as connection:
        assert await connection.engine.topics.find("shop-partners-copy") is not None
        await delete_application(OverRedis(connection.engine, ADMIN_EXTENSIONS), "shop")
        assert await connection.engine.topics.find("shop-partners-copy") is None
    assert not valkey.command("KEYS", "rb:{s:shop:*")


@pytest.mark.virtual_time
async def test_an_app_keeps_its_copies_through_changes(valkey: Server) -> None:
    for value, has_lookup in enumerate([True, True, False, True], 1):
        assert await change_partner(build_shop(valkey.url, has_lookup=has_lookup), value)


@pytest.mark.virtual_time
async def test_the_copy_of_a_table_that_begins_anew_does_so_too(valkey: Server) -> None:
    await change_partner(build_shop(valkey.url), 1)
    async with build_shop(valkey.url, store="others") as app:
        await app.send("a", 0, key="k2")
        await app.send("b", 5, key="k1")
        await until_settled(app)
        assert {key: row async for key, row in app.query("joined").items()} == {"k0": pair(1, 1), "k2": pair(1, 5)}


@pytest.mark.virtual_time
async def test_a_join_by_foreign_key_that_comes_back_goes_on_with_its_copy(valkey: Server) -> None:
    await change_partner(build_shop(valkey.url), 1)
    app = RedBroker(valkey.url, application_id="shop")
    app.stream("a", partitions=1).group_by_key().count(store="counts")
    async with app:
        await until_settled(app)
    assert await change_partner(build_shop(valkey.url), 2)


def build_groups(url: str, *, has_table: bool = True, has_groups: bool = True, has_lookup: bool = False) -> RedBroker:
    app = RedBroker(url, application_id="shop")
    app.stream("other").to("others")
    if has_table:
        table = app.table("a", partitions=1, history="1h")
    if has_table and has_groups:
        groups = table.group_by(refer, name="groups").count(store="counts")
        groups.join(table, attach, name="attach").to_stream().to_table(store="joined")
        if has_lookup:
            groups.to_stream().join(table, attach, name="look-up").to("seen")
    return app


async def add_row(app: RedBroker, key: str) -> Any:
    """Run the app, add a row to the group `k0`, and return the count of this group with the row `k0`."""
    async with app:
        await app.send("a", 6, key=key)
        await until_settled(app)
        assert "attach-copy" in str(app.topology.stored)
        return await app.query("joined").get("k0")


@pytest.mark.virtual_time
async def test_the_copy_of_a_table_with_history_gets_and_loses_a_lookup(valkey: Server) -> None:
    for number, has_lookup in enumerate([False, True, False]):
        assert await add_row(build_groups(valkey.url, has_lookup=has_lookup), f"k{number}") == [number + 1, 6]


@pytest.mark.virtual_time
@pytest.mark.parametrize("has_table", [False, True])
async def test_a_copy_comes_back_unless_its_table_went_on_without_it(valkey: Server, has_table: bool) -> None:
    await add_row(build_groups(valkey.url), "k0")
    async with build_groups(valkey.url, has_table=has_table, has_groups=False) as app:
        await until_settled(app)
    if has_table:
        with pytest.raises(KafkaError, match="cannot continue with its stored state"):
            await add_row(build_groups(valkey.url), "k1")
    else:
        assert await add_row(build_groups(valkey.url), "k1") == [2, 6]


# --- windows -----------------------------------------------------------------------------------------------------


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    "windows", [tumbling("10s", grace="0s"), sliding("10s", grace="0s"), session("10s", grace="0s")], ids=repr
)
@pytest.mark.parametrize("is_by_foreign_key", [False, True])
async def test_the_copy_of_a_windowed_table_does_not_grow(
    valkey: Server, windows: Any, is_by_foreign_key: bool
) -> None:
    app = RedBroker(valkey.url, application_id="shop")
    counts = app.stream("a", partitions=1).group_by_key().windowed_by(windows).count(store="counts")
    if is_by_foreign_key:
        counts.join(counts, attach, on=lambda window, count: window, name="attach", store="joined")
    else:
        counts.to_stream().repartition().join(counts, attach, name="attach").to_table(store="joined")
    async with app:
        for minute in range(20):
            for _ in range(2):
                await app.send("a", 0, key="k0", timestamp_ms=START_MS + minute * 60_000)
            await until_settled(app)
        assert [row async for _, row in app.query("joined").items()] == [[2, 2]] * 20
    [copy] = valkey.command("KEYS", "*store:attach-copy")
    assert valkey.command("HLEN", copy) == 1


@pytest.mark.virtual_time
@pytest.mark.parametrize("topic_with_grace", ["a", "b"])
async def test_a_copy_keeps_its_windows_until_those_of_both_joined_tables_close(
    valkey: Server, topic_with_grace: str
) -> None:
    def count_windows(stream: Any, topic: str) -> Any:
        windows = tumbling("10s", grace="50s" if topic == topic_with_grace else "0s")
        return stream.group_by_key().windowed_by(windows).count(store=f"counts-{topic}")

    app = RedBroker(valkey.url, application_id="shop")
    first = app.stream("a", partitions=1)
    nothing = first.repartition().filter(lambda value: False)  # closes the cycle that needs a copy
    second = app.stream("b", partitions=1).merge(nothing)
    count_windows(first, "a").join(count_windows(second, "b"), attach, name="attach", store="joined")
    expected = {}
    async with app:
        for start_ms in range(START_MS, START_MS + 1_200_000, 120_000):
            for time_ms in (start_ms, start_ms + 40_000):
                await app.send("a", 0, key="k0", timestamp_ms=time_ms)
                await app.send("b", 0, key="k0", timestamp_ms=time_ms)
                await until_settled(app)
                expected[time_ms] = [1, 1]
            await app.send(topic_with_grace, 0, key="k0", timestamp_ms=start_ms)
            await until_settled(app)
            expected[start_ms] = [2, 1] if topic_with_grace == "a" else [1, 2]
        assert {window.start_ms: row async for window, row in app.query("joined").items()} == expected
    [copy] = valkey.command("KEYS", "*store:attach-copy")
    assert valkey.command("HLEN", copy) == 2


@pytest.mark.virtual_time
async def test_a_copy_keeps_an_open_window_for_a_grace_that_was_raised(valkey: Server) -> None:
    async def run(grace: str, *seconds: int) -> list[bytes]:
        app = RedBroker(valkey.url, application_id="shop")
        windows = app.stream("a", partitions=1).group_by_key().windowed_by(tumbling("10s", grace=grace))
        counts = windows.count(store="counts")
        counts.to_stream().repartition().join(counts, attach, name="attach").to("out")
        async with app:
            for second in seconds:
                await app.send("a", 0, key="k0", timestamp_ms=START_MS + second * 1_000)
                await until_settled(app)
        [copy] = valkey.command("KEYS", "*store:attach-copy")
        return list(valkey.command("HKEYS", copy))

    [first_window] = await run("0s", 0)
    assert first_window in await run("50s", 30, 31)
    assert first_window not in await run("50s", 70, 71)
