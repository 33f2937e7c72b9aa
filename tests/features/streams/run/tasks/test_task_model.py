"""What holds for tasks with any operation: a restart changes no result, and many records of one key are no problem."""

import sys
from collections.abc import Callable
from datetime import timedelta
from random import Random
from typing import Any

import pytest

from redbroker import RedBroker, hopping, session, sliding, tumbling
from redbroker.app.wiring.engine import open_in_memory
from redbroker.features.streams.declare.flow import Flow
from redbroker.features.streams.run.operators.process import KeyContext
from redbroker.settings.config import Settings
from tests.features.streams.kafka.driver import Driver, Output
from tests.support.repetitions import in_long, seeds

pytestmark = pytest.mark.slow


SETTINGS = Settings()
RECORDS = 60
GRACE = timedelta(milliseconds=300)


def ms(count: int) -> timedelta:
    return timedelta(milliseconds=count)


def pair(one: Any, other: Any) -> Any:
    return [one, other]


def streams(grace: timedelta = timedelta(), **arguments: Any) -> Callable[[RedBroker], Flow]:
    return lambda app: app.stream("a").join(app.stream("b"), pair, grace=grace, **arguments)


def lookup(how: Any = "left", grace: timedelta | None = None, **table: Any) -> Callable[[RedBroker], Flow]:
    return lambda app: app.stream("a").join(app.table("b", **table), pair, how=how, grace=grace)


def tables(**arguments: Any) -> Callable[[RedBroker], Flow]:
    return lambda app: app.table("a").join(app.table("b"), pair, **arguments)


def windows(of: Any, *, final: bool = False, **arguments: Any) -> Callable[[RedBroker], Flow]:
    def build(app: RedBroker) -> Flow:
        windowed: Any = app.stream("a").group_by_key().windowed_by(of, **arguments)
        windowed = windowed.final() if final else windowed
        return windowed.aggregate(list, lambda x, all: [*all, x], merge=lambda x, y: x + y)

    return build


def grouped(app: RedBroker) -> Flow:
    rows = app.table("a").group_by(lambda value: f"group{value % 3}")
    return rows.aggregate(list, lambda x, all: [*all, x], lambda x, all: [each for each in all if each != x])


def joined(of: Any, **arguments: Any) -> Callable[[RedBroker], Flow]:
    def count(app: RedBroker, topic: str) -> Any:
        return app.stream(topic).group_by_key().windowed_by(of, **arguments).count()

    return lambda app: count(app, "a").join(count(app, "b"), pair, how="outer")


def count(value: int | None, ctx: KeyContext) -> None:
    ctx.state = (ctx.state or 0) + 1
    if value is None:
        return
    if value % 3:
        ctx.set_timer(ctx.timestamp_ms + 100 * (value % 3))
    elif value % 2:
        ctx.cancel_timer()
    if value % 5 == 0:
        ctx.forward(value, timestamp_ms=ctx.timestamp_ms + 2_000)


def report(key: str, ctx: KeyContext) -> None:
    ctx.forward(ctx.state)
    ctx.state = None


def later(app: RedBroker) -> Flow:
    """The results have times that the task has not reached."""
    counted = app.stream("a").process(count, on_timer=report)
    return counted.group_by_key().windowed_by(tumbling(ms(500), grace=GRACE)).count()


APPS: dict[str, Callable[[RedBroker], Flow]] = {
    "inner join": streams(within=ms(200)),
    "inner join with grace": streams(within=ms(200), grace=GRACE),
    "left join": streams(within=ms(200), how="left"),
    "outer join": streams(within=ms(200), grace=GRACE, how="outer"),
    "join with later records": streams(before=ms(-200), after=ms(400), how="outer"),
    "join with earlier records": streams(before=ms(400), after=ms(-200), grace=GRACE, how="left"),
    "join with records of the same time": streams(within=ms(0), how="outer"),
    "self join": lambda app: (stream := app.stream("a")).join(stream, pair, within=ms(200), grace="0s"),
    "lookup": lookup(),
    "lookup in rows that expire": lookup(ttl=ms(300)),
    "lookup in a history": lookup(history=ms(500)),
    "lookup in a history after a grace": lookup(grace=GRACE, history=ms(500)),
    "global lookup": lambda app: app.stream("a").join(app.global_table("b"), pair, on=lambda value: "xyz"[value % 3]),
    "inner join of tables": tables(),
    "outer join of tables": tables(how="outer"),
    "foreign key": tables(on=lambda value: "xyz"[value % 3], how="left"),
    "groups of rows": grouped,
    "table that expires": lambda app: app.stream("a").to_table(ttl=ms(300)),
    "count": lambda app: app.stream("a").group_by_key().count(ttl=ms(300)),
    "tumbling": windows(tumbling(ms(200), grace=GRACE), retention=ms(2_000)),
    "tumbling, final": windows(tumbling(ms(200), grace=GRACE), final=True),
    "hopping": windows(hopping(ms(200), ms(70), grace="0s")),
    "hopping, final": windows(hopping(ms(200), ms(70), grace=GRACE), final=True),
    "sliding": windows(sliding(ms(200), grace=GRACE), retention=ms(2_000)),
    "sliding, final": windows(sliding(ms(200), grace="0s"), final=True),
    "session": windows(session(ms(100), grace=GRACE), retention=ms(2_000)),
    "session, final": windows(session(ms(100), grace=GRACE), final=True),
    "joined windows": joined(tumbling(ms(200), grace="0s")),
    "joined sessions": joined(session(ms(100), grace=GRACE)),
    "timers": lambda app: app.stream("a").group_by_key().process(count, on_timer=report),
    "results with a later time": later,
}

