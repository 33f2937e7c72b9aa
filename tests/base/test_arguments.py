"""Wrong arguments of the SDK fail where they are written. The error names the argument and the fix."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest

from redbroker import RedBroker, Retry
from redbroker.base.arguments import check_whole_number
from redbroker.base.errors import KafkaError
from redbroker.features.streams.plan.windows import tumbling

MINUTE: Any = timedelta(minutes=1)


@dataclass
class Order:
    id: int


def app() -> Any:
    """An app, without types: the arguments are wrong."""
    return RedBroker(application_id="shop")


def subscribe(**arguments: Any) -> None:
    @app().topic("orders").subscribe(**{"group": "billing", **arguments})
    async def bill(order: bytes) -> None: ...


def worker(**arguments: Any) -> None:
    @app().queue("jobs").worker(**arguments)
    async def work(job: bytes) -> None: ...


def grouped() -> Any:
    return app().stream("clicks").group_by_key()


async def look_up(value: Any) -> Any: ...


@pytest.mark.parametrize(
    ("write", "message"),
    [
        # windows, and others that only functions of the SDK return
        (lambda: grouped().windowed_by(MINUTE), r"tumbling\(timedelta\(seconds=60\), grace="),
        (lambda: grouped().windowed_by(tumbling), r'tumbling\("5m", grace="10s"\)'),
        (lambda: app().stream("clicks").join("users", lambda click, user: click), r"joins .* not str. Fix: app.table"),
        (lambda: app().stream("clicks").merge("users"), r"merges .* not str. Fix: use .to_stream"),
        (lambda: app().stream("clicks", timestamp="at"), "timestamp='at' is not a function"),
        # durations
        (
            lambda: grouped().windowed_by(tumbling(MINUTE, grace="0s"), retention=5),
            "retention = 5 is wrong: it has no unit",
        ),
        (lambda: grouped().windowed_by(tumbling(MINUTE, grace="0s"), retention="30s"), 'the minimum is "60s"'),
        # numbers
        (lambda: Retry(attempts=2.5), r"attempts = 2\.5 is wrong: it is a whole number"),
        (lambda: subscribe(concurrency="5"), "concurrency = '5' is wrong: it is a number, as in concurrency=5"),
        (lambda: worker(concurrency="5"), "concurrency = '5' is wrong"),
        (lambda: app().topic("orders", partitions="3"), "partitions = '3' is wrong: it is a whole number"),
        (lambda: app().stream("clicks").repartition(partitions="3"), "partitions = '3' is wrong"),
        (lambda: app().stream("clicks").map_async(look_up, concurrency=0), "concurrency=0 calls no function"),
        (lambda: app().stream("clicks").map_async("look_up"), "'look_up' is not a function"),
        # names
        (lambda: app().topic("my orders"), "'my orders' contains characters"),
        (lambda: app().queue("my jobs"), "'my jobs' contains characters"),
        (lambda: app().stream("my clicks"), "'my clicks' contains characters"),
        (lambda: app().stream("clicks").to("my clicks"), "'my clicks' contains characters"),
        (lambda: app().stream("clicks").to(app().topic("known")), 'Fix: topic="known"'),
        (lambda: app().stream(app().topic("known")), 'Fix: topic="known"'),
        (lambda: app().table(app().topic("known")), 'Fix: topic="known"'),
        (lambda: app().global_table(app().topic("known")), 'Fix: topic="known"'),
        (lambda: app().stream("clicks", dlq="my dlq"), "'my dlq' contains characters"),
        (lambda: grouped().windowed_by(tumbling(MINUTE, grace="0s"), late="my late"), "'my late' contains characters"),
        (lambda: app().stream("clicks").repartition(name="by user"), "'shop-by user' contains characters"),
        (lambda: grouped().count(store=5), "store=5 is not a string"),
        (lambda: subscribe(dlq=True), "dlq is an object of bool, but it must be the name of a topic"),
        (lambda: subscribe(to="my results"), "'my results' contains characters"),
        (lambda: subscribe(group=""), "A group id is 1 to"),
        (lambda: subscribe(group=5), "group = 5 is wrong: it is a string"),
        (lambda: app().queue(app().topic("known"), priorities=True), 'Fix: name="known"'),
        (lambda: app().queue("jobs", dlq="my dlq"), "'my dlq' contains characters"),
        (lambda: app().queue("jobs").every("1m", b"", unique=""), "unique = '' is wrong"),
        # types
        (lambda: app().queue("jobs", value=Order).every("1m", {"id": 5}, unique="daily"), "Order is expected"),
    ],
)
def test_a_wrong_argument_fails_at_once(write: Callable[[], Any], message: str) -> None:
    with pytest.raises((TypeError, ValueError, KafkaError), match=message):
        write()


def test_a_whole_number_can_be_the_result_of_a_division() -> None:
    assert (check_whole_number("partitions", 8 / 2), Retry(attempts=6 / 2).attempts) == (4, 3)  # type: ignore[arg-type]
