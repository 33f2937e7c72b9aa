"""A join of tables with rows in different tasks is added to an app. Its results are compared with plain Python."""

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.base.errors import KafkaError
from tests.support.repetitions import seeds
from tests.support.servers import Server
from tests.support.streams import until_settled

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

KEYS = [f"k{number}" for number in range(8)]
TOPICS = ["a", "b", "c"]
Rows = dict[str, int]


def refer(value: int) -> str:
    return KEYS[value % len(KEYS)]


def pair(left: int | None, right: int | None) -> int:
    return (31 * (left or -1) + 17 * (right or -1)) % 1009 + 1


def triple(value: int) -> int:
    return 3 * value


def is_odd(value: int) -> bool:
    return value % 2 == 1


def keep_odd(rows: Rows) -> Rows:
    return {key: row for key, row in rows.items() if is_odd(row)}


def join_rows(left: Rows, right: Rows, how: str = "inner") -> Rows:
    keys = {"inner": left.keys() & right.keys(), "left": left.keys(), "outer": left.keys() | right.keys()}[how]
    return {key: pair(left.get(key), right.get(key)) for key in keys}


def query_tables(rows: dict[str, Rows]) -> dict[str, Rows]:
    """Return the rows of the tables that `build_app` returns."""
    tables = {"a": dict(rows["a"]), "tripled": {key: triple(row) for key, row in rows["a"].items()}}
    tables["both"] = join_rows(rows["a"], rows["c"])
    for name in ("first", "second"):
        tables[name] = {key: pair(row, rows["b"][refer(row)]) for key, row in rows["a"].items()}
    return tables


def build_app(url: str, history: str | None = None) -> tuple[RedBroker, dict[str, Any]]:
    """Return an app in which copies put `first` and `second` in tasks of their own, and its tables by name."""
    app = RedBroker(url, application_id="shop")
    a = app.table("a", partitions=2, history=history)
    b = app.table("b", partitions=2)
    tables: dict[str, Any] = {"a": a, "tripled": a.map(triple)}
    tables["both"] = a.join(app.table("c", partitions=2), pair, name="both")
    for name in ("first", "second"):
        tables[name] = a.join(b, pair, on=refer, name=name, store=f"{name}-rows")
    app.stream("clicks", partitions=2).join(tables["first"], pair, name="clicked").to("seen")
    return app, tables


async def fill(app: RedBroker) -> dict[str, Rows]:
    """Run an app, give each of its topics a row for each key, and return these rows."""
    rows = {topic: {key: ord(topic) + index for index, key in enumerate(KEYS)} for topic in TOPICS}
    async with app:
        for topic in TOPICS:
            for key, row in rows[topic].items():
                await app.send(topic, row, key=key)
        await until_settled(app)
    return rows


async def change_row(app: RedBroker, rows: dict[str, Rows], generator: random.Random) -> None:
    """Change or delete one row, in its topic and in `rows`."""
    topic = generator.choice(TOPICS)
    key = generator.choice(KEYS)
    if topic != "b" and generator.random() < 0.4:
        rows[topic].pop(key, None)
        await app.send(topic, None, key=key)
    else:
        rows[topic][key] = generator.randrange(1, 1000)
        await app.send(topic, rows[topic][key], key=key)


async def read_store(app: RedBroker, store: str) -> Rows:
    return {key: row async for key, row in app.query(store).items()}


SIDES = [("first", "a"), ("both", "first"), ("first", "second"), ("tripled", "first")]
HOWS = ["inner", "left", "outer"]


