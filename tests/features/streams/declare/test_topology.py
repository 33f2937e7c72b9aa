"""The graph of operations."""

from datetime import timedelta
from typing import Any

import pytest

from redbroker import KafkaError, RedBroker, tumbling
from redbroker.features.streams.declare.topology import find_plan
from tests.support.streams import send_together


async def test_a_batch_that_meets_itself_gives_the_results_of_single_records(app: RedBroker) -> None:
    numbers = app.stream("in", partitions=1)
    low, rest = numbers.branch(lambda n: n < 2)
    low.merge(rest).to("merged")
    numbers.filter(lambda n: n < 2).to("both")
    numbers.filter(lambda n: n >= 2).to("both")
    async with app.test() as t:
        await send_together(t, "in", [("a", number, number) for number in (0, 2, 1, 3)])
        for topic in ("merged", "both"):
            assert [record.value for record in await t.records(topic)] == [b"0", b"2", b"1", b"3"]


async def test_only_sources_that_meet_themselves_are_processed_one_by_one(app: RedBroker) -> None:
    left = app.stream("left")
    right = app.stream("right")
    left.merge(right).to("out")
    left.filter(lambda n: n < 2).to("low")
    [subtopology] = find_plan(app.topology).subtopologies
    assert [subtopology.is_one_by_one(source) for source in subtopology.sources] == [False, False]
    left.merge(right.merge(left)).to("other")
    [subtopology] = find_plan(app.topology).subtopologies
    assert [subtopology.is_one_by_one(source) for source in subtopology.sources] == [True, False]


@pytest.mark.parametrize(
    ("make", "problem"),
    [
        (lambda app: app.table("b"), "how='right' is not possible with a table. Fix: use 'inner' or 'left' or 'outer'"),
        (lambda app: app.stream("b"), "a table joins only other tables"),
        (lambda app: app.global_table("b"), "a table joins only other tables"),
    ],
)
def test_wrong_joins_of_tables_are_refused(app: RedBroker, make: Any, problem: str) -> None:
    with pytest.raises(KafkaError, match=problem):
        app.table("a").join(make(app), lambda one, other: one, how="right")
    with pytest.raises(KafkaError, match="how='outer' is not possible with on="):
        app.table("c").join(app.table("d"), lambda one, other: one, how="outer", on=str)


def nothing(value: Any, ctx: Any) -> None:
    """A function for `process`."""


OPERATIONS: list[tuple[str, Any]] = [
    ("name", lambda stream, **name: stream.filter(bool, **name)),
    ("name", lambda stream, **name: stream.join(stream, max, within=timedelta(1), grace="0s", **name)),
    ("store", lambda stream, **name: stream.process(nothing, **name)),
    ("store", lambda stream, **name: stream.to_table(**name)),
    ("store", lambda stream, **name: stream.group_by_key().count(**name)),
    (
        "store",
        lambda stream, **name: (
            stream.group_by_key().windowed_by(tumbling(timedelta(1), grace="0s")).final().count(**name)
        ),
    ),
    ("store", lambda stream, **name: stream.to_table().join(stream.to_table(), max, **name)),
]


@pytest.mark.parametrize("first", OPERATIONS)
@pytest.mark.parametrize("second", OPERATIONS)
def test_a_name_that_is_used_twice_can_be_changed(first: tuple[str, Any], second: tuple[str, Any]) -> None:
    """The error names the argument that the second operation has."""
    stream = RedBroker(application_id="test").stream("in")
    one, call = first
    other, again = second
    call(stream, **{one: "x"})
    with pytest.raises(KafkaError, match=f"'x'.*Fix: use another {other}=…"):
        again(stream, **{other: "x"})


async def test_a_topic_is_a_stream_and_a_table(app: RedBroker) -> None:
    """A table has the record already when a join gets it, as with `to_table`."""
    prices = app.stream("prices", partitions=1, dlq="failed")
    prices.join(app.table("prices", ttl=timedelta(1)), lambda new, row: [new, row]).to("both")
    app.stream("prices", dlq="failed").map(lambda price: price + 1).to("more")
    async with app.test() as t:
        await send_together(t, "prices", [("tea", 5, 1), ("tea", 6, 2)])
        assert await t.sent("both") == [b"[5,5]", b"[6,6]"]
        assert await t.sent("more") == [b"6", b"7"]
        assert await app.query("prices").get("tea") == 6


def test_a_topic_that_is_read_twice_has_the_same_options(app: RedBroker) -> None:
    app.stream("prices")
    app.global_table("countries")
    with pytest.raises(KafkaError, match="Fix: pass timestamp= where it is read first"):
        app.table("prices", timestamp=int)
    with pytest.raises(KafkaError, match=r'Fix: .* app.global_table\("countries-copy"\)'):
        app.stream("countries")
