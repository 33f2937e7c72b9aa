"""A handler with `batch=` and `inbox=`: each event has its effects once, whatever else is in its batch."""

import asyncio
import random
from collections import Counter
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from redbroker import BatchContext, RedBroker, Retry
from tests.support.outbox_engines import run_django
from tests.support.outbox_service import column
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

BILL = sa.text("INSERT INTO invoices (number) VALUES (:number)")
INVOICES = "SELECT number FROM invoices ORDER BY id"
FAULTS = ("raise", "block", "fail", "statement", "commit", "lost reply")
EVENTS = 36
KEYS = 5
ALWAYS = 1_000
sqlite = pytest.mark.parametrize("driver", ["pysqlite"])


async def send(t: Any, topic: Any, numbers: Any) -> None:
    """Send events that the inbox recognises in any storage. Their batch runs when the time advances."""
    for number in numbers:
        await t.send(topic, number, key=str(number % KEYS), headers={"outbox-id": f"orders/{number}"})


class DrawnService:
    """A billing service whose events fail in drawn ways, for a drawn number of calls, or always."""

    def __init__(self, draw: random.Random, database: Any) -> None:
        self.draw = draw
        self.database = database
        self.faults = {number: draw.choice(FAULTS) for number in draw.sample(range(EVENTS), 12)}
        self.failures_left = Counter({number: draw.choice([1, 2, ALWAYS]) for number in self.faults})
        self.bad_numbers = {
            number
            for number, fault in self.faults.items()
            if self.failures_left[number] == ALWAYS and fault != "lost reply"
        }

    def start(self, *, keep_order: bool) -> RedBroker:
        app = RedBroker()
        self.outbox = app.outbox(self.database)
        self.orders = app.topic("orders", key=str, value=int, partitions=1)
        self.sent = app.topic("sent", key=str, value=str, partitions=1)
        subscribe = self.orders.subscribe(
            group="billing",
            inbox=app.inbox(self.database),
            batch=self.draw.choice([3, 8, 50]),
            batch_wait="1s",
            to=self.sent,
            retry=Retry(attempts=4, backoff_s=1, keep_order=keep_order),
            dlq="dead",
        )
        subscribe(self.bill if isinstance(self.database, sa.Engine) else self.bill_async)
        return app

    def bill(self, numbers: list[int], ctx: BatchContext) -> list[str]:
        return self.work(ctx.db, numbers, ctx)

    async def bill_async(self, numbers: list[int], ctx: BatchContext) -> list[str]:
        results: list[str] = await ctx.db.run_sync(self.work, numbers, ctx)
        return results

    def work(self, db: Session, numbers: list[int], ctx: BatchContext) -> list[str]:
        assert len(set(numbers)) == len(numbers) > 0
        faults = set()
        for number, record in zip(numbers, ctx.records, strict=True):
            self.failures_left[number] -= 1
            fault = self.faults[number] if self.failures_left[number] >= 0 else None
            with record:
                db.execute(BILL, {"number": number})
                self.outbox.add(db, self.sent, f"added {number}", key=record.key)
                if fault == "block":
                    raise ValueError
                if fault == "statement":
                    db.execute(sa.text("SELECT * FROM missing"))
            if fault == "raise":
                raise ValueError
            if fault == "fail":
                record.fail(ValueError())
            faults.add(fault)
        if faults & {"commit", "lost reply"}:
            self.break_commit(db.connection(), is_committed="commit" not in faults)
        return [f"result {number}" for number in numbers]

    def break_commit(self, connection: sa.Connection, *, is_committed: bool) -> None:
        def refuse(_connection: sa.Connection) -> None:
            connection.connection.commit() if is_committed else connection.connection.rollback()
            raise ValueError

        sa.event.listen(connection, "commit", refuse)


