"""Records with very many results are processed in small parts, with the same results."""

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

from redbroker import RedBroker, hopping
from redbroker.features.streams.declare.stream import Stream
from redbroker.features.streams.run import batch_size
from redbroker.features.streams.run.outputs.outputs import Outputs
from redbroker.features.streams.storage import stored_task
from tests.support.apps import instance_of
from tests.support.streams import send_together
from tests.support.virtual_redis import block_loop

pytestmark = pytest.mark.slow


SECOND = timedelta(seconds=1)


def joined(stream: Stream) -> Stream:
    return stream.join(stream, lambda one, other: [one, other], within=SECOND, grace="0s")


def mixed(stream: Stream) -> Stream:
    """Both sides are in the same batch."""
    return stream.repartition().join(stream.repartition(), lambda one, other: [one, other], within=SECOND, grace="0s")


def timers(stream: Stream) -> Stream:
    """The last record comes when the timers of all others are due."""
    return stream.select_key(str).process(
        lambda value, ctx: ctx.set_timer(50 if value < 99 else 200), on_timer=lambda key, ctx: ctx.forward(key)
    )


def windows(stream: Stream) -> Stream:
    return (
        stream.group_by_key().windowed_by(hopping(SECOND, timedelta(milliseconds=10), grace="0s")).count().to_stream()
    )


CASES: dict[str, tuple[Callable[[Stream], Stream], int]] = {
    "joined": (joined, 100 * 100),
    "mixed": (mixed, 100 * 100),
    "flat_map": (lambda stream: stream.flat_map(range), 99 * 100 // 2),
    "timers": (timers, 99),
    "windows": (windows, 550),
}


@pytest.mark.parametrize("case", CASES)
@pytest.mark.virtual_time
async def test_a_batch_with_many_results_is_divided(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    most = 200
    sizes = list[int]()
    save = Outputs.save

    def measured(self: Outputs, changes: Any) -> None:
        sizes.append(sum(map(len, self._records.values())))
        save(self, changes)

    monkeypatch.setattr(batch_size, "RESULTS_MAX", most)
    monkeypatch.setattr(Outputs, "save", measured)
    app = RedBroker(application_id="test")
    app.topic("out", key=str, value=Any, partitions=1)
    make, expected = CASES[case]
    make(app.stream("in", partitions=1)).to("out")
    async with app.test() as t:
        await send_together(t, "in", [("k", value, value) for value in range(100)])
        assert len(await t.sent("out")) == expected
    assert max(sizes) <= most


@pytest.mark.virtual_time
async def test_slow_functions_do_not_stop_the_heartbeats(app: RedBroker) -> None:
    """All records together need 1.5 s. A group waits for heartbeats only as long as its session."""
    pauses = [0.0]

    async def beat() -> None:
        while True:
            before = time.monotonic()
            await asyncio.sleep(0)
            pauses.append(time.monotonic() - before)

    app.stream("in", partitions=1).peek(lambda value: block_loop(0.015)).to("out")
    async with app.test() as t:
        beats = asyncio.create_task(beat())
        await send_together(t, "in", [("k", value, value) for value in range(100)])
        beats.cancel()
        assert len(await t.sent("out")) == 100
    assert max(pauses) < 1


@pytest.mark.virtual_time
async def test_one_large_value_does_not_make_all_batches_small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each commit writes it again. So with fewer records in a batch, it would be written more often."""
    monkeypatch.setattr(batch_size, "COMMIT_BYTES", 20_000)
    monkeypatch.setattr(stored_task, "VALUE_BYTES", 1_000)
    app = RedBroker(application_id="test")
    app.stream("in", partitions=1).group_by_key().aggregate(str, lambda value, text: text + 100 * "x")
    async with app.test() as t:
        await send_together(t, "in", [("a", "", 1) for _ in range(800)])
        assert instance_of(app).streams is not None
        [running] = instance_of(app).streams.tasks.values()
        assert running.commits.number < 20


async def test_tasks_begin_their_batches_one_after_another() -> None:
    """Between them, the event loop does other work, such as heartbeats."""
    turn = 0
    seen = defaultdict[int, set[int]](set)

    async def count_turns() -> None:
        nonlocal turn
        while True:
            turn += 1
            await asyncio.sleep(0)

    app = RedBroker(application_id="app")
    app.stream("in", partitions=20).map(lambda partition: seen[turn].add(partition)).to("out")
    async with app.test() as t:
        counting = asyncio.create_task(count_turns())
        await asyncio.gather(*(app.send("in", each, partition=each) for each in range(20)))
        await t.settle()
        counting.cancel()
    assert sorted(map(list, seen.values())) == [[each] for each in range(20)]
