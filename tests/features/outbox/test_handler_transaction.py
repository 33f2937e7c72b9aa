"""A handler with `inbox=`: its changes and its sends happen together, and once."""

import asyncio
import contextlib
import json
import random
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Literal

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from redbroker import Avro, Context, RedBroker, Retry
from tests.support.outbox_engines import run_django
from tests.support.outbox_service import column, django_database
from tests.support.servers import Server
from tests.support.waiting import until

BILL = sa.text("INSERT INTO invoices (number) VALUES (:number)")
INVOICES = "SELECT number FROM invoices ORDER BY id"
DRIVERS = ["psycopg", "asyncpg", "pg8000", "pysqlite", "aiosqlite"]
sqlite = pytest.mark.parametrize("driver", ["pysqlite"])


@pytest.mark.slow
@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("keep_order", [False, True])
async def test_each_event_has_all_its_effects_once_or_none(database: Any, engine: sa.Engine, keep_order: bool) -> None:
    draw = random.Random(keep_order)
    failures = {number: draw.choice([0, 0, 1, 2, 3]) for number in range(12)}
    app = RedBroker()
    app.outbox(database)
    orders = app.topic("orders", key=str, value=int, partitions=1)
    sent = app.topic("sent", key=str, value=str, partitions=1)
    mails = app.queue("mails", value=int)
    mailed: list[int] = []
    mails.worker(lambda number: mailed.append(number))

    def finish(number: int, ctx: Context) -> str:
        _ = sent.send(f"unawaited {number}", key=ctx.key)
        if ctx.attempt <= failures[number]:
            raise ValueError
        return f"result {number}"

    def bill(number: int, ctx: Context) -> str:
        ctx.db.execute(BILL, {"number": number})
        ctx.db.commit()
        ctx.blocking.send(sent, f"context {number}", key=ctx.key)
        sent.blocking.send(f"topic {number}", key=ctx.key)
        mails.blocking.send(number)
        return finish(number, ctx)

    async def bill_async(number: int, ctx: Context) -> str:
        await ctx.db.execute(BILL, {"number": number})
        await ctx.db.commit()
        await ctx.send(sent, f"context {number}", key=ctx.key)
        await asyncio.gather(sent.send(f"topic {number}", key=ctx.key), mails.send(number))
        return finish(number, ctx)

    retry = Retry(attempts=3, backoff_s=1, keep_order=keep_order)
    subscribe = orders.subscribe(group="billing", inbox=app.inbox(database), to=sent, retry=retry, dlq="dead")
    subscribe(bill if database is engine else bill_async)
    succeeding = [number for number in failures if failures[number] < 3]
    async with app.test() as t:
        for number in [*failures, *succeeding]:
            await t.send(orders, number, key=str(number), headers={"outbox-id": f"orders/{number}"})
            await t.advance(4)  # longer than both backoffs
        ways = ("context", "topic", "unawaited", "result")
        records = await t.records(sent)
        for number in failures:
            values = [record.value for record in records if record.key == str(number)]
            assert values == [f"{way} {number}" for way in ways if number in succeeding]
        assert len(await t.records("dead")) == len(failures) - len(succeeding) > 0
        [health] = app.health()["subscriptions"]
        assert t.failures
    assert column(engine, INVOICES) == mailed == succeeding
    assert health["handled"] == health["inbox_skipped"] == len(succeeding)
    assert health["skipped"] == 0  # an alert reports these records as undecodable


