"""A `to=` whose keys cannot fit shows at the start, and is refused only if it is a typed topic."""

import enum
import itertools
from dataclasses import dataclass
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from pydantic import BaseModel, RootModel

from redbroker import RedBroker, SerializationError
from redbroker.app.declarations.result_keys import describe_key_mismatch
from redbroker.client.config import warn_once
from redbroker.client.types import ConsumerRecord

pytestmark = pytest.mark.slow


@dataclass
class Account:
    id: int


@dataclass
class Savings(Account): ...


class Customer(BaseModel):
    id: int


class Number(RootModel[int]): ...


class Colour(enum.StrEnum):
    RED = "red"


class Level(enum.IntEnum):
    LOW = 1


KEY_TYPES = [bytes, str, int, float, bool, UUID, Decimal, Account, Savings, Customer, Number, Colour, Level]
KEY_TYPES += [dict, Any, int | str, list[int]]
STORED_KEYS = [b"1", b"1.5", b"true", b"red", b'"red"', b'"1"', b'{"id":1}', b"[1]", b'"%s"' % UUID(int=1).hex.encode()]


def list_fitting_keys(source: Any, target: Any) -> list[Any]:
    """Pass stored keys through both topics as a handler with `to=` does, and return those that arrive."""
    fitting_keys = []
    for stored_key in STORED_KEYS:
        try:
            key = source.decode(ConsumerRecord(source.name, 0, 0, 0, stored_key, None)).key
        except Exception:
            continue
        try:
            target.encode(key, None)
        except SerializationError:
            continue
        fitting_keys.append(key)
    return fitting_keys


def test_only_types_of_which_no_key_fits_are_reported() -> None:
    app = RedBroker()
    topics = [app.topic(f"topic-{index}", key=key_type) for index, key_type in enumerate(KEY_TYPES)]
    topics.append(app.topic("encodes", key=int, key_serializer=lambda key: repr(key).encode()))
    topics.append(app.topic("decodes", key_deserializer=bytes.decode))
    reported = set()
    for source, target in itertools.product(topics, repeat=2):
        if describe_key_mismatch(source, target) is not None:
            assert list_fitting_keys(source, target) == [], (source.types, target.types)
            reported.add((source.types[0], target.types[0]))
    assert {(str, bytes), (bytes, str), (str, int), (UUID, str), (Account, Customer), (int, Account)} <= reported
    assert (Account, Savings) in reported


def test_a_typed_topic_that_the_declared_key_cannot_fit_is_refused() -> None:
    app = RedBroker()
    orders = app.topic("orders", key=str)
    with pytest.raises(TypeError, match=r"orders has key=str, and invoices has key=bytes\. Fix: declare both"):
        orders.subscribe(group="billing", to=app.topic("invoices"))


@pytest.mark.parametrize("compacted", ["orders", "invoices"])
async def test_a_handler_without_results_works_beside_a_compacted_topic(
    compacted: str, caplog: pytest.LogCaptureFixture
) -> None:
    warn_once.cache_clear()
    app = RedBroker()
    configs = {compacted: {"cleanup.policy": "compact"}}
    handled: list[bytes] = []
    orders = app.topic("orders", key=str, configs=configs.get("orders"))
    orders.subscribe(group="g", to="invoices")(lambda order: handled.append(order))
    app.topic("invoices", key=int, configs=configs.get("invoices"))
    async with app.test() as t:
        assert "orders has key=str, and invoices has key=int" in caplog.text
        await t.send(orders, b"tea", key="ann")
    assert handled == [b"tea"]


@pytest.mark.parametrize("by_name", [True, False])
async def test_records_without_keys_still_work_after_a_warning(by_name: bool, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker()
    orders = app.topic("orders", key=int if by_name else bytes)
    invoices = app.topic("invoices", key=str)
    orders.subscribe(group="billing", to="invoices" if by_name else invoices)(lambda order: order)
    async with app.test() as t:
        assert "to='invoices' cannot store the result of any record with a key" in caplog.text
        await t.send(orders, b"tea")
        assert await t.sent(invoices) == [b"tea"]
