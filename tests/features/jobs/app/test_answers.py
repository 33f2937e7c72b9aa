"""Requests and their answers in `app.test()`."""

import asyncio
import errno
import json
import pickle
import threading
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

import msgspec
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from pydantic import BaseModel, Field, SecretStr, TypeAdapter, ValidationError
from sqlalchemy import MetaData, create_engine

from redbroker import Job, RedBroker, RequestFailed, RequestTimeout, Retry, outbox_tables
from redbroker.features.jobs.app.answers import decode_answer, encode_answer

pytestmark = pytest.mark.slow


class Refused(Exception):
    pass


class OutOfStock(Refused):
    def __init__(self, product: str, *, left: Any) -> None:
        super().__init__(f"{left} of {product} are left")
        self.left = left


@dataclass(frozen=True)
class TooMany(Exception):
    limit: int


class Reason(Enum):
    CLOSED = 1


class Point(NamedTuple):
    x: Decimal


class Shelf(msgspec.Struct, rename="camel"):
    top_left: Point


@dataclass(frozen=True)
class Line:
    reason: Reason
    shelf_id: UUID


class Basket(BaseModel):
    lines: tuple[Line, ...] = Field(alias="Lines")


type Culprit = Basket | Shelf


@dataclass(slots=True)
class Rejected(Refused):
    culprits: list[Culprit]
    hint: str | None = None


class Closed(Refused):
    def __init__(self, reason: Reason) -> None:
        self.reason = reason


class SoldOut(Refused):
    def __new__(cls, *args: str, product: str) -> SoldOut:
        return super().__new__(cls, *args)

    def __init__(self, *args: str, product: str) -> None:
        self.product = product

    def __str__(self) -> str:
        return f"{self.product} is sold out"


def pass_on(error: Exception, *answers: type[Exception]) -> Any:
    """Return an error after it is encoded and decoded. Both sides declare `answers`, or else its class."""
    answers = answers or (type(error),)
    stored = encode_answer(error, answers)
    assert stored is not None
    return decode_answer(stored, answers)


async def ask(error: Exception, *, worker: Any, caller: Any) -> BaseException:
    """Return what a caller gets if the worker raises `error`. Each of them declares these answers."""
    shop = RedBroker()
    orders = shop.queue("orders", value=str, answers=caller)
    stock = RedBroker()

    @stock.queue("orders", value=str, answers=worker).worker
    async def reserve(product: str) -> None:
        raise error

    async with shop.test(stock):
        with pytest.raises((RequestFailed, *caller)) as raised:
            await orders.request("apple")
    return raised.value


async def test_an_answer_has_its_class_arguments_and_attributes() -> None:
    answer = await ask(OutOfStock("apple", left=2), worker=(Refused,), caller=(Refused, OutOfStock))
    assert (type(answer), str(answer), vars(answer)) == (OutOfStock, "2 of apple are left", {"left": 2})
    assert await ask(TooMany(5), worker=(TooMany,), caller=(TooMany,)) == TooMany(5)


VALUES = [Decimal("1.50"), datetime(2026, 5, 1, tzinfo=UTC), UUID(int=7), (1, {2}), b"\xff", 1 << 70, float("inf")]


