"""Timers and final results that fail: only these are skipped, or they hold their task."""

from collections import Counter
from datetime import timedelta
from typing import Any

import pytest

from redbroker import RedBroker, tumbling
from redbroker.features.streams.declare.stream import Stream
from redbroker.features.streams.run.operators.process import KeyContext
from redbroker.features.streams.run.operators.sink import Sink
from tests.support.apps import instance_of
from tests.support.streams import send_together

pytestmark = pytest.mark.slow


KEYS = [f"k{number}" for number in range(10, 50)]


def final_results(stream: Stream) -> Stream:
    """One result for each key. A function after it rejects that of k30."""
    return (
        stream.group_by_key()
        .windowed_by(tumbling(timedelta(milliseconds=10), grace="0s"))
        .final()
        .count()
        .map(lambda key, _: checked(key.key))
    )


def timers(stream: Stream) -> Stream:
    """One timer for each key. That of k30 fails."""

    def on_timer(key: str, ctx: KeyContext) -> None:
        ctx.forward(checked(key))

    return stream.process(lambda _, ctx: ctx.set_timer(10), on_timer=on_timer)


def checked(key: str) -> str:
    if key == "k30":
        raise ValueError("k30 is wrong")
    return key


def results_of_timers(stream: Stream) -> Stream:
    """One timer for each key. A function after it rejects that of k30."""
    results = stream.process(lambda _, ctx: ctx.set_timer(10), on_timer=lambda key, ctx: ctx.forward(key))
    return results.map(checked)


@pytest.mark.parametrize("make", [final_results, timers, results_of_timers])
@pytest.mark.parametrize("together", [True, False])
async def test_only_what_fails_is_skipped(app: RedBroker, make: Any, together: bool) -> None:
    make(app.stream("in", partitions=1, on_failure="skip")).to("out")
    records = [(key, 1, 1) for key in KEYS]
    last = [("end", 1, 10), ("k30", 1, 11)]
    async with app.test() as t:
        for some in [records + last] if together else [records, last]:
            await send_together(t, "in", some)
        await send_together(t, "in", [("k30", 1, 30)])  # no result comes again
        found = sorted(await t.sent("out"))
        assert t.failures
    assert found == [key.encode() for key in ["end", *KEYS] if key != "k30"]


@pytest.mark.parametrize(("make", "failed"), [(final_results, "The result of k30@0/10 "), (timers, "")])
async def test_what_fails_holds_its_task_by_default(app: RedBroker, make: Any, failed: str) -> None:
    make(app.stream("in", partitions=1)).to("out")
    async with app.test() as t:
        await send_together(t, "in", [(key, 1, 1) for key in ("k29", "k30")])
        await send_together(t, "in", [("end", 1, 10)])
        assert [str(error) for _, error in t.failures] == ["k30 is wrong"]
        assert f"{failed}cannot be processed: ValueError: k30 is wrong" in app.health()["streams"]["problem"]
        assert await t.sent("out") == []
        assert t.failures


@pytest.mark.parametrize(("to_windows", "keeps_order"), [(True, False), (False, True)])
async def test_delayed_results_behind_a_store_keep_their_own_time_for_windows(
    to_windows: bool, keeps_order: bool
) -> None:
    app = RedBroker(application_id="app")
    minute = timedelta(minutes=1)
    one = app.stream("a", partitions=1)
    two = app.stream("b", partitions=1)
    groups = (
        one.join(two, lambda a, b: a, within=minute, grace="0s", how="left")
        .to_table()
        .to_stream()
        .group_by(lambda a: "all")
    )
    (groups.windowed_by(tumbling(minute, grace="0s")) if to_windows else groups).count()
    async with app.test():
        assert instance_of(app).streams is not None
        operators = [each for task in instance_of(app).streams.tasks.values() for each in task._pipeline._delays]
        assert [each.keeps_order for each in operators if isinstance(each, Sink)] == [keeps_order]


@pytest.mark.parametrize(("how", "partitions"), [("left", 1), ("outer", 3)])
@pytest.mark.virtual_time
async def test_pairs_close_no_windows_that_records_without_a_partner_need(
    app: RedBroker, how: Any, partitions: int
) -> None:
    """Behind internal topics, all tasks of the join have the same time."""
    one, two = (app.stream(each, partitions=partitions) for each in "ab")
    if partitions > 1:
        one = one.repartition()
        two = two.repartition()
    joined = one.join(two, lambda a, b: "pair" if b else "alone", within="10s", grace="0s", how=how)
    found = dict[Any, int]()
    counts = joined.group_by(lambda kind: kind).windowed_by(tumbling("5s", grace="0s")).final().count()
    counts.peek(lambda window, count: found.update({(window.key, window.start_ms): count}))
    times_ms = range(0, 24_000, 2_000)
    async with app.test() as t:
        for at in [*times_ms, 100_000]:
            for topic in "ab" if at % 4_000 else "a":
                await t.send(topic, 1, key=str(at), timestamp_ms=at)
    assert found == Counter(("pair" if at % 4_000 else "alone", at - at % 5_000) for at in times_ms)


async def test_windows_wait_for_the_final_results_of_a_task_without_new_records(app: RedBroker) -> None:
    found = list[int]()
    of = tumbling("1s", grace="0s")
    counts = app.stream("a", partitions=3).group_by(str).windowed_by(of).final().count()
    counts.group_by(lambda _: "all").windowed_by(of).final().count().peek(found.append)
    async with app.test() as t:
        for value, at in [*((each, 500) for each in range(9)), (0, 5_000)]:
            await t.send("a", value, timestamp_ms=at)
    assert found == [9]
