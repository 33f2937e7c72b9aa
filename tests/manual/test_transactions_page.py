"""The examples of docs/guides/transactions.md run, with a real worker and a real server."""

import re
from typing import Any

import pytest

from redbroker import Consumer, Producer
from tests.manual.test_sdk_page import ROOT, run
from tests.support.servers import Server
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


async def records_of(topic: str, url: str, count: int) -> list[bytes]:
    async with Consumer(topic, storage=url, auto_offset_reset="earliest") as consumer:
        found: list[Any] = []
        while len(found) < count:
            found += await consumer.getmany(timeout_ms=10_000) or pytest.fail(f"{topic} has only {found}")
        return [each.value for each in found]


async def copy_orders_to_stock(url: str) -> None:
    """Run one pass of `consumer.transactions`, and commit it before leaving the loop."""
    async with (
        Producer(url) as producer,
        Consumer("orders", storage=url, group_id="stock", auto_offset_reset="earliest") as consumer,
    ):
        async for work in consumer.transactions(producer, max_records=500):
            for record in work:
                work.send("stock", record.value, key=record.key)
            await work.commit()
            break


async def test_the_examples_of_the_page_run(valkey: Server) -> None:
    url = f"{valkey.url}/7"
    with WorkerProcess(url) as worker:
        port = worker.wait_ready()
        handler, without_input, loop = re.findall(
            r"^```python\n(.*?)^```", (ROOT / "docs" / "guides" / "transactions.md").read_text(), re.M | re.S
        )
        loop = loop.replace("localhost:9092", f"127.0.0.1:{port}")
        await run(loop.replace("while True:", "for _ in range(2):"), "transactions.md, without the topic", {})
        async with Producer(url) as producer:
            await producer.send("orders", b'{"id": 7, "cents": 500}', key=b"ann")
        once = loop.replace("while True:", "for _ in range(8):") + "    break\n"  # after the first transaction
        await run(once, "transactions.md, Kafka client", {})
        assert await records_of("invoices", url, 1) == [b'invoice for {"id": 7, "cents": 500}']
        names: dict[str, Any] = {"__name__": "transactions_page"}
        await run(handler, "transactions.md, handler", names)
        async with names["app"].test() as test:
            await test.send("orders", {"id": 7, "cents": 500}, key="ann")
            assert await test.sent("invoices") == [{"order": 7, "cents": 500}]
        await copy_orders_to_stock(url)
        await run(without_input.replace("redis://localhost:6379", url), "transactions.md", names)
        assert set(await records_of("stock", url, 2)) == {b'{"id": 7, "cents": 500}', b"-1 tea"}
