"""Sessions and sliding windows: what the comparison with Kafka Streams in test_stream_model.py leaves out."""

from __future__ import annotations

from typing import Any

import pytest

from redbroker import RedBroker, session, sliding
from redbroker.engine import Engine
from tests.streams.kafka.driver import Driver
from tests.support.streams import with_own_times


@pytest.mark.parametrize(
    ("windows", "counts"),
    [
        (session("10ms"), {(100, 105): 2, (500, 500): 1}),
        (sliding("10ms"), {(90, 100): 1, (95, 105): 2, (101, 111): 1, (490, 500): 1}),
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
