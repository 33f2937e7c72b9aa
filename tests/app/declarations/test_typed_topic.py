"""Each option of `subscribe` is in all places that must repeat it, and a typed topic can stand for its name."""

import inspect
import re
from dataclasses import dataclass
from typing import Any

import pytest

from redbroker import Context, RedBroker, Retry
from redbroker.app.declarations.typed_topic import TypedTopic
from redbroker.app.handlers.subscription import SubscribeOptions
from tests.interface.sdk import read_annotations, read_signature
from tests.support.apps import host_of

pytestmark = pytest.mark.slow


KEYWORDS = {
    name: parameter
    for name, parameter in read_signature(TypedTopic.subscribe).parameters.items()
    if parameter.kind is parameter.KEYWORD_ONLY
}
NAMED_BY_THE_OVERLOADS = ("group", "broadcast", "batch", "batch_wait")


def test_the_signature_has_the_declared_options_with_their_types() -> None:
    declared = read_annotations(SubscribeOptions)
    in_signature = {name: KEYWORDS[name].annotation for name in KEYWORDS if name not in NAMED_BY_THE_OVERLOADS}
    in_signature = {name: annotation.removeprefix("handlers.") for name, annotation in in_signature.items()}
    assert in_signature == declared | {"to": "str | TypedTopic[Any, Any] | None"}  # `subscribe` passes on its name


def test_the_docstring_has_a_row_for_each_option() -> None:
    rows = re.findall(r"^(\w+)  +\S", inspect.getdoc(TypedTopic.subscribe) or "", re.M)
    assert sorted(rows) == sorted(KEYWORDS)


def test_each_option_reaches_the_subscription() -> None:
    app = RedBroker()
    options: dict[str, Any] = {
        "formerly": "accounts",
        "parallel_by_key": 2,
        "concurrency": 3,
        "timeout_s": 4,
        "retry": Retry(attempts=5),
        "dlq": "dead",
        "delivery_limit": 6,
        "fast_recovery": True,
        "whole_history": True,
        "undecodable": "skip",
        "to": "invoices",
        "drain_s": 7,
        "stuck_after_s": 8,
        "exactly_once": True,
    }
    inbox = app.inbox("default")
    assert {*options, "inbox"} == SubscribeOptions.__annotations__.keys(), "add a value for the new option"
    assert not [name for name, value in options.items() if value == KEYWORDS[name].default]
    orders = app.topic("orders")
    orders.subscribe(group="inbox", inbox=inbox)(lambda order: None)
    orders.subscribe(group="single", **options)(lambda order: None)
    orders.subscribe(group="batches", batch=9, batch_wait="2s")(lambda orders: None)
    with_inbox, single, batches = host_of(app).declared.subscriptions
    assert dict(single.options) == {**options, "inbox": None}
    assert with_inbox.options["inbox"] is inbox  # it excludes `exactly_once`
    assert (batches.group, batches.batch, batches.batch_wait_ms) == ("batches", 9, 2_000)


@dataclass
class Invoice:
    number: int


@pytest.mark.parametrize("exactly_once", [False, True])
async def test_a_typed_topic_stands_for_its_name(exactly_once: bool) -> None:
    app = RedBroker()
    orders = app.topic("orders", key=str, value=int, partitions=1)
    invoices = app.topic("invoices", key=str, value=Invoice, partitions=1)

    @orders.subscribe(group="single", to=invoices, exactly_once=exactly_once)
    async def bill(order: int, ctx: Context) -> Invoice:
        await ctx.send(invoices, Invoice(order + 1), key=ctx.key)
        return Invoice(order + 2)

    @orders.subscribe(group="thread", exactly_once=exactly_once)
    def bill_in_thread(order: int, ctx: Context) -> None:
        ctx.blocking.send(invoices, Invoice(order + 3), key=ctx.key)

    @orders.subscribe(group="batch", to=invoices, batch=5, exactly_once=exactly_once)
    async def bill_all(orders: list[int]) -> list[Invoice]:
        return [Invoice(order + 4) for order in orders]

    async with app.test() as t:
        await app.send(invoices, Invoice(10), key="ann")
        await t.send(orders, 10, key="ann")
        assert sorted(invoice.number for invoice in await t.sent(invoices)) == [10, 11, 12, 13, 14]
        assert {record.key for record in await t.records(invoices)} == {"ann"}


async def test_a_topic_of_another_app_is_never_encoded_with_other_types() -> None:
    shop = RedBroker()
    billing = RedBroker()
    plain = shop.topic("lines", value=str)
    upper = billing.topic("lines", value=str, value_serializer=lambda line: line.upper().encode())
    with pytest.raises(ValueError, match="lines belongs to another app"):
        shop.topic("orders").subscribe(group="g", to=upper)
    async with shop.test(billing) as t:
        await t.send(upper, "a")
        assert await t.sent(plain) == ["A"]
        with pytest.raises(ValueError, match="lines belongs to another app"):
            await shop.send(upper, "b")
        with pytest.raises(ValueError, match="lines belongs to another app"):
            await t.send(RedBroker().topic("lines", value=str), "c")