VARIANTS = {
    "inner join",
    "left join",
    "join with earlier records",
    "join with records of the same time",
    "lookup",
    "lookup in a history",
    "inner join of tables",
    "tumbling",
    "hopping, final",
}
"""Apps that differ from another one only in their arguments."""


def records(seed: int) -> list[tuple[str, tuple[str, int | None, int]]]:
    """Topic, and a record with key, value and time. Some are late, and some come after a pause."""
    random = Random(seed)
    now_ms = 10_000
    found = []
    for number in range(RECORDS):
        now_ms += random.choice([0, 10, 10, 50, 100, 100, 1_500 if random.random() < 0.2 else 30])
        late_ms = random.choice([0, 0, 0, 0, 50, 250, 600, 3_000])
        value = None if random.random() < 0.1 else number
        found.append((random.choice("ab"), (random.choice("xyz"), value, now_ms - late_ms)))
    return found


async def run_steps(name: str, seed: int, *, restarts: bool) -> list[tuple[str, Any, list[Output]]]:
    """Send the records of a seed one by one. Return the topic, the record and the results of each."""
    app = RedBroker(application_id="app")
    steps = []
    async with open_in_memory(SETTINGS, lambda: 0) as engine:
        driver = Driver(engine, app, APPS[name](app))
        await driver.start()
        for topic, record in records(seed):
            if topic in app.topology.sources:
                steps.append((topic, record, await driver.send(topic, [record])))
                if restarts:
                    await driver.commit()
                    await driver.start()
    return steps


@pytest.mark.parametrize("seed", seeds(quick=1, total=3))
@pytest.mark.parametrize("name", [*(name for name in APPS if name not in VARIANTS), *in_long(*sorted(VARIANTS))])
async def test_a_restart_after_each_record_changes_no_result(name: str, seed: int) -> None:
    """Tasks keep values that they have read or written. A new one shows what an operator has not loaded."""
    expected = await run_steps(name, seed, restarts=False)
    assert await run_steps(name, seed, restarts=True) == expected
    assert any(results for _, _, results in expected)


HOUR = timedelta(hours=1)
LONG: dict[str, tuple[str, Callable[[RedBroker], Flow]]] = {
    "left join": ("a", streams(within=HOUR, how="left")),
    "outer join": ("b", streams(within=HOUR, how="outer")),
    "inner join with a long grace": ("ab", streams(within=ms(10), grace=HOUR)),
    "left join with a long grace": ("ab", streams(within=ms(10), grace=HOUR, how="left")),
    "lookup in a long history": ("ba", lookup(history=HOUR)),
    "lookup in a long history after a grace": ("ba", lookup(history=HOUR, grace=GRACE)),
    "session with a long retention": ("a", windows(session(ms(10), grace="0s"), retention=HOUR)),
    "session with a long grace": ("a", windows(session(ms(10), grace=HOUR), final=True)),
    "sliding with a long retention": ("a", windows(sliding(ms(10), grace="0s"), retention=HOUR)),
    "sliding with a long grace": ("a", windows(sliding(ms(10), grace=HOUR), final=True)),
    "joined sessions": ("ab", joined(session(ms(10), grace=HOUR))),
}
"""Apps that remember the records of an hour, and the topics that can have many without many results for each."""


async def steps_of(name: str, count: int, together: int) -> int:
    """How many lines and functions a task runs for so many records of one key, and for what is due later.

    `together`: the size of a batch.
    """
    topics, build = LONG[name]
    app = RedBroker(application_id="app")
    steps = 0

    def step(frame: object, event: str, argument: object) -> Any:
        nonlocal steps
        steps += 1
        return step

    async with open_in_memory(SETTINGS, lambda: 0) as engine:
        driver = Driver(engine, app, build(app))
        before = sys.gettrace()
        await driver.start()
        sys.settrace(step)
        sys.setprofile(step)
        try:
            for first in range(0, count, together):
                for topic in topics:
                    await driver.send(topic, [("x", 1, 100 * each) for each in range(first, first + together)])
            await driver.send(topics[0], [("y", 1, 100_000_000)])
        finally:
            sys.setprofile(None)
            sys.settrace(before)
    return steps


@pytest.mark.parametrize("name", LONG)
async def test_the_cost_of_a_record_does_not_grow_with_those_of_its_key(name: str) -> None:
    assert await steps_of(name, 800, 800) < 6 * await steps_of(name, 200, 200)


@pytest.mark.parametrize(
    "name",
    [
        "lookup in a long history after a grace",
        "session with a long retention",
        *in_long("lookup in a long history", "sliding with a long grace"),
    ],
)
async def test_nor_does_it_grow_if_they_come_one_by_one(name: str) -> None:
    assert await steps_of(name, 400, 1) < 6 * await steps_of(name, 100, 1)
