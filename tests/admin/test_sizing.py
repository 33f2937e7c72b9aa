"""The arithmetic of `redbroker size`, and the memory of a real Redis that it stands on."""

import os
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.admin.sizing import (
    DAY_MS,
    FILLED_SHARE,
    MEMORY_PER_BYTE,
    MONTH_MS,
    OBJECT_BYTES,
    UPLOAD_MS,
    Load,
    Prices,
    estimate_need,
)
from redbroker.app.wiring.engine import open_engine
from redbroker.engine.log.log import Append, Appended
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.repetitions import in_long
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


HOUR_MS = 3_600_000
loads = st.builds(Load, st.floats(1e3, 1e15), st.integers(1, 10_000), st.integers(1, 4))
times = st.integers(60_000, 3_650 * DAY_MS)


@given(loads, times, times)
def test_every_byte_is_paid_for(load: Load, one: int, other: int) -> None:
    """Against a count by hand, in both tiers."""
    local_ms, keep_ms = sorted((one, other))
    tiered = estimate_need(load, keep_ms, local_ms)
    assert tiered.bucket == pytest.approx(load.bytes_per_day * keep_ms / DAY_MS)
    assert tiered.maxmemory * FILLED_SHARE >= load.bytes_per_day * local_ms / DAY_MS * MEMORY_PER_BYTE * 0.999
    assert tiered.memory > tiered.maxmemory * load.copies
    assert tiered.puts * OBJECT_BYTES >= load.bytes_per_day * MONTH_MS / DAY_MS * 0.999, "an object is never larger"
    assert tiered.puts >= load.partitions * MONTH_MS / UPLOAD_MS * 0.999, "no record waits longer"
    assert tiered.puts >= load.partitions * MONTH_MS / (local_ms / 2) * 0.999, "or longer than half of its time"
    assert tiered.gets >= 2 * tiered.puts


@given(loads, times, times, st.booleans())
def test_more_never_costs_less(load: Load, one: int, other: int, tiered: bool) -> None:
    short, long = sorted((one, other))
    local_ms = min(short, HOUR_MS) if tiered else None
    before = estimate_need(load, short, local_ms)
    for after in (
        estimate_need(load, long, local_ms),
        estimate_need(load._replace(bytes_per_day=load.bytes_per_day * 2), short, local_ms),
        estimate_need(load._replace(partitions=load.partitions * 2), short, local_ms),
        estimate_need(load._replace(copies=load.copies + 1), short, local_ms),
    ):
        assert after.cost >= before.cost * 0.999


def test_the_example_of_the_documentation() -> None:
    load = Load(50e9, partitions=4, copies=2)
    whole = estimate_need(load, 7 * DAY_MS)
    tiered = estimate_need(load, 7 * DAY_MS, 4 * HOUR_MS)
    assert whole.memory == pytest.approx(350e9 * 1.12 / 0.85 / 0.65 * 2)
    assert (whole.bucket, whole.puts, whole.gets, whole.storage_cost) == (0, 0, 0, 0)
    assert tiered.puts == pytest.approx(50e9 / OBJECT_BYTES * 365 / 12)
    assert tiered.gets == pytest.approx(tiered.puts * 16)
    assert tiered.cost == pytest.approx(182, abs=1)


def test_quiet_partitions_write_an_object_an_hour() -> None:
    quiet = Load(1e6, partitions=1_000, copies=1)
    assert estimate_need(quiet, 7 * DAY_MS, 4 * HOUR_MS).puts == pytest.approx(1_000 * 730)
    assert estimate_need(quiet, 7 * DAY_MS, HOUR_MS).puts == pytest.approx(1_000 * 730 * 2)


def test_prices_are_multiplied_with_what_they_are_for() -> None:
    load = Load(50e9, partitions=4, copies=1)
    tiered = estimate_need(load, 7 * DAY_MS, 4 * HOUR_MS, Prices(memory=2, storage=3, puts=5, gets=0))
    assert tiered.memory_cost == pytest.approx(tiered.memory / 2**30 * 2)
    assert tiered.storage_cost == pytest.approx(tiered.bucket / 2**30 * 3)
    assert tiered.requests_cost == pytest.approx(tiered.puts / 1e6 * 5)


def test_producers_are_slowed_down_where_the_arithmetic_expects_it() -> None:
    assert Settings().memory_throttle_share == FILLED_SHARE


@pytest.mark.parametrize("batch_bytes", [1_024, 102_400, *in_long(300, 16_384)])
async def test_redis_needs_the_memory_that_is_calculated(redis7: Server, batch_bytes: int) -> None:
    """Batches of one size could need up to 25% more, because jemalloc rounds up; so these have different ones."""
    rng = random.Random(1)
    total = 8_000_000
    sizes = [int(batch_bytes * rng.uniform(0.7, 1.3)) for _ in range(total // batch_bytes)]
    batches = [build_batch([Record(0, 1, None, os.urandom(size - 75), [])]) for size in sizes]

    async def append(each: list[bytes]) -> int:
        """Return the memory that Redis uses afterwards, without clients."""
        async with open_engine(Settings(storage_url=redis7.url)) as engine:
            topic = await engine.topics.find("orders") or await engine.topics.create("orders", 1)
            for at in range(0, len(each), 500):
                appends = [Append.of(topic, 0, batch) for batch in each[at : at + 500]]
                results = await engine.log.append(appends, acks=1, timeout_ms=10_000)
                assert all(isinstance(result, Appended) for result in results)
        await until(lambda: redis7.info("connected_clients") == "1")
        redis7.commands(("SLOWLOG", "RESET"), ("CONFIG", "RESETSTAT"))  # a busy machine fills the log of slow commands
        return int(redis7.info("used_memory"))

    before = await append(batches[:10])
    needed = (await append(batches[10:]) - before) / sum(map(len, batches[10:]))
    assert 1 < needed < MEMORY_PER_BYTE