@pytest.mark.parametrize(
    ("driver", "seed", "keep_order"),
    [
        ("psycopg", 0, True),
        ("psycopg2", 1, False),
        ("pg8000", 2, True),
        ("asyncpg", 3, True),
        ("pysqlite", 4, True),
        ("aiosqlite", 5, False),
    ],
)
async def test_each_event_has_one_effect_and_one_result(
    database: Any, engine: sa.Engine, seed: int, keep_order: bool
) -> None:
    draw = random.Random(seed)
    service = DrawnService(draw, database)
    sent: list[str] = []
    for count, seconds in [
        (EVENTS // 3, 1),
        (2 * EVENTS // 3, 2),
        (EVENTS, 300),
    ]:  # each start reads from the beginning
        async with service.start(keep_order=keep_order).test() as t:
            for number in range(count):
                await send(t, service.orders, [number, draw.randint(0, number)] if draw.random() < 0.3 else [number])
            await t.advance(seconds)
            sent += await t.sent(service.sent)
            dead_numbers = {int(record.value) for record in await t.records("dead")}
            assert t.failures or count < EVENTS

    assert dead_numbers == service.bad_numbers != set()
    invoices = column(engine, INVOICES)
    assert sorted(invoices) == sorted(set(range(EVENTS)) - service.bad_numbers)
    assert len(sent) == 2 * len(invoices)
    for key in range(KEYS):
        numbers = [number for number in invoices if number % KEYS == key]
        assert numbers == sorted(numbers) or not keep_order
        for way in ("added", "result"):
            values = [value for value in sent if value.startswith(way) and int(value.split()[1]) % KEYS == key]
            assert values == [f"{way} {number}" for number in numbers]


@sqlite
async def test_the_handler_gets_only_new_records_and_a_replay_gets_them_again(engine: sa.Engine) -> None:
    async def deliver(numbers: list[int], replay: str | None = None) -> tuple[list[list[int]], int, int]:
        app = RedBroker()
        orders = app.topic("orders", key=str, value=int, partitions=1)
        calls = []

        @orders.subscribe(group="billing", inbox=app.inbox(engine, replay=replay), batch=10, batch_wait="1s")
        def bill(numbers: list[int], ctx: BatchContext) -> None:
            assert [record.record.value for record in ctx.records] == numbers
            calls.append(numbers)

        async with app.test() as t:
            await send(t, orders, numbers)
            await t.advance(1)
            [health] = app.health()["subscriptions"]
        return calls, health["handled"], health["inbox_skipped"]

    assert await deliver([1, 2, 1]) == ([[1, 2]], 2, 1)
    assert await deliver([2, 1]) == ([], 0, 2)
    assert await deliver([1, 3, 2, 4]) == ([[3, 4]], 2, 2)
    assert await deliver([1, 5, 1], replay="fix") == ([[1, 5]], 2, 1)
    assert await deliver([1, 2], replay="fix") == ([[2]], 1, 1)
    assert await deliver([5, 6]) == ([[6]], 1, 1)


class Base(DeclarativeBase):
    pass


class Invoice(Base):
    __tablename__ = "invoices"
    id: Mapped[int] = mapped_column(primary_key=True)
    number: Mapped[int]


@pytest.mark.parametrize("cause", ["raise", "abort", "late flush"])
async def test_only_the_record_that_causes_a_failure_uses_an_attempt(engine: sa.Engine, cause: str) -> None:
    app = RedBroker()
    orders = app.topic("orders", key=str, value=int, partitions=1)
    calls = []

    @orders.subscribe(
        group="billing", inbox=app.inbox(engine), batch=10, batch_wait="1s", retry=Retry(attempts=1), dlq="dead"
    )
    def bill(numbers: list[int], ctx: BatchContext) -> None:
        calls.append(numbers)
        for number, record in zip(numbers, ctx.records, strict=True):
            with record:
                ctx.db.scalars(sa.select(Invoice)).all()  # it flushes the invoice of the record before
                ctx.db.add(Invoice(number=2**40 if (number, cause) == (3, "late flush") else number))
                if (number, cause) == (3, "abort"):
                    ctx.db.execute(sa.text("SELECT 1 / 0"))
                if (number, cause) == (3, "raise"):
                    raise TimeoutError

    async with app.test() as t:
        await send(t, orders, range(8))
        await t.advance(1)
        assert [int(record.value) for record in await t.records("dead")] == [3]
        assert len(t.failures) == 1
    assert column(engine, INVOICES) == [0, 1, 2, 4, 5, 6, 7]
    if cause == "raise":
        assert calls == [[*range(8)], [0, 1, 2], [3], [4, 5, 6, 7]]


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg", "pysqlite"])
@pytest.mark.parametrize("has_savepoint", [False, True])
async def test_all_sends_take_one_statement_until_a_savepoint(database: Any, has_savepoint: bool) -> None:
    app = RedBroker()
    outbox = app.outbox(database)
    orders = app.topic("orders", key=str, value=int, partitions=1)
    sent = app.topic("sent", key=str, value=str, partitions=1)
    statements: list[str] = []
    sync_engine = getattr(database, "sync_engine", database)
    sa.event.listen(sync_engine, "before_cursor_execute", lambda *call: statements.append(call[2]))

    def bill(numbers: list[int], ctx: BatchContext) -> list[str | None]:
        for number in numbers:
            sent.blocking.send(f"sent {number}", key="0")
            if has_savepoint and number == 5:
                with ctx.db.begin_nested() as savepoint:
                    sent.blocking.send("undone", key="0")
                    savepoint.rollback()
            outbox.add(ctx.db, sent, f"added {number}", key="0")
        return ["result 0", None, "result 10"]

    async def bill_async(numbers: list[int], ctx: BatchContext) -> list[str | None]:
        for number in numbers:
            await asyncio.create_task(sent.send(f"sent {number}", key="0"))
            if has_savepoint and number == 5:
                savepoint = await ctx.db.begin_nested()
                await sent.send("undone", key="0")
                await savepoint.rollback()
            await outbox.add(ctx.db, sent, f"added {number}", key="0")
        return ["result 0", None, "result 10"]

    subscribe = orders.subscribe(group="billing", inbox=app.inbox(database), batch=3, batch_wait="1s", to=sent)
    subscribe(bill if database is sync_engine else bill_async)
    async with app.test() as t:
        await send(t, orders, [0, 5, 10])
        own_sends = [f"{way} {number}" for number in (0, 5, 10) for way in ("sent", "added")]
        assert await t.sent(sent) == [*own_sends, "result 0", "result 10"]
    inserts = [sql for sql in statements if sql.startswith("INSERT") and "redbroker_outbox (" in sql]
    assert len(inserts) == (7 if has_savepoint else 1)


@sqlite
async def test_a_record_cannot_be_marked_twice_or_fail_after_the_handler(engine: sa.Engine) -> None:
    app = RedBroker()
    inbox = app.inbox(engine)
    orders = app.topic("orders", key=str, value=int, partitions=1)
    errors = []

    @orders.subscribe(group="billing", inbox=inbox, batch=10)
    def bill(numbers: list[int], ctx: BatchContext) -> None:
        def fail_late(_session: Session) -> None:
            with pytest.raises(RuntimeError, match="too late") as error:
                ctx.records[0].fail(ValueError())
            errors.append(error)

        with pytest.raises(RuntimeError, match="remove the call"):
            inbox.is_new(ctx.db, ctx.records[0])
        sa.event.listen(ctx.db, "before_commit", fail_late)

    async with app.test() as t:
        await send(t, orders, [1])
    assert len(errors) == 1


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pg8000", "pysqlite"])
async def test_rows_that_are_inserted_together_keep_their_bytes(engine: sa.Engine) -> None:
    app = RedBroker()
    outbox = app.outbox(engine)
    sent = app.topic("sent", partitions=1)
    values = [bytes(range(256)), b"", None]
    headers = [('"ä%', b"\0\\\xff")]

    @app.topic("orders", key=str, value=int).subscribe(group="billing", inbox=app.inbox(engine), batch=1)
    def bill(_numbers: list[int], ctx: BatchContext) -> None:
        for value in values:
            outbox.add(ctx.db, sent, value, key=value, headers=headers)

    async with app.test() as t:
        await send(t, "orders", [1])
        records = await t.records(sent)
    assert [(record.key, record.value) for record in records] == [(value, value) for value in values]
    assert all(headers[0] in record.headers for record in records)


async def test_an_outage_within_a_batch_uses_no_attempt(valkey: Server, url: sa.URL, engine: sa.Engine) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=str, value=int, partitions=1)
    admin = sa.create_engine(url.set(database="postgres"), poolclass=sa.NullPool)
    calls = []

    def allow_connections(is_allowed: bool) -> None:
        with admin.begin() as db:
            db.exec_driver_sql(f'ALTER DATABASE "{url.database}" ALLOW_CONNECTIONS {is_allowed}')
            others = f"FROM pg_stat_activity WHERE datname = '{url.database}' AND NOT {is_allowed}"
            db.exec_driver_sql(f"SELECT pg_terminate_backend(pid, 5000) {others}")

    @orders.subscribe(
        group="billing", inbox=app.inbox(engine), batch=6, batch_wait="20s", retry=Retry(attempts=1), dlq="dead"
    )
    def bill(numbers: list[int], ctx: BatchContext) -> None:
        calls.append(numbers)
        for number, record in zip(numbers, ctx.records, strict=True):
            with record:
                if number == 3 and len(calls) == 1:
                    allow_connections(False)
                ctx.db.execute(BILL, {"number": number})

    def read_health(name: str) -> Any:
        return app.health()["subscriptions"][0][name]

    async with app:
        for number in range(6):
            await orders.send(number, key=str(number % 2))
        await until(lambda: read_health("outages"))
        allow_connections(True)
        await until(lambda: read_health("handled") + read_health("dead") == 6)
        assert read_health("dead") == read_health("retried") == 0
    assert sorted(column(engine, INVOICES)) == [*range(6)]


DJANGO_SERVICE = """
from redbroker import BatchContext, Retry

app = RedBroker()
outbox = app.outbox("default")
orders = app.topic("orders", key=str, value=int, partitions=1)
sent = app.topic("sent", key=str, value=int, partitions=1)
logging.disable()

@orders.subscribe(
    group="billing", inbox=app.inbox("default"), batch=9, batch_wait="1s", to=sent, retry=Retry(attempts=1), dlq="dead"
)
def bill(numbers: list[int], ctx: BatchContext) -> list[int]:
    for number, record in zip(numbers, ctx.records):
        with record:
            connection.cursor().execute("INSERT INTO invoices (number) VALUES (%s)", [number])
            outbox.add(connection, sent, 10 * number, key=record.key)
            if number == 2:
                with contextlib.suppress(ValueError), transaction.atomic():
                    sent.blocking.send(-1, key=record.key)
                    raise ValueError
            if number == 3:
                connection.cursor().execute("SELECT * FROM missing")
    return numbers

with app.test() as t:
    for number in [1, 2, 1, 3, 4]:
        t.send(orders, number, key="ann", headers={"outbox-id": f"orders/{number}"})
    t.advance(1)
    print(t.sent(sent), len(t.records("dead")), len(t.failures))
"""


@pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
def test_with_django(url: sa.URL, engine: sa.Engine) -> None:
    assert run_django(url, DJANGO_SERVICE) == "[10, 20, 1, 2, 40, 4] 1 1\n"
    assert column(engine, INVOICES) == [1, 2, 4]
