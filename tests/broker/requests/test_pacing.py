"""Concurrent work on the items of a request."""

import anyio
import anyio.lowlevel

from redbroker.broker.requests.pacing import PARALLEL_MAX, map_concurrently


async def test_results_are_in_the_order_of_the_items() -> None:
    async def work(item: int) -> int:
        await anyio.sleep(0.001 * (item % 3))
        return -item

    assert await map_concurrently(list(range(50)), work) == [-item for item in range(50)]
    assert await map_concurrently([], work) == []


async def test_the_number_of_parallel_items_is_limited() -> None:
    now = 0
    most = 0

    async def work(item: int) -> None:
        nonlocal now, most
        now += 1
        most = max(most, now)
        await anyio.lowlevel.checkpoint()
        now -= 1

    await map_concurrently(list(range(200)), work)
    assert most == PARALLEL_MAX


async def test_other_tasks_run_even_if_the_work_never_waits() -> None:
    turns = 0
    done = False

    async def other() -> None:
        nonlocal turns
        while not done:
            turns += 1
            await anyio.lowlevel.checkpoint()

    async def work(item: int) -> None:
        return None

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(other)
        await map_concurrently(list(range(100_000)), work)
        done = True
    assert turns > 100
