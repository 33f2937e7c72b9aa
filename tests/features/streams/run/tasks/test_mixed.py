"""Batches of several topics have the results of one record at a time, and cost about as much as those of one topic."""

import asyncio
import sys
from collections import Counter, defaultdict
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from redbroker import RedBroker, hopping, session, tumbling
from redbroker.app.wiring.engine import open_in_memory
from redbroker.base.troubles import Troubles
from redbroker.client.clock import Clock
from redbroker.client.values.serdes import JSON, TEXT
from redbroker.engine import Engine
from redbroker.features.streams.app.failures import StreamFailures
from redbroker.features.streams.declare.topology import find_plan
from redbroker.features.streams.run.tasks.task import Task
from tests.features.streams.kafka.driver import Driver
from tests.features.streams.run.tasks.test_task_model import GRACE, SETTINGS, count, ms, pair, report
from tests.support.repetitions import long_seeds

Build = Callable[[Any, Any, Any], Any]
"""Gets three streams."""


def listed(groups: Any) -> Any:
    return groups.aggregate(list, lambda value, all: [*all[-2:], value])


def table(stream: Any) -> Any:
    return listed(stream.group_by_key())


def moved(stream: Any) -> Any:
    return stream.repartition()


def windows(stream: Any, of: Any, **more: Any) -> Any:
    return listed(stream.group_by_key().windowed_by(of, **more))


def final(stream: Any, of: Any) -> Any:
    return listed(stream.group_by_key().windowed_by(of).final())


def twice(stream: Any) -> Any:
    return stream.flat_map(lambda value: [value] * ((value or 1) % 3))


def checked(one: Any, other: Any) -> Any:
    if one is not None and one % 11 == 0:
        raise ValueError(one)
    return [one, other]


def branches(a: Any, b: Any, c: Any) -> Any:
    one, other = a.merge(b).branch(lambda value: (value or 0) % 2)
    return twice(other).merge(one, c).join(table(one), pair, how="left")


SHORT = tumbling(ms(200), grace="0s")
LONG = tumbling(ms(200), grace=GRACE)
APPS: dict[str, Build] = {
    "aggregates": lambda a, b, c: table(moved(a)).join(table(moved(b)), pair, how="outer"),
    "three aggregates": lambda a, b, c: table(a).join(table(b), pair).join(table(c), pair, how="left"),
    "aggregates of the same groups": lambda a, b, c: table(a).join(a.group_by_key().count(), pair, how="outer"),
    "with several results": lambda a, b, c: table(x := twice(a)).join(table(x.merge(b, a)), pair, how="outer"),
    "a table with itself": lambda a, b, c: (x := table(a.merge(b))).map(str).join(x, pair).join(x, pair),
    "groups of rows": lambda a, b, c: a.to_table().group_by(lambda v: "xyz"[v % 3]).count().join(table(moved(b)), pair),
    "filtered tables": lambda a, b, c: a.to_table().filter(lambda v: v % 3).join(b.to_table().map(str), pair),
    "lookup": lambda a, b, c: a.filter(lambda v: v != 7).join(b.to_table(), pair, how="left"),
    "lookup behind an internal topic": lambda a, b, c: moved(a).join(b.to_table(), pair).join(table(c), pair),
    "lookup in joined tables": lambda a, b, c: a.join(b.to_table().join(table(c), pair, how="outer"), pair),
    "lookup in its own aggregate": lambda a, b, c: a.join(table(a), pair),
    "a joiner that fails": lambda a, b, c: a.join(table(b.merge(c)), checked, how="left"),
    "merge": lambda a, b, c: table(a.map(str).merge(twice(b), c)),
    "branches": branches,
    "windows": lambda a, b, c: windows(a, SHORT).join(windows(b, SHORT), pair, how="outer"),
    "windows with another grace": lambda a, b, c: windows(a, SHORT).join(windows(b, LONG), pair, how="outer"),
    "windows that are kept": lambda a, b, c: windows(a, SHORT, retention=ms(330)).join(windows(b, LONG), pair),
    "hopping windows": lambda a, b, c: windows(a, x := hopping(ms(200), ms(70), grace="0s")).join(windows(b, x), pair),
    "final windows": lambda a, b, c: final(a, SHORT).join(
        final(b, LONG), pair, within=ms(200), grace="0s", how="outer"
    ),
    "final windows and a table": lambda a, b, c: final(a, SHORT).join(final(b, SHORT).to_table(), pair, how="left"),
    "streams": lambda a, b, c: twice(a).join(b.merge(c).filter(bool), pair, within=ms(200), grace="0s", how="outer"),
    "three streams": lambda a, b, c: a.join(b, pair, within=ms(100), grace="0s").join(
        c, pair, within=ms(100), grace="0s", how="left"
    ),
    "two branches behind": lambda a, b, c: (x := a.join(b, pair, within=ms(100), grace="0s", how="left"), x.map(str))[
        0
    ],
    "timers behind": lambda a, b, c: a.merge(b).process(count, on_timer=report),
    "rows that expire behind": lambda a, b, c: a.merge(b).to_table(ttl=ms(300)),
    "sessions behind": lambda a, b, c: (
        a.merge(b).group_by_key().windowed_by(session(ms(100), grace="0s")).final().count()
    ),
}
ONE_BY_ONE: dict[str, Build] = {
    "rows that expire": lambda a, b, c: a.join(b.to_table(ttl=ms(300)), pair),
    "timers": lambda a, b, c: a.process(count, on_timer=report).merge(b),
    "records without a partner": lambda a, b, c: a.join(b, pair, within=ms(100), grace="0s", how="left").merge(c),
    "the same topic twice": lambda a, b, c: (a.to("out"), b.to("out"), a.merge(b))[2],
}


