"""Lookups in the log, with Kafka's protocol."""

import pytest

from redbroker import Connection, Producer
from tests.support.remote_engines import redirect
from tests.support.servers import Server


@pytest.mark.virtual_time
async def test_a_time_finds_the_first_record_at_or_after_it(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    redirect(monkeypatch, valkey, None)
    async with Connection(valkey.url) as connection, Producer(connection) as producer:
        topic = await connection.engine.topics.create("orders", 1, {"retention.ms": "-1"})
        for time_ms in (1_000, 2_000):
            await producer.send("orders", b"v", timestamp_ms=time_ms)
        # In ListOffsets, -1 would mean the end of the log.
        for time_ms, expected in (-1, (0, 1_000, 1)), (1_001, (1, 2_000, 1)), (2_001, None):
            assert await connection.engine.log.find_time([(topic, 0, time_ms)]) == [expected]