@pytest.mark.slow
@sqlite
@pytest.mark.parametrize("place", ["handler", "commit"])
async def test_without_options_a_failure_waits_with_its_key_and_doubles_nothing(engine: sa.Engine, place: str) -> None:
    app = RedBroker()
    app.outbox(engine)
    orders = app.topic("orders", key=str, value=int, partitions=1)
    sent = app.topic("sent", key=str, value=int, partitions=1)

    def refuse(*_: object) -> None:
        raise ValueError

    @orders.subscribe(group="billing", inbox=app.inbox(engine), to=sent)
    def bill(number: int, ctx: Context) -> int:
        ctx.db.execute(BILL, {"number": number})
        if number == 1 and ctx.attempt <= 6:
            if place == "handler":
                refuse()
            sa.event.listen(ctx.db.connection(), "commit", refuse)
        return number

    async with app.test() as t:
        for number, key in [(1, "ann"), (2, "ann"), (3, "bob")]:
            await t.send(orders, number, key=key)
        assert await t.sent(sent) == column(engine, INVOICES) == [3]
        await t.advance(100)
        assert await t.sent(sent) == column(engine, INVOICES) == [3, 1, 2]
        assert len(t.failures) == 6


@pytest.mark.slow
@pytest.mark.parametrize("driver", DRIVERS)
async def test_a_savepoint_takes_back_what_was_sent_in_it(database: Any, engine: sa.Engine) -> None:
    app = RedBroker()
    app.outbox(database)
    sent = app.topic("sent", key=str, value=int, partitions=1)

    def bill(order: bytes, ctx: Context) -> None:
        for number in range(4):
            with contextlib.suppress(ValueError), ctx.db.begin_nested():
                with ctx.db.begin_nested():
                    ctx.db.execute(BILL, {"number": number})
                    sent.blocking.send(number, key="ann")
                    if number > 1:
                        ctx.db.commit()
                if number % 2:
                    raise ValueError

    async def bill_async(order: bytes, ctx: Context) -> None:
        for number in range(4):
            with contextlib.suppress(ValueError):
                async with ctx.db.begin_nested():
                    async with ctx.db.begin_nested():
                        await sent.send(number, key="ann")
                        await ctx.db.execute(BILL, {"number": number})
                        if number > 1:
                            await ctx.db.commit()
                    if number % 2:
                        raise ValueError

    app.topic("orders").subscribe(group="g", inbox=app.inbox(database))(bill if database is engine else bill_async)
    async with app.test() as t:
        await t.send("orders", b"")
        assert await t.sent(sent) == column(engine, INVOICES) == [0, 2]


@pytest.mark.slow
@pytest.mark.parametrize("driver", DRIVERS)
async def test_sends_are_rows_among_the_handlers_own(database: Any, engine: sa.Engine) -> None:
    """Each number is sent and inserted, so the table says which ones must arrive, and in which order."""
    draw = random.Random(1)
    steps: list[str] = []
    for _ in range(10):
        before, within = (draw.choices(["send", "add"], k=2) for _ in range(2))
        ending = draw.choice([["RELEASE SAVEPOINT own"], ["ROLLBACK TO SAVEPOINT own", "RELEASE SAVEPOINT own"]])
        steps += [*before, "SAVEPOINT own", *within, *ending]
    app = RedBroker()
    outbox = app.outbox(database)
    sent = app.topic("sent", key=str, value=int, partitions=1)

    def bill(order: bytes, ctx: Context) -> None:
        for number, step in enumerate(steps):
            if step == "send":
                sent.blocking.send(number, key="ann")
            elif step == "add":
                outbox.add(ctx.db, sent, number, key="ann")
            ctx.db.execute(sa.text(step) if "SAVEPOINT" in step else BILL, {"number": number})

    async def bill_async(order: bytes, ctx: Context) -> None:
        for number, step in enumerate(steps):
            if step == "send":
                await sent.send(number, key="ann")
            elif step == "add":
                await outbox.add(ctx.db, sent, number, key="ann")
            await ctx.db.execute(sa.text(step) if "SAVEPOINT" in step else BILL, {"number": number})

    app.topic("orders").subscribe(group="g", inbox=app.inbox(database))(bill if database is engine else bill_async)
    async with app.test() as t:
        await t.send("orders", b"")
        numbers = await t.sent(sent)
    assert numbers == column(engine, INVOICES)
    assert 20 < len(numbers) < 40


