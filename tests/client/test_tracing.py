"""A trace continues from senders to handlers and retries. Without OpenTelemetry, nothing changes."""

import itertools
import sys
from collections.abc import Iterator

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from redbroker import blocking
from redbroker.app.app import RedBroker
from redbroker.app.calls.context import Context
from redbroker.app.handlers.batch_context import BatchContext
from redbroker.app.retries import Retry
from redbroker.client import opentelemetry_api, tracing
from redbroker.client.errors import SerializationError
from redbroker.client.types import ConsumerRecord
from tests.support.servers import Server

pytestmark = pytest.mark.slow


REMOTE = b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
EXPORTER = InMemorySpanExporter()


@pytest.fixture(scope="module", autouse=True)
def provider() -> None:
    """Set the tracer provider, which a process can do only once."""
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(EXPORTER))
    trace.set_tracer_provider(provider)


@pytest.fixture(autouse=True)
def exporter() -> Iterator[InMemorySpanExporter]:
    EXPORTER.clear()
    yield EXPORTER


def record(*headers: tuple[str, bytes | None], value: bytes | None = b"tea") -> ConsumerRecord:
    return ConsumerRecord("orders", 2, 41, 1_000, None, value, headers, 1)


def parent_of(span: ReadableSpan) -> int:
    assert span.parent is not None
    return span.parent.span_id


def own_id(span: ReadableSpan) -> int:
    assert span.context is not None
    return span.context.span_id


def service() -> RedBroker:
    app = RedBroker("redis://nowhere.invalid:1")

    @app.topic("orders", value=str, partitions=1).subscribe(
        group="billing", retry=Retry(attempts=2, backoff_s=1, keep_order=False), dlq="dead", to="invoices"
    )
    async def bill(order: str, ctx: Context) -> str:
        if order == "late" and ctx.attempt == 1:
            raise ValueError("not yet")
        return f"{order} {baggage.get_baggage('tenant')}"

    app.topic("invoices", value=str)
    return app


async def test_a_handler_and_its_records_continue_the_senders_trace(exporter: InMemorySpanExporter) -> None:
    tracer = trace.get_tracer("test")
    async with service().test() as t:
        with tracer.start_as_current_span("buy"):
            token = context.attach(baggage.set_baggage("tenant", "ann"))
            await t.send("orders", "tea", headers=[("a", b"1"), ("traceparent", REMOTE)])
            context.detach(token)
        [invoice] = await t.records("invoices")
        [order] = await t.records("orders")
    handled, bought = exporter.get_finished_spans()
    assert (handled.name, handled.kind) == ("process orders", trace.SpanKind.CONSUMER)
    assert parent_of(handled) == own_id(bought)
    assert handled.attributes == {
        "messaging.system": "kafka",
        "messaging.system.name": "kafka",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "orders",
        "messaging.destination.partition.id": "0",
        "messaging.kafka.offset": 0,
        "kafka.offset": 0,
        "messaging.consumer.group.name": "billing",
        "messaging.message.body.size": 3,
    }
    assert [name for name, _ in order.headers] == ["a", "traceparent", "baggage"]
    assert f"{own_id(handled):016x}" in (dict(invoice.headers)["traceparent"] or b"").decode()
    assert invoice.value == "tea ann"


async def test_each_attempt_is_a_child_span_of_the_previous_one(exporter: InMemorySpanExporter) -> None:
    async with service().test() as t:
        with trace.get_tracer("test").start_as_current_span("buy"):
            await t.send("orders", "late")
        await t.advance(1)
        assert t.failures
    first, bought, second = exporter.get_finished_spans()
    assert (parent_of(first), parent_of(second)) == (own_id(bought), own_id(first))
    assert (first.status.status_code, second.status.status_code) == (trace.StatusCode.ERROR, trace.StatusCode.UNSET)
    assert (first.attributes or {})["error.type"] == "ValueError"
    assert [event.name for event in first.events] == ["exception"]
    assert (second.attributes or {})["messaging.destination.name"] == "orders.billing.retry-1"


async def test_without_a_span_headers_are_sent_unchanged() -> None:
    async with service().test() as t:
        await t.send("orders", "tea", headers={"traceparent": REMOTE})
        await t.send("orders", "tea")
        passed_on, plain = await t.records("orders")
    assert (list(passed_on.headers), list(plain.headers)) == ([("traceparent", REMOTE)], [])


async def test_invalid_headers_are_rejected_inside_a_span() -> None:
    app = service()
    async with app.test():
        with trace.get_tracer("test").start_as_current_span("buy"):
            for headers in (5, [("a",)], [(1, b"")]):
                with pytest.raises(SerializationError, match="The headers of a record for orders"):
                    await app.send_bytes("orders", b"tea", headers=headers)


async def test_the_error_of_a_record_that_waits_is_recorded_once(exporter: InMemorySpanExporter) -> None:
    app = RedBroker("redis://nowhere.invalid:1")

    @app.topic("orders", value=str).subscribe(group="billing")
    async def bill(order: str) -> None:
        raise ValueError("no such customer")

    async with app.test() as t:
        await t.send("orders", "tea")
        assert t.failures
    [ended] = exporter.get_finished_spans()
    assert [event.name for event in ended.events] == ["exception"]
    assert ended.status.description == "no such customer"


