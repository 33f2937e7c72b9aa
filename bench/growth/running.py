"""Measures the rows of one thing on two stages, at size 1 and at size 10.

The stages alternate, and the median of the rounds counts. So neither other programs nor the periodic work of RedBroker
change a factor much. All processes run on one core, because it takes more CPU time to wake a process on another one.
"""

import asyncio
import contextlib
import gc
import os
from collections.abc import Iterator
from statistics import median

import uvloop

from bench.contenders import Contender
from bench.growth.rows import THINGS, TIMES, Row, Thing
from bench.growth.stage import Stage, a_stage
from bench.runs import Sample, Samples, Sizes, Workload

ROUNDS = 9
ATTEMPTS = 3
ROUND_OPERATIONS_MAX = 10
ROUND_CPU_S = 0.02
"""After this time, a round ends early."""


async def cost_us(stage: Stage, row: Row) -> float:
    """The CPU time of one operation in one round."""
    began = stage.cpu_s()
    count = 0
    while count < ROUND_OPERATIONS_MAX and (not count or stage.cpu_s() - began < ROUND_CPU_S):
        await row.operation(stage)
        count += 1
    return (stage.cpu_s() - began) / count * 1e6


async def factor(row: Row, small: Stage, large: Stage, pause_s: float) -> Sample:
    """The factor of a row. Over the limit, it is measured again: a periodic check may have run in all rounds."""
    for _ in range(ATTEMPTS - 1):
        if (found := await attempt(row, small, large)).value <= row.limit:
            return found
        await asyncio.sleep(pause_s)
    return await attempt(row, small, large)


async def attempt(row: Row, small: Stage, large: Stage) -> Sample:
    """The factor of a row, with its CPU time at both sizes."""
    for stage in (small, large):
        await row.operation(stage)  # fills the caches
    gc.disable()  # both stages share the objects of this process
    try:
        costs = [(await cost_us(small, row), await cost_us(large, row)) for _ in range(ROUNDS)]
    finally:
        gc.enable()
    at_1, at_10 = map(median, zip(*costs, strict=True))
    return Sample(median(ten / one for one, ten in costs), {"size 1": at_1, "size 10": at_10})


async def factors(thing: Thing, contender: Contender, pause_s: float = 1.5) -> dict[str, Sample]:
    """The factors of all rows of a thing."""
    async with contextlib.AsyncExitStack() as stack:
        stages = []
        for size in (thing.size, TIMES * thing.size):
            storage = stack.enter_context(contender.storage())
            stages.append(await stack.enter_async_context(a_stage(storage, size, thing.worker)))
            await thing.add(stages[-1])
        return {key: await factor(row, stages[0], stages[1], pause_s) for key, row in thing.rows.items()}


@contextlib.contextmanager
def one_core() -> Iterator[None]:
    """Run this process, and those that it starts, on one core."""
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(cores)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


def workload(name: str, thing: Thing) -> Workload:
    """The workload with the rows of a thing."""

    def run(contender: Contender, sizes: Sizes) -> Samples:
        with one_core():
            return {f"{name}_{key}": sample for key, sample in uvloop.run(factors(thing, contender)).items()}

    run.__name__ = name
    return Workload(run, [f"{name}_{key}" for key in thing.rows], ("valkey",), once=True)


GROWTH = tuple(workload(f"growth_{name}", thing) for name, thing in THINGS.items())