@pytest.mark.parametrize("driver", ["asyncpg", "aiosqlite"])
async def test_a_failure_beside_running_sends_takes_them_back(database: Any) -> None:
    app = RedBroker()
    app.outbox(database)
    sent = app.topic("sent", key=str, value=int, partitions=1)

    @app.topic("orders").subscribe(group="g", inbox=app.inbox(database), retry=Retry(attempts=2))
    async def bill(order: bytes, ctx: Context) -> None:
        async def check() -> None:
            if ctx.attempt == 1:
                raise ValueError

        await sent.send(0, key="ann")
        await asyncio.gather(*(sent.send(number, key="ann") for number in range(1, 5)), check())

    async with app.test() as t:
        await t.send("orders", b"")
        await t.advance(10)
        assert await t.sent(sent) == [0, 1, 2, 3, 4]
        assert t.failures


@pytest.mark.slow
@pytest.mark.parametrize("driver", DRIVERS)
async def test_a_commit_of_the_connection_is_refused(database: Any, engine: sa.Engine) -> None:
    app = RedBroker()
    app.outbox(database)
    sent = app.topic("sent", value=int, partitions=1)
    errors: list[str] = []

    def bill(order: bytes, ctx: Context) -> int:
        ctx.db.execute(BILL, {"number": ctx.attempt})
        try:
            if ctx.attempt == 1:
                ctx.db.connection().commit()
        except RuntimeError as error:
            errors.append(str(error))
        return ctx.attempt

    async def bill_async(order: bytes, ctx: Context) -> int:
        await ctx.db.execute(BILL, {"number": ctx.attempt})
        connection = await ctx.db.connection()
        try:
            if ctx.attempt == 1:
                await connection.commit()
        except RuntimeError as error:
            errors.append(str(error))
        return ctx.attempt

    subscribe = app.topic("orders").subscribe(group="g", inbox=app.inbox(database), to=sent, retry=Retry(attempts=2))
    subscribe(bill if database is engine else bill_async)
    async with app.test() as t:
        await t.send("orders", b"")
        await t.advance(10)
        assert await t.sent(sent) == column(engine, INVOICES) == [2]
        assert t.failures
    [error] = errors
    assert "Fix: remove the commit" in error