def test_a_blocking_producer_sends_the_callers_trace_context(valkey: Server) -> None:
    with blocking.Producer(valkey.url) as producer, trace.get_tracer("test").start_as_current_span("buy") as span:
        producer.send("orders", b"1")
        producer.send_nowait("orders", b"2", headers=[("traceparent", REMOTE)]).result(10)
    with blocking.Consumer("orders", storage=valkey.url, auto_offset_reset="earliest") as consumer:
        records = [*itertools.islice(consumer, 2)]
    for each in records:
        [(name, value)] = each.headers
        assert name == "traceparent"
        assert f"{span.get_span_context().span_id:016x}".encode() in value


def test_processing_continues_the_trace_and_records_an_error(
    exporter: InMemorySpanExporter,
) -> None:
    with pytest.raises(KeyError), tracing.processing(record(("traceparent", REMOTE), value=None)) as span:
        assert trace.get_current_span() is span
        raise KeyError("tea")
    [ended] = exporter.get_finished_spans()
    assert f"{parent_of(ended):016x}".encode() in REMOTE
    for name in ("kafka.message.tombstone", "messaging.kafka.message.tombstone"):
        assert (ended.attributes or {})[name] is True
    assert ended.status.status_code is trace.StatusCode.ERROR


@pytest.mark.parametrize("broken", [b"\xff\xfe", b"00-0-0-01", None, b""])
def test_an_invalid_header_starts_a_new_trace(exporter: InMemorySpanExporter, broken: bytes | None) -> None:
    with (
        trace.get_tracer("test").start_as_current_span("around"),
        tracing.processing(record(("traceparent", broken))),
    ):
        pass
    ended, _ = exporter.get_finished_spans()
    assert ended.parent is None


async def test_without_opentelemetry_headers_stay_unchanged(
    monkeypatch: pytest.MonkeyPatch, exporter: InMemorySpanExporter
) -> None:
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    monkeypatch.delitem(sys.modules, opentelemetry_api.__name__)
    tracing.load_opentelemetry.cache_clear()
    try:
        async with service().test() as t:
            with trace.get_tracer("test").start_as_current_span("buy"):
                await t.send("orders", "late", headers=[("traceparent", REMOTE)])
            await t.advance(1)
            assert await t.sent("invoices") == ["late None"]
            [order] = await t.records("orders")
            assert order.headers == [("traceparent", REMOTE)]
            assert t.failures
    finally:
        tracing.load_opentelemetry.cache_clear()
    assert [span.name for span in exporter.get_finished_spans()] == ["buy"]


async def test_a_batch_has_one_span_with_a_link_to_each_trace(exporter: InMemorySpanExporter) -> None:
    app = RedBroker("redis://localhost:1")

    @app.topic("orders", value=str, partitions=1).subscribe(group="g", batch=3, batch_wait="1s", dlq="dead")
    async def store(orders: list[str], ctx: BatchContext) -> None:
        await ctx.send("log", "stored")
        ctx.records[2].fail(ValueError("no customer"))

    async with app.test() as t:
        for headers in ({"traceparent": REMOTE}, {"traceparent": b"broken"}, {}):
            await t.send("orders", "tea", headers=headers)
        [sent] = await t.records("log")
        assert t.failures
    [span] = exporter.get_finished_spans()
    assert (span.name, span.parent, span.status.description) == ("process orders", None, "no customer")
    assert (span.attributes or {})["messaging.batch.message_count"] == 3
    assert [link.context.span_id for link in span.links] == [0xB7AD6B7169203331]
    assert b"%016x" % own_id(span) in (dict(sent.headers)["traceparent"] or b"")


def test_a_provider_counts_from_when_it_is_set(monkeypatch: pytest.MonkeyPatch) -> None:
    api = tracing.load_opentelemetry()
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", None)
    assert not api.has_provider()
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", TracerProvider())
    assert api.has_provider()


async def test_without_a_provider_only_a_record_with_headers_costs_a_span(monkeypatch: pytest.MonkeyPatch) -> None:
    spans = []
    monkeypatch.setattr(trace, "get_tracer_provider", trace.ProxyTracerProvider)
    monkeypatch.setattr(opentelemetry_api, "get_tracer", lambda: spans.append("span") or trace.NoOpTracer())
    async with service().test() as t:
        await t.send("orders", "tea")
        await t.send("orders", "late")  # it fails
        assert await t.sent("invoices") == ["tea None"] and not spans
        await t.send("orders", "tea", headers={"baggage": b"tenant=7"})
        await t.advance(1)
        assert await t.sent("invoices") == ["tea None", "tea 7", "late None"]
        assert t.failures


async def test_without_a_provider_the_options_of_a_job_cost_no_span(monkeypatch: pytest.MonkeyPatch) -> None:
    spans = []
    monkeypatch.setattr(trace, "get_tracer_provider", trace.ProxyTracerProvider)
    monkeypatch.setattr(opentelemetry_api, "get_tracer", lambda: spans.append("span") or trace.NoOpTracer())
    app = RedBroker("redis://nowhere.invalid:1")
    mails = app.queue("mails", value=str)
    tenants = []

    @mails.worker()
    async def send(mail: str) -> None:
        tenants.append(baggage.get_baggage("tenant"))

    async with app.test() as t:
        await mails.send("first", unique="first", result=True, delay="1s")
        await t.advance(1)
        assert tenants == [None]
        assert not spans
        await mails.send("second", unique="second", delay="1s", headers={"baggage": b"tenant=7"})
        await t.advance(1)
        assert tenants == [None, "7"]
