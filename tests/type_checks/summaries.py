"""mypy and pyright know the results of `sum`, `mean`, `min`, `max` and `top`."""

from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import assert_type

from redbroker import RedBroker, Stream, Table, WindowedKey, tumbling


@dataclass
class Order:
    user: str
    cents: int | None
    price: Decimal
    at: datetime


app = RedBroker(application_id="shop")
orders = app.stream("orders", key=str, value=Order).group_by_key()
assert_type(orders.sum(lambda order: order.cents), Table[str, int])
assert_type(orders.sum(lambda user, order: order.price), Table[str, Decimal])
assert_type(orders.mean(lambda order: order.cents), Table[str, float])
assert_type(orders.mean(lambda order: order.price), Table[str, Decimal])
assert_type(orders.max(lambda order: order.at), Table[str, datetime])
assert_type(orders.top(3, lambda order: order.cents), Table[str, list[Order]])
assert_type(orders.count().top(3), Table[str, list[tuple[str, int]]])
assert_type(app.stream("cents", key=str, value=int).group_by_key().mean(), Table[str, float])

days = orders.windowed_by(tumbling("1d", grace="0s"))
assert_type(days.min(lambda order: order.cents), Table[WindowedKey[str], int])
assert_type(days.final().mean(lambda order: order.cents), Stream[WindowedKey[str], float])
assert_type(days.count().top(3), Table[WindowedKey[str], list[tuple[str, int]]])
assert_type(days.final().count().top(3), Stream[WindowedKey[str], list[tuple[str, int]]])

rows = app.table("rows", key=str, value=Order).group_by(lambda order: order.user)
assert_type(rows.sum(lambda order: order.price), Table[str, Decimal])
