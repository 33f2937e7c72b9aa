"""The tables about failing work, and about sends without Redis, say what the SDK does.

The row about sends in a handler or job is tested in tests/app/sending/test_time_limit.py.
"""

import asyncio
import re
import time
from collections.abc import Awaitable
from typing import Any

import pytest

from redbroker import KafkaError, RedBroker, Retry
from redbroker.app.sending import app_loop, late_start
from redbroker.client.producer.config import ProducerConfig
from redbroker.settings.config import Settings
from tests.support.programs import ROOT
from tests.support.servers import Server, free_port

pytestmark = pytest.mark.slow


def read_table(page: str, first_heading: str) -> list[list[str]]:
    """Return the cells of each row of a table, without its head."""
    [table] = re.findall(rf"^\| {first_heading} \|.*?\n\n", (ROOT / "docs" / page).read_text(), re.M | re.S)
    return [row.strip("| ").split(" | ") for row in table.strip().splitlines()[2:]]


def build_failing_app(calls: list[str], **policy: Any) -> RedBroker:
    """Return an app whose handler appends each value of `orders` to `calls`, and raises for "bad"."""
    app = RedBroker()

    @app.topic("orders", key=str, value=str).subscribe(group="billing", **policy)
    async def bill(order: str) -> None:
        calls.append(order)
        if order == "bad":
            raise ValueError(order)

    return app


async def test_by_default_a_record_waits_with_its_key() -> None:
    calls: list[str] = []
    async with build_failing_app(calls).test() as t:
        await t.send("orders", "bad", key="ann")
        await t.send("orders", "behind", key="ann")
        await t.send("orders", "other", key="bob")
        await t.advance(1 + 2 + 4 + 8 + 16 + 32 + 64 + 128 + 256 + 300 + 300)
        assert len(t.failures) == 12
    assert calls == ["bad", "other", *["bad"] * 11]


@pytest.mark.parametrize(
    ("row", "expected_calls", "dlq"),
    [
        (0, [*["bad"] * 5, "good"], "billing.dlq"),
        (1, ["bad", "good", *["bad"] * 4], "billing.dlq"),
        (2, ["bad", "good"], "orders.dlq"),
    ],
)
async def test_each_policy_of_the_guide(row: int, expected_calls: list[str], dlq: str) -> None:
    [arguments] = re.findall("`(.*)`", read_table("guides/sdk.md", "you pass")[row][0])
    policy = eval(f"dict({arguments})", {"Retry": Retry})
    calls: list[str] = []
    async with build_failing_app(calls, **policy).test() as t:
        await t.send("orders", "bad", key="ann")
        await t.send("orders", "good", key="ann")
        await t.advance(10 + 20 + 40 + 80)
        assert len(await t.records(dlq)) == 1
    assert calls == expected_calls


async def test_in_an_outage_a_record_holds_up_its_key() -> None:
    calls: list[str] = []
    async with build_failing_app(calls, retry=Retry(outage_on=(ValueError,))).test() as t:
        await t.send("orders", "bad", key="ann")
        await t.send("orders", "good", key="ann")
        await t.advance(20)
        assert t.failures
    assert set(calls) == {"bad"}


async def test_in_an_outage_a_job_does_not_hold_up_its_key() -> None:
    app = RedBroker()
    done = []

    @app.queue("bills").function(key="ann", max_running_per_key=1, retry=Retry(outage_on=(ValueError,)))
    async def bill(order: str) -> None:
        if order == "bad":
            raise ValueError(order)
        done.append(order)

    async with app.test() as t:
        await bill.send("bad")
        await bill.send("good")
        await t.advance(20)
        assert t.failures
    assert done == ["good"]


def test_the_table_of_sends_has_the_defaults() -> None:
    config = ProducerConfig()
    delivery_time = f"{config.delivery_timeout_ms / 60_000:g} minutes"
    rows = read_table("reference/details/sdk.md", "the call")
    assert [row[-1] for row in rows] == [
        "no limit",
        f"{app_loop.PATIENCE_S:g} seconds",
        delivery_time,
        f"{config.max_block_ms / 60_000:g} minute",
        delivery_time,
    ]
    assert f"takes {Settings().storage_timeout_ms / 1000:g} seconds" in rows[1][1]
    assert Settings().storage_start_ms == 60_000  # "the first minute after the start"


async def time_failure(send: Awaitable[Any], message: str) -> float:
    """Return after how many seconds a send raises an error with this message."""
    began_s = time.monotonic()
    with pytest.raises(KafkaError, match=message):
        async with asyncio.timeout(30):  # less than the defaults
            await send
    return time.monotonic() - began_s


async def test_a_send_that_must_connect_waits_for_max_block_ms() -> None:
    app = RedBroker(f"redis://127.0.0.1:{free_port()}", max_block_ms="3s", delivery_timeout_ms="1s")
    assert await time_failure(asyncio.to_thread(app.blocking.send, "orders", "tea"), "No Redis master") >= 3


async def test_after_a_start_without_redis_a_send_waits_for_the_time_of_a_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "redbroker.app.hosting.instance.LateStart", lambda prepare, _: late_start.LateStart(prepare, start_ms=5_000)
    )
    app = RedBroker(f"redis://127.0.0.1:{free_port()}", delivery_timeout_ms=100)
    began_s = time.monotonic()
    async with app.lifespan():
        await time_failure(app.send("orders", "tea"), r"not connected within 0.1 s \(delivery_timeout_ms\)")
        assert time.monotonic() - began_s >= 5


async def test_a_connected_app_waits_less_for_a_topic_that_it_must_look_up() -> None:
    with Server() as server:
        app = RedBroker(server.url, max_block_ms="2s", delivery_timeout_ms="4s")
        orders = app.topic("orders", value=str)
        async with app:
            await orders.send("tea")
            server.kill()
            await asyncio.gather(
                time_failure(app.send("refunds", "tea"), "not found within 2 s"),
                time_failure(orders.send("tea"), r"within delivery_timeout_ms \(4000\)"),
            )