class Base(DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoices"
    id: Mapped[int] = mapped_column(primary_key=True)
    number: Mapped[int]


@pytest.mark.parametrize("driver", ["pysqlite", "asyncpg"])
async def test_closing_the_session_keeps_its_changes(database: Any, engine: sa.Engine) -> None:
    app = RedBroker()

    def bill(order: bytes, ctx: Context) -> None:
        with ctx.db:
            ctx.db.add(Invoice(number=1))
        ctx.db.add(Invoice(number=2))
        ctx.db.reset()

    async def bill_async(order: bytes, ctx: Context) -> None:
        async with ctx.db:
            ctx.db.add(Invoice(number=1))
        ctx.db.add(Invoice(number=2))
        await ctx.db.reset()

    app.topic("orders").subscribe(group="g", inbox=app.inbox(database))(bill if database is engine else bill_async)
    async with app.test() as t:
        await t.send("orders", b"")
    assert column(engine, INVOICES) == [1, 2]


DJANGO_SERVICE = """
import contextlib, json, sys
import django
from django.conf import settings
from django.db import transaction
from redbroker import Context, RedBroker, Retry

settings.configure(DATABASES={"default": json.loads(sys.argv[1])})
django.setup()
app = RedBroker()
app.outbox("default")
orders = app.topic("orders", key=str, value=int, partitions=1)
sent = app.topic("sent", key=str, value=int, partitions=1)

@orders.subscribe(group="billing", inbox=app.inbox("default"), to=sent, retry=Retry(attempts=2))
def bill(number: int, ctx: Context) -> int:
    ctx.db.cursor().execute("INSERT INTO invoices (number) VALUES (%s)", [number])
    with transaction.atomic():
        sent.blocking.send(2, key=ctx.key)
    with contextlib.suppress(ValueError), transaction.atomic():
        sent.blocking.send(3, key=ctx.key)
        raise ValueError
    savepoint = transaction.savepoint()
    sent.blocking.send(5, key=ctx.key)
    transaction.savepoint_rollback(savepoint)
    if ctx.attempt == 1:
        transaction.set_rollback(True)
    transaction.on_commit(lambda: 1 / 0)
    return 4

with app.test() as t:
    for _ in range(2):
        t.send(orders, 1, key="ann", headers={"outbox-id": "orders/1"})
        t.advance(10)
    [health] = app.health()["subscriptions"]
    print(t.sent(sent), health["retried"], health["handled"], health["inbox_skipped"])
"""


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
def test_with_django(url: sa.URL, engine: sa.Engine) -> None:
    command = [sys.executable, "-c", DJANGO_SERVICE, json.dumps(django_database(url))]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.stdout == "[2, 4] 1 1 1\n", process.stderr
    assert process.stderr.count("bill: An on_commit callback has raised") == 1
    assert column(engine, INVOICES) == [1]


@dataclass
class Paid:
    number: int
    type: Literal["paid"] = "paid"


@sqlite
async def test_a_group_switches_from_is_new_and_replays_on_purpose(engine: sa.Engine) -> None:
    async def deliver(numbers: list[int], *, with_option: bool, replay: str | None = None) -> tuple[int, int, int]:
        app = RedBroker()
        inbox = app.inbox(engine, replay=replay)
        orders = app.topic("orders", value=Paid, partitions=1)

        @orders.group("billing", inbox=inbox if with_option else None).on(Paid)
        def bill(event: Paid, ctx: Context) -> None:
            with contextlib.nullcontext(ctx.db) if with_option else engine.begin() as db:
                if with_option or inbox.is_new(db, ctx):
                    db.execute(BILL, {"number": event.number})

        async with app.test() as t:
            for number in numbers:
                await t.send(orders, Paid(number), headers={"outbox-id": f"orders/{number}"})
            [health] = app.health()["subscriptions"]
        return health["handled"], health["skipped"], health["inbox_skipped"]

    assert await deliver([1, 1], with_option=False) == (2, 0, 1)
    assert await deliver([1, 2], with_option=True) == (1, 0, 1)
    assert await deliver([1, 1, 3], with_option=True, replay="tax") == (2, 0, 1)
    assert await deliver([1, 2], with_option=False, replay="tax") == (2, 0, 1)
    assert await deliver([1, 2, 3], with_option=True) == (0, 0, 3)
    assert column(engine, INVOICES) == [1, 2, 1, 3, 2]


def catch_error(ctx: Context, inbox: Any) -> None:
    with contextlib.suppress(sa.exc.DBAPIError):
        ctx.db.execute(sa.text("SELECT 1 / 0"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (catch_error, "transaction is aborted"),
        (lambda ctx, inbox: ctx.db.rollback(), "closed transaction"),
        (lambda ctx, inbox: inbox.is_new(ctx.db, ctx), "remove the call of is_new"),
        (lambda ctx, inbox: ctx.blocking.send("other", b""), "app.outbox"),
        (lambda ctx, inbox: ctx.app.topics["orders"].blocking.send(b"", partition=0), "no partition="),
        (lambda ctx, inbox: ctx.blocking.send("orders", bytes(20_000_000)), "DeliveryError"),
    ],
)
async def test_a_mistake_fails_the_record(engine: sa.Engine, mistake: Callable[..., Any], message: str) -> None:
    app = RedBroker()
    inbox = app.inbox(engine)

    @app.topic("orders").subscribe(group="billing", inbox=inbox, dlq="dead")
    def bill(order: bytes, ctx: Context) -> None:
        ctx.db.execute(BILL, {"number": 1})
        mistake(ctx, inbox)

    async with app.test() as t:
        await t.send("orders", b"")
        [letter] = await t.records("dead")
    assert message in dict(letter.headers)["redbroker-cause"].decode()
    assert column(engine, INVOICES) == column(engine, "SELECT id FROM redbroker_inbox") == []


@pytest.mark.slow
@sqlite
@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda mails: mails.blocking.send(bytes(20_000_000)), "DeliveryError"),
        (lambda mails: mails.blocking.send(b"", unique="x" * 1_001), "DeliveryError"),
        (lambda mails: mails.blocking.send(b"").status(), "result="),
        (lambda mails: (mails.blocking.send(mail) for mail in [b""]), "returned a generator"),
        (lambda mails: mails.blocking.send(b"", result=True).result(), "cannot wait for its result"),
        (lambda mails: mails.blocking.send(b"", result=True).cancel(), "cannot cancel it"),
    ],
)
async def test_a_mistake_with_a_job_fails_the_record(engine: sa.Engine, mistake: Any, message: str) -> None:
    app = RedBroker()
    app.outbox(engine)
    mails = app.queue("mails", value=bytes)
    app.topic("orders").subscribe(group="billing", inbox=app.inbox(engine), dlq="dead")(lambda order: mistake(mails))
    async with app.test() as t:
        await t.send("orders", b"")
        [letter] = await t.records("dead")
    assert message in dict(letter.headers)["redbroker-cause"].decode()


