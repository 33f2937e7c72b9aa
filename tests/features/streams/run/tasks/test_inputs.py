"""Which record of a task comes next. No I/O: records are added, and `next` is called."""

import random
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest

from redbroker.base.types import ConsumerRecord
from redbroker.client.values.serdes import JSON, TEXT
from redbroker.features.streams.plan.nodes import Node, Source
from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.run.tasks.inputs import Input, Inputs
from redbroker.features.streams.run.tasks.sorted_input import SortedInput
from redbroker.features.streams.state.stream_time import StreamTime
from redbroker.features.streams.state.timestamps import convert_to_epoch_ms

TABLE = "users"


def inputs(at_end: Callable[[str], bool] = lambda topic: True, *, timestamp: Any = None, **times_ms: Any) -> Inputs:
    """Topics with records at these times. `users` is a table."""
    made = []
    for topic, each in times_ms.items():
        node = Node(topic, "source", (), lambda task: Operator())
        found = Input(Source(topic, node, TEXT, JSON, timestamp, is_table=topic == TABLE), Operator(), None)
        add(found, each)
        made.append(found)
    return Inputs(made, at_end, StreamTime({}, internal=False), lambda: 0)


def add(to: Input, times_ms: Sequence[int]) -> None:
    to.add(
        [
            ConsumerRecord(to.source.topic, 0, offset, time_ms, None, b"%d" % time_ms, (), 0)
            for offset, time_ms in enumerate(times_ms, len(to))
        ]
    )


def all_of(inputs: Inputs, most: int = 100) -> list[tuple[str, int]]:
    """The order in which a task processes what is there."""
    order = []
    while found := inputs.take_run(most):
        source, records = found
        assert 0 < len(records) <= most
        order += [(source.source.topic, record.timestamp_ms) for record in records]
    return order


def test_the_earliest_record_of_all_topics_comes_next() -> None:
    order = all_of(inputs(orders=[3, 5, 9], users=[4, 7]))
    assert order == [("orders", 3), ("users", 4), ("orders", 5), ("users", 7), ("orders", 9)]


def test_of_equal_times_a_table_comes_first_and_then_the_topic_with_the_first_name() -> None:
    order = all_of(inputs(orders=[4, 5, 5, 6], payments=[5], users=[5, 5]))
    assert order[1:6] == [("users", 5), ("users", 5), ("orders", 5), ("orders", 5), ("payments", 5)]


def test_records_of_one_topic_keep_their_order() -> None:
    order = all_of(inputs(orders=[9, 1, 2], users=[3, 8]))
    assert order == [("users", 3), ("users", 8), ("orders", 9), ("orders", 1), ("orders", 2)]


def test_a_topic_with_more_in_its_log_is_waited_for() -> None:
    lagging = {"users"}
    found = inputs(lambda topic: topic not in lagging, orders=[3, 5], users=[4])
    assert all_of(found) == [("orders", 3), ("users", 4)]  # the next one of users could be before 5
    add(found.by_topic["users"], [4, 6])
    assert all_of(found) == [("users", 4), ("orders", 5), ("users", 6)]
    lagging.add("orders")
    assert found.take_run(10) is None


def test_an_empty_topic_does_not_stop_the_others() -> None:
    assert all_of(inputs(orders=[3, 5], users=[])) == [("orders", 3), ("orders", 5)]


def test_the_time_of_a_record_can_come_from_its_value() -> None:
    order = all_of(inputs(timestamp=lambda value: 10 - value, orders=[1, 5], users=[3]))
    assert order == [("users", 3), ("orders", 1), ("orders", 5)]


def test_a_record_without_a_readable_time_comes_at_once() -> None:
    assert all_of(inputs(timestamp=lambda value: 0 if value else 1 / value, orders=[0], users=[3]))[0] == ("orders", 0)


@pytest.mark.parametrize("seed", range(20))
def test_the_size_of_batches_does_not_change_the_order(seed: int) -> None:
    rng = random.Random(seed)
    times = {name: [rng.randrange(12) for _ in range(15)] for name in ("orders", "payments", TABLE)}
    wanted = all_of(inputs(**times), 1)
    for most in (2, 3, 50):
        assert all_of(inputs(**times), most) == wanted


def test_live_records_wait_if_the_tasks_upstream_cannot_be_read() -> None:
    """For example during a failover. One of these tasks may have earlier records."""
    now_ms, node = 10_000, Node("sales", "source", (), lambda task: Operator())
    source = SortedInput(Source("sales", node, TEXT, JSON, internal=True, is_awaited=True), Operator(), None)
    found = Inputs([source], lambda topic: True, StreamTime({}, internal=True), lambda: now_ms)
    found.live_until_ms = now_ms + 2_000  # set by `Upstream`
    add(source, [10_000])
    assert all_of(found) == [("sales", 10_000)]
    now_ms += 2_001
    add(source, [12_001])
    assert found.take_run(1) is None


def test_a_timestamp_can_be_a_datetime_with_a_time_zone() -> None:
    def at(value: int) -> datetime:
        return datetime(2026, 1, 1, tzinfo=UTC) - timedelta(seconds=value)

    assert all_of(inputs(timestamp=at, orders=[5], users=[3])) == [("orders", 5), ("users", 3)]
    rome = datetime(2026, 1, 1, 1, 0, 0, 7_999, tzinfo=timezone(timedelta(hours=1)))
    assert convert_to_epoch_ms([rome, 5, "6"]) == [1_767_225_600_007, 5, 6]


@pytest.mark.parametrize("time", [datetime(2026, 1, 1), "2026-01-01T00:00:00Z", None])
def test_another_timestamp_is_refused_with_the_fix(time: Any) -> None:
    with pytest.raises(TypeError, match=r"returned .*Fix: return ms since 1970, or a datetime with a time zone"):
        convert_to_epoch_ms([time])
