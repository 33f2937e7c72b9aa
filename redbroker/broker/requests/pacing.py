"""Works through the items of a large request without holding up the other requests of the worker."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from time import perf_counter

import anyio
import anyio.lowlevel

from redbroker.base.errors import KafkaError

PARALLEL_MAX = 16
"""The number of topics of one request that are changed at the same time."""
ITEMS_PER_TURN = 16
"""`map_concurrently` lets other requests run after this number of items."""
TURN_S = 0.005
"""`iterate_in_turns` lets other requests run after this time. It is for items that need no call to Redis."""
PARTITIONS_PER_CALL = 1_000
"""The number of partitions in one call to the log, so that no admin request fills the connection to Redis."""


async def map_concurrently[Item, Result](
    items: Sequence[Item],
    work: Callable[[Item], Awaitable[Result]],
    on_error: Callable[[Item, KafkaError], Result] | None = None,
) -> list[Result]:
    """Call `work` for every item, at most `PARALLEL_MAX` at a time. Return the results in the order of the items.

    If `work` raises a KafkaError, `on_error` returns the result of this item. Without `on_error`, the error ends all
    work, and is raised in an exception group.
    """
    results: dict[int, Result] = {}
    remaining_items = iter(enumerate(items))

    async def work_on_remaining() -> None:
        """Process items until none is left. All tasks take them from the same iterator."""
        for index, item in remaining_items:
            try:
                results[index] = await work(item)
            except KafkaError as error:
                if on_error is None:
                    raise
                results[index] = on_error(item, error)
            if index % ITEMS_PER_TURN == 0:
                # Let other requests run. `work` may reject a million items without ever awaiting anything.
                await anyio.lowlevel.checkpoint()

    async with anyio.create_task_group() as tasks:
        for _ in range(min(PARALLEL_MAX, len(items))):
            tasks.start_soon(work_on_remaining)
    return [results[index] for index in range(len(items))]


async def iterate_in_turns[Item](items: Iterable[Item]) -> AsyncIterator[Item]:
    """Yield the items, and let other tasks run whenever the loop over them has run for `TURN_S`.

    A request may contain 200,000 names. An ordinary loop over them would block the event loop.
    """
    turn_start_s = perf_counter()
    for item in items:
        yield item
        if perf_counter() - turn_start_s > TURN_S:
            await anyio.lowlevel.checkpoint()
            turn_start_s = perf_counter()