@pytest.mark.parametrize("driver", ["pysqlite", "aiosqlite"])
async def test_a_send_in_the_last_flush_is_part_of_the_transaction(database: Any, engine: sa.Engine) -> None:
    app = RedBroker()
    app.outbox(database)
    sent = app.topic("sent", value=int)

    def bill(order: bytes, ctx: Context) -> None:
        session = getattr(ctx.db, "sync_session", ctx.db)
        sa.event.listen(session, "after_flush", lambda *_: sent.send(1))
        session.add(Invoice(number=1))

    async def bill_async(order: bytes, ctx: Context) -> None:
        bill(order, ctx)

    app.topic("orders").subscribe(group="g", inbox=app.inbox(database))(bill if database is engine else bill_async)
    async with app.test() as t:
        await t.send("orders", b"")
        [record] = await t.records(sent)
    assert "outbox-id" in dict(record.headers)


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["asyncpg", "aiosqlite"])
@pytest.mark.parametrize("use", ["assign", "savepoint", "earlier statement"])
async def test_using_the_session_during_a_send_fails_the_record(database: Any, engine: sa.Engine, use: str) -> None:
    app = RedBroker()
    app.outbox(database)
    sent = app.topic("sent", value=int)

    @app.topic("orders").subscribe(group="g", inbox=app.inbox(database), dlq="dead")
    async def bill(order: bytes, ctx: Context) -> None:
        invoice = Invoice(number=1)
        statement_runs = asyncio.Event()
        sa.event.listen(ctx.db.sync_session.bind, "before_cursor_execute", lambda *_: statement_runs.set())

        async def use_session() -> None:
            if use == "earlier statement":
                await ctx.db.execute(BILL, {"number": 2})
                return
            await statement_runs.wait()
            if use == "assign":
                invoice.number = 2
            else:
                savepoint = await ctx.db.begin_nested()
                await ctx.db.execute(BILL, {"number": 2})
                await savepoint.rollback()

        if use == "assign":
            ctx.db.add(invoice)
        await asyncio.gather(use_session(), sent.send(1), return_exceptions=True)

    async with app.test() as t:
        await t.send("orders", b"")
        [letter] = await t.records("dead")
        assert await t.sent(sent) == column(engine, INVOICES) == []
    assert "await the send first" in dict(letter.headers)["redbroker-cause"].decode()


@pytest.mark.parametrize("driver", ["asyncpg", "aiosqlite"])
async def test_sends_in_other_tasks_flush_the_session(database: Any, engine: sa.Engine) -> None:
    app = RedBroker()
    app.outbox(database)
    sent = app.topic("sent", key=str, value=int)
    tasks: list[asyncio.Task[Any]] = []

    @app.topic("orders").subscribe(group="g", inbox=app.inbox(database))
    async def bill(order: bytes, ctx: Context) -> None:
        ctx.db.add_all([Invoice(number=1), Invoice(number=2)])
        await asyncio.gather(sent.send(1, key="ann"), sent.send(2, key="ann"))
        ctx.db.add(Invoice(number=3))
        tasks.append(asyncio.create_task(sent.send(3, key="ann")))

    async with app.test() as t:
        await t.send("orders", b"")
        assert await t.sent(sent) == column(engine, INVOICES) == [1, 2, 3]


