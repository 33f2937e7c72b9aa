"""Each row of the table of growth runs, and a loop over everything is found."""

from typing import Any

import pytest

from bench import harness, report
from bench.contenders import Running, Worker
from bench.growth import running
from bench.growth.rows import THINGS, Row, Thing
from bench.growth.stage import Stage, a_stage
from bench.runs import Sample

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "name", [name if name == "topics" else pytest.param(name, marks=pytest.mark.long) for name in THINGS]
)
async def test_each_row_runs(name: str, valkey: Any) -> None:
    async with a_stage(Running(storage_url=valkey.url), 3, THINGS[name].worker) as stage:
        await THINGS[name].add(stage)
        for row in THINGS[name].rows.values():
            assert await running.cost_us(stage, row) > 0


async def test_a_loop_in_redis_is_found() -> None:
    async def add(stage: Stage) -> None:
        await stage.engine.storage.call(b"all", "SADD", b"all", *range(stage.size))

    async def look_at_all(stage: Stage) -> None:
        await stage.engine.storage.call(b"all", "SINTERCARD", 2, b"all", b"all")

    thing = Thing("numbers", 10_000, add, {"all": Row("look at all", look_at_all)}, worker=None)
    found = await running.factors(thing, Worker(), pause_s=0)
    assert found["all"].value > thing.rows["all"].limit


def test_a_row_over_its_limit_is_marked() -> None:
    [workload] = harness.choose(running.GROWTH, ["growth_jobs"])
    samples = {"growth_jobs_finish": Sample(1.4, {"size 1": 500}), "growth_jobs_count": Sample(1.6, {"size 1": 80})}
    results = harness.Results()
    harness.add_round(results, workload, {"valkey": samples})
    found = report.growth_rows(harness.as_json(results))
    assert [each["passes"] for each in found.values()] == [True, False]
    assert report.growth_table(found).splitlines()[2:] == [
        "| 10,000 → 100,000 waiting jobs | send one, and finish one | 0.50 ms | 1.4 | 1.5 |  |",
        "|  | count them | 0.08 ms | **1.6 ✗** | 1.5 |  |",
    ]
