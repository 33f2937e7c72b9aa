"""Functions that run without an error, but cannot do what they are meant for, fail or get one warning."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from redbroker import RedBroker

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def save() -> None:
    pass


SHAPES: dict[str, Callable[[Any, Any, Callable[[], Any]], Any]] = {
    "filter": lambda app, stream, make: stream.filter(lambda value: make()),
    "branch": lambda app, stream, make: stream.branch(lambda key, value: make()),
    "process": lambda app, stream, make: stream.process(lambda value, ctx: make()),
    "on_timer": lambda app, stream, make: stream.process(
        lambda value, ctx: ctx.set_timer(0), on_timer=lambda key, ctx: make()
    ),
    "joiner": lambda app, stream, make: stream.join(app.table("rows"), lambda key, value, row: make(), how="left"),
    "table": lambda app, stream, make: stream.to_table().filter(lambda value: make()).to("out"),
}


async def send_three(app: RedBroker, topic: str) -> None:
    async with app.test() as t:
        for number in range(3):
            await t.send(topic, number, key="a")
        t.failures.clear()  # some cases fail on purpose


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize(("make", "count"), [(lambda: (n for n in ()), 1), (asyncio.Future, 0), (lambda: True, 0)])
async def test_a_generator_gets_one_warning(
    shape: str, make: Callable[[], Any], count: int, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(application_id="shop", num_partitions=1)
    SHAPES[shape](app, app.stream("orders"), make)
    await send_three(app, "orders")
    assert caplog.text.count("which this operation does not") == count


@pytest.mark.parametrize("shape", SHAPES)
async def test_each_call_fails_whose_coroutine_would_never_run(shape: str) -> None:
    app = RedBroker(application_id="shop", num_partitions=1)
    SHAPES[shape](app, app.stream("orders", on_failure="skip"), save)
    async with app.test() as t:
        for number in range(2):
            await t.send("orders", number, key="a")
        assert ["Fix: call async functions in map_async" in str(error) for _, error in t.failures] == [True, True]


async def test_a_timer_without_on_timer_gets_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker(application_id="shop", num_partitions=1)
    app.stream("orders").process(lambda value, ctx: ctx.set_timer(ctx.timestamp_ms), store="forgotten")
    await send_three(app, "orders")
    assert caplog.text.count("forgotten has a timer") == 1


@pytest.mark.parametrize(
    ("topic", "time", "problem"),
    [
        ("bools", True, "timestamp= of bools returned True or False"),
        ("seconds", 1_767_225_600.5, "looks like seconds"),
        ("nans", float("nan"), "returned nan"),
        ("infinities", float("inf"), "returned inf"),
        ("negatives", -5, "its timestamp is -5"),
    ],
)
async def test_a_wrong_time_is_logged(topic: str, time: Any, problem: str, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker(application_id="shop", num_partitions=1)
    app.stream(topic, timestamp=lambda value: time, on_failure="skip").to("out")
    await send_three(app, topic)
    assert problem in caplog.text
