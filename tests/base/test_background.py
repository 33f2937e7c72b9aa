"""Tasks in the background run until they are stopped."""

import asyncio

import pytest

from redbroker.base.background import TaskSet, await_shielded, cancel_and_wait, run_until_first_ends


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
