"""An app behaves with an alias as with the type that it names."""

from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from typing import TYPE_CHECKING, Annotated, Any, Literal

import msgspec
import pytest
from pydantic import BaseModel, Field, JsonValue

from redbroker import RedBroker
from redbroker.app.declarations.asyncapi import Document
from redbroker.base.callables import resolve_signature
from redbroker.base.type_aliases import resolve_aliases
from redbroker.client.serializers import make_serializer
from redbroker.client.values.windowed_key import WindowedKey

if TYPE_CHECKING:
    from fractions import Fraction


@dataclass
class Paid:
    order: int
    type: Literal["paid"] = "paid"


@dataclass
class Overdue:
    order: int
    type: Literal["overdue"] = "overdue"


class Shipped(msgspec.Struct, tag=True):
    order: int


class Lost(msgspec.Struct, tag=True):
    order: int


class Page[T](BaseModel):
    items: list[T]


BY_TYPE = Field(discriminator="type")

type Event = Paid | Overdue
type Parcel = Shipped | Lost
type Payment = Paid
type Nested = Payment | Overdue | None
type Tagged = Annotated[Event, BY_TYPE]
type Either[A, B = Overdue] = B | A
type Pages[T] = list[Page[T]]
type Quoted = list["Paid"]
type Tree = Paid | list[Tree]
type Deeper[T] = T | Deeper[list[T]]
type Name = str
type Window = WindowedKey[str]
type Unknown = Paid | Fraction


@pytest.mark.parametrize(
    ("alias", "plain"),
    [
        (Nested, Paid | Overdue | None),
        (dict[Name, list[Event]], dict[str, list[Paid | Overdue]]),
        (Tagged, Annotated[Paid | Overdue, BY_TYPE]),
        (Either[Paid], Overdue | Paid),
        (Either[Either[int, Payment], Name], str | Paid | int),
        (Pages[Event], list[Page[Paid | Overdue]]),
        (Quoted, list[Paid]),
        (Tree, Paid | list[Tree]),
        (Deeper[int], int | Deeper[list[int]]),
        (tuple[Event, ...], tuple[Paid | Overdue, ...]),
        (Callable[[int], Event], Callable[[int], Paid | Overdue]),
    ],
    ids=str,
)
def test_an_alias_becomes_the_type_that_it_names(alias: Any, plain: Any) -> None:
    assert repr(resolve_aliases(alias)) == repr(plain)


def test_records_of_a_recursive_alias_are_decoded() -> None:
    cases: list[tuple[Any, Any]] = [(Tree, [Paid(1), [[Paid(2)]]]), (JsonValue, {"a": [1, {"b": None}]})]
    for alias, value in cases:
        topic = RedBroker().topic("trees", value=alias)
        assert make_serializer(alias).decode(topic.encode(None, value)[1]) == value


def test_an_alias_of_str_is_stored_as_json() -> None:
    name: Any = Name
    assert RedBroker().topic("names", key=name, value=name).encode("ann", "bob") == (b'"ann"', b'"bob"')


def test_an_alias_does_not_change_how_a_windowed_key_is_stored() -> None:
    key = WindowedKey("a", 0, 1)
    assert make_serializer(Window).encode(key) == b'["a",0,1]'
    assert make_serializer(WindowedKey[Name]).encode(key) == b'"a"@0/1'


def test_an_alias_of_an_undefined_type_is_refused_for_a_topic_and_unknown_for_a_handler() -> None:
    def handle(event: Unknown) -> None: ...

    with pytest.raises(TypeError, match="The type Unknown needs Fraction"):
        RedBroker().topic("events", value=Unknown)
    assert resolve_signature(handle).parameters["event"].annotation == "Unknown"


def annotate(function: Callable[..., Any], **annotations: Any) -> Callable[..., Any]:
    function.__annotations__ = annotations
    return function


async def run_shop(union: Any, event: Any, caplog: pytest.LogCaptureFixture) -> list[Any]:
    """Use a union in each place that takes a type, and return all that can be observed."""
    seen: list[Any] = []
    caplog.clear()
    app = RedBroker(application_id="shop")
    events = app.topic("events", key=union, value=union)
    events.subscribe(group="all")(annotate(lambda value: seen.append(("all", value)), value=union))
    events.subscribe(group="narrow")(annotate(lambda value: None, value=type(event)))
    events.subscribe(group="batch", batch=5)(annotate(lambda value: seen.append(("batch", value)), value=list[union]))
    events.group("on").on(type(event))(annotate(lambda value: seen.append(("on", value)), value=union))
    with pytest.raises(TypeError) as raised:
        events.subscribe(group="no batch", batch=5)(annotate(lambda value: None, value=union))
    seen.append(str(raised.value))
    echo = app.queue("echo", value=union)
    echo.worker(annotate(lambda value: value, value=type(event), **{"return": union}))
    pair = annotate(lambda value, price: (value, price), value=union, price=Decimal, **{"return": tuple[union, Any]})
    call = app.queue("calls").function(name="pair")(pair)
    latest = annotate(lambda value: [event], **{"return": list[union]})
    app.stream("orders").map(latest).to_table(store="latest")
    async with app.test() as t:
        await t.send(events, event, key=event)
        await t.send("orders", {}, key="ann")
        seen.append(events.encode(event, event))
        seen.append(await echo.request(event, reply=union))
        seen.append(await call.request(event, Decimal(1)))
        seen.append(await app.query("latest").get("ann"))
    seen.append(Document(app._declared).as_json("shop", "1", None))
    seen += [record.getMessage() for record in caplog.records if " takes " in record.getMessage()]
    return sorted(seen, key=repr)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("alias", "plain", "event"), [(Event, Paid | Overdue, Overdue(7)), (Parcel, Shipped | Lost, Lost(7))], ids=str
)
async def test_an_app_behaves_as_with_the_union(
    alias: Any, plain: Any, event: Any, caplog: pytest.LogCaptureFixture
) -> None:
    expected = await run_shop(plain, event, caplog)
    assert [event] in expected
    assert await run_shop(alias, event, caplog) == expected