@pytest.mark.parametrize(
    ("driver", "place"), [("pysqlite", "pool"), ("pysqlite", "thread"), ("pysqlite", "loop"), ("aiosqlite", "pool")]
)
async def test_what_other_threads_send_is_part_of_the_transaction(database: Any, place: str) -> None:
    app = RedBroker()
    app.outbox(database)
    sent = app.topic("sent", value=str, partitions=1)
    send = {
        "pool": lambda text: pool.submit(sent.blocking.send, text).result(),
        "thread": lambda text: asyncio.run(asyncio.to_thread(sent.blocking.send, text)),
        "loop": lambda text: asyncio.run(sent.send(text)),
    }[place]

    def bill(order: bytes, ctx: Context) -> str:
        send(f"attempt {ctx.attempt}")
        if ctx.attempt == 1:
            raise ValueError
        return "result"

    async def bill_async(order: bytes, ctx: Context) -> str:
        return await asyncio.to_thread(bill, order, ctx)

    subscribe = app.topic("orders").subscribe(group="billing", inbox=app.inbox(database), to=sent)
    subscribe(bill if isinstance(database, sa.Engine) else bill_async)
    with ThreadPoolExecutor(1) as pool:
        async with app.test() as t:
            await t.send("orders", b"", key=b"ann")
            await t.advance(5)
            assert len(t.failures) == 1
            assert await t.sent(sent) == ["attempt 2", "result"]


@sqlite
async def test_a_thread_that_has_timed_out_does_not_commit(valkey: Server, engine: sa.Engine) -> None:
    app = RedBroker(valkey.url)
    may_return = threading.Event()
    ends: list[str] = []
    orders = app.topic("orders")

    @orders.subscribe(group="billing", inbox=app.inbox(engine), dlq="dead", timeout_s=0.05)
    def bill(order: bytes, ctx: Context) -> None:
        ctx.db.execute(BILL, {"number": 1})
        may_return.wait(60)

    sa.event.listen(engine, "commit", lambda _: ends.append("commit"))
    sa.event.listen(engine, "rollback", lambda _: ends.append("rollback"))
    async with app:
        await orders.send(b"")
        await until(lambda: app.health()["subscriptions"][0]["dead"])
        may_return.set()
        await until(lambda: ends)
    assert ends == ["rollback"]


@sqlite
def test_what_cannot_work_is_refused_at_the_declaration(engine: sa.Engine) -> None:
    app = RedBroker()
    inbox = app.inbox(engine)
    async_inbox = app.inbox(create_async_engine("sqlite+aiosqlite:///unused.db"))
    orders = app.topic("orders", value=Paid)

    async def bill_async(event: Any) -> None: ...

    refused: list[tuple[dict[str, Any], Any, str]] = [
        ({"inbox": inbox, "batch": 5}, bill_async, "write `def`"),
        ({"inbox": inbox, "exactly_once": True}, print, "remove exactly_once"),
        ({"inbox": inbox, "to": "invoices"}, print, "declare app.outbox"),
        ({"inbox": inbox}, bill_async, "write `def`"),
        ({"inbox": async_inbox}, print, "write `async def`"),
        ({"inbox": RedBroker().inbox(engine)}, print, "another app"),
        ({"inbox": engine}, print, "what app.inbox"),
    ]
    for options, function, message in refused:
        with pytest.raises((TypeError, ValueError), match=message):
            orders.subscribe(group="billing", **options)(function)
    with pytest.raises(TypeError, match="write `def`"):
        orders.group("billing", inbox=inbox).on(Paid)(bill_async)