@pytest.mark.parametrize("seed", seeds(quick=4, total=60))
async def test_an_added_join_has_the_rows_of_the_query(
    valkey: Server, seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    generator = random.Random(seed)
    left, right = SIDES[seed % len(SIDES)]
    how = HOWS[seed % len(HOWS)]
    rows = await fill(build_app(valkey.url)[0])
    changed_keys: set[str] = set()  # a new join has results only for these

    def query() -> Rows:
        tables = query_tables(rows)
        return {key: row for key, row in join_rows(tables[left], tables[right], how).items() if is_odd(row)}

    for deployment in range(3):
        app, tables = build_app(valkey.url)
        joined = tables[left].join(tables[right], pair, how=how, name="added").filter(is_odd)
        joined.to_stream().to_table(store="results")
        views = app.stream("views", partitions=2).join(joined, lambda view, row: row or 0, how="left", name="viewed")
        views.to_table(store="viewed-rows")
        async with app:
            for _ in range(4):
                before = query()
                for _ in range(1 + deployment):  # several changes are on their way together
                    await change_row(app, rows, generator)
                await until_settled(app)
                expected = query()
                changed_keys |= {key for key in KEYS if before.get(key) != expected.get(key)}
                results = await read_store(app, "results")
                for key in changed_keys | results.keys():
                    assert results.get(key) == expected.get(key)
            viewed_keys = generator.sample(KEYS, 3)
            for key in viewed_keys:
                await app.send("views", 1, key=key)
            await until_settled(app)
            for key in viewed_keys:
                assert await app.query("viewed-rows").get(key) == expected.get(key, 0)
    assert caplog.text.count("fetches each at its first use") == 3


@pytest.mark.parametrize("seed", seeds(quick=6, total=96))
async def test_an_added_join_sends_each_change_of_the_query(valkey: Server, seed: int) -> None:
    """A reader that has the rows of the query from before the deployment keeps them right with the join's changes."""
    generator = random.Random(seed)
    sides = SIDES[seed % len(SIDES)]
    how = HOWS[seed % len(HOWS)]
    filtered = generator.sample([*sides, "added"], generator.randrange(1, 3))
    rows = await fill(build_app(valkey.url)[0])

    def query() -> Rows:
        tables = query_tables(rows)
        left_rows, right_rows = (keep_odd(tables[name]) if name in filtered else tables[name] for name in sides)
        joined_rows = join_rows(left_rows, right_rows, how)
        return keep_odd(joined_rows) if "added" in filtered else joined_rows

    received: dict[str, int | None] = dict(query())
    for _ in range(2):
        app, tables = build_app(valkey.url)
        left, right = (tables[name].filter(is_odd) if name in filtered else tables[name] for name in sides)
        joined = left.join(right, pair, how=how, name="added")
        if "added" in filtered:
            joined = joined.filter(is_odd)
        joined.to_stream().peek(lambda key, row: received.update({key: row}))
        async with app:
            for _ in range(3):
                for _ in range(generator.randrange(1, 6)):
                    await change_row(app, rows, generator)
                await until_settled(app)
                assert {key: row for key, row in received.items() if row is not None} == query()


@pytest.mark.parametrize("is_delayed", [False, True])
async def test_a_stream_with_lag_gets_the_rows_of_its_time(valkey: Server, is_delayed: bool) -> None:
    seen: dict[str, int] = {}

    def build(*, with_lookup: bool) -> RedBroker:
        app, tables = build_app(valkey.url)
        tables["first"].join(tables["a"], pair, name="added").to("pairs")
        if with_lookup:
            clicks = app.stream("clicks", partitions=2)
            if is_delayed:  # a click without a partner comes after the changes of its row
                others = app.stream("others", partitions=2)
                clicks = clicks.join(
                    others, lambda click, other: click, how="left", within="5s", grace="0s", name="waited"
                )
            looked_up = clicks.join(tables["a"], lambda click, row: row or 0, how="left", name="looked-up")
            looked_up.peek(lambda key, row: seen.update({key: row}))
        return app

    rows = await fill(build_app(valkey.url)[0])
    async with build(with_lookup=False) as app:
        await until_settled(app)
    producer = RedBroker(valkey.url)
    producer.topic("others", key=str, value=int, partitions=2)
    async with producer:
        await asyncio.sleep(1)
        for key in KEYS:
            await producer.send("clicks", 1, key=key)
        await asyncio.sleep(1)
        for index, key in enumerate(KEYS):
            await producer.send("a", None if index % 2 else 1, key=key)
        await asyncio.sleep(60)
        for partition in range(2):  # this ends the wait of the clicks
            await producer.send("others", 1, key="last", partition=partition)
    async with build(with_lookup=True) as app:
        await until_settled(app)
    assert seen == rows["a"]


async def test_a_row_for_which_an_earlier_join_has_failed_can_be_corrected(valkey: Server) -> None:
    def build(*, with_join: bool) -> RedBroker:
        app, tables = build_app(valkey.url)
        divisors = app.table("divisors", partitions=2, on_failure="skip")
        dividends = app.table("dividends", partitions=2, on_failure="skip")
        divided = dividends.join(divisors, lambda dividend, divisor: dividend // divisor, name="divided")
        if with_join:
            tables["first"].join(divided, lambda row, quotient: quotient, name="added", store="results")
        return app

    await fill(build(with_join=False))
    async with build(with_join=False) as app:
        await app.send("divisors", 0, key="k0")
        await until_settled(app)
        await app.send("dividends", 6, key="k0")  # both rows are stored, and their result is left out
        await until_settled(app)
    async with build(with_join=True) as app:
        await app.send("divisors", 2, key="k0")
        await until_settled(app)
        assert await read_store(app, "results") == {"k0": 3}


@pytest.mark.parametrize(("left", "right"), [("a", "first"), ("first", "a")])
async def test_a_join_is_added_before_a_store_that_has_rows(valkey: Server, left: str, right: str) -> None:
    generator = random.Random(0)
    app, tables = build_app(valkey.url)
    tables[left].map(triple).to_stream().to_table(store="results")
    rows = await fill(app)
    for _ in range(2):
        app, tables = build_app(valkey.url)
        tables[left].join(tables[right], lambda row, other: row).map(triple).to_stream().to_table(store="results")
        async with app:
            for _ in range(6):
                await change_row(app, rows, generator)
                await until_settled(app)
            expected = {key: triple(row) for key, row in query_tables(rows)[left].items()}
            assert await read_store(app, "results") == expected


async def test_a_table_with_history_gets_a_copy_of_the_other_side(valkey: Server) -> None:
    rows = await fill(build_app(valkey.url, history="1h")[0])
    app, tables = build_app(valkey.url, history="1h")
    tables["a"].join(tables["first"], pair, store="results")
    async with app:
        rows["b"] = dict.fromkeys(KEYS, 5)
        for key in KEYS:
            await app.send("b", 5, key=key)
        await until_settled(app)
        assert await read_store(app, "results") == join_rows(rows["a"], query_tables(rows)["first"])


@pytest.mark.parametrize("has_copy", [False, True])
async def test_a_join_before_stored_groups_is_refused(valkey: Server, has_copy: bool) -> None:
    def build(choose_grouped: Callable[[dict[str, Any]], Any], *, with_join: bool) -> RedBroker:
        app, tables = build_app(valkey.url)
        if with_join:
            tables["first"].join(tables["a"], pair, name="added").to("pairs")
        choose_grouped(tables).group_by(refer, name="grouped").count(store="counts")
        return app

    rows = await fill(build(lambda tables: tables["first"], with_join=False))
    app = build(lambda tables: tables["first"], with_join=has_copy)
    async with app:
        assert await read_store(app, "counts") == Counter(map(refer, query_tables(rows)["first"].values()))
    app = build(lambda tables: tables["first"].join(tables["a"], lambda row, other: row), with_join=has_copy)
    with pytest.raises(KafkaError, match=r"a copy of 'a', which would not have the same rows\. Fix: undo this, or"):
        async with app:
            pass
