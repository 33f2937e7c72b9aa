"""The context of a handler."""

from typing import Any

import pytest

from redbroker.app.app import RedBroker
from redbroker.app.calls.context import Context
from redbroker.app.retries import Retry
from redbroker.client.failure_headers import parse_history
from redbroker.client.types import ConsumerRecord, Sent


async def test_a_context_has_attempt_origin_and_headers_and_sends() -> None:
    app = RedBroker("redis://nowhere.invalid:1")
    seen = []
    work = app.topic("work", key=str, value=int, partitions=1)

    @work.subscribe(group="g", retry=Retry(attempts=2, backoff_s=1, keep_order=False))
    async def handle(number: int, ctx: Context) -> None:
        seen.append((ctx.attempt, ctx.record.topic, ctx.record.value, ctx.origin.topic, ctx.key, ctx.group))
        assert dict(ctx.headers)["trace"] == b"7f"
        await ctx.send("undeclared", {"n": number}, key="k")
        if ctx.attempt == 1:
            raise ValueError

    async with app.test() as t:
        await t.send("work", 5, key="a", headers=[("trace", b"7f")])
        await t.advance(1)
        assert seen == [(1, "work", 5, "work", "a", "g"), (2, "work.g.retry-1", 5, "work", "a", "g")]
        assert [(each.key, each.value) for each in await t.records("undeclared")] == [(b"k", b'{"n":5}')]
        assert t.failures


async def test_headers_copied_from_a_retry_do_not_change_the_origin() -> None:
    app = RedBroker("redis://nowhere.invalid:1")

    @app.topic("orders", value=str, partitions=1).subscribe(group="g", retry=Retry(attempts=2, backoff_s=1))
    async def order(text: str, ctx: Context) -> None:
        if ctx.attempt == 1:
            raise ValueError
        await ctx.send("invoices", text, headers=ctx.headers)

    @app.topic("invoices", value=str, partitions=1).subscribe(group="g", dlq="dead")
    async def invoice(text: str, ctx: Context) -> None:
        raise ValueError

    async with app.test() as t:
        await t.send("orders", "tea")
        await t.advance(1)
        [dead] = await t.records("dead")
        assert (dict(dead.headers)["redbroker-origin"] or b"").startswith(b"invoices/0/0/")
        assert t.failures


async def test_a_handler_can_be_called_with_a_context_of_a_test() -> None:
    sent = list[tuple[str, Any, Any]]()

    async def send(topic: str, value: Any, *, key: Any = None, headers: Any = ()) -> Sent:
        sent.append((topic, value, key))
        return Sent(topic, 0, 0, 0)

    record = ConsumerRecord("orders", 0, 7, 0, "ann", "tea")
    ctx = Context(record, parse_history(record), "billing", send)
    await ctx.send("invoices", "3.50", key=ctx.key)
    assert (sent, ctx.attempt) == ([("invoices", "3.50", "ann")], 1)
    with pytest.raises(RuntimeError, match=r"Fix: test the handler with app\.test"):
        ctx.blocking.send("invoices", "3.50")
