"""`sum`, `mean`, `min`, `max` and `top` give the results of SQLite, for groups, tables and each kind of window."""

import logging
import math
import random
import sqlite3
from collections.abc import Callable
from contextlib import closing, nullcontext
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pytest

from redbroker import Producer, RedBroker, WindowedKey, hopping, session, sliding, tumbling
from redbroker.base.errors import KafkaError
from tests.support.servers import Server
from tests.support.streams import until_settled

pytestmark = pytest.mark.slow

START_MS = 1_000_000
END_MS = 2_000_000
OPERATIONS = ("sum", "mean", "min", "max", "top")
WINDOWS = {
    "tumbling": tumbling("10s", grace="2m"),
    "hopping": hopping("10s", "5s", grace="2m"),
    "sliding": sliding("4s", grace="2m"),
    "session": session("3s", grace="2m"),
}
# Each query returns key, start and end of the windows, and the first and last time that they contain.
WINDOWS_SQL = {
    "none": f"SELECT DISTINCT key, NULL, NULL, 0, {END_MS} FROM rows",
    "tumbling": "SELECT DISTINCT key, s, s + 10000, s, s + 9999 FROM (SELECT key, ms / 10000 * 10000 s FROM rows)",
    "hopping": """SELECT key, s, s + 10000, s, s + 9999 FROM (
        SELECT key, ms / 5000 * 5000 s FROM rows UNION SELECT key, ms / 5000 * 5000 - 5000 FROM rows)""",
    "sliding": """SELECT key, s, s + 4000, s, s + 4000 FROM (
        SELECT key, ms - 4000 s FROM rows UNION SELECT key, ms + 1 FROM rows)""",
    "session": """SELECT key, min(ms), max(ms), min(ms), max(ms) FROM (
        SELECT *, total(is_first) OVER (PARTITION BY key ORDER BY ms) session FROM (
            SELECT *, ms - lag(ms) OVER (PARTITION BY key ORDER BY ms) > 3000 is_first FROM rows))
        GROUP BY key, session""",
}


def draw_rows(seed: int, count: int = 24) -> list[dict[str, Any]]:
    """Draw rows in any order of time, with ties and missing numbers. SQLite adds these floats without rounding."""
    draw = random.Random(seed)
    numbers = [None, "nan", "nan", -2, 0, 3, 3, 10, 0.25, -1.5]
    return [
        {"id": index, "key": draw.choice("ab"), "ms": START_MS + draw.randrange(50) * 1000, "n": draw.choice(numbers)}
        for index in range(count)
    ]


def pick(row: dict[str, Any]) -> Any:
    return math.nan if row["n"] == "nan" else row["n"]


def create_database(rows: list[dict[str, Any]]) -> closing[sqlite3.Connection]:
    database = sqlite3.connect(":memory:")
    database.execute("CREATE TABLE rows (id, key, ms, n)")
    database.executemany("INSERT INTO rows VALUES (?, ?, ?, ?)", [(r["id"], r["key"], r["ms"], pick(r)) for r in rows])
    return closing(database)


def compute_with_sql(rows: list[dict[str, Any]], kind: str) -> dict[str, dict[Any, Any]]:
    """Return the results of each operation by key. A result that is NULL is missing."""
    expected: dict[str, dict[Any, Any]] = {operation: {} for operation in OPERATIONS}
    rows_by_id = {row["id"]: row for row in rows}
    selection = "FROM rows WHERE key = ? AND ms BETWEEN ? AND ? AND n IS NOT NULL"
    with create_database(rows) as database:
        for key, start_ms, end_ms, first_ms, last_ms in database.execute(WINDOWS_SQL[kind]).fetchall():
            bounds = key, first_ms, last_ms
            numbers = database.execute(f"SELECT sum(n), avg(n), min(n), max(n) {selection}", bounds).fetchone()
            top_ids = database.execute(f"SELECT id {selection} ORDER BY n DESC, id LIMIT 3", bounds)
            top = [rows_by_id[row_id] for [row_id] in top_ids]
            if top:
                for operation, result in zip(OPERATIONS, (*numbers, top), strict=True):
                    expected[operation][key if kind == "none" else WindowedKey(key, start_ms, end_ms)] = result
    return expected


