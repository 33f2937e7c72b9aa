"""Functions of an application that do what no function should do. One record fails, and the others are processed."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import orjson
import pytest

from redbroker import RedBroker, hopping, sliding, tumbling
from redbroker.base.errors import KafkaError
from redbroker.client.values.serdes import JSON
from redbroker.features.streams.declare.flow import Flow
from redbroker.features.streams.declare.stream import Stream
from redbroker.features.streams.run.operators.process import KeyContext
from tests.support.streams import send_together

pytestmark = pytest.mark.slow

SECOND = timedelta(seconds=1)


def stopped(value: int) -> int:
    """Raises StopIteration for 2."""
    return next(each for each in (value,) if each != 2)


def cancelled(value: int) -> int:
    if value == 2:
        raise asyncio.CancelledError
    return value


async def cancelled_later(value: int) -> int:
    await asyncio.sleep(0)
    return cancelled(value)


async def stopped_later(value: int) -> int:
    return stopped(value)


def forwards(change: Callable[[KeyContext], Any]) -> Callable[[Stream], Stream]:
    def function(value: int, ctx: KeyContext) -> None:
        if value == 2:
            change(ctx)
        ctx.forward(value)

    return lambda stream: stream.process(function)


CASES: dict[str, Callable[[Stream], Stream]] = {
    "filter": lambda stream: stream.filter(stopped),
    "map": lambda stream: stream.map(stopped),
    "flat_map": lambda stream: stream.flat_map(lambda value: [stopped(value)]),
    "peek": lambda stream: stream.peek(stopped),
    "branch": lambda stream: stream.branch(stopped)[0],
    "select_key": lambda stream: stream.select_key(lambda value: str(stopped(value))),
    "map, cancelled": lambda stream: stream.map(cancelled),
    "map_async": lambda stream: stream.map_async(stopped_later),
    "map_async, cancelled": lambda stream: stream.map_async(cancelled_later, concurrency=2),
    "NaN": lambda stream: stream.map(lambda value: float("nan") if value == 2 else value).repartition(),
    "negative time": forwards(lambda ctx: ctx.forward(0, timestamp_ms=-1)),
    "huge time": forwards(lambda ctx: ctx.forward(0, timestamp_ms=1 << 70)),
    "text as time": forwards(lambda ctx: ctx.set_timer("soon")),  # type: ignore[arg-type]
    "headers": forwards(lambda ctx: setattr(ctx, "headers", [("name", "text")])),
}


@pytest.mark.parametrize("case", CASES)
async def test_only_the_record_fails_for_which_a_function_does_something_odd(app: RedBroker, case: str) -> None:
    CASES[case](app.stream("in", partitions=1, on_failure="skip")).to("out")
    async with app.test() as t:
        await send_together(t, "in", [("k", value, value) for value in (1, 2, 3, 4)])
        assert sorted(await t.sent("out")) == [b"1", b"3", b"4"]
        assert t.failures


@pytest.mark.parametrize(("step_ms", "is_endless"), [(-1, True), (0, True), (1, False)])
async def test_a_timer_that_never_ends_is_an_error(app: RedBroker, step_ms: int, is_endless: bool) -> None:
    fired_ms = []

    def set_first_timer(value: str, ctx: KeyContext) -> None:
        if value == "start":
            ctx.set_timer(100)

    def set_next_timer(key: str, ctx: KeyContext) -> None:
        fired_ms.append(ctx.timestamp_ms)
        if len(fired_ms) < 3:  # so that the test ends in any case
            ctx.set_timer(ctx.timestamp_ms + step_ms)

    app.stream("in", partitions=1, dlq="dead").process(set_first_timer, on_timer=set_next_timer)
    async with app.test() as t:
        await send_together(t, "in", [("a", "start", 1), ("b", "later", 200)])
        dead_letters = await t.records("dead")
    if is_endless:
        assert fired_ms == [100]
        assert [dead_letter.key for dead_letter in dead_letters] == [b"a"]
        assert f"has set the timer {100 + step_ms} again, which would never end" in str(dead_letters[0].headers)
    else:
        assert fired_ms == [100, 101, 102]
        assert dead_letters == []


async def test_timers_can_be_fractions_and_never(app: RedBroker) -> None:
    lines = app.stream("in", partitions=1)
    lines.process(lambda value, ctx: ctx.set_timer(value), on_timer=lambda key, ctx: ctx.forward(key)).to("out")
    async with app.test() as t:
        await t.send("in", 1.5, key="soon", timestamp_ms=1)
        await t.send("in", 1 << 80, key="never", timestamp_ms=9)
        assert await t.sent("out") == [b"soon"]


def test_async_functions_and_generators_are_refused_where_they_are_wrong() -> None:
    lines = RedBroker(application_id="test").stream("in")
    with pytest.raises(KafkaError, match="cancelled_later is async, and only map_async calls async functions"):
        lines.filter(cancelled_later)
    with pytest.raises(KafkaError, match="is async"):
        lines.group_by_key().aggregate(lambda: 0, cancelled_later)
    with pytest.raises(KafkaError, match="count_up has a yield, and only flat_map takes several results"):
        lines.filter(count_up)


async def test_headers_of_producers_do_not_set_the_stream_time(app: RedBroker) -> None:
    lines = app.stream("in", partitions=1)
    lines.group_by(lambda value: "k").windowed_by(tumbling(timedelta(seconds=1), grace="0s")).count().to("out")
    async with app.test() as t:
        for second, now in enumerate([b"1", b"9999999999999", b"text"]):
            await t.send("in", 1, timestamp_ms=second * 1000, headers=[("rb-now", now)])
        assert await t.sent("out") == [b"1"] * 3


@pytest.mark.parametrize("value", [[float("nan")], [float("inf"), 1 << 70]])
def test_json_does_not_change_numbers(value: Any) -> None:
    with pytest.raises(ValueError, match="NaN and infinite numbers cannot be stored"):
        JSON.encode(value)
    for allowed in ([None, "NaN"], [None, 1 << 70, "Infinity"]):
        assert JSON.decode(JSON.encode(allowed)) == allowed


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda stream: stream.map(7), "7 is not a function"),
        (lambda stream: stream.map(lambda: 7), "Fix: 1, or 2 to get the key"),
        (lambda stream: stream.group_by_key().aggregate(0, lambda value, total: total), "Fix: lambda: 0"),
        (lambda stream: stream.group_by_key().aggregate(int, lambda value: value), "Fix: 2, or 3 to get the key"),
        (lambda stream: stream.merge(RedBroker(application_id="b").stream("in")), "of two apps"),
    ],
)
async def test_a_wrong_declaration_is_rejected_at_once(declare: Callable[[Stream], Any], message: str) -> None:
    with pytest.raises(KafkaError, match=message):
        declare(RedBroker(application_id="a").stream("in"))


def with_other(own: dict[str, Any], other: dict[str, Any]) -> dict[str, Any]:
    """Changes both arguments."""
    other["sum"] = own["sum"] = own["sum"] + other["sum"]
    return own


def of_other(own: dict[str, Any], other: dict[str, Any]) -> dict[str, Any]:
    return with_other(other, own)


def count_up(value: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for _ in range(2):
        value["sum"] += 1
        yield value


def forward_and_clear(value: dict[str, Any], ctx: KeyContext) -> None:
    ctx.state = [value["sum"]]
    ctx.forward(ctx.state)
    ctx.state.clear()


CHANGING: dict[str, tuple[Callable[[RedBroker, Stream], Flow], list[Any]]] = {
    "join streams": (
        lambda app, left: left.join(app.stream("right"), with_other, within=SECOND, grace="0s"),
        [11, 21, 12, 22],
    ),
    "join itself": (lambda app, left: left.join(left, with_other, within=SECOND, grace="0s"), [2, 3, 3, 4]),
    "join a table": (lambda app, left: left.join(app.table("right"), with_other), [21, 22]),
    "join a global table": (lambda app, left: left.join(app.global_table("right"), with_other), [21, 22]),
    "join tables": (
        lambda app, left: left.to_table().join(app.table("right"), of_other),
        [21, 22],
    ),
    "flat_map": (lambda app, left: left.flat_map(count_up), [2, 3, 3, 4]),
    "process": (lambda app, left: left.process(forward_and_clear), [[1], [2]]),
}


@pytest.mark.parametrize("case", CHANGING)
async def test_functions_may_change_their_arguments(app: RedBroker, case: str) -> None:
    """Each result is what the function has returned at that moment."""
    app.topic("right", key=str, value=Any, partitions=1)
    make, expected = CHANGING[case]
    make(app, app.stream("left", partitions=1)).to("out")  # type: ignore[attr-defined]
    async with app.test() as t:
        if t.engine.topics.get("right"):
            await send_together(t, "right", [("k", {"sum": each}, each) for each in (10, 20)])
        await send_together(t, "left", [("k", {"sum": each}, 100 + each) for each in (1, 2)])
        results = [orjson.loads(each) for each in await t.sent("out")]
    assert [each["sum"] if isinstance(each, dict) else each for each in results] == expected


@pytest.mark.parametrize("is_final", [False, True])
@pytest.mark.parametrize(
    "windows", [hopping("10s", "5s", grace="0s"), sliding("5s", grace="0s")], ids=["hopping", "sliding"]
)
async def test_each_window_of_a_record_gets_its_own_value(app: RedBroker, windows: Any, is_final: bool) -> None:
    """Functions that change their arguments give the same totals as one that adds plain numbers."""

    def group(topic: str) -> Any:
        windowed = app.stream(topic, partitions=1).group_by_key().windowed_by(windows)
        return windowed.final() if is_final else windowed

    group("numbers").reduce(lambda total, number: total + number).to("expected")
    group("to-reduce").reduce(with_other).map(lambda total: total["sum"]).to("reduced")
    group("to-aggregate").aggregate(int, lambda value, total: total + value.pop("sum", 0)).to("aggregated")
    async with app.test() as t:
        numbers = [(1, 11_000), (20, 12_000), (300, 17_000), (4000, 60_000)]
        await send_together(t, "numbers", [("k", number, time_ms) for number, time_ms in numbers])
        for topic in ("to-reduce", "to-aggregate"):
            await send_together(t, topic, [("k", {"sum": number}, time_ms) for number, time_ms in numbers])
        expected = await t.sent("expected")
        assert b"320" in expected or b"321" in expected
        assert await t.sent("aggregated") == expected
        # Without `final`, the first result of a window is the value itself, so it must not change afterwards either.
        assert await t.sent("reduced") == expected


@pytest.mark.parametrize("how", ["inner", "left"])
async def test_the_function_for_a_foreign_key_may_change_its_argument(app: RedBroker, how: Any) -> None:
    orders = app.table("orders", partitions=1)
    customers = app.table("customers", partitions=1)
    orders.join(customers, lambda order, name: [order, name], on=lambda order: order.pop("customer"), how=how).to("out")
    async with app.test() as t:
        await t.send("customers", 1, key="ann")
        await t.send("orders", {"customer": "ann"}, key="k")
        await t.send("customers", 2, key="ann")
        await t.send("orders", None, key="k")
        results = [result and orjson.loads(result) for result in await t.sent("out")]
    assert results == [[{"customer": "ann"}, 1], [{"customer": "ann"}, 2], None]


def add_all(value: int, items: list[int]) -> list[int] | None:
    """Returns None on purpose: the row is deleted when 0 comes. Until then, it collects."""
    items.append(value)
    return items if value else None


FOLDS: dict[str, Callable[[Stream], Any]] = {
    "map": lambda stream: stream.map(lambda value: [value]).map(lambda items: items.append(1)),
    "aggregate": lambda stream: stream.group_by_key().aggregate(list, lambda value, items: items.append(value)),
    "windowed": lambda stream: (
        stream.group_by_key()
        .windowed_by(tumbling(SECOND, grace="0s"))
        .final()
        .aggregate(list, lambda value, items: items.append(value))
    ),
    "counter": lambda stream: stream.group_by_key().aggregate(Counter, lambda value, items: items.update([value])),
    "reduce": lambda stream: stream.map(lambda value: [value]).group_by_key().reduce(lambda one, two: one.extend(two)),
    "table": lambda stream: (
        stream.to_table()
        .group_by(lambda value: "all")
        .aggregate(list, lambda value, items: items.append(value), lambda value, items: items.remove(value))
    ),
}


@pytest.mark.parametrize("name", FOLDS)
async def test_a_missing_return_is_logged_once(app: RedBroker, name: str, caplog: pytest.LogCaptureFixture) -> None:
    FOLDS[name](app.stream("in", partitions=1))
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 1), ("a", 2, 2), ("a", 3, 3), ("a", 4, 4)])
    found = [each for each in caplog.messages if "Fix: return the value" in each]
    assert len(found) == 1
    assert "<lambda> (test_functions.py:" in found[0]


async def test_none_deletes_an_aggregate_on_purpose(app: RedBroker, caplog: pytest.LogCaptureFixture) -> None:
    orders = app.stream("in", partitions=1).group_by_key()
    orders.aggregate(list, add_all, store="all")
    orders.aggregate(lambda: 0, lambda value, count: count + value or None, store="sum")
    orders.aggregate(dict, lambda value, seen: None, store="none")
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 1), ("b", 1, 2), ("a", 0, 3), ("b", -1, 4)])
        assert [await app.query("all").get(key) for key in "ab"] == [None, [1, -1]]
        assert [await app.query("sum").get(key) for key in "ab"] == [1, None]
    assert "Fix" not in caplog.text


async def forward_async(key: str, ctx: Any) -> None:
    ctx.forward(key)


def forward_by_yield(key: str, ctx: Any) -> Any:
    yield key


@pytest.mark.parametrize("on_timer", [forward_async, forward_by_yield])
def test_an_on_timer_that_would_never_run_is_refused(app: RedBroker, on_timer: Any) -> None:
    with pytest.raises(KafkaError, match=r"so its code would never run\. Fix: use a synchronous function"):
        app.stream("in").process(lambda value, ctx: None, on_timer=on_timer)
