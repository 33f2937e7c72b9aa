"""Joins of tables with a common source equal the relational query, after each record."""

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

import pytest

from redbroker import RedBroker
from redbroker.app.wiring.engine import open_in_memory
from redbroker.engine import Engine
from redbroker.features.streams.declare.topology import find_plan
from redbroker.features.streams.run.operator import Transform
from redbroker.features.streams.state.records import Records
from tests.features.streams.run.tasks.test_mixed import Batches
from tests.features.streams.run.tasks.test_task_model import SETTINGS, ms
from tests.support.repetitions import long_seeds, quick_and_long

pytestmark = pytest.mark.slow


Input = tuple[str, str, int | None]
"""Topic, key and value."""
Rows = dict[str, int]
POISON = 13


class Drawn(NamedTuple):
    """A table, and the query that returns its rows for the input so far."""

    table: Any
    query: Callable[[list[Input]], Rows]


def combine(left: int | None, right: int | None) -> int:
    left_number = -1 if left is None else left
    right_number = -2 if right is None else right
    return (31 * left_number + 17 * right_number) % 1_009


def check_value(value: int) -> int:
    if value == POISON:
        raise ValueError(value)
    return value


def draw_source(random: Random, stream: Any, topic: str) -> Drawn:
    def list_values(inputs: list[Input]) -> list[tuple[str, Any]]:
        return [(key, value) for name, key, value in inputs if name == topic]

    def query_latest(inputs: list[Input]) -> Rows:
        return {key: value for key, value in dict(list_values(inputs)).items() if value is not None}

    def query_counts(inputs: list[Input]) -> Rows:
        return Counter(key for key, value in list_values(inputs) if value is not None for _ in range(value % 3))

    if random.random() < 0.6:
        return Drawn(stream.to_table(), query_latest)
    repeated = stream.flat_map(lambda value: [] if value is None else [value] * (value % 3))
    return Drawn(repeated.group_by_key().count(), query_counts)


def draw_view(random: Random, drawn: Drawn) -> Drawn:
    table, query = drawn
    divisor = random.choice([2, 3])
    if random.random() < 0.6:
        return Drawn(
            table.filter(lambda value: value % divisor),
            lambda inputs: {key: value for key, value in query(inputs).items() if value % divisor},
        )
    if random.random() < 0.5:
        return Drawn(table.to_stream().to_table(), query)
    return Drawn(
        table.map(lambda value: value + divisor),
        lambda inputs: {key: value + divisor for key, value in query(inputs).items()},
    )


def draw_join(random: Random, left: Drawn, right: Drawn, store: str) -> Drawn:
    how = random.choice(["inner", "left", "outer"])

    def query(inputs: list[Input]) -> Rows:
        left_rows = left.query(inputs)
        right_rows = right.query(inputs)
        keys = {"inner": left_rows.keys() & right_rows.keys(), "left": left_rows, "outer": {*left_rows, *right_rows}}
        return {key: combine(left_rows.get(key), right_rows.get(key)) for key in keys[how]}

    return Drawn(left.table.join(right.table, combine, how=how, store=random.choice([None, store])), query)


def draw_program(random: Random, app: RedBroker) -> Drawn:
    """Return a join of two tables that the topic `a` changes both. Their common source can be several joins away."""
    streams = {topic: app.stream(topic, on_failure="skip") for topic in "ab"}
    tables = [draw_source(random, streams["a"], "a") for _ in range(random.randint(1, 2))]
    independent = draw_source(random, streams["b"], "b")
    for number in range(random.randint(0, 6)):
        if random.random() < 0.5:
            tables.append(draw_view(random, random.choice(tables)))
        else:
            other = random.choice([*tables, independent])
            tables.append(draw_join(random, random.choice(tables), other, f"joined-{number}"))
    left, right = random.sample([tables[-1], random.choice(tables)], 2)
    return draw_join(random, left, right, "result")


def record_changes(table: Any) -> list[tuple[int, str, Any, Any]]:
    """Return a list that gets stream time, key, old and new value of each change of a table."""
    changes: list[tuple[int, str, Any, Any]] = []

    def record(records: Records) -> Records:
        assert records.old is not None
        changes.extend(zip(records.now_ms, records.keys, records.old, records.values, strict=True))
        return records

    table.changes()._add_node("record", lambda task: Transform(record))
    return changes


@pytest.mark.parametrize("batch_size", [1, 9])
@pytest.mark.parametrize("seeds", quick_and_long(range(60), long_seeds(60, 1_000)))
async def test_the_changes_lead_from_one_result_of_the_query_to_the_next(seeds: range, batch_size: int) -> None:
    for seed in seeds:
        random = Random(seed)
        app = RedBroker(application_id="app")
        table, query = draw_program(random, app)
        changes = record_changes(table)
        inputs = [(random.choice("aab"), random.choice("xy"), random.choice([None, *range(7)])) for _ in range(30)]
        async with open_in_memory(SETTINGS, lambda: 0) as engine:
            driver = Batches(engine, app, table)
            await driver.start()
            for time_ms, record in enumerate(inputs):
                driver.add(*record, time_ms)
            await driver.run(batch_size)
        rows: dict[str, Any] = {}
        for time_ms in range(len(inputs)):
            for key, old, new in [change[1:] for change in changes if change[0] == time_ms]:
                assert old == rows.get(key), (seed, time_ms)
                rows[key] = new
            present_rows = {key: value for key, value in rows.items() if value is not None}
            assert present_rows == query(inputs[: time_ms + 1]), (seed, time_ms)