@sqlite
@pytest.mark.parametrize("options", [{"to": "invoices"}, {"exactly_once": True}])
async def test_is_new_refuses_results_that_can_be_lost(engine: sa.Engine, options: dict[str, Any]) -> None:
    app = RedBroker()
    inbox = app.inbox(engine)
    app.topic("invoices")

    @app.topic("orders").subscribe(group="billing", **options)
    async def bill(order: bytes, ctx: Context) -> None:
        with engine.begin() as db:
            inbox.is_new(db, ctx)

    async with app.test() as t:
        await t.send("orders", b"1")
        [(_, error)] = t.failures
    assert "subscribe(inbox=inbox)" in str(error)
    assert not column(engine, "SELECT id FROM redbroker_inbox")


@sqlite
@pytest.mark.parametrize("way", ["send", "job", "not awaited"])
async def test_a_send_after_the_commit_of_is_new_arrives_but_fails_the_test(engine: sa.Engine, way: str) -> None:
    app = RedBroker()
    inbox = app.inbox(engine)
    target: Any = app.queue("invoices") if way == "job" else app.topic("invoices")

    @app.topic("orders").subscribe(group="billing")
    async def bill(order: bytes, ctx: Context) -> None:
        with engine.begin() as db:
            if inbox.is_new(db, ctx) and way == "not awaited":
                target.send(order)
        if way != "not awaited":
            await target.send(order)

    with pytest.raises(RuntimeError, match="'billing' of orders sends after the commit"):
        async with app.test() as t:
            await t.send("orders", b"1")
            invoices = await t.records("invoices")
            troubles = app._declared.sender.troubles.list_lasting()
    assert len(invoices) == len(troubles) == 1


@sqlite
@pytest.mark.parametrize("way", ["outbox", "before the commit", "after a rollback", "for a repeat", "hook"])
async def test_a_send_that_is_new_cannot_lose_is_no_slip(engine: sa.Engine, way: str) -> None:
    app = RedBroker()
    outbox = app.outbox(engine)
    inbox = app.inbox(engine)
    invoices = app.topic("invoices")

    @app.topic("orders").subscribe(group="billing")
    async def bill(order: bytes, ctx: Context) -> None:
        with engine.connect() as db:
            is_new = inbox.is_new(db, ctx)
            if way == "outbox":
                outbox.add(db, invoices, order)
            if way == "before the commit":
                await invoices.send(order)
            if way != "after a rollback":
                db.commit()
        if way == "after a rollback" or (way == "for a repeat" and not is_new):
            await invoices.send(order)

    @app.around_handler
    async def send_afterwards() -> AsyncIterator[None]:
        yield
        if way == "hook":
            await invoices.send(b"")

    async with app.test() as t:
        for _ in range(2):
            await t.send("orders", b"1", headers={"outbox-id": "orders/1"})
        assert await t.records("invoices")


@pytest.mark.slow
@sqlite
def test_with_django_a_send_after_the_commit_of_is_new_fails_the_test(url: sa.URL, engine: sa.Engine) -> None:
    program = """
        from django.db import transaction
        from redbroker import Context

        logging.disable()
        app = RedBroker()
        inbox = app.inbox("default")
        invoices = app.topic("invoices")

        @app.topic("orders").subscribe(group="billing")
        def bill(order: bytes, ctx: Context):
            with transaction.atomic():
                inbox.is_new(connection, ctx)
                invoices.blocking.send(order)
            if order == b"late":
                invoices.blocking.send(order)

        for order in (b"early", b"late"):
            try:
                with app.test() as t:
                    t.send("orders", order)
            except RuntimeError as error:
                print(order.decode(), "after the commit" in str(error))
    """
    assert run_django(url, program).split() == ["late", "True"]


