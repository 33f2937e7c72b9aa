"""Changes of topics by another process, with Kafka's protocol and, for comparison, on Redis."""

from __future__ import annotations

import asyncio

import pytest

from redbroker import Connection, Producer
from redbroker.client.errors import DeliveryError
from tests.support.remote_engines import redirect
from tests.support.servers import Server


@pytest.mark.virtual_time
@pytest.mark.parametrize("through_worker", [False, True])
async def test_a_send_finds_a_partition_that_another_process_has_just_added(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, through_worker: bool
) -> None:
    async with Connection(valkey.url) as other:
        await other.engine.topics.create("orders", 1)
        if through_worker:
            redirect(monkeypatch, valkey, None)
        async with Connection(valkey.url) as connection, Producer(connection) as producer:
            await producer.send("orders", b"0")
            await asyncio.sleep(1)
            monkeypatch.setattr(connection.engine.topics, "changed", lambda: None)  # no notification has arrived yet
            await other.engine.topics.grow("orders", 2)
            sent = await asyncio.gather(*(producer.send("orders", b"1", partition=1) for _ in range(3)))
            assert [(record.partition, record.offset) for record in sent] == [(1, 0), (1, 1), (1, 2)]
            with pytest.raises(DeliveryError, match="partitions 0 to 1, not 2"):
                await producer.send("orders", b"2", partition=2)
            await other.engine.topics.grow("orders", 8)
            await asyncio.sleep(connection.settings.metadata_refresh_ms / 1000 + 1)
            sent = [await producer.send("orders", b"3", key=b"%d" % number) for number in range(50)]
            assert {record.partition for record in sent} == set(range(8))