async def test_a_record_gives_one_change_and_no_row_that_never_existed(app: RedBroker) -> None:
    users = app.table("users", partitions=1)
    names = users.map(lambda user: user["name"])
    cities = users.map(lambda user: user["city"])
    names.join(cities, lambda name, city: f"{name} in {city}", how="outer").to("out")
    async with app.test() as t:
        for user in ({"name": "Ann", "city": "Rome"}, {"name": "Bob", "city": "Oslo"}, None):
            await t.send("users", user, key="1")
        assert await t.sent("out") == [b"Ann in Rome", b"Bob in Oslo", None]


def pair(left: Any, right: Any) -> list[Any]:
    return [left, right]


JOINS_WITH_OWN_GROUPS: list[Callable[[Any, Any], Any]] = [
    lambda staff, teams: teams.join(staff, pair).join(staff, pair, store="joined"),
    lambda staff, teams: staff.join(teams, pair).join(staff, pair, store="joined"),
    lambda staff, teams: staff.join(teams.join(staff, pair), pair, store="joined"),
    lambda staff, teams: staff.join(teams, pair, how="left").join(staff.map(len), pair, store="joined"),
]


@pytest.mark.parametrize("join", JOINS_WITH_OWN_GROUPS)
async def test_a_deletion_that_reaches_both_sides_through_a_copy_deletes_the_row(app: RedBroker, join: Any) -> None:
    staff = app.table("staff", partitions=1)
    teams = staff.group_by(lambda person: person["boss"]).count()
    join(staff, teams).to("out")
    app.stream("visits", partitions=1).join(staff, pair).to("visited")  # it depends on time, so the cycle is cut
    async with app.test() as t:
        assert any(node.original for node in find_plan(app.topology).nodes)
        for name in ("ann", "bob"):
            await t.send("staff", {"boss": "ann"}, key=name)
        assert await app.query("joined").get("ann") is not None
        await t.send("staff", None, key="ann")
        assert await app.query("joined").get("ann") is None
        assert (await t.sent("out"))[-1] is None


@pytest.mark.parametrize("batch_size", [1, 9])
async def test_a_table_is_not_read_while_it_is_half_changed(app: RedBroker, engine: Engine, batch_size: int) -> None:
    groups = app.stream("a").group_by_key()
    first, between, last = (groups.count() for _ in range(3))
    differences = first.join(last, lambda one, other: one - other).filter(lambda difference: difference != 0)
    driver = Batches(engine, app, between.join(differences, lambda count, difference: [difference], how="left"))
    await driver.start()
    for time_ms in range(3):
        driver.add("a", "x", 1, time_ms)
    await driver.run(batch_size)
    results_by_key, _ = driver.results()
    assert [result for result, _ in results_by_key["x"]] == [[None]] * 3


@pytest.mark.parametrize("options", [{"ttl": ms(100)}, {"history": ms(1_000)}])
async def test_groups_follow_a_table_with_options_that_is_joined_with_itself(app: RedBroker, options: Any) -> None:
    users = app.table("users", partitions=1, **options)
    users.join(users.map(str.upper), lambda city, upper: city + upper).group_by(lambda both: both).count(store="n")
    async with app.test() as t:
        for key, city, time_ms in [("1", "a", 0), ("1", "b", 10), ("2", "b", 500), ("2", None, 510), ("3", "c", 520)]:
            await t.send("users", city, key=key, timestamp_ms=time_ms)
        counts = {key: count async for key, count in app.query("n").items()}
    assert counts == {"aA": 0, "bB": 0 if "ttl" in options else 1, "cC": 1}


@pytest.mark.parametrize("failing", ["first side", "second side", "joiner", "behind"])
@pytest.mark.parametrize("batch_size", [1, 9])
async def test_a_failure_leaves_no_half_of_a_record(engine: Engine, failing: str, batch_size: int) -> None:
    def fail_in(place: str) -> Callable[[int], int]:
        return check_value if place == failing else int

    app = RedBroker(application_id="app")
    numbers = app.table("a", on_failure="skip")
    first = numbers.map(lambda value: fail_in("first side")(value))
    second = numbers.map(lambda value: fail_in("second side")(value))
    joined = first.join(second, lambda left, right: fail_in("joiner")(left) + 100 * right)
    checked = joined.map(lambda both: (fail_in("behind")(both % 100), both)[1])
    driver = Batches(engine, app, checked.group_by(lambda both: "sum").reduce(int.__add__, int.__sub__))
    await driver.start()
    values = [("x", 1), ("x", POISON), ("y", POISON), ("y", 2), ("z", 5), ("z", POISON), ("x", 3), ("z", None)]
    for time_ms, (key, value) in enumerate(values):
        driver.add("a", key, value, time_ms)
    await driver.run(batch_size)
    sums_by_key, _ = driver.results()
    assert [total for total, _ in sums_by_key["sum"]] == [101, 303, 808, 1_010, 505]