class Batches(Driver):
    """Tasks choose their records as in an app. The referee takes one at a time, and passes it through all operators."""

    def add(self, topic: str, key: str | None, value: int | None, time_ms: int) -> None:
        if topic in self._tasks:
            self._tasks[topic].add(topic, [self._record(topic, TEXT.encode(key), JSON.encode(value), time_ms)])

    def failures(self) -> StreamFailures:
        return StreamFailures(find_plan(self._app.topology), "app", Clock(), 1 << 50, Troubles())

    async def run(self, most: int) -> None:
        tasks: list[Task] = list(dict.fromkeys(self._tasks.values()))
        while task := next((each for each in tasks if len(each.inputs)), None):
            if most == 1:
                task._pipeline.mixed = None
            task.inputs.confirm_ends(task.inputs.count_waiting(), ends={})
            while runs := task._take_runs(most):
                await task._processor.process(runs)
            await task._processor.advance()
            while self._internal:
                record = self._internal.popleft()
                self._tasks[record.topic].add(record.topic, [record])

    def results(self) -> Any:
        by_key = defaultdict(list)
        for key, *rest in self._found:
            by_key[key].append(rest)
        return by_key, sum((each.counts.total for each in set(self._tasks.values())), start=Counter())


def driver_of(engine: Engine, build: Build) -> Batches:
    app = RedBroker(application_id="app")
    return Batches(engine, app, build(*(app.stream(each, on_failure="skip") for each in "abc")))


async def results_of(build: Build, seed: int, most: int) -> Any:
    """Some records are late, have the same time, or no key or value. The second half is for a new owner."""
    random = Random(seed)
    now_ms = 10_000
    async with open_in_memory(SETTINGS, lambda: 0) as engine:
        driver = driver_of(engine, build)
        for half in range(2):
            await driver.start()
            for number in range(60 * half, 60 * half + 60):
                now_ms += random.choice([0, 0, 10, 10, 50, 1_500 if random.random() < 0.1 else 30])
                key = random.choice([*"xxxyyyzzz", None])
                value = None if random.random() < 0.1 else number
                driver.add(random.choice("abc"), key, value, now_ms - random.choice([0, 0, 0, 0, 0, 50, 250, 600]))
            await driver.run(most)
            results = driver.results()
            if not half:
                await driver.commit()
        return results


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(1), pytest.param(long_seeds(1, 12), marks=pytest.mark.long)])
@pytest.mark.parametrize("name", APPS)
async def test_the_results_and_counts_are_those_of_one_record_at_a_time(
    name: str, seeds: range, monkeypatch: pytest.MonkeyPatch
) -> None:
    if "fails" not in name:  # a batch that fails is divided until it has one record, which would hide a fault
        monkeypatch.delattr("redbroker.features.streams.run.tasks.processor.split_runs")
    for seed in (*seeds, 7) if name == "final windows" else seeds:  # there, one topic closes two windows
        expected = await results_of(APPS[name], seed, 1)
        assert expected[0]
        assert await results_of(APPS[name], seed, (100, 7, 23)[seed % 3]) == expected, seed


@pytest.mark.slow
@pytest.mark.parametrize("name", [*APPS, *ONE_BY_ONE])
async def test_only_some_operations_need_their_records_in_turns(engine: Engine, name: str) -> None:
    driver = driver_of(engine, (APPS | ONE_BY_ONE)[name])
    await driver.start()
    assert any(each._pipeline.mixed for each in driver._tasks.values()) == (name in APPS)


async def test_topics_in_turns_need_hardly_more_calls_than_one_after_the_other() -> None:
    async def calls_of(topics: str, most: int) -> int:
        calls = 0

        def call(frame: object, event: str, argument: object) -> None:
            nonlocal calls
            calls += event == "call"

        async with open_in_memory(SETTINGS, lambda: 0) as engine:
            driver = driver_of(engine, lambda a, b, c: table(a).join(table(b), pair, how="outer"))
            await driver.start()
            for time_ms, topic in enumerate("ab" + topics):
                driver.add(topic, "x", 1, time_ms)
            sys.setprofile(call)
            try:
                await driver.run(most)
            finally:
                sys.setprofile(None)
        return calls

    assert await calls_of("ab" * 200, 402) < 1.2 * await calls_of("a" * 400, 100)


async def test_branches_behind_a_batch_reach_their_topic_in_turns(app: RedBroker) -> None:
    batched = list[int]()
    a, b = (app.stream(each, partitions=1).peek(batched.append) for each in "ab")
    merged = a.merge(b)
    merged.to("out")
    merged.map(lambda value: -value).to("out")
    async with app.test() as t:
        await asyncio.gather(*(app.send("ab"[n % 2], n, key="x", timestamp_ms=n) for n in range(1, 5)))
        await t.settle()
        assert list(map(int, await t.sent("out"))) == [1, -1, 2, -2, 3, -3, 4, -4]
    assert batched == [2, 4, 1, 3]


async def test_results_and_late_records_have_the_headers_of_their_records(app: RedBroker) -> None:
    stream = app.stream("a", partitions=1)
    seen = list[Any]()
    joined = windows(stream, SHORT, late="late").join(windows(stream, SHORT), pair)
    joined.to_stream().process(lambda _, ctx: seen.append(ctx.headers))
    late = list[Any]()
    app.stream("late", partitions=1).process(lambda _, ctx: late.append(dict(ctx.headers)["at"]))
    async with app.test() as t:
        sends = (app.send("a", 1, key="x", timestamp_ms=at, headers={"at": b"%d" % at}) for at in (900, 901, 5))
        await asyncio.gather(*sends)
        await t.settle()
    assert late == [b"5"]
    assert [dict(each)["at"] for each in seen] == [b"900", b"901"]
    assert set(map(type, seen)) == {tuple}
