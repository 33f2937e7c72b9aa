"""What `Outbox.add` accepts, and what arrives."""

import json

import pytest
import sqlalchemy as sa
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Session

from redbroker import (
    Avro,
    DeliveryError,
    Job,
    RedBroker,
    SerializationError,
    SettingsError,
)
from redbroker.features.outbox.relay_watch import NO_RELAY
from tests.support.outbox_service import METADATA, column
from tests.support.servers import free_port


async def test_headers_and_the_trace_arrive(engine: sa.Engine) -> None:
    app = RedBroker()
    tracer = TracerProvider().get_tracer("test")
    orders = app.topic("orders", key=str, value=dict)
    outbox = app.outbox(engine)
    with tracer.start_as_current_span("buy") as span, engine.begin() as db:
        id = outbox.add(db, orders, None, key="ann", headers={"raw": b"\0\xff", "none": None})
    with tracer.start_as_current_span("start"):
        async with app.test() as t:
            [record] = await t.records("orders")
    headers = dict(record.headers)
    assert trace.format_trace_id(span.get_span_context().trace_id).encode() in headers.pop("traceparent")
    assert headers == {"raw": b"\0\xff", "none": None, "outbox-id": f"orders/{id}".encode()}
    assert (record.key, record.value) == ("ann", None)


async def test_jobs_keep_their_options(engine: sa.Engine) -> None:
    app = RedBroker()
    done = []
    mails = app.queue("mails", value=str, priorities=True)
    outbox = app.outbox(engine)

    @app.queue("work").function
    async def double(to: int) -> int:
        done.append(to)
        return 2 * to

    async with app.test() as t:
        with engine.begin() as db:
            outbox.add(db, mails, "ann", priority="high")
            id = outbox.add(db, double.options(result=True), to=1)
            for _ in range(2):
                outbox.add(db, double.options(delay="1m", unique="u"), 2)
        await t.advance(59)
        assert (done, await app.job(id).result(), await t.sent("mails.high")) == ([1], 2, ["ann"])
        await t.advance(2)
        assert done == [1, 2]


async def test_an_event_keeps_the_schema_of_the_version_that_added_it(engine: sa.Engine) -> None:
    for names in ("ab", "ba"):
        app = RedBroker()
        schema = {"type": "record", "name": "Order", "fields": [{"name": each, "type": "int"} for each in names]}
        orders = app.topic("orders", value=dict, value_schema=Avro(json.dumps(schema)))
        with engine.begin() as db:
            app.outbox(engine).add(db, orders, {"a": 1, "b": 2})
    async with app.test() as t:
        assert await t.sent("orders") == [{"a": 1, "b": 2}] * 2


async def test_a_test_needs_tables_only_for_events_and_raises_rejections(engine: sa.Engine) -> None:
    app = RedBroker()
    users = app.topic("users")
    outbox = app.outbox(engine)
    METADATA.drop_all(engine)
    async with app.test() as t:
        METADATA.create_all(engine)
        with engine.begin() as db:
            outbox.add(db, users, b"")
        await t.engine.topics.configure("users", {"cleanup.policy": "compact"})
        with pytest.raises(DeliveryError, match="need a key"):
            await t.settle()


def test_the_changes_of_a_session_are_written_before_the_event(engine: sa.Engine) -> None:
    class Base(DeclarativeBase): ...

    class Order(Base):
        __table__ = METADATA.tables["orders"]

    app = RedBroker()
    tables = []
    sa.event.listen(engine, "before_cursor_execute", lambda *call: tables.append(call[2].split()[2]))
    with Session(engine) as db, db.begin():
        db.add(Order(number=1))
        app.outbox(engine).add(db, app.topic("orders"), b"")
    assert tables == ["orders", '"public".redbroker_outbox']


@pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
def test_mistakes_are_refused(engine: sa.Engine) -> None:
    app = RedBroker()
    orders = app.topic("orders", value=int)
    outbox = app.outbox(engine)
    without = engine.execution_options(isolation_level="AUTOCOMMIT")
    with (
        engine.begin() as db,
        without.connect() as commits,
        sa.create_engine("sqlite://", poolclass=sa.NullPool).begin() as other,
    ):
        for kind, text, call in (
            (SerializationError, "value", lambda: outbox.add(db, orders, "one")),
            (TypeError, "of this app", lambda: outbox.add(db, RedBroker().topic("orders"), b"")),
            (TypeError, "no topic", lambda: outbox.add(db, "orders", 1)),
            (TypeError, "every=", lambda: outbox.add(db, app.queue("q"), b"", every="1m")),
            (TypeError, "session or connection", lambda: outbox.add(engine, orders, 1)),
            (RuntimeError, "AUTOCOMMIT", lambda: outbox.add(commits, orders, 1)),
            (ValueError, "same engine", lambda: outbox.add(other, orders, 1)),
            (ValueError, "already", lambda: app.outbox(engine)),
            (ValueError, "in memory", lambda: app.inbox(sa.create_engine("sqlite://"))),
            (SettingsError, "acks=0", lambda: RedBroker(acks=0).outbox(engine)),
            (SettingsError, "acks=1", lambda: RedBroker(acks=1).outbox(engine)),
        ):
            with pytest.raises(kind, match=text):
                call()
    assert not column(engine, "SELECT id FROM redbroker_outbox")


def test_a_database_of_the_same_name_on_another_server_is_refused(engine: sa.Engine) -> None:
    app = RedBroker()
    outbox = app.outbox(sa.create_engine(engine.url.set(port=free_port())))
    with engine.begin() as db, pytest.raises(ValueError, match="same engine"):
        outbox.add(db, app.topic("orders"), b"")


@pytest.mark.parametrize("driver", ["asyncpg", "aiosqlite"])
@pytest.mark.parametrize("in_session", [True, False])
async def test_a_forgotten_await_prevents_the_commit(url: sa.URL, engine: sa.Engine, in_session: bool) -> None:
    app = RedBroker()
    database = create_async_engine(url)
    orders = app.topic("orders")
    outbox = app.outbox(database)
    begin = async_sessionmaker(database).begin if in_session else database.begin
    with pytest.raises(RuntimeError, match="await"):
        async with begin() as db:
            await db.execute(sa.text("INSERT INTO orders (number) VALUES (1)"))
            outbox.add(db, orders, b"")
    async with begin() as db:
        id = await outbox.add(db, orders, b"")
        async with db.begin_nested() as savepoint:
            await outbox.add(db, orders, b"")
            await savepoint.rollback()
    await database.dispose()
    assert not column(engine, "SELECT id FROM orders")
    assert column(engine, "SELECT event_id FROM redbroker_outbox") == [id]


async def test_the_outbox_sends_to_the_chosen_queue(engine: sa.Engine) -> None:
    app = RedBroker()
    outbox = app.outbox(engine)

    @app.queue("usual").function
    @app.queue("urgent").function(result=True)
    async def deliver(job: Job) -> str:
        return job.record.topic

    async with app.test() as t:
        with engine.begin() as db:
            job_id = outbox.add(db, deliver.options(queue="urgent"))
        await t.settle()
        assert await app.job(job_id).result() == "urgent"


@pytest.mark.usefixtures("overdue_relay")
@pytest.mark.parametrize("driver", ["pysqlite"])
async def test_add_warns_only_without_a_relay(engine: sa.Engine, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker()
    outbox = app.outbox(engine)
    orders = app.topic("orders")
    async with app.test() as t:
        with engine.begin() as db:
            outbox.add(db, orders, b"")
        await t.settle()
    METADATA.drop_all(engine)
    async with app.test() as t:  # the next test adds nothing, so it needs no tables
        await t.send(orders, b"")
    assert NO_RELAY not in caplog.messages
    METADATA.create_all(engine)
    with engine.begin() as db:
        outbox.add(db, orders, b"")
    assert NO_RELAY in caplog.messages
