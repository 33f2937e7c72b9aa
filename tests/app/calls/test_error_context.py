"""An error is reported with what its own call has bound. The real sentry-sdk and structlog judge."""

import asyncio
import contextlib
import contextvars
import functools
import logging
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

import pytest
import sentry_sdk
from sentry_sdk.envelope import Envelope
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport
from structlog.contextvars import bind_contextvars, bound_contextvars, get_contextvars

from redbroker import BatchContext, Job, RedBroker, RequestFailed, Retry
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

CUSTOMERS = ("ann", "bob", "cid")
ONCE = Retry(attempts=1)
REQUEST = contextvars.ContextVar("request", default="none")


@dataclass
class Reports:
    """The events of Sentry, and for each log line about a failure, the variables of structlog and `REQUEST`."""

    events: list[Any] = field(default_factory=list)
    lines: list[dict[str, Any]] = field(default_factory=list)

    @property
    def users(self) -> list[str | None]:
        return [event.get("user", {}).get("id") for event in self.events]


@pytest.fixture
def reports(caplog: pytest.LogCaptureFixture) -> Iterator[Reports]:
    reports = Reports()

    class InMemory(Transport):
        def capture_envelope(self, envelope: Envelope) -> None:
            if event := envelope.get_event():
                reports.events.append(event)

    class Lines(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            message = record.getMessage()
            if record.levelno >= logging.ERROR or "the next one is in" in message or "context variable" in message:
                reports.lines.append({**get_contextvars(), "request": REQUEST.get()})

    client = sentry_sdk.Client(
        dsn="http://key@127.0.0.1/1",
        transport=InMemory,
        default_integrations=False,
        release="1",
        server_name="test",
        integrations=[LoggingIntegration(event_level=logging.ERROR)],
    )
    caplog.set_level(logging.INFO, "redbroker")
    lines = Lines()
    logging.getLogger("redbroker").addHandler(lines)
    sentry_sdk.get_global_scope().set_client(client)
    yield reports
    sentry_sdk.get_global_scope().set_client(None)
    logging.getLogger("redbroker").removeHandler(lines)
    client.close()


def bind(customer: str) -> None:
    sentry_sdk.set_user({"id": customer})
    sentry_sdk.set_tag(customer, "seen")
    sentry_sdk.set_extra("lock", threading.Lock())  # pickle cannot copy it
    sentry_sdk.add_breadcrumb(category="shop", message=customer)
    bind_contextvars(customer=customer, **{customer: "seen"})
    REQUEST.set(customer)


def decline_bob(customer: str) -> str:
    if customer == "bob":
        raise ValueError("the card was declined")
    return customer


async def in_loop(customer: str) -> str:
    bind(customer)
    await asyncio.sleep(0.05)
    return decline_bob(customer)


def in_thread(customer: str) -> str:
    bind(customer)
    time.sleep(0.05)
    return decline_bob(customer)


@functools.wraps(in_loop)
def behind_decorator(customer: str) -> Any:
    return in_loop(customer)


def sync_hook() -> Iterator[None]:
    with bound_contextvars(tenant="north"), sentry_sdk.new_scope() as scope:
        scope.set_tag("tenant", "north")
        yield


async def async_hook() -> AsyncIterator[None]:
    with contextlib.contextmanager(sync_hook)():
        yield


def declare(app: RedBroker, kind: str, function: Callable[..., Any], **options: Any) -> Callable[[str], Any]:
    """Declare a handler, a job or a job in a child, and return what sends it a customer."""
    options.setdefault("retry", ONCE)
    if kind == "handler":
        orders = app.topic("orders", key=str, value=str, partitions=1)
        orders.subscribe(group="billing", **{"dlq": "dead", "parallel_by_key": 4, **options})(function)
        return lambda customer: orders.send(customer, key=customer)
    queue = app.queue("mails", retry=options.pop("retry"), concurrency=options.pop("concurrency", 3))
    return queue.function(own_process=kind == "child", **options)(function).send


def add_hook(app: RedBroker, hook: Any) -> None:
    if hook is not None:
        app.around_handler(hook)
        app.around_job(hook)


async def run_customers(app: RedBroker, send: Callable[[str], Any], is_reported: Callable[[], Any]) -> None:
    async with app:
        await asyncio.gather(*map(send, CUSTOMERS))
        await until(is_reported)


def check_only_bob(reports: Reports, *, has_hook: bool) -> None:
    from_hook = {"tenant": "north"} if has_hook else {}
    [event] = reports.events
    assert reports.users == ["bob"]
    assert event["tags"] == {"bob": "seen", **from_hook}
    assert [crumb["message"] for crumb in event["breadcrumbs"]["values"] if crumb["category"] == "shop"] == ["bob"]
    assert reports.lines
    assert all(line == {"customer": "bob", "bob": "seen", "request": "bob", **from_hook} for line in reports.lines)


@pytest.mark.parametrize("hook", [None, sync_hook, async_hook])
@pytest.mark.parametrize("function", [in_loop, in_thread, behind_decorator], ids=["loop", "thread", "decorator"])
@pytest.mark.parametrize("kind", ["handler", "job"])
async def test_an_error_has_the_context_of_its_call(
    valkey: Server, reports: Reports, kind: str, function: Any, hook: Any
) -> None:
    app = RedBroker(valkey.url)
    add_hook(app, hook)
    await run_customers(app, declare(app, kind, function), lambda: reports.events)
    check_only_bob(reports, has_hook=hook is not None)


@pytest.mark.parametrize("hook", [None, sync_hook, async_hook])
@pytest.mark.parametrize("function", [in_thread, behind_decorator], ids=["sync", "decorator"])
async def test_an_error_has_the_context_of_its_call_in_a_child_that_has_run_other_jobs(
    valkey: Server, reports: Reports, function: Any, hook: Any
) -> None:
    app = RedBroker(valkey.url)
    add_hook(app, hook)
    await run_customers(app, declare(app, "child", function, concurrency=1), lambda: reports.events)
    check_only_bob(reports, has_hook=hook is not None)


async def test_a_child_captures_its_own_events_with_what_an_async_hook_has_set(
    valkey: Server, reports: Reports
) -> None:
    app = RedBroker(valkey.url)
    app.around_job(async_hook)

    @app.queue("mails").function(own_process=True, result=True)
    def mail() -> dict[str, str]:
        sentry_sdk.capture_message("slow")
        return dict(reports.events[-1]["tags"])

    async with app:
        assert await (await mail.send()).result() == {"tenant": "north"}
    assert reports.lines == []


@pytest.mark.parametrize("kind", ["handler", "job"])
async def test_the_line_of_a_retry_has_the_context(valkey: Server, reports: Reports, kind: str) -> None:
    app = RedBroker(valkey.url)
    send = declare(app, kind, in_thread, retry=Retry(attempts=2, backoff_s=0.01))
    await run_customers(app, send, lambda: reports.events)
    check_only_bob(reports, has_hook=False)
    assert len(reports.lines) == 2


@pytest.mark.parametrize("function", [in_loop, in_thread])
async def test_a_call_inherits_nothing_from_the_one_before(valkey: Server, reports: Reports, function: Any) -> None:
    app = RedBroker(valkey.url)
    app.topic("invoices", key=str, value=str, partitions=1)
    send = declare(app, "handler", function, parallel_by_key=1, to="invoices")
    await run_customers(app, send, lambda: reports.events)
    check_only_bob(reports, has_hook=False)


async def test_the_error_of_a_record_that_waits_has_the_context(valkey: Server, reports: Reports) -> None:
    app = RedBroker(valkey.url)
    add_hook(app, sync_hook)
    await run_customers(app, declare(app, "handler", in_thread, dlq=None), lambda: reports.events)
    assert reports.users[0] == "bob"
    assert reports.lines[0] == {"customer": "bob", "bob": "seen", "request": "bob", "tenant": "north"}


@pytest.mark.parametrize("hook", [None, sync_hook, async_hook])
@pytest.mark.parametrize("is_async", [True, False])
async def test_a_timeout_has_the_context(valkey: Server, reports: Reports, is_async: bool, hook: Any) -> None:
    app = RedBroker(valkey.url)
    add_hook(app, hook)
    may_end = threading.Event()

    async def wait(customer: str) -> None:
        bind(customer)
        await asyncio.sleep(60)

    def block(customer: str) -> None:
        bind(customer)
        may_end.wait(60)

    send = declare(app, "job", wait if is_async else block, timeout_s=0.3)
    async with app:
        await send("bob")
        await until(lambda: reports.events)
        may_end.set()
    check_only_bob(reports, has_hook=hook is not None)


async def test_a_hook_that_fails_at_its_end_has_the_context_of_outer_ones(valkey: Server, reports: Reports) -> None:
    app = RedBroker(valkey.url)
    app.around_job(sync_hook)

    @app.around_job
    def commit() -> Iterator[None]:
        yield
        decline_bob(REQUEST.get())

    def mail(customer: str) -> None:
        bind(customer)

    await run_customers(app, declare(app, "job", mail), lambda: reports.events)
    check_only_bob(reports, has_hook=True)


@pytest.mark.parametrize("fails_all", [False, True])
async def test_each_failed_record_of_a_batch_has_its_context(reports: Reports, fails_all: bool) -> None:
    app = RedBroker("embedded:")
    add_hook(app, sync_hook)

    @app.topic("orders", value=str, partitions=1).subscribe(group="billing", batch=3, retry=ONCE, dlq="dead")
    def bill(customers: list[str], ctx: BatchContext) -> None:
        if fails_all:
            bind("all")
            raise ValueError("the bank is closed")
        for customer, record in zip(customers, ctx.records, strict=True):
            with record:
                bind(customer)
                if customer != "cid":
                    raise ValueError("the card was declined")

    async with app.test() as t:
        async with t.backlog():
            for customer in CUSTOMERS:
                await t.send("orders", customer)
        assert t.failures
    expected = ["all"] * 3 if fails_all else ["ann", "bob"]
    assert reports.users == expected
    assert [(line["customer"], line["tenant"]) for line in reports.lines] == [(name, "north") for name in expected]


async def test_on_failure_does_not_run_with_the_variables_of_hooks_that_have_ended(reports: Reports) -> None:
    app = RedBroker("embedded:")
    add_hook(app, sync_hook)
    seen = []

    def on_failure(arguments: Any, error: Exception, job: Job) -> None:
        seen.append(get_contextvars())
        bind_contextvars(step="refund")
        raise KeyError("refund")

    send = declare(app, "job", in_thread, on_failure=on_failure)
    async with app.test() as t:
        await send("bob")
        await t.settle()
        assert t.failures
    assert seen == [{}]
    assert reports.lines[-1] == {"step": "refund", "request": "none"}


async def test_a_log_filter_that_fails_on_a_variable_of_the_call_stops_nothing(reports: Reports) -> None:
    app = RedBroker("embedded:")
    send = declare(app, "handler", in_thread)
    logger = logging.getLogger("redbroker.app.calls.failed_records")

    def read_closed_session(record: logging.LogRecord) -> bool:
        return bool(decline_bob(REQUEST.get()))

    logger.addFilter(read_closed_session)
    try:
        async with app.test() as t:
            await send("bob")
            await t.settle()
            assert t.failures
    finally:
        logger.removeFilter(read_closed_session)
    assert reports.users == ["bob"]


async def test_a_part_of_a_split_batch_has_the_context_of_its_own_call(reports: Reports) -> None:
    app = RedBroker("embedded:")

    @app.topic("orders", value=str, partitions=1).subscribe(group="billing", batch=3, retry=ONCE, dlq="dead")
    def bill(customers: list[str]) -> None:
        for customer in customers:
            bind(customer)
            decline_bob(customer)

    async with app.test() as t:
        async with t.backlog():
            for customer in CUSTOMERS:
                await t.send("orders", customer)
        assert t.failures
    check_only_bob(reports, has_hook=False)


@pytest.mark.parametrize("kind", ["handler", "job", "child"])
async def test_a_call_has_its_own_trace_and_breadcrumbs(valkey: Server, reports: Reports, kind: str) -> None:
    def decline(customer: str) -> None:
        sentry_sdk.add_breadcrumb(message=customer)
        sentry_sdk.set_tag("trace", sentry_sdk.get_current_scope().get_trace_context()["trace_id"])
        raise ValueError("the card was declined")

    app = RedBroker(valkey.url)
    send = declare(app, kind, decline, concurrency=1)
    with sentry_sdk.isolation_scope(), sentry_sdk.start_span(name="start"):
        sentry_sdk.set_tag("region", "north")
        sentry_sdk.add_breadcrumb(message="start")
        async with app:
            for customer in CUSTOMERS:
                await send(customer)
            await until(lambda: len(reports.events) == len(CUSTOMERS))
    breadcrumbs = [[crumb["message"] for crumb in event["breadcrumbs"]["values"]] for event in reports.events]
    assert sorted(breadcrumbs) == [[customer] for customer in CUSTOMERS]
    assert {event["tags"]["region"] for event in reports.events} == {"north"}
    assert len({event["contexts"]["trace"]["trace_id"] for event in reports.events}) == len(CUSTOMERS)
    assert len({event["tags"]["trace"] for event in reports.events}) == len(CUSTOMERS)  # as the function has seen it


async def test_a_child_needs_nothing_that_sentry_2_0_lacks(
    valkey: Server, reports: Reports, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = RedBroker(valkey.url)
    with monkeypatch.context() as patch:
        patch.delattr(sentry_sdk, "get_isolation_scope")
        patch.delattr(sentry_sdk, "get_current_scope")
        patch.delattr(sentry_sdk.Scope, "set_tags")
        await run_customers(app, declare(app, "child", in_thread, concurrency=1), lambda: reports.events)
    check_only_bob(reports, has_hook=False)


@pytest.mark.parametrize("own_process", [False, True])
async def test_an_answer_to_a_request_is_not_reported(valkey: Server, reports: Reports, own_process: bool) -> None:
    app = RedBroker(valkey.url)

    @app.queue("cards", answers=(KeyError,)).function(own_process=own_process)
    def charge(customer: str) -> str:
        bind(customer)
        if customer == "ann":
            raise KeyError(customer)
        return decline_bob(customer)

    async with app:
        with pytest.raises(KeyError):
            await charge.options(timeout=30).request("ann")
        with pytest.raises(RequestFailed):
            await charge.options(timeout=30).request("bob")
    assert reports.users == ["bob"]
