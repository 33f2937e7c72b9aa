"""Each record of an internal topic is processed once, wherever reads end, and whenever its task starts again."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from redbroker import RedBroker
from redbroker.base.types import ConsumerRecord
from redbroker.features.streams.plan.nodes import Source
from redbroker.features.streams.run.tasks import sorted_input
from redbroker.features.streams.run.tasks.inputs import Inputs
from redbroker.features.streams.run.tasks.parked_records import Chunk
from redbroker.features.streams.run.tasks.sorted_input import SortedInput
from redbroker.features.streams.state.stream_time import StreamTime, add_time_headers
from tests.features.streams.run.tasks.little_room import little_room
from tests.support.apps import instance_of
from tests.support.repetitions import quick_examples
from tests.support.waiting import until

NONE: Any = None
SOURCE = Source("t", NONE, NONE, NONE, internal=True, is_awaited=True)
STEPS = st.tuples(st.sampled_from(["read", "take", "begin", "commit", "restart"]), st.integers(1, 9))


class Reader:
    """A task that continues after a commit: offset, order, and which records are done."""

    def __init__(self, log: list[ConsumerRecord], offset: int | None, order: str, done: frozenset[int]) -> None:
        self.log = log
        self.position = offset or 0
        self.done = set(done)
        self.begun: Sequence[ConsumerRecord] = ()
        self.source = SortedInput(SOURCE, NONE, offset, order=order)
        self.time = StreamTime({}, internal=True)
        self.inputs = Inputs([self.source], lambda topic: True, self.time, lambda: 1_000_000)  # at any high watermark

    def read(self, most: int) -> None:
        if some := self.log[self.position : self.position + most]:
            self.source.add(some)
            self.position += len(some)

    async def read_chunk(self, chunk: Chunk) -> list[ConsumerRecord]:
        return list(filter(chunk.contains, self.log))

    def begin(self, limit_ms: int, max_count: int = 3) -> None:
        """Begin to process some records before a time. More can arrive meanwhile, and the task can be closed."""
        self.time.limit_ms = limit_ms
        with suppress(StopIteration):  # nothing in it waits
            self.source.reload(self.read_chunk).send(None)
        if not self.begun and (found := self.inputs.take_run(int(min(max_count, self.source.max_take)))):
            self.begun = found[1]

    def take(self, limit_ms: int, max_count: int = 3) -> None:
        """The same, and finish them."""
        self.begin(limit_ms, max_count)
        for each in self.begun:
            assert each.offset not in self.done
            self.done.add(each.offset)
        if self.begun:
            self.source.mark_done(self.begun)
        self.begun = ()


@quick_examples(20)
@given(st.lists(st.integers(1, 9), min_size=1, max_size=12), st.lists(STEPS, max_size=30))
@example([5, 7, 1], [("read", 2), ("take", 6), ("begin", 8), ("read", 1), ("commit", 1), ("restart", 1)])
@example([5, 1], [("read", 2), ("take", 2), ("commit", 1), ("restart", 1), ("read", 1), ("take", 9)])
def test_each_record_is_processed_once(times_ms: list[int], steps: list[tuple[str, int]]) -> None:
    check_each_is_processed_once(times_ms, steps)
    with little_room():
        check_each_is_processed_once(times_ms, steps)


def check_each_is_processed_once(times_ms: list[int], steps: list[tuple[str, int]]) -> None:
    log = [ConsumerRecord("t", 0, place, time_ms, None, b"") for place, time_ms in enumerate(times_ms)]
    committed: tuple[int | None, str, frozenset[int]] = None, "", frozenset()
    task = Reader(log, *committed)
    for step, number in steps:
        if step == "commit" and task.source.offset is not None:
            committed = task.source.offset, task.source.encode_order(), frozenset(task.done)
        elif step == "restart":
            task = Reader(log, *committed)
        elif step != "commit":
            getattr(task, step)(number)
    task.read(len(log))
    for _ in log:
        task.take(100)
    assert task.done == set(range(len(log)))


def test_a_closed_task_ends_at_the_first_record_that_waits() -> None:
    """Its lag is counted from there."""
    log = [ConsumerRecord("t", 0, place, time_ms, None, b"") for place, time_ms in enumerate([1, 5, 6, 7])]
    task = Reader(log, None, "", frozenset())
    task.read(4)
    task.take(2)
    assert task.source.make_offset_exact()
    assert task.source.offset == 1
    assert not task.source.make_offset_exact()


@pytest.mark.parametrize("order", ["", "-1 -1 -1"])
def test_a_commit_without_an_order_continues_at_its_offset(order: str) -> None:
    log = [ConsumerRecord("t", 0, place, time_ms, None, b"") for place, time_ms in enumerate([9, 1, 8, 2, 7])]
    task = Reader(log, 3, order, frozenset(range(3)))
    task.read(5)
    task.take(100)
    assert task.done == set(range(5))


def test_no_window_closes_while_one_of_its_records_waits_behind_a_later_one() -> None:
    sent = [(5, 5), (3, 5), (4, 4)]  # own time, and place; the last record has another sender
    log = [
        ConsumerRecord("t", 0, offset, own, None, b"", add_time_headers((), own, own, place))
        for offset, (own, place) in enumerate(sent)
    ]
    task = Reader(log, None, "", frozenset())
    task.read(3)
    task.take(5)
    assert task.done == {2}
    task.time.limit_ms = 9
    task.time.held_ms = min(task.inputs.postponed_ms.values())
    assert task.time.observe_internal_records([4, 5, 3], [log[each].headers for each in (2, 0, 1)]) == [4, 5, 3]
    assert task.time.advance() == 3
    task.take(9)
    task.time.held_ms = min(task.inputs.postponed_ms.values())
    assert task.time.advance() == 5


async def test_a_task_continues_if_a_failover_has_lost_records_that_it_had_read() -> None:
    app = RedBroker(application_id="app")
    app.stream("in", partitions=1).repartition().to("out")
    async with app.test() as t:
        assert instance_of(app).streams is not None
        [source] = [
            each
            for task in instance_of(app).streams.tasks.values()
            for each in task.inputs.by_topic.values()
            if each.source.is_awaited
        ]
        source._catch_up_end = 5  # as after a commit with five records, which the log does not have
        await t.send("in", 1, key="k")
        assert await t.sent("out") == [b"1"]


async def test_the_stored_epoch_is_not_that_of_a_record_which_was_sorted_last() -> None:
    """The next owner would take its end for a truncation, and process the records after it again."""
    app = RedBroker(application_id="app")
    app.stream("in", partitions=1).repartition().to("out")
    async with app.test() as t:
        assert instance_of(app).streams is not None
        [task] = [each for each in instance_of(app).streams.tasks.values() if each.awaited_topics]
        [topic] = task.awaited_topics
        task.time.limit_ms = 100
        task.add(
            topic,
            [ConsumerRecord(topic, 0, 0, 9, None, b"1", (), 1), ConsumerRecord(topic, 0, 1, 5, None, b"2", (), 2)],
        )
        await until(lambda: topic in task.commits.positions)
        assert task.commits.positions[topic] == (2, 2)
        await task.commits.finish()
        assert await t.sent("out") == [b"2", b"1"]


def trace(log: list[ConsumerRecord], steps: list[tuple[str, int]]) -> list[object]:
    """Return all that a task shows of its input after each step. It takes single records, so batches do not differ."""
    task = Reader(log, None, "", frozenset())
    shown: list[object] = []
    for step, number in [*steps, ("read", len(log)), *[("take", 100)] * len(log)]:
        if step == "read":
            task.read(number)
        else:
            task.take(number, max_count=1)
        source = task.source
        assert len(list(source.iter_records())) <= sorted_input.WAITING_MAX
        source.make_offset_exact()
        latest_ms = task.inputs.latest_ms
        shown.append(
            (set(task.done), len(source), source.held_ms, source.earliest_ms, latest_ms, source.encode_order())
        )
        assert set(range(source.offset or 0)) <= task.done
    return shown


@quick_examples(30)
@given(
    st.lists(st.tuples(st.integers(1, 9), st.integers(0, 1)), min_size=5, max_size=25),
    st.lists(st.tuples(st.sampled_from(["read", "take"]), st.integers(1, 9)), max_size=20),
)
@example([(5, 0)] * 6 + [(1, 0), (2, 1)], [("read", 6), ("take", 9), ("read", 2)])
def test_a_task_with_little_room_acts_like_one_with_enough(
    sent: list[tuple[int, int]], steps: list[tuple[str, int]]
) -> None:
    log = [
        ConsumerRecord("t", 0, offset, own_ms, None, b"", add_time_headers((), own_ms, own_ms, own_ms + delay_ms))
        for offset, (own_ms, delay_ms) in enumerate(sent)
    ]
    expected = trace(log, steps)
    with little_room():
        assert trace(log, steps) == expected
