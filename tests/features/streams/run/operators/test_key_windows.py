"""Sessions and sliding windows: what the comparison with Kafka Streams in test_stream_model.py leaves out."""

import json
import random
from itertools import pairwise
from typing import Any

import pytest

from redbroker import RedBroker, session, sliding
from redbroker.engine import Engine
from tests.features.streams.kafka.driver import Driver
from tests.support.repetitions import seeds
from tests.support.streams import with_own_times

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("windows", "counts"),
    [
        (session("10ms", grace="0s"), {(100, 105): 2, (500, 500): 1}),
        (sliding("10ms", grace="0s"), {(90, 100): 1, (95, 105): 2, (101, 111): 1, (490, 500): 1}),
    ],
)
async def test_a_record_from_the_future_closes_no_window(
    app: RedBroker, engine: Engine, windows: Any, counts: Any
) -> None:
    driver = Driver(engine, app, with_own_times(app.stream("in")).group_by_key().windowed_by(windows).final().count())
    await driver.start()
    assert await driver.send("in", [("a", [1, 100], 100), ("a", [2, 500], 100)]) == []
    found = await driver.send("in", [("a", [3, 105], 105)]) + await driver.send("in", [("z", [4, 900], 900)])
    assert [((key.start_ms, key.end_ms), count) for key, count, _ in found] == list(counts.items())


def count_late(app: RedBroker) -> int:
    return app.health()["streams"]["operations"]["sums"].get("late", 0)


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("earlier_ms", "retention", "time_ms", "late_count"),
    [
        pytest.param([100], None, 110, 1, id="beside a deleted session"),
        pytest.param([100], "1s", 110, 1, id="beside a closed session that is kept"),
        pytest.param([100], "1s", 111, 0, id="too far from a closed session that is kept"),
        pytest.param([100], None, 115, 0, id="within the grace"),
        pytest.param([100, 108], None, 110, 0, id="after the start of an open session"),
        pytest.param([100, 112], None, 110, 1, id="between a closed and an open session"),
    ],
)
async def test_a_record_that_may_belong_to_a_closed_session_is_used_and_counted(
    app: RedBroker,
    caplog: pytest.LogCaptureFixture,
    earlier_ms: list[int],
    retention: str | None,
    time_ms: int,
    late_count: int,
) -> None:
    groups = app.stream("in", partitions=1).group_by_key()
    sessions = groups.windowed_by(session("10ms", grace="5ms"), late="late", retention=retention)
    sessions.reduce(lambda one, other: one + other, store="sums").to("out")
    async with app.test() as t:
        for record_ms in earlier_ms:
            await t.send("in", 0, key="a", timestamp_ms=record_ms)
        await t.send("in", 0, key="other", timestamp_ms=120)
        await t.send("in", 1, key="a", timestamp_ms=time_ms)
        assert b"1" in await t.sent("out")
        assert await t.sent("late") == []
        assert count_late(app) == late_count
    assert ("It is aggregated, but a session" in caplog.text) == bool(late_count)


@pytest.mark.virtual_time
@pytest.mark.parametrize("seed", seeds(quick=3, total=40))
@pytest.mark.parametrize("kind", ["session", "sliding"])
async def test_windows_differ_from_sql_only_by_records_that_are_counted(app: RedBroker, kind: str, seed: int) -> None:
    """The value of a record is its time, and all times differ. Some records are beyond the grace."""
    chance = random.Random(seed)
    windows = (session if kind == "session" else sliding)("10ms", grace="3ms")
    groups = app.stream("in", partitions=1).map(lambda time_ms: [time_ms]).group_by_key()
    groups.windowed_by(windows).final().reduce(lambda one, other: one + other, store="sums").to("out")
    times_ms = chance.sample(range(100, 400), 40)
    times_ms.sort(key=lambda time_ms: time_ms + chance.choice([0, 0, 3, 8, 14]))
    counted_ms = set()
    now_ms = 0
    async with app.test() as t:
        for time_ms in times_ms:
            await t.send("in", time_ms, key="a", timestamp_ms=time_ms)
            if count_late(app) > len(counted_ms):
                counted_ms.add(time_ms)
            now_ms = max(now_ms, time_ms + chance.choice([0, 0, 8]))
            await t.send("in", 0, key=f"other-{time_ms}", timestamp_ms=now_ms)
        await t.send("in", 0, key="end", timestamp_ms=1000)
        results = [json.loads(record.value) for record in await t.records("out") if record.key.startswith(b"a@")]
    in_time_ms = set(times_ms) - counted_ms
    if kind == "sliding":
        found = {frozenset(in_time_ms.intersection(result)) for result in results} - {frozenset()}
        starts_ms = [start_ms for time_ms in in_time_ms for start_ms in (time_ms - 10, time_ms + 1)]
        expected = {frozenset(in_time_ms.intersection(range(start_ms, start_ms + 11))) for start_ms in starts_ms}
        assert found == expected - {frozenset()}
        return
    assert in_time_ms <= {time_ms for result in results for time_ms in result}
    for earlier, later in pairwise(sorted(results, key=min)):
        assert min(later) - max(earlier) > 10 or min(later) in counted_ms
