"""Joins with a grace: what the comparison with Kafka Streams in test_stream_model.py leaves out."""

from redbroker import RedBroker
from redbroker.engine import Engine
from tests.features.streams.kafka.driver import Driver
from tests.support.streams import with_own_times


async def test_a_record_from_the_future_ends_no_grace(app: RedBroker, engine: Engine) -> None:
    stream = with_own_times(app.stream("in"))
    table = app.table("rows", history="1s")
    driver = Driver(engine, app, stream.join(table, lambda one, row: [one, row], grace="10ms"))
    await driver.start()
    assert await driver.send("in", [("a", [1, 100], 100), ("a", [2, 500], 100)]) == []
    assert await driver.send("rows", [("a", "old", 99), ("a", "new", 400)]) == [("a", [1, "old"], 100)]
    assert await driver.send("rows", [("a", "last", 600)]) == [("a", [2, "new"], 500)]
