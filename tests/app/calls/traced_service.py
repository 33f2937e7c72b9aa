"""A service with an outbox, an inbox, OpenTelemetry and Sentry. It prints what these two have got, as JSON.

It is a program, because their integrations patch libraries for the whole process.

python -m tests.app.calls.traced_service STORAGE DATABASE sqlalchemy|sqlalchemy-async|django
"""

import asyncio
import collections
import json
import logging
import sys
from collections.abc import AsyncIterator, Callable
from typing import Any

import django
import psycopg
import sentry_sdk
import sqlalchemy as sa
from django.conf import settings
from django.db import connections, transaction
from opentelemetry import trace
from opentelemetry.instrumentation.psycopg import PsycopgInstrumentor
from opentelemetry.instrumentation.sqlalchemy import SQLAlchemyInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sentry_sdk.envelope import Envelope
from sentry_sdk.integrations.django import DjangoIntegration
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.integrations.sqlalchemy import SqlalchemyIntegration
from sentry_sdk.transport import Transport
from sqlalchemy.ext.asyncio import create_async_engine

from redbroker import Context, RedBroker, Retry
from tests.support.outbox_service import django_database
from tests.support.waiting import until

STORAGE, ADDRESS, LIBRARY = sys.argv[1:]
URL = sa.make_url(ADDRESS)
ERRORS: list[dict[str, Any]] = []
SENTRY_SPANS: list[dict[str, Any]] = []
EXPORTER = InMemorySpanExporter()


class InMemory(Transport):
    def capture_envelope(self, envelope: Envelope) -> None:
        for item in envelope.items:
            if item.type == "span":
                SENTRY_SPANS.extend(json.loads(item.get_bytes())["items"])
        if event := envelope.get_event():
            ERRORS.append(describe_error(event))


def describe_error(event: Any) -> dict[str, Any]:
    return {
        "message": event["logentry"]["formatted"],
        "tags": event["tags"],
        "trace": event["contexts"]["trace"]["trace_id"],
        "queries": [crumb["message"] for crumb in event["breadcrumbs"]["values"] if crumb["category"] == "query"],
    }


def set_up_tools() -> Any:
    """Set up both tools, and return the database."""
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(EXPORTER))
    trace.set_tracer_provider(provider)
    PsycopgInstrumentor().instrument(skip_dep_check=True)
    options = {"pool": True, "options": "-c TimeZone=UTC"}  # or the threads of Django's pool set it, in traces
    settings.configure(DATABASES={"default": django_database(URL) | {"OPTIONS": options}})
    django.setup()
    sentry_sdk.init(
        dsn="http://key@127.0.0.1/1",
        transport=InMemory,
        release="1",
        server_name="test",
        traces_sampler=lambda _: 1.0,
        auto_enabling_integrations=False,
        integrations=[LoggingIntegration(event_level=logging.ERROR), SqlalchemyIntegration(), DjangoIntegration()],
    )
    sentry_sdk.set_tag("region", "north")
    if LIBRARY == "django":
        return "default"
    engine: Any = create_async_engine(URL) if LIBRARY == "sqlalchemy-async" else sa.create_engine(URL)
    SQLAlchemyInstrumentor().instrument(engine=getattr(engine, "sync_engine", engine), skip_dep_check=True)
    return engine


async def in_transaction(database: Any, sql: str, work: Callable[[Any], Any]) -> None:
    def run() -> None:
        if LIBRARY == "django":
            with transaction.atomic():
                work(connections["default"])
                connections["default"].cursor().execute(sql)
            connections["default"].close()
            return
        with database.begin() as db:
            work(db)
            db.exec_driver_sql(sql)

    if LIBRARY == "sqlalchemy-async":
        async with database.begin() as db:
            await work(db)
            await db.exec_driver_sql(sql)
    else:
        await asyncio.to_thread(run)


def group_statements() -> dict[str, dict[str, str]]:
    """Return the statements that each tool has traced, by the name of their request or call."""
    in_opentelemetry = collections.defaultdict[str, str](str)
    spans = {span.context.span_id: span for span in EXPORTER.get_finished_spans()}
    for span in spans.values():
        root = span
        while root.parent is not None and root.name != "process orders":
            root = spans[root.parent.span_id]
        in_opentelemetry[root.name] += str(dict(span.attributes or {}))
    sentry_sdk.flush()
    in_sentry = collections.defaultdict[str, str](str)
    for sent in SENTRY_SPANS:
        in_sentry[sent["attributes"]["sentry.segment.name"]["value"]] += sent["name"]
    return {"opentelemetry": in_opentelemetry, "sentry": in_sentry}


async def main() -> None:
    owner = psycopg.connect(ADDRESS.replace("+psycopg", ""), autocommit=True)  # the tools do not see this one
    database = set_up_tools()
    app = RedBroker(STORAGE)
    orders = app.topic("orders", value=str, partitions=1)
    outbox = app.outbox(database, poll=None)
    inbox = app.inbox(database, keep="1s")

    @app.around_handler
    async def start_span() -> AsyncIterator[None]:
        with sentry_sdk.start_span(name="process orders"):
            yield

    @orders.subscribe(group="billing", retry=Retry(attempts=1), dlq="dead")
    async def bill(customer: str, ctx: Context) -> None:
        await in_transaction(database, f"SELECT '{customer}'", lambda db: inbox.is_new(db, ctx))
        raise ValueError("the card was declined")

    shipped: list[str] = []

    def ship(customer: str) -> None:
        shipped.append(customer)

    async def ship_async(customer: str) -> None:
        shipped.append(customer)

    orders.subscribe(group="shipping", inbox=inbox)(ship_async if LIBRARY == "sqlalchemy-async" else ship)

    async def place(customer: str) -> None:
        with (
            sentry_sdk.isolation_scope(),
            sentry_sdk.start_span(name="request"),
            trace.get_tracer("shop").start_as_current_span("request"),
        ):
            await in_transaction(database, "SELECT 1", lambda db: outbox.add(db, orders, customer))

    def is_listening() -> bool:
        return bool(owner.execute("SELECT 1 FROM pg_locks WHERE locktype = 'advisory'").fetchall())

    async with app:
        await until(is_listening, 30)
        await place("ann")
        await until(lambda: len(ERRORS) == 1, 30)
        await place("bob")
        await until(lambda: len(ERRORS) == 2 and len(shipped) == 2, 30)
        owner.execute("DROP TABLE redbroker_outbox")
        await until(lambda: len(ERRORS) >= 3, 30)
    print(json.dumps({"errors": ERRORS[:3], **group_statements()}))


if __name__ == "__main__":
    asyncio.run(main())