@pytest.mark.parametrize("driver", ["pysqlite", "aiosqlite"])
@pytest.mark.parametrize(("to", "result"), [("sent", None), (None, b"unused")])
async def test_only_a_result_for_to_is_sent_and_hooks_are_outside_of_the_transaction(
    database: Any, engine: sa.Engine, to: str | None, result: bytes | None
) -> None:
    app = RedBroker()
    app.outbox(database)
    sent = app.topic("sent")
    commits = []

    @app.around_handler
    def send_afterwards(ctx: Context) -> Iterator[None]:
        yield
        with pytest.raises(RuntimeError, match="No transaction is open"):
            _ = ctx.db
        _ = sent.send(b"hook")

    def bill(order: bytes, ctx: Context) -> bytes | None:
        sa.event.listen(getattr(ctx.db, "sync_session", ctx.db), "after_commit", commits.append)
        return result

    async def bill_async(order: bytes, ctx: Context) -> bytes | None:
        return bill(order, ctx)

    subscribe = app.topic("orders").subscribe(group="g", inbox=app.inbox(database), to=to)
    subscribe(bill if database is engine else bill_async)
    async with app.test() as t:
        await t.send("orders", b"")
        assert await t.sent(sent) == [b"hook"]
    assert len(commits) == 1


@pytest.mark.parametrize("driver", ["aiosqlite"])
async def test_a_task_that_outlives_its_handler_cannot_send_but_can_cancel_its_job(database: Any) -> None:
    app = RedBroker()
    app.outbox(database)
    mails = app.queue("mails")
    has_returned = asyncio.Event()
    tasks = []

    async def continue_later(job: Any) -> None:
        await has_returned.wait()
        with pytest.raises(RuntimeError, match="transaction has ended"):
            await mails.send(b"late")
        assert await job.cancel()

    @app.topic("orders").subscribe(group="g", inbox=app.inbox(database))
    async def bill(order: bytes) -> None:
        job = await mails.send(order, delay="1h", result=True)
        tasks.append(asyncio.create_task(continue_later(job)))

    async with app.test() as t:
        await t.send("orders", b"")
        has_returned.set()
        await tasks[0]


@sqlite
def test_an_outbox_in_another_database_is_refused(engine: sa.Engine) -> None:
    app = RedBroker()
    app.outbox(sa.create_engine("sqlite:///unused.db"))
    with pytest.raises(ValueError, match="none in the inbox's database"):
        app.topic("orders").subscribe(group="g", inbox=app.inbox(engine), to="sent")(print)


@pytest.mark.parametrize("driver", ["pysqlite", "aiosqlite"])
async def test_a_result_that_its_topic_rejects_fails_the_record(database: Any, engine: sa.Engine) -> None:
    """In the outbox, it would hold up its key."""
    app = RedBroker()
    orders = app.topic("orders", key=str, value=int, partitions=1)
    invoices = app.topic("invoices", key=str, value=str, configs={"cleanup.policy": "compact"})
    app.outbox(database)

    def bill(size: int) -> str:
        return "x" * size

    async def bill_async(size: int) -> str:
        return bill(size)

    subscribe = orders.subscribe(group="g", inbox=app.inbox(database), to=invoices, dlq="dead")
    subscribe(bill if database is engine else bill_async)
    async with app.test() as t:
        await t.send(orders, 20_000_000, key="ann")
        await t.send(orders, 2)
        await t.send(orders, 3, key="ann")
        assert [error.code.name for _, error in t.failures] == ["MESSAGE_TOO_LARGE", "INVALID_RECORD"]
        assert [(record.key, record.value) for record in await t.records(invoices)] == [("ann", "xxx")]
    assert len(column(engine, "SELECT id FROM redbroker_inbox")) == 1


@sqlite
async def test_a_result_registers_its_schema(engine: sa.Engine) -> None:
    app = RedBroker()
    schema = {"type": "record", "name": "Invoice", "fields": [{"name": "cents", "type": "int"}]}
    invoices = app.topic("invoices", value=dict, value_schema=Avro(json.dumps(schema)))
    app.outbox(engine)

    @app.topic("orders", value=int).subscribe(group="g", inbox=app.inbox(engine), to=invoices)
    def bill(cents: int) -> dict:
        return {"cents": cents}

    async with app.test() as t:
        await t.send("orders", 5)
        assert await t.sent(invoices) == [{"cents": 5}]
