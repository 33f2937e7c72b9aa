"""Records of internal topics are deleted when their tasks have processed them."""

import asyncio

import pytest

from redbroker import RedBroker
from redbroker.features.streams.run.tasks import purge
from tests.support.servers import Server

pytestmark = pytest.mark.slow


INTERNAL = "rb:{shop-repartition-1:0}:log"


async def test_processed_records_of_internal_topics_are_deleted(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(purge, "PURGE_S", 0.05)
    app = RedBroker(valkey.url, application_id="shop")
    app.stream("orders", partitions=1).group_by(lambda order: order["user"]).count()
    async with app:
        for number in range(20):
            await app.send("orders", {"user": f"u{number}"})
        async with asyncio.timeout(10):
            while await app.query("count-1").get("u19") != 1 or valkey.command("XLEN", INTERNAL):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        assert valkey.command("XLEN", "rb:{orders:0}:log") == 20
    async with app:
        await app.send("orders", {"user": "u19"})
        async with asyncio.timeout(10):
            while await app.query("count-1").get("u19") != 2:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
