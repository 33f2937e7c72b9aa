"""Tasks in the background run until they are stopped."""

import asyncio

import pytest

from redbroker.background import Tasks, first_of


async def slow_to_stop(ended: list[str]) -> None:
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.sleep(0.01)
        ended.append("ended")


async def test_only_stop_ends_the_tasks_and_it_waits_for_them() -> None:
    tasks, ended = Tasks(), list[str]()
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
        await first_of(slow_to_stop(ended), fail())
    assert ended == ["ended"]
