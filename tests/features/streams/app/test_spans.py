"""Traces continue through streams."""

import asyncio
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from redbroker import RedBroker
from redbroker.client import opentelemetry_api
from redbroker.features.streams.app.spans import StreamSpans


@pytest.fixture
def exporter(monkeypatch: pytest.MonkeyPatch) -> InMemorySpanExporter:
    """A process can set its provider only once, so this replaces it."""
    provider = TracerProvider()
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    monkeypatch.setattr(opentelemetry_api, "get_tracer", lambda: provider.get_tracer("redbroker"))
    return exporter


def in_trace(number: int, span: int = 1, flags: str = "01") -> list[tuple[str, bytes]]:
    return [("own", b"x"), ("traceparent", f"00-{number:032x}-{span:016x}-{flags}".encode())]


async def results_of(app: RedBroker, *records: tuple[int, Any]) -> list[Any]:
    """Send the records as one batch. Returns the headers of the results."""
    async with app.test() as t:
        await asyncio.gather(*(app.send("numbers", value, key="k", headers=headers) for value, headers in records))
        await t.settle()
        t.failures.clear()  # some cases fail on purpose
        return [list(each.headers) for each in await t.records("results")]


async def test_each_result_continues_its_own_trace_through_an_internal_topic(exporter: InMemorySpanExporter) -> None:
    app = RedBroker(application_id="shop")
    current = []
    numbers = app.stream("numbers", partitions=1).peek(lambda number: current.append(trace.get_current_span()))
    numbers.select_key(lambda number: "all").repartition().to("results")
    broken = [("traceparent", b"\xff")]
    results = await results_of(app, *enumerate([in_trace(1), in_trace(2), in_trace(3, flags="00"), [], broken]))

    spans = exporter.get_finished_spans()
    firsts = []
    for number in (1, 2):
        first, second = (each for each in spans if each.context.trace_id == number)
        assert (first.name, first.parent.span_id) == ("process numbers", 1)
        assert first.attributes["kafka.offset"] == number - 1
        assert (second.name, second.parent.span_id) == ("process shop-repartition-1", first.context.span_id)
        assert results[number - 1] == in_trace(number, second.context.span_id)
        firsts.append(first.context.span_id)
    assert results[2:] == [in_trace(3, flags="00"), [], broken]
    [batch] = set(current)
    assert batch.attributes["messaging.batch.message_count"] == 5
    assert batch.attributes["messaging.consumer.group.name"] == "shop"
    assert [each.context.span_id for each in batch.links] == firsts
    assert batch.end_time is not None


async def test_only_the_record_that_fails_has_an_error_and_each_has_one_span(exporter: InMemorySpanExporter) -> None:
    app = RedBroker(application_id="shop")
    app.stream("numbers", partitions=1, dlq="dead").map(lambda number: 1 / (number - 2)).to("results")
    assert len(await results_of(app, *((number, in_trace(number)) for number in (1, 2, 3)))) == 2
    spans = [each for each in exporter.get_finished_spans() if each.parent is not None]
    found = sorted((each.context.trace_id, each.attributes.get("error.type")) for each in spans)
    assert found == [(1, None), (2, "ZeroDivisionError"), (3, None)]


async def test_without_a_provider_no_record_is_looked_at_and_headers_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trace, "get_tracer_provider", trace.ProxyTracerProvider)
    monkeypatch.delattr(StreamSpans, "trace_batch")
    app = RedBroker(application_id="shop")
    app.stream("numbers", partitions=1).to("results")
    assert await results_of(app, (1, in_trace(1))) == [in_trace(1)]
