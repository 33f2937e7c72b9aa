"""With two engines for one database, our row commits with the session's rows, or nothing commits."""

from collections.abc import Callable
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Session

from redbroker import Context, RedBroker
from tests.support.outbox_service import METADATA, column

pytestmark = pytest.mark.slow


REFUSAL = "two connections to the database"
WRITERS = "SELECT xmin::text FROM orders UNION SELECT xmin::text FROM {}"
OUTBOX_WRITERS = WRITERS.format("redbroker_outbox")


class Base(DeclarativeBase): ...


class Order(Base):
    __table__ = METADATA.tables["orders"]


class Invoice(Base):
    __table__ = METADATA.tables["invoices"]


def declare_add(engine: Any) -> Callable[[Any], Any]:
    app = RedBroker()
    orders = app.topic("orders")
    outbox = app.outbox(engine)
    return lambda db: outbox.add(db, orders, b"")


def open_session(engine: sa.Engine, routing: str) -> Session:
    """Return a session that flushes on another engine than its default."""
    writer = engine.execution_options(isolation_level="REPEATABLE READ")

    class RoutingSession(Session):
        def get_bind(self, *_: Any, **__: Any) -> sa.Engine:
            return writer if self._flushing else engine

    if routing == "get_bind":
        return RoutingSession()
    # `object` stands for the base of all models, because this process also has those of other tests.
    return Session(engine, binds={object if routing == "all models" else Order: writer})


@pytest.mark.parametrize(
    ("routing", "adds_first"),
    [("all models", False), ("all models", True), ("get_bind", False), ("get_bind", True), ("one model", False)],
)
def test_the_event_is_in_the_transaction_of_the_rows(engine: sa.Engine, routing: str, adds_first: bool) -> None:
    add = declare_add(engine)
    with open_session(engine, routing) as db, db.begin():
        if adds_first:
            add(db)
        db.add(Order(number=1))
        add(db)
        with db.begin_nested() as savepoint:
            add(db)
            savepoint.rollback()
    assert len(column(engine, "SELECT id FROM redbroker_outbox")) == 1 + adds_first
    assert len(column(engine, OUTBOX_WRITERS)) == 1


@pytest.mark.parametrize("routing", ["all models", "get_bind"])
async def test_is_new_is_in_the_transaction_of_the_rows(engine: sa.Engine, routing: str) -> None:
    app = RedBroker()
    orders = app.topic("orders")
    inbox = app.inbox(engine)

    @orders.subscribe(group="billing")
    def store(value: bytes, ctx: Context) -> None:
        with open_session(engine, routing) as db, db.begin():
            if inbox.is_new(db, ctx):
                db.add(Order(number=1))

    async with app.test() as t:
        await orders.send(b"1")
        await t.settle()
    assert column(engine, "SELECT number FROM orders") == [1]
    assert len(column(engine, WRITERS.format("redbroker_inbox"))) == 1


@pytest.mark.parametrize("options", [{"isolation_level": "AUTOCOMMIT"}, {"postgresql_readonly": True}])
def test_a_connection_for_reads_does_not_get_the_event(engine: sa.Engine, options: dict[str, Any]) -> None:
    with Session(engine, binds={Invoice: engine.execution_options(**options)}) as db, db.begin():
        db.scalars(sa.select(Invoice)).all()
        declare_add(engine)(db)
        db.add(Order(number=1))
    assert len(column(engine, OUTBOX_WRITERS)) == 1


@pytest.mark.parametrize("second_opens", ["before add", "after add", "in the commit"])
def test_a_write_on_a_second_connection_is_refused(engine: sa.Engine, second_opens: str) -> None:
    add = declare_add(engine)
    with pytest.raises(RuntimeError, match=REFUSAL), open_session(engine, "one model") as db, db.begin():
        db.add(Invoice(number=1))
        if second_opens == "before add":
            db.add(Order(number=1))
        add(db)
        if second_opens != "before add":
            db.add(Order(number=1))
        if second_opens == "after add":
            db.flush()
    assert not column(engine, OUTBOX_WRITERS)


def test_a_caught_error_commits_nothing_and_spares_the_next_transaction(engine: sa.Engine) -> None:
    with open_session(engine, "one model") as db:
        declare_add(engine)(db)
        db.scalars(sa.select(Order)).all()  # it may read
        with pytest.raises(RuntimeError, match=REFUSAL):
            db.execute(sa.insert(Order).values(number=2))
        with pytest.raises(sa.exc.PendingRollbackError):
            db.commit()
        db.rollback()
        db.add_all([Order(number=1), Invoice(number=1)])
        db.commit()
    assert not column(engine, "SELECT id FROM redbroker_outbox")
    assert column(engine, "SELECT number FROM orders") == [1]


@pytest.mark.parametrize("driver", ["asyncpg"])
async def test_an_async_session_is_checked_too(database: Any, engine: sa.Engine) -> None:
    async with AsyncSession(database, binds={Order: database.execution_options(logging_token="orders")}) as db:
        db.add(Invoice(number=1))
        await declare_add(database)(db)
        db.add(Order(number=1))
        with pytest.raises(RuntimeError, match=REFUSAL):
            await db.commit()
    assert not column(engine, OUTBOX_WRITERS)
