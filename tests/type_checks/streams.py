"""mypy knows the fields of the values of a stream through all operations, and reports a wrong one in each."""

from dataclasses import dataclass
from datetime import timedelta

from redbroker import RedBroker, tumbling
from redbroker.features.streams.declare.stream import Stream
from redbroker.features.streams.declare.table import Table
from redbroker.features.streams.run.operators.process import KeyContext


@dataclass
class Order:
    cents: int
    user: str


@dataclass
class User:
    limit: int


app, hour = RedBroker(application_id="shop"), timedelta(hours=1)
orders = app.stream("orders", value=Order, partitions=3)
users, regions = app.table("users", value=User, ttl=hour), app.global_table("regions", key=int, value=User)
large, small = orders.branch(lambda order: order.cents > 100)
hours = orders.group_by_key().windowed_by(tumbling(hour, grace="0s"))


def check(order: Order, ctx: KeyContext) -> None:
    ctx.forward(order.cents)


def enrich(stream: Stream, table: Table) -> Stream:
    return stream.join(table, lambda one, other: {**one, **other})


# --- right
enrich(orders, users).map(lambda order: order["limit"])
app.stream("events", value=Order | User).filter(lambda each: isinstance(each, User)).map(lambda user: user.limit)
orders.map(lambda order: {"user": order.user, "cents": order.cents}).filter(lambda order: order["cents"] > 5)
orders.map(lambda order: order.cents if order.user else None).filter(lambda cents: cents is not None).map(float)
orders.flat_map(lambda order: order.user.split()).group_by(lambda word: word).count().to("words")
orders.group_by_key().aggregate(dict, lambda order, sums: {**sums, order.user: order.cents}).map(len)
orders.group_by_key().aggregate(lambda: 0, lambda order, mean: (mean + order.cents) / 2).map(round)
orders.join(users, lambda order, user: order.cents if user is None else user.limit, how="left").map(float)
orders.merge(app.stream("calls")).map(lambda either: either.anything)
orders.process(check).map(lambda cents: cents + 1)
orders.to(lambda order: f"orders-{order.user}")
users.to(lambda key, user: f"{key}-{user.limit}")
hours.final().count().select_key(lambda window, count: window.key).filter(lambda key, count: count > len(key))
# --- wrong
orders.filter(lambda order: order.limit)  # type: ignore[attr-defined]
orders.filter(lambda key, order: order.limit)  # type: ignore[arg-type, misc]
large.peek(lambda order: order.limit)  # type: ignore[attr-defined]
orders.merge(small).map(lambda order: order.limit)  # type: ignore[attr-defined]
orders.select_key(lambda order: order.cents).group_by(lambda key, order: key.user)  # type: ignore[arg-type, misc]
orders.map(lambda order: order.user).flat_map(lambda user: user.limit)  # type: ignore[attr-defined]
orders.join(users, lambda order, user: user.cents)  # type: ignore[attr-defined]
orders.join(users, lambda order, user: user.limit, how="left")  # type: ignore[call-overload]
orders.join(regions, lambda order, region: region.cents, on=lambda order: order.cents)  # type: ignore[attr-defined]
orders.join(orders, lambda order, other: other.limit, within=hour, grace="0s")  # type: ignore[attr-defined]
orders.group_by_key().reduce(lambda one, other: one if one.limit else other)  # type: ignore[attr-defined]
orders.group_by_key().aggregate(lambda: 0, lambda order, sum: sum + order.limit)  # type: ignore[attr-defined]
hours.aggregate(lambda: 0, lambda order, sum: sum + order.limit)  # type: ignore[attr-defined]
hours.final().reduce(lambda one, other: one).map(lambda order: order.limit)  # type: ignore[attr-defined]
hours.final().count().select_key(lambda window, count: window.start)  # type: ignore[arg-type, misc]
orders.process(lambda order, ctx: ctx.forward(order.limit))  # type: ignore[attr-defined]
orders.to_table().to_stream().map(lambda order: order.limit)  # type: ignore[attr-defined]
users.process(check)  # type: ignore[attr-defined]
orders.to(lambda order: f"orders-{order.limit}")  # type: ignore[attr-defined]
users.to(lambda key, user: user.limit)  # type: ignore[arg-type, misc]
users.filter(lambda user: user.cents)  # type: ignore[attr-defined]
users.join(users, lambda user, other: other.cents)  # type: ignore[attr-defined]
users.group_by(lambda user: user.limit).aggregate(lambda: 0, lambda user, n: n + user.cents, lambda user, n: n)  # type: ignore[attr-defined, arg-type, return-value]


def widen(stream: Stream[str, Order], table: Table[str, User]) -> tuple[Stream[object, object], Table[object, object]]:
    """A function for a base class takes the streams and tables of its subclasses."""
    return stream, table