@pytest.mark.parametrize(
    "error",
    [
        Refused(*VALUES, {1: None}, {"$tuple": []}, [{"$date": "no date"}]),
        OutOfStock("apple", left=VALUES),
        Closed(Reason.CLOSED),
        SoldOut(product="pear"),
        Rejected([Basket(Lines=(Line(Reason.CLOSED, UUID(int=7)),)), Shelf(Point(Decimal(1)))]),
        OSError(errno.ENOENT, "No such file", Path("prices.csv")),
        OSError("no number"),
        KeyError(("apple", 2)),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid start byte"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_an_answer_arrives_as_it_was_raised(error: Exception) -> None:
    def describe(error: Exception) -> str:
        values = [getattr(error, name, None) for name in dir(error) if not name.startswith("__")]
        return repr((type(error), str(error), [value for value in values if not callable(value)]))

    assert describe(pass_on(error)) == describe(error)


def test_an_answer_that_arrives_as_its_base_class_keeps_its_text() -> None:
    answer = pass_on(SoldOut(product="pear"), Refused)
    assert (type(answer), str(answer), vars(answer)) == (Refused, "pear is sold out", {"product": "pear"})
    answer = pass_on(SoldOut("today", product="pear"), Refused)
    assert isinstance(answer, Refused)
    assert (repr(answer), str(answer)) == ("Refused('today')", "pear is sold out")
    assert vars(pickle.loads(pickle.dumps(answer))) == {"product": "pear"}


def test_a_class_that_needs_its_constructor_arrives_as_its_base_class() -> None:
    with pytest.raises(ValidationError) as raised:
        TypeAdapter(int).validate_python("many")
    answer = pass_on(raised.value, ValidationError, ValueError)
    assert (type(answer), str(answer)) == (ValueError, str(raised.value))
    assert "Fix: add its base class to answers=" in str(pass_on(raised.value))


def test_a_caller_creates_only_the_classes_that_its_answer_names() -> None:
    assert pass_on(Closed(Reason.CLOSED), Refused).reason == 1
    assert pass_on(Refused(Line(Reason.CLOSED, UUID(int=7)))).args == ({"reason": 1, "shelf_id": UUID(int=7)},)


def test_a_field_that_only_a_later_version_knows_is_plain_json() -> None:
    stored = encode_answer(Closed(Reason.CLOSED), (Closed,))
    assert stored is not None
    assert vars(decode_answer(stored.replace(b"1", b"2"), (Closed,))) == {"reason": 2}


def test_an_answer_sends_no_secret_and_no_foreign_object() -> None:
    assert pass_on(Refused(SecretStr("hunter2"))).args == ("**********",)
    assert pass_on(AttributeError("no price", obj={"password": "hunter2"})).obj is None


def test_the_stored_form_has_plain_json_that_is_enough_to_read_it() -> None:
    plain = {"classes": ["Refused"], "message": "1.50", "args": ["1.50"], "attributes": {}}
    stored = encode_answer(Refused(Decimal("1.50")), (Refused,))
    assert stored is not None
    assert json.loads(stored[1:]).items() >= plain.items()
    assert decode_answer(b"!" + json.dumps(plain).encode(), (Refused,)).args == ("1.50",)


async def test_a_caller_gets_only_classes_that_it_has_declared() -> None:
    assert type(await ask(OutOfStock("apple", left=2), worker=(Refused,), caller=(Refused,))) is Refused
    error = await ask(Refused("no"), worker=(Refused,), caller=())
    assert type(error) is RequestFailed
    assert "Fix: add Refused to answers=" in str(error)


async def test_what_the_worker_has_not_declared_is_a_failure() -> None:
    assert type(await ask(Refused("no"), worker=(), caller=(Refused,))) is RequestFailed


async def test_an_answer_that_does_not_fit_json_is_a_failure(caplog: pytest.LogCaptureFixture) -> None:
    assert type(await ask(OutOfStock("apple", left=object()), worker=(Refused,), caller=(Refused,))) is RequestFailed
    assert "This answer cannot be sent" in caplog.text


async def test_for_an_ordinary_job_an_answer_is_an_error() -> None:
    app = RedBroker()

    @app.queue("orders", retry=Retry(attempts=2)).function(answers=(Refused,))
    async def reserve() -> None:
        raise Refused

    async with app.test() as t:
        with pytest.raises(Refused):
            await reserve.request()
        assert t.failures == []
        await reserve.send()
        await t.advance("1h")
        assert len(t.failures) == 2
        assert len(await t.records("orders.dlq")) == 1


async def test_wrong_options_are_named() -> None:
    app = RedBroker()
    for answers in (Refused, (Refused("no"),), "Refused"):
        with pytest.raises(TypeError, match="pass a tuple of exception classes"):
            app.queue("orders", answers=answers)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="Two answers are called Refused"):
        app.queue("orders", answers=(Refused, type("Refused", (Exception,), {})))
    reserve = app.queue("orders").function(name="reserve", result=True)(lambda: None)
    with pytest.raises(TypeError, match="delay is no option of a request"):
        await reserve.options(delay="1s").request()
    with pytest.raises(TypeError, match="timeout is an option of a request"):
        await reserve.options(timeout="1s").send()
    with pytest.raises(ValueError, match="timeout"):
        await reserve.options(timeout="soon").request()
    with pytest.raises(TypeError, match="Fix: reply=list"):
        await app.queue("prices", value=str).request("apple", reply=[])


async def test_none_must_fit_the_type_of_the_reply() -> None:
    app = RedBroker()
    prices = app.queue("prices", value=str)
    prices.worker(lambda product: None)
    async with app.test():
        assert await prices.request("apple") is None
        assert await prices.request("apple", reply=int | None) is None
        with pytest.raises(RequestFailed, match="another type"):
            await prices.request("apple", reply=int)


@pytest.mark.parametrize("exactly_once", [False, True])
async def test_a_handler_can_ask_unless_it_has_a_transaction(exactly_once: bool) -> None:
    app = RedBroker()
    find_price = app.queue("prices").function(name="find_price")(lambda: 50)
    outcomes: list[object] = []

    @app.topic("orders", value=str).subscribe(group="billing", exactly_once=exactly_once)
    async def bill(order: str) -> None:
        try:
            outcomes.append(await find_price.request())
        except RuntimeError as error:
            outcomes.append(str(error))

    async with app.test() as t:
        await t.send("orders", "apple")
        assert app.health()["queues"][0]["handled"] == (0 if exactly_once else 1)
    [outcome] = outcomes
    assert "exactly_once=True cannot wait for a reply" in str(outcome) if exactly_once else outcome == 50


def test_a_synchronous_test_runs_only_the_queue_that_is_asked() -> None:
    app = RedBroker()
    api = FastAPI(lifespan=app.sending)
    mails: list[str] = []
    send_mail = app.queue("mails").function(name="send_mail")(lambda to: mails.append(to))

    @app.queue("threads").function
    def find_thread() -> int:
        return threading.get_ident()

    @api.get("/async")
    async def ask_async() -> int:
        await send_mail.send("ann")
        return await find_thread.request()

    @api.get("/blocking")
    def ask_blocking() -> int:
        return find_thread.blocking.request()

    with app.test() as t, TestClient(api) as client:
        for path in ("/async", "/blocking"):
            assert client.get(path).json() > 0
        assert find_thread.blocking.request() == threading.get_ident(), "it sees the transaction of the test"
        assert mails == []
        t.settle()
        assert mails == ["ann"]


def test_a_request_that_has_timed_out_in_a_test_does_not_run_later() -> None:
    app = RedBroker()
    asked: list[str] = []
    prices = app.queue("prices", value=str)
    prices.worker(lambda product: asked.append(product))
    with app.test() as t, t.backlog(), pytest.raises(RequestTimeout):
        prices.blocking.request("apple", timeout=0.1)
    assert asked == []


async def test_a_handler_with_an_inbox_cannot_ask(tmp_path: Path) -> None:
    database = create_engine(f"sqlite:///{tmp_path}/shop.db")
    metadata = MetaData()
    outbox_tables(metadata)
    metadata.create_all(database)
    app = RedBroker()
    app.outbox(database)
    find_price = app.queue("prices").function(name="find_price")(lambda: 50)

    @app.topic("orders", value=str).subscribe(group="billing", inbox=app.inbox(database), dlq="dead")
    def bill(order: str) -> None:
        find_price.blocking.request()

    async with app.test() as t:
        await t.send("orders", "apple")
        assert "inbox= cannot wait for a reply" in str(t.failures[0][1])
        assert await t.jobs(find_price) == []
    database.dispose()


@pytest.mark.parametrize(("timeout_s", "expires"), [(0, None), (1.5, None), (0.2, "1h"), (1.2, "1s")])
def test_a_wait_for_a_result_runs_no_job_in_a_synchronous_test(timeout_s: float, expires: str | None) -> None:
    app = RedBroker()

    @app.queue("prices").function(result=True)
    async def find_price() -> int:
        return 50

    with app.test() as t:
        sent = find_price.options(expires=expires).blocking.send()
        with pytest.raises(TimeoutError, match=r"call t\.settle"):
            sent.result(timeout_s=timeout_s)
        t.settle()
        assert sent.result(timeout_s=timeout_s) == 50


def test_an_endpoint_with_its_own_time_limit_learns_why_no_result_comes() -> None:
    app = RedBroker()
    api = FastAPI(lifespan=app.sending)

    @app.queue("prices").function(result=True)
    def find_price() -> int:
        return 50

    @api.get("/price")
    async def get_price() -> int:
        sent = await find_price.send()
        async with asyncio.timeout(5):
            return await sent.result(timeout_s=5)

    with app.test(), pytest.raises(TimeoutError, match=r"ask with request"):
        TestClient(api).get("/price")


async def test_a_job_with_a_header_of_its_own_is_no_request(caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker()
    prices = app.queue("prices", value=str, retry=Retry(attempts=2, backoff_s=1))
    seen_headers = []

    @prices.worker
    async def find_price(product: str, job: Job) -> int:
        seen_headers.append(job.headers)
        if product == "apple" and job.attempt == 1:
            raise ConnectionError
        return 50

    async with app.test() as t:
        sent = await prices.send("apple", result=True, headers={"rb-request": b"7"})
        await t.advance("1m")
        assert await sent.result() == 50
        assert await prices.request("pear") == 50
        assert t.failures
    assert seen_headers == [[("rb-request", b"7")], [("rb-request", b"7")], []]
    assert "reserved" not in caplog.text
