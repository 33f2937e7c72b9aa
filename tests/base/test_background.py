"""Tasks in the background run until they are stopped."""

import asyncio
import contextvars
import logging
from functools import partial

import pytest

from redbroker.base import background
from redbroker.base.background import Bookkeeping, TaskSet, await_shielded, cancel_and_wait, run_until_first_ends
from redbroker.base.errors import ErrorCode, KafkaError


async def slow_to_stop(ended: list[str]) -> None:
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.sleep(0.01)
        ended.append("ended")


async def test_only_stop_ends_the_tasks_and_it_waits_for_them() -> None:
    tasks = TaskSet()
    ended = list[str]()
    await tasks.wait()
    task = tasks.start(slow_to_stop(ended))
    await tasks.wait(0.001)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(tasks.wait(), 0.001)
    assert tasks == {task}
    assert not task.cancelling()
    await tasks.stop()
    assert (tasks, ended) == (set(), ["ended"])


async def test_first_of_raises_after_the_others_have_ended() -> None:
    async def fail() -> None:
        raise LookupError

    ended = list[str]()
    with pytest.raises(LookupError):
        await run_until_first_ends(slow_to_stop(ended), fail())
    assert ended == ["ended"]


async def test_a_shielded_task_outlives_a_cancelled_caller_and_its_error_is_not_logged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loop = asyncio.get_running_loop()
    logged = []
    monkeypatch.setattr(loop, "call_exception_handler", logged.append)
    task = loop.create_future()
    cancelled, waiting = (asyncio.create_task(await_shielded(task)) for _ in range(2))
    await asyncio.sleep(0)
    await cancel_and_wait(cancelled)
    task.set_exception(ValueError("handled"))
    with pytest.raises(ValueError, match="handled"):
        await waiting
    assert cancelled.cancelled() and not logged


async def append(names: list[str], name: str) -> None:
    names.append(name)


@pytest.mark.virtual_time
async def test_only_steps_with_the_same_key_wait_for_each_other() -> None:
    bookkeeping = Bookkeeping()
    names = list[str]()
    bookkeeping.add(partial(append, names, "first"), key="a", delay_s=2)
    bookkeeping.add(partial(append, names, "second"), key="a")
    bookkeeping.add(asyncio.Event().wait)
    bookkeeping.add(partial(append, names, "other"))
    assert names == []
    await bookkeeping.wait_for("a")
    assert names == ["other", "first", "second"]
    await bookkeeping.stop()
    assert not bookkeeping._last_tasks


@pytest.mark.parametrize(("size", "count"), [(1, 3), (4, 2)])
@pytest.mark.virtual_time
async def test_steps_beyond_a_limit_are_dropped_until_the_others_are_given_up(
    monkeypatch: pytest.MonkeyPatch, size: int, count: int
) -> None:
    monkeypatch.setattr(background, "STEPS_MAX", 3)
    monkeypatch.setattr(background, "SIZE_MAX", 10)
    bookkeeping = Bookkeeping()
    for _ in range(2):
        assert sum(bookkeeping.add(asyncio.Event().wait, key="a", size=size) for _ in range(5)) == count
        await asyncio.sleep(background.STEP_S + 1)


@pytest.mark.parametrize(
    ("error", "levels"), [(KafkaError(ErrorCode.REQUEST_TIMED_OUT), []), (ValueError(), [logging.ERROR])]
)
@pytest.mark.virtual_time
async def test_a_failure_ends_only_its_step_and_only_a_fault_is_logged(
    caplog: pytest.LogCaptureFixture, error: Exception, levels: list[int]
) -> None:
    async def fail() -> None:
        raise error

    bookkeeping = Bookkeeping()
    names = list[str]()
    bookkeeping.add(fail, key="a")
    bookkeeping.add(partial(append, names, "next"), key="a")
    await bookkeeping.finish()
    assert names == ["next"]
    assert [record.levelno for record in caplog.records if record.levelno > logging.DEBUG] == levels


@pytest.mark.virtual_time
async def test_finishing_skips_delays_and_does_not_wait_for_a_step_that_hangs() -> None:
    bookkeeping = Bookkeeping()
    names = list[str]()
    bookkeeping.add(partial(append, names, "delayed"), delay_s=20)
    bookkeeping.add(asyncio.Event().wait)
    async with asyncio.timeout(2 * background.FINISH_S):
        await bookkeeping.finish()
    assert names == ["delayed"]
    await bookkeeping.stop()


@pytest.mark.virtual_time
async def test_a_step_does_not_see_the_context_of_its_caller() -> None:
    request = contextvars.ContextVar("request", default="none")
    bookkeeping = Bookkeeping()
    names = list[str]()
    request.set("fetch")
    bookkeeping.add(lambda: append(names, request.get()))
    await bookkeeping.finish()
    assert names == ["none"]


async def test_a_task_begins_after_start_has_returned_also_with_an_eager_factory() -> None:
    steps = []

    async def work() -> None:
        steps.append("begun")

    loop = asyncio.get_running_loop()
    earlier_factory = loop.get_task_factory()
    loop.set_task_factory(asyncio.eager_task_factory)
    try:
        task = TaskSet().start(work())
    finally:
        loop.set_task_factory(earlier_factory)
    steps.append("returned")
    await task
    assert steps == ["returned", "begun"]
