"""Each shape of a program gets the wait that the guide names."""

from typing import Any

import pytest

from redbroker import RedBroker, tumbling
from redbroker.features.streams.plan.steps import make_plan
from redbroker.features.streams.plan.waits import Waits, find_waits

MINUTE = tumbling("1m", grace="0s")


def get_waits(app: RedBroker, *, strict_order: bool = False) -> Waits:
    """Return the waits of the subtopology that writes the topic `results`."""
    all_waits = find_waits(make_plan(app.topology), strict_order=strict_order)
    [waits] = [waits for part, waits in all_waits.items() if any(node.topic == "results" for node in part.nodes)]
    return waits


def regroup(stream: Any) -> Any:
    return stream.group_by(lambda value: value)


def ignore(first: Any, second: Any) -> None:
    pass


SHAPES = {
    "running": (lambda sales, others: regroup(sales).windowed_by(MINUTE).count(), 900, "none"),
    "final": (lambda sales, others: regroup(sales).windowed_by(MINUTE).final().count(), 10, "none"),
    "idle": (lambda sales, others: regroup(sales).windowed_by(MINUTE, idle="1h").final().count(), 3_600, "none"),
    "join": (lambda sales, others: sales.join(others, ignore, within="1m", grace="0s"), 10, "none"),
    "timers": (lambda sales, others: regroup(sales).process(ignore, on_timer=ignore), 10, "old"),
    "after a longer idle": (
        lambda sales, others: (
            regroup(sales.join(others, ignore, within="1m", grace="0s", idle="2m"))
            .windowed_by(MINUTE, idle="1s")
            .count()
        ),
        120,
        "none",
    ),
    "timers that meet records": (
        lambda sales, others: sales.process(ignore, on_timer=ignore).merge(others).to_table(),
        10,
        "behind results",
    ),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_the_wait_of_a_shape(app: RedBroker, shape: str) -> None:
    declare, wait_s, waiting_records = SHAPES[shape]
    declare(app.stream("sales"), app.stream("others")).to("results")
    waits = get_waits(app)
    assert (waits.wait_ms, waits.waiting_records) == (1_000 * wait_s, waiting_records)


@pytest.mark.parametrize(
    ("declare", "waiting_records"),
    [
        (lambda changes: regroup(changes).count().to("totals"), "old"),
        (lambda changes: regroup(changes).windowed_by(MINUTE).sum().to("totals"), "old"),
        (lambda changes: regroup(changes).count(ttl="1m").to("totals"), "behind results"),
        (lambda changes: regroup(changes).reduce(max).to("totals"), "behind results"),
        (lambda changes: changes.select_key(str).to("latest"), "behind results"),
    ],
    ids=["count", "sums of windows", "count with ttl", "reduce", "topic"],
)
def test_a_new_key_behind_timers_lets_live_records_wait_unless_only_totals_follow(
    app: RedBroker, declare: Any, waiting_records: str
) -> None:
    changes = regroup(app.stream("sales")).process(ignore, on_timer=ignore)
    changes.to("results")
    declare(changes)
    assert get_waits(app).waiting_records == waiting_records


def test_a_partition_that_holds_up_only_its_own_results_has_15_minutes(app: RedBroker) -> None:
    sales = app.stream("sales")
    sales.group_by_key().windowed_by(MINUTE).final().count().to("results")
    regroup(sales).windowed_by(MINUTE, idle="1s").final().count()
    assert get_waits(app).follow_after_ms == 900_000


def test_a_table_that_is_looked_up_is_not_awaited(app: RedBroker) -> None:
    joined = app.stream("sales").join(app.table("prices", history="1h"), ignore)
    regroup(joined).windowed_by(MINUTE).final().count().to("results")
    assert get_waits(app).watched_topics == {"sales"}


def test_a_count_without_windows_waits_for_nothing(app: RedBroker) -> None:
    regroup(app.stream("sales")).count().to("results")
    assert get_waits(app) == Waits()


def test_strict_order_lets_live_records_wait(app: RedBroker) -> None:
    regroup(app.stream("sales")).process(ignore).to("results")
    assert get_waits(app, strict_order=True).waiting_records == "all"
