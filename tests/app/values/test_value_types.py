"""A wrong annotation stops a handler that cannot work. Other certain ones are logged, and uncertain ones are not."""

import functools
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NewType, Protocol, TypeVar

import msgspec
import pytest
from pydantic import BaseModel, ConfigDict, validate_call
from typing_extensions import TypedDict  # users may have this one, which is not that of `typing`

from redbroker.app.app import RedBroker
from tests.support.apps import host_of


@dataclass
class Base:
    id: int


@dataclass
class Order(Base):
    cents: int

    @property
    def euros(self) -> float:
        return self.cents / 100


@dataclass
class Invoice:
    number: int


class InvoiceModel(BaseModel):
    number: int


class InvoiceStruct(msgspec.Struct):
    number: int


class Price(BaseModel):
    id: int
    euros: float


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")


class Page[T](BaseModel):
    items: list[T]


class HasId(Protocol):
    id: int


class OrderDict(TypedDict):
    id: int


def handler_of(annotation: Any) -> Callable[[Any], None]:
    def handle(value: Any) -> None: ...

    handle.__annotations__["value"] = annotation
    return handle


def result_of(declared: Any, handler: Callable[..., Any], kind: str) -> str:
    app = RedBroker("redis://localhost:1")
    try:
        if kind == "topic":
            app.topic("orders", value=declared).subscribe(group="g")(handler)
            return "logged" if host_of(app).declared.subscriptions[0].check_handler() else "silent"
        queue = app.queue("orders", value=declared)
        queue.worker(handler)
        return "logged" if queue.workers[0].check_annotation(queue.options.value_type) else "silent"
    except TypeError as error:
        assert "Fix: annotate it with" in str(error)
        return "raises"


CASES = {
    "raises": [
        (Order, Invoice),
        (Order, InvoiceModel),
        (Order, InvoiceStruct),
        (InvoiceModel, Order),
        (InvoiceStruct, Price),
    ],
    "logged": [
        (Order, dict),
        (dict, Order),
        (bytes, str),
        (str, bytes),
        (Order, OrderDict),
        (Order, Price),
        (Open, Price),
        (Order, Invoice | None),
        (list[Order], list[Invoice]),
        (Order, list[Order]),
        (Order | Invoice, Order),
        (InvoiceModel, InvoiceStruct),
        (float, int),
        (dict[str, int], Mapping[str, str]),
        (Order, "Invoice | None"),
    ],
    "silent": [
        (Order, Order),
        (Order, Base),
        (Order, Order | None),
        (Order, Order | Invoice),
        (Order, Any),
        (Order, object),
        (Order, HasId),
        (Order, TypeVar("T")),
        (Order, "OnlyForTypeCheckers"),
        (Order, Annotated[Order, "a note"]),
        (Any, Order),
        (dict, OrderDict),
        (OrderDict, dict[str, Any]),
        (dict, Mapping[str, int]),
        (list, list[Order]),
        (int, float),
        (list[Order], Sequence[Base]),
        (str, Literal["a"]),
        (str, NewType("Name", str)),
        (Order | None, Order),
        (Sequence[int], list[int]),
        (Page[int], Page[Any]),
        (InvoiceModel, BaseModel),
        (InvoiceStruct, msgspec.Struct),
    ],
}


@pytest.mark.parametrize("kind", ["topic", "queue"])
@pytest.mark.parametrize("expected", CASES)
def test_annotations(expected: str, kind: str) -> None:
    assert [case for case in CASES[expected] if result_of(case[0], handler_of(case[1]), kind) != expected] == []


def test_a_subclass_is_rejected_only_by_queues_which_have_always_done_so() -> None:
    assert result_of(Base, handler_of(Order), "topic") == "logged"
    assert result_of(Base, handler_of(Order), "queue") == "raises"


@pytest.mark.parametrize("kind", ["topic", "queue"])
def test_beside_a_name_that_only_type_checkers_know_a_wrong_class_is_only_logged(kind: str) -> None:
    handler = handler_of(Invoice)
    handler.__annotations__["return"] = "NotImported"
    assert result_of(Order, handler, kind) == "logged"


def test_a_wrong_class_in_quotes_is_only_logged_for_a_batch() -> None:
    app = RedBroker("redis://localhost:1")
    app.topic("orders", value=Order).subscribe(group="g", batch=5)(handler_of(list["Invoice"]))
    assert "takes list[Invoice]" in (host_of(app).declared.subscriptions[0].check_handler() or "")


def test_a_decorator_may_convert_the_value() -> None:
    @validate_call
    def converts(invoice: InvoiceModel, bank: str = "") -> None: ...

    class Converter:
        @validate_call
        def __call__(self, invoice: InvoiceModel) -> None: ...

    for handler in (converts, functools.partial(converts, bank="north"), Converter()):
        assert result_of(dict, handler, "topic") == result_of(Order, handler, "topic") == "silent"
    assert result_of(Order, functools.partial(handler_of(Invoice)), "topic") == "raises"


async def test_a_careless_annotation_is_logged_once_and_its_handler_runs(caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker("redis://localhost:1")
    seen = list[Any]()
    jobs = app.queue("jobs", value=bytes)

    @app.topic("orders", value=Order).subscribe(group="g")
    async def bill(order: dict[str, int]) -> None:
        seen.append(order)

    @jobs.worker
    async def work(job: str) -> None:
        seen.append(job)

    async with app.test() as t:
        await t.send("orders", Order(1, 2))
        await t.send("jobs", b"a")
    assert seen == [Order(1, 2), b"a"]
    of_topic, of_queue = [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR]
    assert of_topic.startswith("Group 'g' of orders: ")
    assert of_topic.endswith(
        "bill takes dict[str, int], but the topic has values of Order. Fix: annotate it with Order, or change value= of"
        " the topic."
    )
    assert "work takes str, but the queue has values of bytes. Fix: annotate it with bytes" in of_queue


def test_a_deserializer_without_a_declared_type_may_return_anything() -> None:
    app = RedBroker("redis://localhost:1")
    app.topic("orders", value_deserializer=lambda data: data).subscribe(group="g", batch=5)(handler_of(list[Order]))
    assert host_of(app).declared.subscriptions[0].check_handler() is None