def summarize(grouped: Any, operation: str) -> Any:
    arguments = (3, pick) if operation == "top" else (pick,)
    return getattr(grouped, operation)(*arguments, store=operation)


def collect(results: Any) -> list[tuple[Any, Any]]:
    """Return a list to which the app appends each (key, value) of a stream."""
    collected: list[tuple[Any, Any]] = []

    def append(key: Any, value: object | None) -> None:
        collected.append((key, value))

    results.filter(append)
    return collected


def describe_types(results: dict[Any, Any]) -> dict[Any, type]:
    return {key: type(value) for key, value in results.items()}


@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize(
    ("kind", "is_final"), [("none", False), *((kind, is_final) for kind in WINDOWS for is_final in (False, True))]
)
async def test_streams_give_the_results_of_sql(
    app: RedBroker, caplog: pytest.LogCaptureFixture, kind: str, is_final: bool, seed: int
) -> None:
    grouped: Any = app.stream("rows", timestamp=lambda row: row["ms"], partitions=1).group_by_key()
    if kind != "none":
        grouped = grouped.windowed_by(WINDOWS[kind])
    outputs = {}
    for operation in OPERATIONS:
        results = summarize(grouped.final() if is_final else grouped, operation)
        outputs[operation] = collect(results if is_final else results.to_stream())
    rows = draw_rows(seed)
    expected = compute_with_sql(rows, kind)
    async with app.test() as t:
        async with t.backlog() if seed % 2 else nullcontext():
            for row in rows:
                await t.send("rows", row, key=row["key"])
        for operation in OPERATIONS:
            assert {key: value async for key, value in app.query(operation).items()} == expected[operation]
        await t.send("rows", {"ms": END_MS, "n": None}, key="closes")
    for operation, output in outputs.items():
        latest = {key: value for key, value in dict(output).items() if value is not None}
        assert latest == expected[operation], operation
        assert not is_final or len(output) == len(latest)
        assert all(key in dict(output[:index]) for index, (key, value) in enumerate(output) if value is None)
        if operation in ("sum", "mean"):
            assert describe_types(latest) == describe_types(expected[operation])
    assert not [record.message for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("seed", [1, 2])
async def test_tables_give_the_results_of_sql_after_each_change(app: RedBroker, seed: int) -> None:
    grouped = app.table("rows", partitions=2).group_by(lambda row: row["key"])
    grouped.sum(pick, store="sum")
    grouped.mean(pick, store="mean")
    draw = random.Random(seed)
    table: dict[str, Any] = {}
    async with app.test() as t:
        for row in draw_rows(seed, count=30):
            row_key = draw.choice("wxyz")
            table[row_key] = None if draw.random() < 0.25 else row
            await t.send("rows", table[row_key], key=row_key)
            expected = compute_with_sql([row for row in table.values() if row], "none")
            for operation in ("sum", "mean"):
                results = {key: value async for key, value in app.query(operation).items()}
                assert results == expected[operation]
                assert describe_types(results) == describe_types(expected[operation])


async def test_a_deleted_row_leaves_no_rounding_error(app: RedBroker) -> None:
    app.table("rows").group_by(lambda number: "all").sum(store="sum")
    async with app.test() as t:
        for key, number in [("a", 0.1), ("b", 1e20), ("c", 0.2), ("b", None), ("c", None)]:
            await t.send("rows", number, key=key)
        assert await app.query("sum").get("all") == 0.1


@pytest.mark.parametrize("is_final", [False, True])
@pytest.mark.parametrize("seed", [1, 2])
async def test_the_keys_with_the_highest_counts(
    app: RedBroker, caplog: pytest.LogCaptureFixture, seed: int, is_final: bool
) -> None:
    stream = app.stream("rows", timestamp=lambda row: row["ms"], partitions=1)
    grouped = stream.group_by(lambda row: row["id"] % 12)
    windowed = grouped.windowed_by(WINDOWS["tumbling"])
    output = collect(windowed.final().count().top(3) if is_final else windowed.count().top(3).to_stream())
    grouped.count().top(3, store="ever")
    rows = draw_rows(seed, count=40)
    ranking = "SELECT id % 12, count(*) FROM rows WHERE ms BETWEEN ? AND ? GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 3"
    with create_database(rows) as database:
        starts_ms = {row["ms"] // 10_000 * 10_000 for row in rows}
        expected = {
            WindowedKey("all", start_ms, start_ms + 10_000): database.execute(
                ranking, (start_ms, start_ms + 9_999)
            ).fetchall()
            for start_ms in starts_ms
        }
        expected_ever = database.execute(ranking, (0, END_MS)).fetchall()
    async with app.test() as t:
        async with t.backlog() if seed % 2 else nullcontext():
            for row in rows:
                await t.send("rows", row)
        assert await app.query("ever").get("all") == expected_ever
        await t.send("rows", {"id": 0, "ms": END_MS})
    assert {window: top for window, top in output if window.start_ms < END_MS} == expected
    assert not is_final or len(output) == len(expected)
    assert not [record.message for record in caplog.records if record.levelno >= logging.WARNING]


async def test_running_updates_need_distinct(app: RedBroker) -> None:
    counts = app.stream("words", value=str).group_by(lambda word: word).count()
    updates = counts.to_stream().map(lambda word, count: {"word": word, "count": count}).group_by(lambda row: "all")
    for grouped in (updates, updates.windowed_by(tumbling("1d", grace="0s")).final()):
        with pytest.raises(KafkaError, match="would list one row several times"):
            grouped.top(2, lambda row: row["count"])
    updates.top(2, lambda row: row["count"], distinct=lambda row: row["word"], store="top")
    async with app.test() as t:
        for word in "aaab":
            await t.send("words", word)
        assert await app.query("top").get("all") == [{"word": "a", "count": 3}, {"word": "b", "count": 1}]


@pytest.mark.parametrize(
    "declare",
    [
        lambda grouped: grouped.mean().top(3),
        lambda grouped: grouped.count(ttl="1d").top(3),
        lambda grouped: grouped.windowed_by(tumbling("1d", grace="0s")).sum().top(3),
        lambda grouped: grouped.windowed_by(session("1h", grace="0s")).final().count().top(3),
        lambda grouped: grouped.windowed_by(hopping("2h", "1h", grace="0s")).final().count().top(3),
        lambda grouped: grouped.top(0),
        lambda grouped: grouped.sum("cents"),
    ],
)
def test_what_cannot_be_exact_is_refused(app: RedBroker, declare: Callable[[Any], object]) -> None:
    with pytest.raises(KafkaError, match="Fix"):
        declare(app.stream("rows").group_by_key())


async def test_values_without_a_function_and_other_types(app: RedBroker, caplog: pytest.LogCaptureFixture) -> None:
    grouped = app.stream("numbers").group_by_key()
    grouped.sum(store="sum")
    grouped.sum(lambda number: number > 1, store="large")
    grouped.min(lambda key, number: f"{key}{number}", store="string")
    grouped.max(lambda number: datetime(2000 + number % 10, 1, 1, tzinfo=UTC), store="time")
    grouped.windowed_by(tumbling("1d", grace="0s")).top(2, store="top")
    async with app.test() as t:
        for number in (3, None, 1, 10**30):
            await t.send("numbers", number, key="k", timestamp_ms=0)
        assert await app.query("sum").get("k") == 10**30 + 4
        assert await app.query("large").get("k") == 2
        assert await app.query("string").get("k") == "k1"
        assert await app.query("time").get("k") == datetime(2003, 1, 1, tzinfo=UTC)
        assert list((await app.query("top").windows("k")).values()) == [[10**30, 3]]
    assert not [record.message for record in caplog.records if record.levelno >= logging.WARNING]


async def test_rows_of_pandas_have_nan_in_any_field(app: RedBroker) -> None:
    grouped = app.stream("rows").group_by(lambda row: "k")
    grouped.mean(lambda row: row["n"], store="mean")
    grouped.top(2, lambda row: row["n"], store="top")
    grouped.windowed_by(tumbling("1d", grace="0s")).top(2, lambda row: row["n"], store="daily-top")
    async with app.test() as t, Producer(app.connection) as producer:
        for row in (b'{"n":NaN,"other":1}', b'{"n":2,"other":1}', b'{"n":2,"other":NaN}'):
            await producer.send("rows", row, timestamp_ms=0)
        await t.settle()
        assert await app.query("mean").get("k") == 2
        for store in ("top", "daily-top"):
            [(_, top)] = [item async for item in app.query(store).items()]
            assert repr(top) == "[{'n': 2, 'other': nan}, {'n': 2, 'other': 1}]"


async def test_a_record_that_is_no_number_fails_alone(app: RedBroker) -> None:
    app.stream("numbers", on_failure="skip").group_by_key().mean(store="mean")
    app.table("rows", on_failure="skip").group_by(lambda number: "k").mean(store="table-mean")
    async with app.test() as t:
        for number in (1, {"cents": 2}, 4):
            await t.send("numbers", number, key="k")
            await t.send("rows", number, key=str(number))
        assert await app.query("mean").get("k") == await app.query("table-mean").get("k") == 2.5
        assert t.failures


async def test_topics_joins_and_other_processes_get_plain_results(valkey: Server) -> None:
    app = RedBroker(valkey.url, application_id="shop")
    grouped = app.stream("prices", value=Decimal, partitions=1).group_by_key()
    totals = grouped.sum(store="sum")
    means = grouped.mean(float, store="mean", ttl="1d")
    means.to("means")
    totals.join(means, lambda total, mean: f"{total} {mean}", store="joined")
    app.stream("means", partitions=1).to_table(store="from-topic")
    app.stream("requests", partitions=1).join(means, lambda request, mean: mean).to_table(store="looked-up")
    async with app, RedBroker(valkey.url, application_id="shop") as reader:
        for price in ("0.10", "0.20", "1.20"):
            await app.send("prices", Decimal(price), key="k")
        await until_settled(app)
        await app.send("requests", 1, key="k")
        await until_settled(app)
        assert repr(await reader.query("sum").get("k")) == "Decimal('1.50')"
        assert await reader.query("joined").get("k") == "1.50 0.5"
        for store in ("mean", "from-topic", "looked-up"):
            assert await reader.query(store).get("k") == 0.5


@pytest.mark.parametrize(
    "group",
    [
        lambda app: app.stream("rows").group_by_key(),
        lambda app: app.stream("rows").group_by_key().windowed_by(session("1h", grace="0s")),
        lambda app: app.table("rows").group_by(str),
    ],
)
def test_a_changed_function_or_n_changes_the_fingerprint(group: Callable[[RedBroker], Any]) -> None:
    def compute_fingerprint(operation: str, *arguments: Any) -> str:
        app = RedBroker(application_id="test")
        getattr(group(app), operation)(*arguments, store="result")
        operations = app.topology.describe().operations()
        [result] = [described for described in operations if described.name == "result"]
        return result.code

    grouped = group(RedBroker(application_id="test"))
    for operation in filter(lambda name: hasattr(grouped, name), OPERATIONS):
        n = (3,) if operation == "top" else ()
        first = compute_fingerprint(operation, *n, lambda row: row["a"])
        assert first == compute_fingerprint(operation, *n, lambda row: row["a"])
        assert first != compute_fingerprint(operation, *n, lambda row: row["b"])
        if n:
            assert first != compute_fingerprint(operation, 4, lambda row: row["a"])
