"""After `settle`, the streams do nothing more without a new record or a move of the clock, also if they are slow."""

import asyncio
import contextlib
import random
from collections.abc import Sequence
from typing import Any

import pytest

from redbroker import Producer, RedBroker, tumbling
from redbroker.app.testing.app_test import STEP_S
from redbroker.features.streams.app import runner
from redbroker.features.streams.run.batch_size import Turns
from redbroker.features.streams.run.tasks.commits import Commits
from redbroker.features.streams.run.tasks.upstream import Upstream
from tests.support.apps import instance_of
from tests.support.repetitions import seeds

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def build_chained_windows() -> RedBroker:
    """Return an app in which a final window with `idle` gets the results of another one."""
    app = RedBroker(application_id="shop")
    by_shop = app.stream("sales", partitions=2).group_by(lambda sale: sale["shop"])
    counts = by_shop.windowed_by(tumbling("10s", grace="0s"), idle="5s").final().count()
    together = counts.group_by(lambda window, count: "all")
    together.windowed_by(tumbling("30s", grace="0s"), idle="5s").final().reduce(lambda total, count: total + count).to(
        "totals"
    )
    return app


def delay_requests(monkeypatch: pytest.MonkeyPatch, draw: random.Random) -> None:
    """Delay the steps of the tasks, and the requests that show them how far the others are.

    The runner polls often, so that its own requests overlap with those of `settle`.
    """

    def add_delay(owner: type, name: str, delays_s: Sequence[float]) -> None:
        method = getattr(owner, name)

        async def delayed(*arguments: Any) -> Any:
            await asyncio.sleep(draw.choice(delays_s))
            return await method(*arguments)

        monkeypatch.setattr(owner, name, delayed)

    monkeypatch.setattr(runner, "UPSTREAM_S", 0.01)
    add_delay(Upstream, "refresh", (0, 0.03))
    add_delay(Upstream, "_load_survey", (0, 0.02))
    add_delay(Turns, "wait", (0, 0.1))
    add_delay(Commits, "finish", (0, 0, 0.02))


async def assert_nothing_happens(app: RedBroker) -> None:
    """Let all background loops run while the test's clock stands still, and assert that no task moves."""
    tasks = instance_of(app).streams.tasks

    def describe_tasks() -> dict[object, object]:
        return {
            name: (task.is_busy, task.commits.number, task.time.now_ms, task.time.limit_ms, task.time.held_upstream)
            for name, task in tasks.items()
        }

    settled = describe_tasks()
    await asyncio.sleep(1.5 * runner.UPSTREAM_IDLE_S)
    assert describe_tasks() == settled


@pytest.mark.parametrize("seed", seeds(quick=4, total=30))
async def test_nothing_happens_after_settle(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    draw = random.Random(seed)
    delay_requests(monkeypatch, draw)
    app = build_chained_windows()
    async with app.test() as t:
        for _ in range(4):
            await t.send("sales", {"shop": draw.choice("ab")}, key=draw.choice("abcd"))
            await assert_nothing_happens(app)
            await t.advance(draw.choice((1, 10, 40)))
            await assert_nothing_happens(app)


async def test_advance_waits_for_slow_tasks_that_make_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the clock went on, the second window would get its records, and begin its idle time, only at the end."""
    store = Commits.store

    async def store_slowly(commits: Commits, **changes: Any) -> int:
        await asyncio.sleep(0.6 * STEP_S)
        return await store(commits, **changes)

    async with build_chained_windows().test() as t:
        for key, shop in ("aa", "ab", "ba", "aa"):
            await t.send("sales", {"shop": shop}, key=key)
        monkeypatch.setattr(Commits, "store", store_slowly)
        await t.advance(300)
        assert await t.sent("totals") == [b"4"]


async def test_settle_includes_an_aborted_transaction() -> None:
    """No record wakes the task, but it must store its new offset: the tasks behind it wait for that."""
    app = build_chained_windows()
    async with app.test() as t, Producer(storage=instance_of(app).connection, transactional_id="till") as producer:
        await t.send("sales", {"shop": "a"}, key="a")
        with contextlib.suppress(ZeroDivisionError):
            async with producer.transaction() as transaction:
                await transaction.send("sales", b"{}", key=b"a")
                raise ZeroDivisionError
        await t.settle()
        await assert_nothing_happens(app)
